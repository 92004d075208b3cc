"""Fix running workloads with a plan, and check whether a release would fit and be safe (`outlook`).

This package is pure: it uses no I/O, clock or randomness.
"""
