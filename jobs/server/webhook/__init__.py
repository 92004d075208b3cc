"""The webhook package."""
