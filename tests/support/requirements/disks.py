"""Builders for disk-related Kubernetes objects, using the conventions of the worked cases."""

from collections.abc import Iterable, Mapping
from typing import Any

from jobs.disks.inputs import inventory_from_objects
from pipeline.disk_records import DiskPod
from pipeline.objects import disks as disk_parsing
from rules.disks.annotations import ANTI_LABELS, ANTI_TYPES, DEDICATED, TOLERATIONS, TYPES
from rules.disks.plan import DrivePlan, plan_volumes
from rules.disks.taints import NO_SCHEDULE, TAINT

GIB = 2**30
ANNOTATIONS = {"TYPES": TYPES, "DED": DEDICATED, "TOL": TOLERATIONS, "ATYPES": ANTI_TYPES, "ALABELS": ANTI_LABELS}
API = "csi-baremetal.dell.com/v1"
Object = dict[str, Any]


def capacity(
    name: str,
    storage_class: str,
    gib: float,
    *,
    node: str = "n1",
    taint: str = "",
    manual: str = "",
    no_schedule: bool = False,
    group: str = "",
) -> Object:
    """Build the capacity `ac-X` on drive X. `taint` is an automatic taint, and `manual` a manually set one."""
    metadata: Object = {"name": name, "labels": {}, "annotations": {}}
    if manual:
        metadata["labels"][TAINT] = manual
    if taint:
        metadata["annotations"][TAINT] = taint
    if no_schedule:
        metadata["labels"][NO_SCHEDULE] = "NoSchedule"
    if group:
        metadata["labels"]["drive.csi-baremetal.dell.com/storage-group"] = group
    spec = {"Location": name.removeprefix("ac-"), "NodeId": node, "storageClass": storage_class}
    if gib:
        spec["Size"] = round(gib * GIB)
    return {"apiVersion": API, "kind": "AvailableCapacity", "metadata": metadata, "spec": spec}


def storage_classes() -> list[Object]:
    """Build one class per media type, named in lower case, and one class of another driver."""
    driver_classes = [
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": name},
            "provisioner": "csi-baremetal",
            "parameters": {"storageType": name.upper()},
        }
        for name in ("hddlvg", "ssdlvg", "nvmelvg", "syslvg", "hdd", "ssd", "nvme", "any")
    ]
    return [
        *driver_classes,
        {"kind": "StorageClass", "metadata": {"name": "other"}, "provisioner": "example.com/other"},
    ]


def claim(
    name: str, storage_class: str, gib: float, *, namespace: str = "default", volume: str = "", group: str = ""
) -> Object:
    spec: Object = {
        "storageClassName": storage_class.lower(),
        "resources": {"requests": {"storage": f"{round(gib * 1024)}Mi"}},
    }
    if volume:
        spec["volumeName"] = volume
    labels = {"drive.csi-baremetal.dell.com/storage-group": group} if group else {}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name, "namespace": namespace, "labels": labels},
        "spec": spec,
        "status": {"phase": "Bound" if volume else "Pending"},
    }


def pod(
    name: str = "web-0",
    claims: Iterable[str] = (),
    *,
    namespace: str = "default",
    labels: Mapping[str, str] | None = None,
    **annotations: str,
) -> Object:
    """Build a pod that mounts claims. Annotations use the short names in `ANNOTATIONS`."""
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": namespace,
            "labels": {"app": "web"} if labels is None else dict(labels),
            "annotations": {ANNOTATIONS[key]: value for key, value in annotations.items()},
        },
        "spec": {
            "containers": [{"name": "main", "image": "nginx"}],
            "volumes": [
                {"name": claim_name, "persistentVolumeClaim": {"claimName": claim_name}} for claim_name in claims
            ],
        },
    }


def pod_with_volume(owner: Object, drive: str, *, gib: float = 10, node: str = "n1", name: str = "") -> list[Object]:
    """Add a bound claim on a drive to `owner`, and return the pod, the claim and the volume."""
    meta = owner["metadata"]
    claim_name = name or f"data-{meta['name']}"
    volume = f"pvc-{meta['namespace']}-{claim_name}"
    owner["spec"]["volumes"].append({"name": claim_name, "persistentVolumeClaim": {"claimName": claim_name}})
    return [
        owner,
        claim(claim_name, "hddlvg", gib, namespace=meta["namespace"], volume=volume),
        {
            "apiVersion": API,
            "kind": "Volume",
            "metadata": {"name": volume, "namespace": meta["namespace"]},
            "spec": {
                "Id": volume,
                "Location": drive,
                "LocationType": "DRIVE",
                "StorageClass": "HDDLVG",
                "NodeId": node,
                "Size": round(gib * GIB),
            },
        },
    ]


def reservation(
    name: str, storage_class: str, gib: float, capacities: Iterable[str], *, status: str = "RESERVED"
) -> Object:
    """Build a reservation with one request in the namespace `default`."""
    request = {"Name": "data", "StorageClass": storage_class, "Size": round(gib * GIB)}
    return {
        "apiVersion": API,
        "kind": "AvailableCapacityReservation",
        "metadata": {"name": name},
        "spec": {
            "Namespace": "default",
            "Status": status,
            "ReservationRequests": [{"CapacityRequest": request, "Reservations": list(capacities)}],
        },
    }


def plan_for(
    manifest: Object,
    state: Iterable[Object],
    *,
    utilization: Mapping[str, float] | None = None,
    heavy_pods: frozenset[tuple[str, str]] = frozenset(),
    **options: Any,
) -> DrivePlan:
    """Plan a pod's volumes against the objects in `state`."""
    disk_pod = disk_parsing.parse_disk_object(manifest)
    assert isinstance(disk_pod, DiskPod)
    return plan_volumes(
        disk_pod,
        inventory_from_objects(
            [*storage_classes(), *state, manifest], utilization=utilization, heavy_pods=heavy_pods
        ),
        **options,
    )
