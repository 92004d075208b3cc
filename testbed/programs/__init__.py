"""Find, start and stop real programs, such as Prometheus and a Kubernetes control plane."""
