"""The views that users query and export."""
