"""The fixes that change a pod's requests or limits."""
