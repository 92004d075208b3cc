"""Numerical helpers: JIT compilation, Cholesky factorisation and grouped quantiles."""
