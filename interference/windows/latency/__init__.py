"""The regression of a victim's latency on the resource usage of its neighbours."""
