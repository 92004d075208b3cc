"""Collection of windows from Prometheus: each pod's requests, latency and resource usage in short, equal periods.

`survey` finds out what a server has, and `collector` reads it. Scheduled collection and ``colocate scan`` share both.
"""
