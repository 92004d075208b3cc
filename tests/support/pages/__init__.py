"""Serve the web UI and the dashboards, and read them."""
