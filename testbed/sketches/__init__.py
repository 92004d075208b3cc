"""Nodes and clusters whose usage and harm are written down step by step."""
