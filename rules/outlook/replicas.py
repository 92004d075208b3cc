"""Place all replicas of a manifest with the plan's model of the scheduler.

The nodes and pods are those of the snapshot, even in a server that watches the cluster. The command and the API then
give the same answer, and each pod has its usage.
"""

import math
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Ints, Mask
from pipeline.errors import BadInput
from pipeline.formats import format_bytes, format_number
from pipeline.objects.cluster_state import ClusterState, ScheduledPod
from pipeline.objects.workloads import identify_workload, is_batch
from rules.affinity.node_terms import HOSTNAME
from rules.affinity.replica_spreading import ZONE
from rules.framework.advice import Json
from rules.plugins.node_selector_filter import filter_node_affinity
from rules.plugins.schedulable import filter_schedulable
from rules.recommend import Evaluation
from rules.registry import RULES
from rules.remedies.model.cluster import NODE_FILTERS, Cluster, create_pod, find_feasible_nodes, kind_of
from rules.remedies.model.patches import read_mapping
from rules.remedies.model.rollout import add_pods
from rules.remedies.state import count_nodes
from rules.view.view import View, build_view

#: Placing a pod takes about a millisecond. Further replicas are only counted against the unrequested capacity.
MAX_PLAYED: Final = 300
#: Kubernetes stores a number of replicas in 32 bits.
_MAX_REPLICAS: Final = 2**31 - 1
#: The DaemonSet controller lets its pods tolerate these taints of ``node.kubernetes.io``.
_DAEMON_TAINTS: Final = ("unschedulable", "disk-pressure", "memory-pressure", "pid-pressure")


@dataclass(frozen=True)
class Replicas:
    """The pods of a manifest.

    Attributes:
        workload: Their workload, as ``namespace/kind/name``.
        manifest: One of the pods.
        count: Their number, or None for a pod on every node.
        excluded: The nodes that a node name or a declared requirement, such as a workflow's hardware, rules out.
    """

    workload: str
    manifest: Json
    count: int | None
    excluded: Collection[str]

    @property
    def pod(self) -> ScheduledPod:
        """One of the pods, parsed."""
        return create_pod(self.workload, self.manifest)


class Placement(NamedTuple):
    """The predicted nodes of the replicas. The arrays have the shape (n_nodes,).

    Attributes:
        wanted: The number of replicas.
        counts: The replicas on each node.
        most: The same, if near ties go to that node.
    """

    wanted: int
    counts: Ints
    most: Ints

    @property
    def placed(self) -> int:
        """The number of replicas that fit."""
        return int(self.counts.sum())

    @property
    def pending(self) -> int:
        """The number of replicas that do not fit."""
        return self.wanted - self.placed


def read_replicas(evaluation: Evaluation, owner_spec: Mapping[str, Any]) -> Replicas:
    """Describe the pods of a manifest, given the ``spec`` of its workload, which is empty for a Pod.

    Raises:
        BadInput: If the number of replicas is invalid.
    """
    pod = evaluation.request.pod
    workload = identify_workload(pod.namespace, pod.name, pod.labels, pod.owner_kind, pod.owner_name).key
    names = evaluation.view.nodes.names
    excluded: set[str] = set()
    for rule, advice in evaluation.advice_by_rule.items():
        is_declared = RULES[rule].category == "user_specified" or rule == "disks"
        if is_declared and advice.hard and advice.candidates is not None:
            excluded.update(names[node] for node in np.flatnonzero(~advice.candidates.mask()).tolist())

    tolerations = list(pod.tolerations)
    if node_name := pod.spec.get("nodeName"):  # Such a pod bypasses the scheduler.
        excluded.update(name for name in names if name != node_name)
        tolerations.append({"operator": "Exists", "effect": "NoSchedule"})
    count = None
    if owner_spec and kind_of(workload) == "DaemonSet":
        tolerations += [{"key": f"node.kubernetes.io/{name}", "operator": "Exists"} for name in _DAEMON_TAINTS]
    elif owner_spec and owner_spec.get("replicas") is None and not is_batch(workload):
        # The manifest leaves the number to an autoscaler, so applying it keeps the present one.
        running, _ = split_pods(evaluation, workload, is_pod=False)
        count = max(len(running), 1)
    else:
        count = _count_replicas(workload, owner_spec)
    metadata = {"name": pod.name, "namespace": pod.namespace, "labels": dict(pod.labels)}
    manifest = {"metadata": metadata, "spec": {**pod.spec, "tolerations": tolerations}}
    return Replicas(workload, manifest, count, excluded)


def _count_replicas(workload: str, owner_spec: Mapping[str, Any]) -> int:
    spec = read_mapping(owner_spec, "jobTemplate", "spec") or owner_spec

    def read(field: str, default: int) -> int:
        value = spec.get(field)
        if value is None:
            return default
        if type(value) is not int or not 0 <= value <= _MAX_REPLICAS:
            raise BadInput(f"{workload}: spec.{field}: expected a whole number from 0 to {_MAX_REPLICAS}")
        return value

    return read("replicas", min(read("parallelism", 1), read("completions", _MAX_REPLICAS)))


def split_pods(evaluation: Evaluation, workload: str, *, is_pod: bool) -> tuple[pa.Table, pa.Table]:
    """Split the snapshot's pods into those that a manifest replaces, and all others."""
    pod = evaluation.request.pod
    pods = evaluation.view.snapshot.tables["placements"]
    if is_pod:
        is_own = pc.and_(pc.equal(pods["namespace"], pod.namespace), pc.equal(pods["pod"], pod.name))
    elif is_batch(workload):  # The other Jobs of a series have the same workload, and keep running.
        is_own = pc.and_(pc.equal(pods["workload"], workload), pc.starts_with(pods["pod"], f"{pod.owner_name}-"))
    else:
        is_own = pc.equal(pods["workload"], workload)
    is_own = is_own.fill_null(False)
    return pods.filter(is_own), pods.filter(pc.invert(is_own))


def rebuild_view(view: View, **tables: pa.Table) -> View:
    """Return the view of the same snapshot, in which some tables are replaced."""
    index = replace(view.snapshot, tables={**view.snapshot.tables, **tables})
    return build_view(index, view.at, namespace_labels=view.pods.groups.index.namespace_labels)


def place(replicas: Replicas, view: View) -> Placement:
    """Place as many of the replicas as fit. Raises `BadInput` for an absurd weight or skew."""
    pod = replicas.pod
    allowed = _find_allowed_nodes(replicas, view)
    if replicas.count is None:
        counts = (allowed & find_feasible_nodes(view, pod)).astype(np.int64)
        return Placement(int(allowed.sum()), counts, counts)

    cluster = Cluster(ClusterState(), view)
    played = min(replicas.count, MAX_PLAYED)
    try:
        counts, most = add_pods(cluster, replicas.workload, replicas.manifest, played, allowed)
    except OverflowError:
        raise BadInput(f"{replicas.workload}: a weight or a maxSkew is too large; use at most 100") from None
    if counts.sum() == MAX_PLAYED:
        slots = np.min(list(_count_slots(pod, view).values()), axis=0)
        counts = counts + _distribute(replicas.count - MAX_PLAYED, allowed * slots - counts)
    return Placement(replicas.count, counts, np.maximum(most, counts))


def _find_allowed_nodes(replicas: Replicas, view: View) -> Mask:
    is_excluded = np.isin(view.nodes.names, list(replicas.excluded))
    return find_feasible_nodes(view, replicas.pod, NODE_FILTERS) & ~is_excluded


def _count_slots(pod: ScheduledPod, view: View) -> dict[str, Ints]:
    """Return, for each requested resource, how many such pods its unrequested amount holds on each node."""
    slots = {}
    for resource, amount in {**pod.record.requests, "pods": 1.0}.items():
        if amount > 0:
            unlisted = np.full(len(view.nodes), math.inf if resource == "pods" else 0.0)
            unrequested = view.nodes.free.get(resource, unlisted) + 1e-6
            slots[resource] = (unrequested / amount).clip(0, _MAX_REPLICAS).astype(np.int64)
    return slots


def _distribute(count: int, slots: Ints) -> Ints:
    """Fill up to `count` slots, the same share on each node."""
    share = min(count / max(slots.sum(), 1), 1.0)
    totals: Ints = np.round(share * slots.cumsum()).astype(np.int64)
    return np.diff(totals, prepend=0)


def list_obstacles(replicas: Replicas, view: View, placement: Placement) -> Iterator[str]:
    """Yield clauses that say why no node takes another replica. Each node counts for its first obstacle."""
    pod = replicas.pod
    remaining = _find_allowed_nodes(replicas, view)
    if replicas.count is None:
        remaining &= placement.counts == 0
    for resource, slots in _count_slots(pod, view).items():
        is_full = remaining & (slots <= placement.counts)
        remaining &= ~is_full
        if is_full.any():
            yield _describe_lack(pod, resource, count_nodes(int(is_full.sum())))
    obstacles = {"pod affinity, anti-affinity or topology spread": remaining}
    if replicas.count is not None:
        is_selected = find_feasible_nodes(view, pod, [filter_node_affinity])
        is_open = find_feasible_nodes(view, pod, [filter_schedulable])
        is_excluded = np.isin(view.nodes.names, list(replicas.excluded))
        obstacles["the node selector or node affinity"] = ~is_selected
        obstacles["a taint, a cordon or the status NotReady"] = is_selected & ~is_open
        obstacles["a required node, hardware or disk"] = is_selected & is_open & is_excluded
    for name, nodes in obstacles.items():
        if nodes.any():
            yield f"{name} excludes {count_nodes(int(nodes.sum()))}"


def _describe_lack(pod: ScheduledPod, resource: str, nodes: str) -> str:
    if resource == "pods":
        return f"the limit on pods is reached on {nodes}"
    amount = pod.record.requests[resource]
    is_bytes = resource.startswith(("memory", "ephemeral-storage", "hugepages-"))
    request = format_bytes(amount) if is_bytes else format_number(amount)
    name = resource
    if resource == "cpu":
        name = "CPU"
        request += " CPU"
    return f"too little unrequested {name} is left on {nodes} (each pod requests {request})"


def may_preempt(replicas: Replicas, view: View) -> bool:
    """Return whether all replicas would fit without the pods that may have a lower priority."""
    spec = replicas.manifest["spec"]
    if spec.get("preemptionPolicy") == "Never":
        return False
    priority: float = replicas.pod.record.priority
    if spec.get("priorityClassName") and spec.get("priority") is None:
        priority = math.inf  # The values of the classes are not collected.
    pods = view.snapshot.tables["placements"]
    staying = pods.filter(pa.array(pods["priority"].fill_null(0).to_numpy() >= priority))
    return len(staying) < len(pods) and not place(replicas, rebuild_view(view, placements=staying)).pending


def count_new_nodes(replicas: Replicas, view: View, pending: int) -> int:
    """Return about how many new nodes the pending replicas need, or 0 if new nodes would not help.

    Like cluster-autoscaler, this tries copies of present nodes, with their DaemonSets. It copies the largest
    suitable node of each zone.
    """
    if replicas.count is None or replicas.pod.record.node:
        return 0
    nodes = view.snapshot.tables["nodes"]
    pods = view.snapshot.tables["placements"]
    allowed = _find_allowed_nodes(replicas, view)
    largest = {}
    for row in nodes.sort_by([("cpu_cores", "ascending"), ("memory_bytes", "ascending")]).to_pylist():
        node = view.nodes.index[row["node"]]
        if allowed[node]:
            largest[view.nodes.label(ZONE, node)] = row

    daemons = pods.filter(pc.match_substring(pods["workload"].cast(pa.string()), "/daemonset/"))
    new_nodes = []
    new_pods = []
    for row in largest.values():
        name = f"copy of {row['node']}"
        labels = msgspec.json.decode(row["labels"]) | {HOSTNAME: name}
        new_nodes.append(row | {"node": name, "labels": msgspec.json.encode(labels).decode()})
        new_pods += [pod | {"node": name} for pod in daemons.filter(pc.field("node") == row["node"]).to_pylist()]
    larger = rebuild_view(view, nodes=_append(nodes, new_nodes), placements=_append(pods, new_pods))
    filled = place(replace(replicas, count=_MAX_REPLICAS), larger)
    if filled.placed <= replicas.count - pending:
        return 0
    per_node = max((filled.counts[larger.nodes.index[row["node"]]] for row in new_nodes), default=0)
    return math.ceil(pending / max(int(per_node), 1))


def _append(table: pa.Table, rows: list[Json]) -> pa.Table:
    return pa.concat_tables([table, pa.Table.from_pylist(rows, table.schema)]).combine_chunks()
