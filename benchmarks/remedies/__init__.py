"""Benchmarks of the plan that a scan recommends."""
