"""The demo: a recorded cluster, and the fake servers that replay it."""
