"""The window model, which learns slowdowns from the latency and usage of pods. `analysis` is the entry point."""
