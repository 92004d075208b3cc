"""Placement recommendations. This package is pure: it uses no I/O, clock or randomness."""
