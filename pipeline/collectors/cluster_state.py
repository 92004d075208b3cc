"""Reads the `ClusterState` from the Kubernetes API."""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import msgspec

from pipeline.clients import api_paths
from pipeline.collectors import placements
from pipeline.collectors.kubernetes_helpers import parse_items
from pipeline.collectors.workloads import OWNER_PATHS, ClusterObjects, list_owners
from pipeline.errors import SourceError
from pipeline.objects import api_structs, parse_node
from pipeline.objects.cluster_state import ClusterState, ScheduledPod
from pipeline.objects.workloads import Workload, identify_workload, is_valid_name, workload_of_pod
from pipeline.records import KubeContext
from pipeline.source_interfaces import ListObjects

_POLICIES: Final = (
    api_paths.AUTOSCALERS,
    api_paths.VERTICAL_AUTOSCALERS,
    api_paths.DISRUPTION_BUDGETS,
    api_paths.LIMIT_RANGES,
    api_paths.QUOTAS,
)
#: The minor version of Kubernetes from which in-place resize is enabled by default.
_FIRST_WITH_RESIZE: Final = 33


class _Object(msgspec.Struct):
    metadata: api_structs.Meta


_DECODER = msgspec.json.Decoder(_Object)


class _OptionalLists:
    """Lists the objects that a plan can do without, and remembers the types that are `unreadable`."""

    def __init__(self, list_objects: ListObjects) -> None:
        self._list_objects = list_objects
        self.unreadable: list[str] = []

    def read(self, path: str) -> list[tuple[api_structs.Meta, msgspec.Raw]]:
        try:
            if path in OWNER_PATHS.values():
                items, _ = list_owners(self._list_objects, path)
            else:
                items = self._list_objects(path, field_selector="").items
        except SourceError as error:
            if error.reason != "status_404":
                self.unreadable.append(path.rpartition("/")[2])
            return []
        parsed, _ = parse_items(path, items, lambda raw: (api_structs.decode(_DECODER, "object", raw).metadata, raw))
        return parsed


def read_cluster_state(list_objects: ListObjects, objects: ClusterObjects, context: KubeContext) -> ClusterState:
    """Read the state of the cluster that `objects` describes. Malformed objects are skipped.

    Raises:
        SourceError: If the nodes or the pods cannot be listed.
    """
    raw_nodes = list_objects(api_paths.NODES.path()).items
    nodes, _ = parse_items("nodes", raw_nodes, lambda raw: (parse_node(raw), _read_kubelet(raw)))
    raw_pods = list_objects(placements.PATH, field_selector="spec.nodeName!=").items
    bound_pods, _ = parse_items("pods", raw_pods, ScheduledPod.parse)
    pods = defaultdict[str, list[ScheduledPod]](list)
    for pod in bound_pods:
        if not pod.record.terminal:
            pods[workload_of_pod(pod.record, objects.owners).key].append(pod)

    optional = _OptionalLists(list_objects)
    controllers = _read_controllers(optional, objects, pods)
    policies = defaultdict[tuple[str, str], list[dict[str, Any]]](list)
    for resource in _POLICIES:
        for meta, raw in optional.read(resource.path()):
            policy = msgspec.json.decode(raw)
            if not is_valid_name(meta.name or ""):  # A disruption budget's name can be any text, and plans quote it.
                policy["metadata"]["name"] = "(unusual name)"
            policies[resource.plural, meta.namespace or ""].append(policy)
    has_stateful_set = any(workload.kind == "StatefulSet" for workload in objects.selectors)
    volumes = _read_volumes(optional) if has_stateful_set else {}
    # A pod shows its priority, but a template only names the class.
    needs_classes = any(b'"priorityClassName"' in bytes(raw) for name, raw in controllers.items() if name not in pods)
    priorities = _read_priorities(optional) if needs_classes else {}
    return ClusterState(
        nodes=[node for node, _ in nodes],
        pods=dict(pods),
        controllers=controllers,
        selectors={workload.key: selector for workload, selector in objects.selectors.items()},
        policies=dict(policies),
        unreadable=optional.unreadable,
        nodes_without_resize={node.name for node, kubelet in nodes if not kubelet.can_resize},
        minor_version=max((kubelet.minor_version for _, kubelet in nodes), default=0),
        uid=_read_cluster_uid(list_objects),
        context=context,
        volumes=volumes,
        priorities=priorities,
    )


def read_release_state(list_objects: ListObjects, objects: ClusterObjects, context: KubeContext) -> ClusterState:
    """Like `read_cluster_state`, with the further objects that decide whether new workloads can start."""
    state = read_cluster_state(list_objects, objects, context)
    optional = _OptionalLists(list_objects)
    claims = {
        (meta.namespace or "", meta.name or ""): msgspec.json.decode(raw).get("spec") or {}
        for meta, raw in optional.read(api_paths.CLAIMS.path())
    }
    classes = optional.read(api_paths.STORAGE_CLASSES.path())
    accounts = optional.read(api_paths.SERVICE_ACCOUNTS.path())
    namespaces = optional.read(api_paths.NAMESPACES.path())
    volumes = state.volumes or _read_volumes(optional)
    priorities = state.priorities or _read_priorities(optional)
    raw_pods = list_objects(placements.PATH, field_selector="spec.nodeName=").items
    pending_pods = defaultdict[str, list[ScheduledPod]](list)
    for pod in parse_items("pods", raw_pods, ScheduledPod.parse)[0]:
        if not pod.record.node and not pod.record.terminal:
            pending_pods[workload_of_pod(pod.record, objects.owners).key].append(pod)
    return replace(
        state,
        unreadable=sorted({*state.unreadable, *optional.unreadable}),
        volumes=volumes,
        priorities=priorities,
        claims=claims,
        storage_classes={meta.name or "": msgspec.json.decode(raw) for meta, raw in classes},
        pending_pods=dict(pending_pods),
        service_accounts={(meta.namespace or "", meta.name or "") for meta, _ in accounts},
        namespaces={meta.name or "": meta.labels or {} for meta, _ in namespaces},
    )


def _read_cluster_uid(list_objects: ListObjects) -> str:
    namespaces = _OptionalLists(list_objects).read(api_paths.NAMESPACES.path())
    return next((meta.uid or "" for meta, _ in namespaces if meta.name == "kube-system"), "")


def _read_priorities(lists: _OptionalLists) -> dict[str, int]:
    classes = lists.read(api_paths.PRIORITY_CLASSES.path())
    return {meta.name or "": msgspec.json.decode(raw).get("value", 0) for meta, raw in classes}


def _read_volumes(lists: _OptionalLists) -> dict[tuple[str, str], dict[str, Any]]:
    volumes = {}
    for _, raw in lists.read(api_paths.PERSISTENT_VOLUMES.path()):
        volume = msgspec.json.decode(raw)
        if volume.get("status", {}).get("phase") == "Bound":
            claim = volume["spec"].get("claimRef", {})
            volumes[claim.get("namespace"), claim.get("name")] = volume["spec"]
    return volumes


def _read_controllers(
    lists: _OptionalLists, objects: ClusterObjects, pods: Mapping[str, Sequence[ScheduledPod]]
) -> dict[str, msgspec.Raw]:
    """Return the object that holds each workload's template. Without a Rollout, a ReplicaSet of it has a copy."""
    paths = dict(OWNER_PATHS)
    names = [*pods, *(workload.key for workload in objects.selectors)]
    if any("/rollout/" in name for name in names):
        paths["Rollout"] = api_paths.ROLLOUTS.path()
    controllers = {}
    for kind, path in paths.items():
        for meta, raw in lists.read(path):
            name = meta.name or ""
            workload = identify_workload(meta.namespace or "", name, meta.labels or {}, kind, name, objects.owners)
            has_pods = any(pod.record.owner_name == name for pod in pods.get(workload.key, ()))
            if workload.kind == kind or (workload.kind == "Rollout" and has_pods):
                controllers[workload.key] = raw
            elif kind in ("Deployment", "StatefulSet", "DaemonSet"):  # Its pods need not have its labels.
                controllers[Workload(workload.namespace, kind, name).key] = raw
    return controllers


class _Kubelet(NamedTuple):
    minor_version: int
    can_resize: bool


def _read_kubelet(raw_node: msgspec.Raw) -> _Kubelet:
    status = msgspec.json.decode(raw_node).get("status") or {}
    info = status.get("nodeInfo") or {}
    version = re.match(r"v1\.(\d+)", info.get("kubeletVersion") or "")
    minor = int(version[1]) if version else 0
    is_old = 0 < minor < _FIRST_WITH_RESIZE
    return _Kubelet(minor, can_resize=not is_old and info.get("operatingSystem") != "windows")
