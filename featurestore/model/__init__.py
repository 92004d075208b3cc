"""The statistical model that estimates how much functions slow each other down when they share a node."""
