"""The in-memory data from which a worker answers requests: the snapshot, watched objects and admitted pods."""
