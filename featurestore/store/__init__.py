"""Persistent storage: the DuckDB store for collected history and the SQLite control store for user requests.

Functions that take a connection are meant to run inside `Store.read` or `Store.write`.
"""
