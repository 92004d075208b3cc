"""Combine the fits of all victims into the pair table, by empirical Bayes."""
