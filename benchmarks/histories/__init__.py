"""Histories with a known truth, and the rules that all outputs must obey for them."""
