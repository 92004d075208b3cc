"""Team access: what a user who may read only one namespace sees of a snapshot."""
