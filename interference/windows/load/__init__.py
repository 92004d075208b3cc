"""Slowdowns that come from a node as a whole: its load, or slower hardware."""
