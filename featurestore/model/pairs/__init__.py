"""Combine the per-function regressions by empirical Bayes into a table of which function slows down which."""
