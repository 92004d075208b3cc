"""Incremental training: summarise each partition, accumulate the statistics, and solve them."""
