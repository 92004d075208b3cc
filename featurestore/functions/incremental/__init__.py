"""Incremental training: reduce each period's activations to normal equations, add them up, and solve them."""
