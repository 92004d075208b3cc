"""Record real services next to real noisy neighbours on a Kubernetes cluster, and measure the true slowdowns.

``colocation_advisor/demo/service_recording/README.md`` explains how to make a recording.
"""
