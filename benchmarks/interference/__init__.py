"""Accuracy of the interference estimator on simulated and recorded clusters."""
