"""Find where the volumes of new pods let them run.

Three cases are modelled: a bound claim, a new claim whose class waits for the pod, and a new claim whose class binds
at once. Any other volume is a *doubt*, which makes it unknown whether the pods fit.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from remedies.model.cluster import Cluster
from remedies.model.patches import read_mapping
from remedies.outlook.replicas import MAX_PLAYED, ManifestPods, NodeTerms
from remedies.state import join_names
from rules.framework.advice import Json

#: The namespace and the name of a PersistentVolumeClaim.
ClaimName = tuple[str, str]

CLAIM_SOURCES: Final = ("persistentVolumeClaim", "ephemeral")
_DEFAULT_CLASS: Final = "storageclass.kubernetes.io/is-default-class"
#: With one of these, the volume exists already, or is copied from one whose place is not known.
_SOURCE_FIELDS: Final = ("volumeName", "selector", "dataSource", "dataSourceRef")
_SHARED_MODES: Final = frozenset({"ReadWriteMany", "ReadOnlyMany"})
_LISTS: Final = ("persistentvolumeclaims", "persistentvolumes", "storageclasses")


@dataclass
class Volumes:
    """The claims of the first `MAX_PLAYED` replicas.

    Attributes:
        affinities: For each replica, the node affinity of each of its volumes that has one.
        new_claims: For each replica, the specs of the claims that are created for it, by name.
        immediate_class: The name of a class that picks a new volume's zone before the pod has a node, or "".
        exclusive: The names of the claims that all replicas mount, but only one node can attach.
        doubts: Sentences on the volumes that are not modelled.
    """

    affinities: list[list[NodeTerms]] = field(default_factory=list)
    new_claims: list[dict[ClaimName, Json]] = field(default_factory=list)
    immediate_class: str = ""
    exclusive: set[str] = field(default_factory=set)
    doubts: list[str] = field(default_factory=list)


def read_volumes(replicas: ManifestPods, cluster: Cluster, count: int, declared: Mapping[ClaimName, Json]) -> Volumes:
    """Look up the claims of `count` replicas. `declared` has the specs of the claims in the release."""
    state = cluster.state
    namespace = replicas.namespace
    volumes = Volumes()
    users = Counter[str]()
    for replica in range(min(count, MAX_PLAYED)):
        volumes.affinities.append([])
        volumes.new_claims.append({})
        for name, template in _list_claims(replicas, replica):
            key = (namespace, name)
            users[name] += 1
            volume = state.volumes.get(key)
            spec = state.claims.get(key, declared.get(key, template))
            terms: NodeTerms = ()
            if volume is not None:
                terms = read_mapping(volume, "nodeAffinity", "required").get("nodeSelectorTerms") or ()
            elif doubt := _find_doubt(cluster, name, spec):
                volumes.doubts.append(doubt)
            elif spec is not None:
                class_name = _find_class_name(cluster, spec)
                storage_class = state.storage_classes[class_name]
                terms = _read_topologies(storage_class)
                if storage_class.get("volumeBindingMode") != "WaitForFirstConsumer":
                    volumes.immediate_class = class_name
            if terms:
                volumes.affinities[-1].append(terms)
            if spec is not None and volume is None and key not in state.claims and users[name] == 1:
                volumes.new_claims[-1][key] = spec | {"storageClassName": _find_class_name(cluster, spec)}
            modes = (spec or volume or {}).get("accessModes") or ()
            if template is None and modes and _SHARED_MODES.isdisjoint(modes) and not _is_local(volume, modes):
                volumes.exclusive.add(name)
    if volumes.exclusive:
        users.update(_list_mounted_claims(cluster, namespace))
    for name in sorted(volumes.exclusive):
        if users[name] > 1:
            volumes.doubts.append(f"Several pods mount the claim {name}, but only one node can attach it.")
    del volumes.doubts[1:]  # The replicas would repeat it.
    return volumes


def _list_claims(replicas: ManifestPods, replica: int) -> Iterator[tuple[str, Json | None]]:
    """Yield the names of one replica's claims, with the spec of each that is made from a template."""
    ordinal = read_mapping(replicas.owner_spec, "ordinals").get("start", 0) + replica
    templates = {
        str(read_mapping(template, "metadata").get("name")): read_mapping(template, "spec")
        for template in replicas.owner_spec.get("volumeClaimTemplates") or ()
    }
    for name, spec in templates.items():
        yield f"{name}-{replicas.name}-{ordinal}", spec
    for volume in replicas.spec.get("volumes") or ():
        if str(volume.get("name")) in templates:  # The template takes its place.
            continue
        if claim := read_mapping(volume, "persistentVolumeClaim"):
            yield str(claim.get("claimName")), None
        elif volume.get("ephemeral"):
            spec = read_mapping(volume, "ephemeral", "volumeClaimTemplate", "spec")
            yield f"{replicas.name}-{ordinal}-{volume.get('name')}", spec


def _find_doubt(cluster: Cluster, name: str, spec: Json | None) -> str:
    """Return why it is not known where the volume of a claim without a bound one will be, or ""."""
    subject = f"The volume of the claim {name} was not checked, because"
    if not cluster.is_known:
        return f"{subject} the cluster's volumes were not read."
    unreadable = [plural for plural in _LISTS if plural in cluster.state.unreadable]
    may_be_bound = set(unreadable).issuperset(_LISTS[:2])
    class_name = _find_class_name(cluster, spec or {})
    storage_class = cluster.state.storage_classes.get(class_name)
    has_source = any((spec or {}).get(key) for key in _SOURCE_FIELDS)
    if may_be_bound or (unreadable and (spec is None or has_source or storage_class is None)):
        return f"{subject} {join_names(unreadable)} cannot be listed; grant that permission."
    if spec is None:
        return f"{subject} the claim is neither in the input nor in the cluster; its pods would wait for it."
    if has_source:
        return f"{subject} the claim refers to an existing volume or snapshot."
    if not class_name:
        return f"{subject} it has no storage class; its pods would wait unless a matching volume exists."
    if storage_class is None:
        return f"{subject} the StorageClass {class_name} does not exist; its pods would wait for a matching volume."
    if storage_class.get("provisioner") == "kubernetes.io/no-provisioner":
        return f"{subject} the StorageClass {class_name} creates no volumes."
    return ""


def _find_class_name(cluster: Cluster, spec: Json) -> str:
    """Return the claim's class, or else the newest default class, or else ""."""
    if spec.get("storageClassName") is not None:
        return str(spec["storageClassName"])
    defaults = [
        (str(each["metadata"].get("creationTimestamp") or "now"), name)
        for name, each in cluster.state.storage_classes.items()
        if read_mapping(each, "metadata", "annotations").get(_DEFAULT_CLASS) == "true"
    ]
    return max(defaults)[1] if defaults else ""


def _read_topologies(storage_class: Json) -> NodeTerms:
    return [
        {"matchExpressions": [each | {"operator": "In"} for each in topology.get("matchLabelExpressions") or ()]}
        for topology in storage_class.get("allowedTopologies") or ()
    ]


def _is_local(volume: Json | None, modes: Sequence[str]) -> bool:
    """Return whether the volume brings all its pods to one node, where they can share it."""
    return volume is not None and bool(volume.keys() & {"local", "hostPath"}) and "ReadWriteOncePod" not in modes


def _list_mounted_claims(cluster: Cluster, namespace: str) -> Iterator[str]:
    pods = (pod for group in cluster.state.pods.values() for pod in group if pod.record.namespace == namespace)
    for pod in pods:
        for volume in pod.manifest["spec"].get("volumes") or ():
            if claim := read_mapping(volume, "persistentVolumeClaim"):
                yield str(claim.get("claimName"))
