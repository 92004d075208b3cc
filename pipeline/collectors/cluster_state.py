"""Reads the `ClusterState` from the Kubernetes API."""

from collections import defaultdict
from typing import Any

import msgspec

from pipeline.clients import api_paths
from pipeline.collectors import placements
from pipeline.collectors.kubernetes_helpers import parse_items
from pipeline.collectors.workloads import OWNER_PATHS, ClusterObjects
from pipeline.errors import SourceError
from pipeline.objects import api_structs, parse_node
from pipeline.objects.cluster_state import ClusterState, ScheduledPod
from pipeline.objects.workloads import identify_workload, workload_of_pod
from pipeline.source_interfaces import ListObjects


class _Object(msgspec.Struct):
    metadata: api_structs.Meta


_DECODER = msgspec.json.Decoder(_Object)


def read_cluster_state(list_objects: ListObjects, objects: ClusterObjects) -> ClusterState:
    """Read the state of the cluster that `objects` describes. Malformed objects are skipped.

    Raises:
        SourceError: If the nodes or the pods cannot be listed.
    """
    unreadable: list[str] = []

    def list_optional(path: str) -> list[tuple[api_structs.Meta, msgspec.Raw]]:
        try:
            items = list_objects(path, field_selector="").items
        except SourceError as error:
            unreadable.extend([] if error.reason == "status_404" else [path.rpartition("/")[2]])
            return []
        return parse_items(path, items, lambda raw: (api_structs.decode(_DECODER, "object", raw).metadata, raw))[0]

    nodes = parse_items("nodes", list_objects(api_paths.NODES.path()).items, parse_node)[0]
    bound = list_objects(placements.PATH, field_selector="spec.nodeName!=").items
    pods = defaultdict[str, list[ScheduledPod]](list)
    for pod in parse_items("pods", bound, ScheduledPod.parse)[0]:
        if not pod.record.terminal:
            pods[workload_of_pod(pod.record, objects.owners).key].append(pod)
    controllers: dict[str, msgspec.Raw] = {}
    for kind, path in OWNER_PATHS.items():
        for meta, raw in list_optional(path):
            namespace = meta.namespace or ""
            name = meta.name or ""
            workload = identify_workload(namespace, name, meta.labels or {}, kind, name, objects.owners)
            if workload.kind == kind:
                controllers[workload.key] = raw
    policies = defaultdict[tuple[str, str], list[dict[str, Any]]](list)
    for resource in (api_paths.AUTOSCALERS, api_paths.LIMIT_RANGES, api_paths.QUOTAS):
        for meta, raw in list_optional(resource.path()):
            policies[resource.plural, meta.namespace or ""].append(msgspec.json.decode(raw))
    selectors = {workload.key: selector for workload, selector in objects.selectors.items()}
    return ClusterState(nodes, dict(pods), controllers, selectors, dict(policies), unreadable)
