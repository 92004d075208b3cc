"""Pods and the state of disks out of files of Kubernetes objects.

Disks out of decoded Kubernetes objects: the layout that plans are made from.
"""

from collections import ChainMap
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec
import pyarrow.compute as pc

from featurestore.snapshot import Snapshot
from jobs.runtime.manifests import Manifest, read_manifests
from pipeline.disk_records import (
    Capacity,
    Claim,
    CsiNode,
    DiskPod,
    Drive,
    Reservation,
    StorageClass,
    Volume,
    VolumeGroup,
)
from pipeline.errors import BadInput
from pipeline.objects import disks as wire
from pipeline.objects import yaml_io
from rules.disks.inventory import DiskObjects, Inventory, Key, build_inventory

#: Kinds of a pod's own file that are no pods of their own: they stand in for what the cluster does not have yet.
_COMPANION_KINDS = ("PersistentVolumeClaim", "StorageClass", "Volume", "Service")
_SUFFIXES = (".json", ".yaml", ".yml")


@dataclass(frozen=True, slots=True)
class PodInput:
    """A *pod* to plan for, as *manifest* has it, and the objects that stand *beside* it in its file, with the claims
    that it will bring."""

    manifest: Manifest
    pod: DiskPod
    extra_objects: tuple[Mapping[str, Any], ...]


def read_pods(file: Path, text: str | None = None, *, namespace: str | None = None) -> list[PodInput]:
    """Return the pods of *file*; a StatefulSet stands for its first replica, with the claims of its templates.

    *namespace* (default: what each says) is where they and the claims beside them are created.

    Raises `BadInput` naming the file and what is wrong with it.
    """
    given = yaml_io.read_documents(file) if text is None else yaml_io.parse_documents(file, text)
    objects = list(_iter_objects(file, given))
    beside = [_in_namespace(each, namespace) for each in objects if each.get("kind") in _COMPANION_KINDS]
    for each in beside:
        _parse_object(file, each)
    found: list[PodInput] = []
    for each in objects:
        if each.get("kind") in _COMPANION_KINDS:
            continue
        for manifest in read_manifests(file, msgspec.json.encode(each).decode()):
            pod = dict(_in_namespace({**manifest.pod, "kind": "Pod"}, namespace))
            claims: list[dict[str, Any]] = []
            if manifest.kind == "StatefulSet":
                pod, claims = _first_replica(file, pod, each)
            read = _parse_object(file, pod)
            if isinstance(read, DiskPod):
                found.append(PodInput(manifest, read, (*beside, *claims)))
    if not found:
        raise BadInput(f"{file}: no pod or workload in it")
    return found


def read_state_directory(directory: Path) -> list[Mapping[str, Any]]:
    """Return the objects of all JSON and YAML files of *directory*, lists opened, in the order of their names.

    Raises `BadInput` naming the directory or file.
    """
    if not directory.is_dir():
        raise BadInput(f"{directory}: no such directory")
    files = sorted(each for each in directory.iterdir() if each.suffix in _SUFFIXES)
    if not files:
        raise BadInput(f"{directory}: no file of {', '.join(_SUFFIXES)} in it")
    return [each for file in files for each in _read_objects(file)]


def _in_namespace(given: Mapping[str, Any], namespace: str | None) -> Mapping[str, Any]:
    """Return *given* as it is when it is created in *namespace*, if it is of a kind that is created with a pod."""
    if namespace is None or given.get("kind") not in ("Pod", "PersistentVolumeClaim"):
        return given
    metadata = given.get("metadata")
    return {**given, "metadata": {**(metadata if isinstance(metadata, Mapping) else {}), "namespace": namespace}}


def _read_objects(file: Path) -> Iterator[Mapping[str, Any]]:
    for each in _iter_objects(file, yaml_io.read_documents(file)):
        _parse_object(file, each)
        yield each


def _iter_objects(file: Path, given: list[Any]) -> Iterator[Mapping[str, Any]]:
    for each in given:
        if not isinstance(each, Mapping):
            raise BadInput(f"{file}: a {type(each).__name__} where a Kubernetes object should be")
        items = each.get("items")
        if isinstance(items, list) and str(each.get("kind") or "List").endswith("List"):
            kind = str(each.get("kind") or "List").removesuffix("List")
            # The items of a list, as the API server gives them, do not say their kind.
            yield from _iter_objects(
                file, [{"kind": kind, **i} if kind and isinstance(i, Mapping) else i for i in items]
            )
        else:
            yield each


def _parse_object(file: Path, given: Mapping[str, Any]) -> object:
    try:
        return wire.parse_disk_object(given)
    except BadInput as error:
        raise BadInput(f"{file}: {error}") from None


def _first_replica(
    file: Path, pod: Mapping[str, Any], workload: Mapping[str, Any]
) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return the pod ``NAME-0`` with the volumes of the claim templates, and the claims that it will have."""
    templates = workload["spec"].get("volumeClaimTemplates") or []
    metadata = pod["metadata"]
    name = f"{metadata['name']}-0"
    volumes, claims = list(pod["spec"].get("volumes") or []), []
    for template in templates:
        if not isinstance(template, Mapping) or not isinstance(template.get("metadata"), Mapping):
            raise BadInput(f"{file}: StatefulSet {metadata['name']}: volumeClaimTemplates: metadata.name is missing")
        own = dict(template["metadata"])
        claim = f"{own.get('name')}-{name}"
        own |= {"name": claim, "namespace": metadata["namespace"]}
        claims.append({**template, "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": own})
        volumes.append({"name": template["metadata"].get("name"), "persistentVolumeClaim": {"claimName": claim}})
    spec = {**pod["spec"], "volumes": volumes}
    return {**pod, "metadata": {**metadata, "name": name}, "spec": spec}, claims


#: Which part of `Objects` holds records of each type.
_FIELD_BY_TYPE: Mapping[type, str] = {
    Capacity: "capacities",
    Reservation: "reservations",
    Drive: "drives",
    Volume: "volumes",
    VolumeGroup: "groups",
    Claim: "claims",
    StorageClass: "classes",
    DiskPod: "pods",
    CsiNode: "nodes",
}

#: The type of the records of each kind.
_TYPE_BY_KIND: Mapping[str, type[wire.DiskRecord]] = {
    "AvailableCapacity": Capacity,
    "AvailableCapacityReservation": Reservation,
    "Drive": Drive,
    "Volume": Volume,
    "LogicalVolumeGroup": VolumeGroup,
    "PersistentVolumeClaim": Claim,
    "StorageClass": StorageClass,
    "Pod": DiskPod,
    "Node": CsiNode,
    "CSINode": CsiNode,
}


def inventory_from_objects(
    objects: Iterable[object],
    *,
    utilization: Mapping[str, float] | None = None,
    heavy_pods: frozenset[Key] = frozenset(),
) -> Inventory:
    """Return the layout of decoded *objects*, kinds that say nothing of disks left out.

    Of two objects of one kind, name and namespace the last stands. Raises `pipeline.errors.BadInput` naming the
    object and the field that cannot be read.
    """
    return inventory_from_records(map(wire.parse_disk_object, objects), utilization or {}, heavy_pods)


def inventory_from_records(
    records: Iterable[wire.DiskRecord | None], busy: Mapping[str, float], heavy: frozenset[Key]
) -> Inventory:
    """Return the layout of *records*; see `rules.disks.inventory.DiskObjects` for *busy* and *heavy*."""
    found: dict[str, dict[object, Any]] = {part: {} for part in _FIELD_BY_TYPE.values()}
    for record in records:
        if record is not None:
            found[_FIELD_BY_TYPE[type(record)]][_record_key(record)] = record
    return build_inventory(
        DiskObjects(
            **{part: tuple(each.values()) for part, each in found.items()}, utilization=busy, heavy_pods=heavy
        )
    )


def inventory_from_snapshot(snapshot: Snapshot, cluster: str, extra_objects: Iterable[object] = ()) -> Inventory:
    """Return the layout of what *snapshot* knows of the disks of *cluster*, with the decoded objects *beside* it.

    What is there already stands.
    """
    records = list(_snapshot_records(snapshot, cluster))
    busy, heavy = load_disk_usage(snapshot, cluster, records)
    return inventory_from_records(chain(map(wire.parse_disk_object, extra_objects), records), busy, heavy)


def with_objects(disks: Inventory, objects: Iterable[object]) -> Inventory:
    """Return *disks* with decoded *objects* where they are not in the cluster yet; the same where there are none."""
    records = [record for each in objects if (record := wire.parse_disk_object(each)) is not None]
    claims = [each for each in records if isinstance(each, Claim) and not each.volume]
    if len(claims) == len(records):
        return with_claims(disks, claims)
    known = disks.objects
    held = chain.from_iterable(getattr(known, part) for part in _FIELD_BY_TYPE.values())
    return inventory_from_records(chain(records, held), known.utilization, known.heavy_pods)


def parse_pod_with_claims(pod: Mapping[str, Any], namespace: str) -> DiskPod | None:
    """Return what decoded *pod*, which may have no name yet, mounts in *namespace*; None where that is no claim.

    Raises `pipeline.errors.BadInput` for a template that cannot be read.
    """
    metadata = dict(pod.get("metadata") or {})
    metadata |= {"namespace": namespace, "name": metadata.get("name") or metadata.get("generateName") or "new"}
    read = wire.parse_disk_object({"kind": "Pod", "metadata": metadata, "spec": pod.get("spec")})
    return read if isinstance(read, DiskPod) and read.claims else None


def with_claims(disks: Inventory, claims: Iterable[Claim]) -> Inventory:
    """Return *disks* with *claims* that are not bound, where it has none of their name: nothing else changes."""
    fresh = {(each.namespace, each.name): each for each in claims}
    return replace(disks, claims=ChainMap(disks.claims, fresh)) if fresh else disks  # type: ignore[arg-type]


def load_disk_usage(
    snapshot: Snapshot, cluster: str, records: Iterable[wire.DiskRecord]
) -> tuple[Mapping[str, float], frozenset[Key]]:
    """Return how busy drives are, by drive, and the pods whose functions use disks much, as *snapshot* knows them."""
    held = list(records)
    names: dict[str, str] = {}
    for each in held:
        if isinstance(each, CsiNode):
            names |= {identity: each.name for identity in (each.uid, each.csi_node) if identity}
    use = {
        (row["node"], row["device"]): float(row["busy_ratio"]) for row in _cluster_rows(snapshot, "drives", cluster)
    }
    busy = {}
    for each in held:
        if isinstance(each, Drive):
            place = (names.get(each.csi_node, each.csi_node), each.path.rpartition("/")[2])
            if place in use:
                busy[each.uuid] = use[place]
    functions = {row["function"] for row in _cluster_rows(snapshot, "functions", cluster) if row["disk"] == "high"}
    pods = _cluster_rows(snapshot, "placements", cluster) if functions else ()
    return busy, frozenset((row["namespace"], row["pod"]) for row in pods if row["function"] in functions)


def _snapshot_records(snapshot: Snapshot, cluster: str) -> Iterator[wire.DiskRecord]:
    for row in _cluster_rows(snapshot, "disks", cluster):
        yield msgspec.json.decode(row["document"], type=_TYPE_BY_KIND[row["kind"]])


def _cluster_rows(snapshot: Snapshot, table: str, cluster: str) -> list[dict[str, Any]]:
    held = snapshot[table]
    found: list[dict[str, Any]] = held.filter(pc.equal(held["cluster"], cluster)).to_pylist()
    return found


def _record_key(record: wire.DiskRecord) -> tuple[str, ...]:
    """Return what tells records of one type apart: a node and what its driver registered are two."""
    uid = record.uid if isinstance(record, CsiNode) else ""
    return getattr(record, "namespace", ""), wire.record_name(record), uid
