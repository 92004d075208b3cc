"""Disk affinity: choose the drives for a pod's volumes on each node.

This implements the csi-baremetal proposal "Supporting disk affinity/anti-affinity feature". `annotations` parses a
pod's rules, `inventory` indexes the cluster's disks, and `plan` runs the `filters` and `fitting` on all nodes.
"""
