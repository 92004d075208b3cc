"""The analysis of the randomised trial that measures whether the advice helps. `analysis` is the entry point."""
