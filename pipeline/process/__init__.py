"""Settings of the running process: its CPUs, its memory and its imports."""
