"""Write what was collected or imported. `ingest` is the entry point."""
