"""Network clients for Kubernetes, Prometheus and OpenWhisk."""
