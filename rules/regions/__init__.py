"""State machine of consistent regions, without I/O or clocks.

A consistent region is a group of processing elements (PEs) of a stream job that checkpoint together (a drain) and
roll back together (a reset). `jobs.streams.regions` runs this state machine as a Kubernetes operator.
"""
