"""Run a stream job from one file: place its pods by their host constraints, and set up its consistent regions.

The cluster holds all state. The Job resource stores the file, and each ProcessingElement stores its pod's manifest.
"""
