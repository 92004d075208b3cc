"""Compute engines, which run the features and the estimator over a history, in this process or on Spark."""
