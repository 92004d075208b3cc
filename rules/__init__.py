"""Place new pods, and decide hardware intents, host constraints, disk affinity and consistent regions.

This package is pure: it uses no I/O, clock or randomness. Changes to running workloads belong in `remedies`.
"""
