"""Builders and oracles for declared requirements."""
