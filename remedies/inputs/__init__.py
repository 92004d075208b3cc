"""A plan's inputs from the windows: the cluster's load, and the memory above requests."""
