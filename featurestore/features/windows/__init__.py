"""Turn per-pod time windows into the inputs of the window model."""
