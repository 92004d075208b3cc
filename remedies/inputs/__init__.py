"""What a plan needs to know from the windows: the cluster's load, and the memory above requests."""
