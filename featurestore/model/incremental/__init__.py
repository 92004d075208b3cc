"""The incremental package."""
