"""The effect of recommendations on latency and on the Kubernetes scheduler."""
