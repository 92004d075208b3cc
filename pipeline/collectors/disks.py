"""Collect what is needed to place volumes: csi-baremetal resources, claims, storage classes, nodes and pods."""

from collections.abc import Mapping
from datetime import datetime
from functools import partial
from typing import Final

import msgspec

from pipeline.clients import api_paths
from pipeline.collectors.kubernetes_helpers import canonical_json, parse_items, rows_to_table
from pipeline.disk_records import DiskPod
from pipeline.errors import BadInput, SourceError
from pipeline.objects import disks as disk_parsing
from pipeline.objects.api_structs import object_name
from pipeline.records import Batch, Rejection
from pipeline.schemas import DISKS
from pipeline.source_interfaces import ListObjects

#: API paths by kind. If the first one does not exist, the driver is not installed and nothing else is listed.
PATHS: Final[Mapping[str, str]] = {
    "AvailableCapacity": api_paths.CAPACITIES.path(),
    "AvailableCapacityReservation": api_paths.RESERVATIONS.path(),
    "Drive": api_paths.DRIVES.path(),
    "Volume": api_paths.VOLUMES.path(),
    "LogicalVolumeGroup": api_paths.VOLUME_GROUPS.path(),
    "PersistentVolumeClaim": api_paths.CLAIMS.path(),
    "StorageClass": api_paths.STORAGE_CLASSES.path(),
    "CSINode": api_paths.CSI_NODES.path(),
    "Node": api_paths.NODES.path(),
    "Pod": api_paths.PODS.path(),
}


def collect(list_objects: ListObjects, at: datetime) -> Batch:
    """List the storage objects and the pods that mount claims. Kinds that the cluster lacks are skipped.

    Raises:
        SourceError: If a request fails for any other reason.
    """
    rows: list[tuple[object, ...]] = []
    rejected: list[Rejection] = []
    for kind, path in PATHS.items():
        try:
            items = list_objects(path).items
        except SourceError as error:
            if error.reason != "status_404":
                raise
            if kind == "AvailableCapacity":
                break
            continue
        records, malformed = parse_items(kind, items, partial(parse_list_item, kind))
        rejected += malformed
        rows += [
            (kind, getattr(record, "namespace", ""), disk_parsing.record_name(record), canonical_json(record))
            for record in records
            if record is not None and not (isinstance(record, DiskPod) and not record.claims)
        ]
    return Batch("disks", rows_to_table(DISKS, rows), rejected=tuple(rejected), watermark=at)


def parse_list_item(kind: str, raw: msgspec.Raw | bytes) -> disk_parsing.DiskRecord | None:
    """Parse a list item, which has no ``kind`` field of its own. Raises `BadInput` if it is malformed."""
    try:
        document = msgspec.json.decode(raw)
    except msgspec.MsgspecError:
        raise BadInput(f"{kind} {object_name(raw)}: not JSON") from None
    return disk_parsing.parse_disk_object({**document, "kind": kind}) if isinstance(document, dict) else None
