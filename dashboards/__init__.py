"""Grafana dashboards as code, one module per dashboard.

This package does not import the product. It refers to metrics by name, as a user's dashboard would.
"""
