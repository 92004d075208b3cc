"""Evaluate and explain models: hold-out comparison, naive estimates, pair explanations and replay."""
