"""Diagnostics behind ``colocate doctor``."""
