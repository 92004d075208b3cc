"""Disk affinity: choose the drives for a pod's volumes on each node.

This implements the proposal "Supporting disk affinity/anti-affinity feature" of csi-baremetal, a CSI driver for local
disks. The driver publishes the free space of each drive or LVM volume group as an AvailableCapacity object, which
this package calls a capacity.

`annotations` parses a pod's rules, `inventory` indexes the cluster's disks, and `plan` runs the `filters` and
`drive_assignment` on all nodes.
"""
