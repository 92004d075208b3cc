"""Translation of the rules' advice into Kubernetes affinity terms and a JSON patch."""
