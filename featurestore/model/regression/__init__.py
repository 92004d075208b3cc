"""The regression package."""
