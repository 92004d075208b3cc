"""Open the database files, migrate them, and recover them after a crash."""
