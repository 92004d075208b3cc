"""The Kubernetes watches that record nodes and placements between collections."""
