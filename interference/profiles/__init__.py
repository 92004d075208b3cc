"""Resource profiles and classes of functions and other workloads."""
