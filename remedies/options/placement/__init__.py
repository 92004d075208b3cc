"""The fixes that change where pods run."""
