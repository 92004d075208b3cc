"""The interference package."""
