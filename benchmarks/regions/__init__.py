"""The regions package."""
