"""The window model, which learns slowdowns from each pod's latency and resource usage per time window."""
