"""Evaluate and explain models: hold-out comparison, naive estimates and pair explanations."""
