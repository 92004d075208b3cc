"""The jobs that fill, train on, export and back up the stored history."""
