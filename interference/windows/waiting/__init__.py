"""The attribution of the time that pods waited for a CPU or for I/O."""
