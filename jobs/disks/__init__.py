"""Decide which local drives hold a pod's volumes, for the csi-baremetal storage driver.

This package has the I/O: input files, watch cache, scheduler extender, reservation controller and HTTP API.
"""
