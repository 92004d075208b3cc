"""Describe a trial."""
