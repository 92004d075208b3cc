"""Find the pod and node on which each activation ran. `matching` is the entry point."""
