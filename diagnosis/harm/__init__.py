"""The first part of an answer: how much a victim felt, and when."""
