"""The numeric package."""
