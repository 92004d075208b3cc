"""Combine the per-function regressions by empirical Bayes into a table of which function slows down which.

A pair is a victim and an aggressor. It interferes if the aggressor slows down the victim by more than the minimum
effect, and is harmless otherwise. Its probability is that of interfering.
"""
