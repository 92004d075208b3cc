"""Reads `pipeline.node_timeline` from Prometheus: first all nodes without their pods' usage, then single nodes."""
