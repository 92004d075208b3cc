"""Say whether the pods of a release would fit, and whether they would be safe on their nodes.

A *release* is a set of manifests that are applied together. `release.check_release` is the entry point.
"""
