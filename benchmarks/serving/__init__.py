"""The serving package."""
