"""Collect: the clients of the data sources, the parsers of their objects, the collectors, and the importers of files.

Nothing here stores or judges data. This is the lowest package, and it imports none of the others.
"""
