"""The collection package."""
