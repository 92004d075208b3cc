"""The hpa package."""
