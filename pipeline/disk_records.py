"""Immutable records for csi-baremetal objects, persistent volume claims and storage classes.

Sizes are in bytes. `csi_node` is the driver's ID of a node, which differs from the Kubernetes node name.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

#: The provisioner whose volumes are planned.
DRIVER: Final = "csi-baremetal"
#: Label shared by the claims, drives and capacities of one storage group.
STORAGE_GROUP: Final = "drive.csi-baremetal.dell.com/storage-group"

Labels = Mapping[str, str]


class Capacity(msgspec.Struct, frozen=True):
    """An AvailableCapacity: the free space on one drive. `location` is the drive or its volume group."""

    name: str
    csi_node: str
    location: str
    storage_class: str
    size: int = 0
    labels: Labels = {}
    annotations: Labels = {}


class CapacityRequest(msgspec.Struct, frozen=True):
    """A request to the storage driver for one volume's disk space. `name` is that of its PersistentVolumeClaim."""

    name: str
    storage_class: str
    size: int
    storage_group: str = ""


class ReservedRequest(msgspec.Struct, frozen=True):
    """A request for one volume's disk space, and the drives on which the storage driver has reserved it.

    `capacities` names the AvailableCapacity object of each of these drives. There is usually one per candidate node.
    """

    request: CapacityRequest
    capacities: tuple[str, ...] = ()


class Reservation(msgspec.Struct, frozen=True):
    """A pod's AvailableCapacityReservation. The status is REQUESTED, RESERVED, REJECTED or CANCELLED."""

    name: str
    namespace: str
    status: str
    requested: tuple[str, ...] = ()
    reserved: tuple[str, ...] = ()
    requests: tuple[ReservedRequest, ...] = ()


class Drive(msgspec.Struct, frozen=True):
    """A physical drive. `path` is its device path on the node."""

    uuid: str
    csi_node: str
    type: str = ""
    size: int = 0
    path: str = ""
    health: str = ""
    status: str = ""
    usage: str = ""
    system: bool = False

    @property
    def is_offline(self) -> bool:
        """Whether the driver no longer sees it on its node."""
        return self.status == "OFFLINE"


class Volume(msgspec.Struct, frozen=True):
    """A volume on a drive or in a volume group. `owners` are the names of the pods that mount it."""

    name: str
    namespace: str
    csi_node: str
    location: str
    storage_class: str = ""
    size: int = 0
    owners: tuple[str, ...] = ()


class VolumeGroup(msgspec.Struct, frozen=True):
    """A LogicalVolumeGroup. It is located on the first of its `drives`."""

    name: str
    csi_node: str
    drives: tuple[str, ...] = ()
    size: int = 0


class VolumeClaim(msgspec.Struct, frozen=True):
    """A PersistentVolumeClaim. `volume` is empty until it is bound, and `storage_class` is None if unset."""

    name: str
    namespace: str
    storage_class: str | None
    size: int
    phase: str = ""
    volume: str = ""
    labels: Labels = {}


class StorageClass(msgspec.Struct, frozen=True):
    """A StorageClass. `media` is the value of its ``storageType`` parameter."""

    name: str
    provisioner: str
    media: str = ""


class DiskPod(msgspec.Struct, frozen=True):
    """The fields of a pod that disk planning needs.

    Attributes:
        claims: Names of the claims that the pod mounts.
        templates: Claims of its ephemeral volumes, named ``<pod>-<volume>``. They may not exist yet.
    """

    name: str
    namespace: str
    labels: Labels = {}
    annotations: Labels = {}
    claims: tuple[str, ...] = ()
    templates: tuple[VolumeClaim, ...] = ()
    node: str = ""
    uid: str = ""
    phase: str = ""


class CsiNode(msgspec.Struct, frozen=True):
    """A Kubernetes node's name and the ID that the storage driver uses for it. `uid` is the fallback for that ID."""

    name: str
    csi_node: str
    uid: str = ""
