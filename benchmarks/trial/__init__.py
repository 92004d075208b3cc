"""Benchmarks of the trial's analysis on simulated clusters."""
