"""Load the pods whose volumes are to be placed on drives, and the inventory (see `rules.disks.inventory`)."""

from collections import ChainMap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec
import pyarrow.compute as pc

from featurestore.snapshot import Snapshot
from jobs.runtime.manifest_pods import Manifest, describe_kinds, find_template_path, is_other_kind, read_manifests
from pipeline.disk_records import (
    Capacity,
    CsiNode,
    DiskPod,
    Drive,
    Reservation,
    StorageClass,
    Volume,
    VolumeClaim,
    VolumeGroup,
)
from pipeline.errors import BadInput
from pipeline.importers.json_yaml_reader import read_documents
from pipeline.objects import disks as disk_parsing
from rules.disks.inventory import DiskIndex, DiskObjects, Key, build_inventory

#: Kinds that may accompany a pod in its file. They represent objects that the cluster does not have yet.
_COMPANION_KINDS = ("PersistentVolumeClaim", "StorageClass", "Volume", "Service")
#: Planning rebuilds the inventory for each replica, so the work of one request must be bounded.
_MAX_REPLICAS = 500
_SUFFIXES = (".json", ".yaml", ".yml")
#: The `DiskObjects` field that holds each record type.
_FIELD_BY_TYPE: Mapping[type, str] = {
    Capacity: "capacities",
    Reservation: "reservations",
    Drive: "drives",
    Volume: "volumes",
    VolumeGroup: "groups",
    VolumeClaim: "claims",
    StorageClass: "classes",
    DiskPod: "pods",
    CsiNode: "nodes",
}
#: The record type of each Kubernetes kind.
_TYPE_BY_KIND: Mapping[str, type[disk_parsing.DiskRecord]] = {
    "AvailableCapacity": Capacity,
    "AvailableCapacityReservation": Reservation,
    "Drive": Drive,
    "Volume": Volume,
    "LogicalVolumeGroup": VolumeGroup,
    "PersistentVolumeClaim": VolumeClaim,
    "StorageClass": StorageClass,
    "Pod": DiskPod,
    "Node": CsiNode,
    "CSINode": CsiNode,
}


@dataclass(frozen=True, slots=True)
class PodInput:
    """A pod whose volumes are to be placed on drives, as read from a file.

    It includes the original manifest, the file's other objects, and any claims generated from StatefulSet templates.
    For a StatefulSet, `pod` is the first replica, and `later_replicas` holds the others if they were requested.
    """

    manifest: Manifest
    pod: DiskPod
    extra_objects: tuple[Mapping[str, Any], ...]
    later_replicas: tuple[DiskPod, ...] = ()


def read_pods(
    file: Path,
    text: str | None = None,
    *,
    namespace: str | None = None,
    note: Callable[[str], None] = lambda _: None,
    all_replicas: bool = False,
) -> list[PodInput]:
    """Read the pods in a file. A StatefulSet yields its first replica with the claims of its templates.

    Args:
        file: The file, also used in error messages.
        text: The file's content, if it has already been read.
        namespace: Overrides the namespace of the pods and claims.
        note: Receives a message if objects of other kinds were skipped.
        all_replicas: Also read the later replicas of each StatefulSet, and their claims.

    Raises:
        BadInput: If the file is invalid or contains no pod.
    """
    objects = list(iter_objects(file, read_documents(file, text)))
    companions = list_companions(file, objects, namespace)
    inputs: list[PodInput] = []
    for entry in objects:
        if not is_other_kind(entry):
            inputs += parse_pods(file, entry, companions, namespace, all_replicas=all_replicas)
    others = [entry for entry in objects if is_other_kind(entry)]
    if not inputs:
        raise BadInput(f"{file}: no pod or workload in it" + (f", only {describe_kinds(others)}" if others else ""))
    if skipped := [entry for entry in others if not _is_companion(entry)]:
        note(f"{file}: skipped objects that are not pods or supported workloads: {describe_kinds(skipped)}")
    return inputs


def list_companions(
    file: Path, objects: Iterable[Mapping[str, Any]], namespace: str | None
) -> list[Mapping[str, Any]]:
    """Return the objects that a pod's volumes may depend on. Raises `BadInput` if one is invalid."""
    companions = [_in_namespace(entry, namespace) for entry in objects if _is_companion(entry)]
    for entry in companions:
        _parse_object(file, entry)
    return companions


def parse_pods(
    file: Path,
    workload: Mapping[str, Any],
    companions: Sequence[Mapping[str, Any]],
    namespace: str | None,
    *,
    all_replicas: bool = False,
) -> Iterator[PodInput]:
    """Yield the pod of one decoded workload. See `read_pods`."""
    for manifest in read_manifests(file, msgspec.json.encode(workload).decode()):
        pod = dict(_in_namespace({**manifest.pod, "kind": "Pod"}, namespace))
        replicas: list[tuple[dict[str, Any], list[dict[str, Any]]]] = [(pod, [])]
        if manifest.kind == "StatefulSet":
            ordinals = _ordinals(file, workload) if all_replicas else [0]
            replicas = [_replica(file, pod, workload, ordinal) for ordinal in ordinals]
        records = [record for item, _ in replicas if isinstance(record := _parse_object(file, item), DiskPod)]
        claims = [claim for _, replica_claims in replicas for claim in replica_claims]
        if records:
            yield PodInput(manifest, records[0], (*companions, *claims), tuple(records[1:]))


def read_state_directory(directory: Path) -> list[Mapping[str, Any]]:
    """Read the objects in all JSON and YAML files of a directory, in file name order.

    Raises:
        BadInput: If the directory is missing or has no such file, or if a file is invalid.
    """
    if not directory.is_dir():
        raise BadInput(f"{directory}: no such directory")
    files = sorted(entry for entry in directory.iterdir() if entry.suffix in _SUFFIXES)
    if not files:
        raise BadInput(f"{directory}: contains no {', '.join(_SUFFIXES)} file")
    return [entry for file in files for entry in _read_objects(file)]


def _is_companion(manifest: Mapping[str, Any]) -> bool:
    return manifest.get("kind") in _COMPANION_KINDS and find_template_path(manifest) is None  # not a Knative Service


def _in_namespace(manifest: Mapping[str, Any], namespace: str | None) -> Mapping[str, Any]:
    """Move a Pod or PersistentVolumeClaim to `namespace`. Other kinds are returned unchanged."""
    if namespace is None or manifest.get("kind") not in ("Pod", "PersistentVolumeClaim"):
        return manifest
    metadata = manifest.get("metadata")
    return {**manifest, "metadata": {**(metadata if isinstance(metadata, Mapping) else {}), "namespace": namespace}}


def _read_objects(file: Path) -> Iterator[Mapping[str, Any]]:
    for manifest in iter_objects(file, read_documents(file)):
        _parse_object(file, manifest)
        yield manifest


def iter_objects(file: Path, values: list[Any]) -> Iterator[Mapping[str, Any]]:
    """Yield the objects among decoded documents, including the items of lists. Raises `BadInput` for other values."""
    for value in values:
        if not isinstance(value, Mapping):
            raise BadInput(f"{file}: expected a Kubernetes object, found {type(value).__name__}")
        items = value.get("items")
        if isinstance(items, list) and str(value.get("kind") or "List").endswith("List"):
            kind = str(value.get("kind") or "List").removesuffix("List")
            # The API server omits `kind` on the items of a list.
            yield from iter_objects(
                file, [{"kind": kind, **i} if kind and isinstance(i, Mapping) else i for i in items]
            )
        else:
            yield value


def _parse_object(file: Path, manifest: Mapping[str, Any]) -> object:
    try:
        return disk_parsing.parse_disk_object(manifest)
    except BadInput as error:
        raise BadInput(f"{file}: {error}") from None


def _ordinals(file: Path, workload: Mapping[str, Any]) -> Sequence[int]:
    """Return the numbers of a StatefulSet's pods. If it is scaled to zero, return that of its first pod."""
    spec = workload["spec"]
    count = 1 if spec.get("replicas") is None else spec["replicas"]
    if type(count) is not int or not 0 <= count <= _MAX_REPLICAS:
        raise BadInput(f"{file}: StatefulSet: spec.replicas: expected a number from 0 to {_MAX_REPLICAS}")
    ordinals = spec.get("ordinals") or {}
    start = ordinals.get("start", 0) if isinstance(ordinals, Mapping) else None
    if type(start) is not int or start < 0:
        raise BadInput(f"{file}: StatefulSet: spec.ordinals.start: expected a non-negative integer")
    return range(start, start + max(1, count))


def _replica(
    file: Path, pod: Mapping[str, Any], workload: Mapping[str, Any], ordinal: int
) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return a StatefulSet's pod `NAME-ORDINAL` and the claims that its templates create."""
    templates = workload["spec"].get("volumeClaimTemplates") or []
    metadata = pod["metadata"]
    name = f"{metadata['name']}-{ordinal}"
    volumes = pod["spec"].get("volumes") or []
    for field, value in (("spec.volumeClaimTemplates", templates), ("spec.template.spec.volumes", volumes)):
        if not isinstance(value, list):
            raise BadInput(f"{file}: StatefulSet: {field}: expected a list")
    volumes = list(volumes)
    claims = []
    for template in templates:
        if not isinstance(template, Mapping) or not isinstance(template.get("metadata"), Mapping):
            raise BadInput(f"{file}: StatefulSet {metadata['name']}: volumeClaimTemplates: metadata.name is missing")
        claim_metadata = dict(template["metadata"])
        claim = f"{claim_metadata.get('name')}-{name}"
        claim_metadata |= {"name": claim, "namespace": metadata["namespace"]}
        claims.append({**template, "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": claim_metadata})
        volumes.append({"name": template["metadata"].get("name"), "persistentVolumeClaim": {"claimName": claim}})
    spec = {**pod["spec"], "volumes": volumes}
    return {**pod, "metadata": {**metadata, "name": name}, "spec": spec}, claims


def inventory_from_objects(
    objects: Iterable[object],
    *,
    utilization: Mapping[str, float] | None = None,
    heavy_pods: frozenset[Key] = frozenset(),
) -> DiskIndex:
    """Index the drives, volumes and claims among decoded Kubernetes objects, ignoring unrelated kinds.

    If two objects have the same kind, namespace and name, the last one wins.

    Raises:
        BadInput: If an object is malformed.
    """
    return inventory_from_records(map(disk_parsing.parse_disk_object, objects), utilization or {}, heavy_pods)


def inventory_from_records(
    records: Iterable[disk_parsing.DiskRecord | None], utilization: Mapping[str, float], heavy_pods: frozenset[Key]
) -> DiskIndex:
    """Build the inventory from parsed records. `rules.disks.inventory.DiskObjects` describes the other arguments."""
    by_field: dict[str, dict[object, Any]] = {field: {} for field in _FIELD_BY_TYPE.values()}
    for record in records:
        if record is not None:
            by_field[_FIELD_BY_TYPE[type(record)]][_record_key(record)] = record
    return build_inventory(
        DiskObjects(
            **{field: tuple(by_key.values()) for field, by_key in by_field.items()},
            utilization=utilization,
            heavy_pods=heavy_pods,
        )
    )


def inventory_from_snapshot(snapshot: Snapshot, cluster: str, extra_objects: Iterable[object] = ()) -> DiskIndex:
    """Index a cluster's drives, volumes and claims from a snapshot, adding those `extra_objects` that it lacks."""
    records = list(_snapshot_records(snapshot, cluster))
    utilization, heavy_pods = load_disk_usage(snapshot, cluster, records)
    return inventory_from_records(
        chain(map(disk_parsing.parse_disk_object, extra_objects), records), utilization, heavy_pods
    )


def with_objects(inventory: DiskIndex, objects: Iterable[object]) -> DiskIndex:
    """Return the index of storage objects with more Kubernetes objects added. Existing objects take precedence."""
    records = [record for entry in objects if (record := disk_parsing.parse_disk_object(entry)) is not None]
    claims = [entry for entry in records if isinstance(entry, VolumeClaim) and not entry.volume]
    if len(claims) == len(records):
        return with_claims(inventory, claims)
    current = inventory.objects
    existing = chain.from_iterable(getattr(current, field) for field in _FIELD_BY_TYPE.values())
    return inventory_from_records(chain(records, existing), current.utilization, current.heavy_pods)


def parse_pod_with_claims(pod: Mapping[str, Any], namespace: str) -> DiskPod | None:
    """Parse a pod that may not have a name yet. Return None if it mounts no claims.

    Raises:
        BadInput: If a volume claim template is invalid.
    """
    metadata = dict(pod.get("metadata") or {})
    metadata |= {"namespace": namespace, "name": metadata.get("name") or metadata.get("generateName") or "new"}
    record = disk_parsing.parse_disk_object({"kind": "Pod", "metadata": metadata, "spec": pod.get("spec")})
    return record if isinstance(record, DiskPod) and record.claims else None


def with_claims(inventory: DiskIndex, claims: Iterable[VolumeClaim]) -> DiskIndex:
    """Add unbound claims to the inventory without rebuilding it. Existing claims take precedence."""
    added = {(claim.namespace, claim.name): claim for claim in claims}
    return replace(inventory, claims=ChainMap(inventory.claims, added)) if added else inventory  # type: ignore[arg-type]


def load_disk_usage(
    snapshot: Snapshot, cluster: str, records: Iterable[disk_parsing.DiskRecord]
) -> tuple[Mapping[str, float], frozenset[Key]]:
    """Return each drive's utilization and the pods of functions with high disk usage, from a snapshot."""
    record_list = list(records)
    names: dict[str, str] = {}
    for record in record_list:
        if isinstance(record, CsiNode):
            names |= {identity: record.name for identity in (record.uid, record.csi_node) if identity}
    by_device = {
        (row["node"], row["device"]): float(row["busy_ratio"]) for row in _cluster_rows(snapshot, "drives", cluster)
    }
    utilization = {}
    for record in record_list:
        if isinstance(record, Drive):
            device = (names.get(record.csi_node, record.csi_node), record.path.rpartition("/")[2])
            if device in by_device:
                utilization[record.uuid] = by_device[device]
    functions = {row["function"] for row in _cluster_rows(snapshot, "functions", cluster) if row["disk"] == "high"}
    pods = _cluster_rows(snapshot, "placements", cluster) if functions else ()
    return utilization, frozenset((row["namespace"], row["pod"]) for row in pods if row["function"] in functions)


def _snapshot_records(snapshot: Snapshot, cluster: str) -> Iterator[disk_parsing.DiskRecord]:
    for row in _cluster_rows(snapshot, "disks", cluster):
        yield msgspec.json.decode(row["document"], type=_TYPE_BY_KIND[row["kind"]])


def _cluster_rows(snapshot: Snapshot, table: str, cluster: str) -> list[dict[str, Any]]:
    data = snapshot[table]
    rows: list[dict[str, Any]] = data.filter(pc.equal(data["cluster"], cluster)).to_pylist()
    return rows


def _record_key(record: disk_parsing.DiskRecord) -> tuple[str, ...]:
    """Return a record's namespace and name, and a UID that only tells a Node from the CSINode of the same name."""
    uid = record.uid if isinstance(record, CsiNode) else ""
    return getattr(record, "namespace", ""), disk_parsing.record_name(record), uid
