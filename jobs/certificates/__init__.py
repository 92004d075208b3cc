"""The certificates package."""
