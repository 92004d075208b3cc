"""Evaluate and explain models: naive estimates and pair explanations."""
