"""Finished incidents over time: their repeats, their loss, and the windows that they claim."""
