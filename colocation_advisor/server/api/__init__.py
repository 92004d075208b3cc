"""The server's core routes. Each feature package has an `api` module for its routes."""
