"""Benchmarks and soak tests of collection, ingestion and retention."""
