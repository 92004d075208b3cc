"""Data collection: clients for the data sources, object parsers, collectors and file importers.

This is the lowest layer. It does not import `featurestore`, `rules` or `jobs`.
"""
