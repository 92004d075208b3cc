"""A cluster simulator with known slowdowns, used by benchmarks and tests."""
