"""The cluster on which a release is placed, as a `Cluster` of the plan's model.

Its view has the nodes and pods of the snapshot, even in a server that watches the cluster. Its state has what only
the Kubernetes API shows, such as quotas and the pods' host ports, and is empty if the API was not read.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.snapshot import TABLES, Snapshot, iter_rows
from pipeline.objects.cluster_state import ClusterState
from pipeline.records import Node, Pod
from remedies.model.cluster import Cluster
from remedies.model.patches import read_mapping
from rules.framework.advice import Json
from rules.view.view import build_view

#: The plural names of the kinds that are policies of a namespace.
_POLICY_PLURALS: Final = {
    "HorizontalPodAutoscaler": "horizontalpodautoscalers",
    "LimitRange": "limitranges",
    "ResourceQuota": "resourcequotas",
}


def refresh_snapshot(snapshot: Snapshot, cluster: str, state: ClusterState) -> Snapshot:
    """Replace a cluster's nodes, pods and selectors with the current ones. Measurements and functions are kept."""
    in_cluster = pc.field("cluster") == cluster
    stored_nodes = {row["node"]: row for row in iter_rows(snapshot["nodes"].filter(in_cluster))}
    stored_pods = iter_rows(snapshot["placements"].filter(in_cluster), ("uid", "function"))
    functions = {row["uid"]: row["function"] for row in stored_pods}
    selectors = {row["workload"]: row["selector"] for row in iter_rows(snapshot["selectors"].filter(in_cluster))}
    selectors |= state.selectors
    pods = []
    for workload, group in state.pods.items():
        for pod in group:
            function = functions.get(pod.record.uid)
            pods.append(describe_pod(function or workload, pod.record) | {"function": function})
    rows = {
        "nodes": [_describe_node(node, stored_nodes.get(node.name, {})) for node in state.nodes],
        "placements": pods,
        "selectors": [{"workload": workload, "selector": selector} for workload, selector in selectors.items()],
    }
    tables = {
        name: pa.Table.from_pylist([row | {"cluster": cluster} for row in rows[name]], TABLES[name]) for name in rows
    }
    return replace(snapshot, tables={**snapshot.tables, **tables})


def _describe_node(node: Node, stored: Json) -> Json:
    hardware = ("node_type", "gpu_count", "gpu_model", "disk_type", "network_bytes_per_s")
    return {
        **{name: getattr(node, name) for name in hardware},
        **stored,
        "node": node.name,
        "ready": node.ready,
        "schedulable": node.schedulable,
        "cpu_cores": node.allocatable.get("cpu"),
        "memory_bytes": node.allocatable.get("memory"),
        "memory_capacity_bytes": node.capacity.get("memory"),
        "labels": _encode(node.labels),
        "taints": _encode(node.taints),
        "allocatable": _encode(node.allocatable),
    }


def describe_pod(workload: str, pod: Pod) -> Json:
    """Return a pod's row for the snapshot's table ``placements``."""
    others = {name: amount for name, amount in pod.requests.items() if amount and name not in ("cpu", "memory")}
    return {
        "uid": pod.uid,
        "namespace": pod.namespace,
        "pod": pod.name,
        "node": pod.node,
        "phase": pod.phase,
        "started": pod.started or pod.created,
        "cpu_request_cores": pod.requests.get("cpu"),
        "memory_request_bytes": pod.requests.get("memory"),
        "other_requests": _encode(others) if others else None,
        "anti_affinity": _encode(pod.anti_affinity) if pod.anti_affinity else None,
        "labels": _encode(pod.labels),
        "workload": workload,
        "priority": pod.priority,
    }


def _encode(value: object) -> str:
    return msgspec.json.encode(value, order="sorted").decode()


def apply_objects(state: ClusterState, objects: Iterable[Json]) -> ClusterState:
    """Add a release's other objects. Each replaces the object of the same name, except its status.

    A namespace keeps the labels that the release does not set.
    """
    policies = dict(state.policies)
    classes = dict(state.storage_classes)
    priorities = dict(state.priorities)
    accounts = set(state.service_accounts)
    namespaces = dict(state.namespaces)
    for manifest in objects:
        name = manifest["metadata"]["name"]
        if plural := _POLICY_PLURALS.get(manifest["kind"]):
            key = (plural, manifest["metadata"]["namespace"])
            by_name = {policy["metadata"]["name"]: policy for policy in policies.get(key, ())}
            by_name[name] = manifest | {"status": by_name.get(name, {}).get("status")}
            policies[key] = list(by_name.values())
        elif manifest["kind"] == "StorageClass":
            classes[name] = manifest
        elif manifest["kind"] == "PriorityClass":
            priorities[name] = manifest["value"]
        elif manifest["kind"] == "ServiceAccount":
            accounts.add((manifest["metadata"]["namespace"], name))
        elif manifest["kind"] == "Namespace":
            namespaces[name] = {**namespaces.get(name, {}), **read_mapping(manifest, "metadata", "labels")}
    return replace(
        state,
        policies=policies,
        storage_classes=classes,
        priorities=priorities,
        service_accounts=accounts,
        namespaces=namespaces,
    )


def read_table(cluster: Cluster, name: str) -> pa.Table:
    """Return one of the tables from which the cluster's view was built."""
    return cluster.view.snapshot.tables[name]


def with_tables(cluster: Cluster, **tables: pa.Table) -> Cluster:
    """Return the same cluster with a view in which some tables are replaced."""
    view = cluster.view
    index = replace(view.snapshot, tables={**view.snapshot.tables, **tables})
    return replace(cluster, view=build_view(index, view.at, namespace_labels=view.pods.groups.index.namespace_labels))


def with_state(cluster: Cluster, **fields: Any) -> Cluster:
    """Return the same cluster with some fields of its state replaced."""
    return replace(cluster, state=replace(cluster.state, **fields))


def append_rows(table: pa.Table, rows: Sequence[Json]) -> pa.Table:
    """Return a table with further rows, whose missing columns are null."""
    return pa.concat_tables([table, pa.Table.from_pylist(list(rows), table.schema)]).combine_chunks()
