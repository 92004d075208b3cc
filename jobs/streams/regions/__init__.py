"""Kubernetes operator and tools for the consistent regions of stream jobs.

A consistent region is a group of processing elements (PEs, one pod each) that checkpoint together. A drain finishes
the work in progress and takes a checkpoint. A reset restores the last checkpoint after a failure. The state machine
is in `rules.regions`.
"""
