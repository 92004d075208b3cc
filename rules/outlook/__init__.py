"""Say whether all pods of a manifest would fit, and whether they would be safe on their nodes."""
