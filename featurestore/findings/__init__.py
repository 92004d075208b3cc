"""Estimates as users see them: ranked findings, explanations of pairs, and plot data."""
