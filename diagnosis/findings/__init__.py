"""Findings: their list, their status, their explanations and their plots."""
