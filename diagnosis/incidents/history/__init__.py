"""Finished incidents over time: their repeats and their loss."""
