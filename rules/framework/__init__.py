"""The framework package."""
