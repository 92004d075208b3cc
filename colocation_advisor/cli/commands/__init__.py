"""The commands. `main` loads only the module of the command that runs."""
