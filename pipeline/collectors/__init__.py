"""Collectors, which query one data source each and return a `Batch` of rows for the store."""
