"""Fake servers, and the objects that they serve."""
