"""The docgen package."""
