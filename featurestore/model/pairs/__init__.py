"""The pairs package."""
