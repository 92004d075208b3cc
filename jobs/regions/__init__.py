"""Kubernetes operator and tools for the consistent regions of stream jobs.

The state machine is in `rules.regions`.
"""
