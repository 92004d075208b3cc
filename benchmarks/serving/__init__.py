"""CPU time and latency of the admission webhook."""
