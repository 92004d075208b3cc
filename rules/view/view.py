"""The view: an immutable picture of one cluster, which every rule reads.

`index_snapshot` indexes the model once per snapshot. `build_view` adds the current nodes and pods, and `load_view`
does both. `rules.view.updates.apply_changes` then keeps a view current.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from types import MappingProxyType
from typing import Any, Final

import numpy as np
import pyarrow as pa

from featurestore.array_types import Floats, Ints
from featurestore.co_runner_hashes import hash_node_co_runners
from featurestore.snapshot import Snapshot
from pipeline.records import Node, Pod, Workflow
from rules.view import snapshot_conversion
from rules.view.cpu_work import ASSUMED_WEIGHT, CpuWork, find_stalled_nodes, read_cpu_work
from rules.view.function_arrays import Functions, LatencyTables, Pairs, with_importance, with_unlearned
from rules.view.labels import FunctionResolver, OverwritesLabels
from rules.view.memo import Memo
from rules.view.memory_usage import MemoryUsage
from rules.view.node_arrays import Nodes, index_nodes, with_requested
from rules.view.open_findings import OpenFindings, read_open_findings
from rules.view.plugin_inputs import PluginInputs
from rules.view.pod_groups import NamespaceLabels, PodGroups, group_pods, with_namespace_labels
from rules.view.policy_settings import Policy
from rules.view.running_pods import AssumedPod, Concurrency, PodColumns, Requested, RunningPods, to_scheduler_units
from rules.view.workloads import Workloads

#: The selectors of Services, by namespace and name.
Services = Mapping[tuple[str, str], Mapping[str, str]]

_DEFAULT_POLICY: Final = Policy()


def _always_overwritten(namespace: str, mode: str | None) -> bool:
    return True


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class SnapshotIndex:
    """The indexed model of one cluster: the rules' input that does not depend on the current nodes and pods.

    Attributes:
        pairs: The slowdown estimates by victim and aggressor, not yet linked to the current node types.
        workflows: The workflows, by namespace and name.
        workloads: The other workloads among `functions`, and their selectors.
        resolver: Finds the function of a running pod.
        tables: The cluster's rows of the snapshot's tables.
        full_nodes: The slowdown that an activation can expect on each node that is often full, by node name.
        profiles: The interference profile of each workload whose class is known, by name.
        findings: The open findings.
        memory: The memory that pods use.
        load_pairs: The victim and the aggressor of each pair whose harm follows the load of the node.
    """

    cluster: str
    version: str
    created: datetime
    functions: Functions
    pairs: Pairs
    workflows: Mapping[tuple[str, str], Workflow]
    workloads: Workloads
    resolver: FunctionResolver
    tables: Mapping[str, pa.Table]
    full_nodes: Mapping[str, float]
    profiles: Mapping[str, Mapping[str, Any]]
    findings: OpenFindings
    memory: MemoryUsage
    load_pairs: frozenset[tuple[str, str]]


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Pods:
    """Summaries of the pods that occupy a node.

    Attributes:
        requested: The total requests on each node, including assumed pods.
        running: The pods of each function on each node, including assumed pods.
        concurrency: The measured concurrency, or None if the snapshot has no measurements.
        groups: Pod counts by namespace and labels, for evaluating selectors.
        co_runner_sets: For each node, the hash of the set of functions that run on it.
        assumed: The number of assumed pods, by function (or -1) and node.
        cpu: The CPU work on each node, including assumed pods, or None if no node was measured.
        exempt: The workloads that have had a pod which opted out of advice.
    """

    requested: Requested
    running: RunningPods
    concurrency: Concurrency | None
    groups: PodGroups
    co_runner_sets: Ints
    assumed: Counter[tuple[int, int]]
    cpu: CpuWork | None
    exempt: frozenset[str]


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class View:
    """The model and the state of one cluster at one time.

    Attributes:
        at: When the view was built.
        nodes: The nodes, sorted by name.
        services: The selectors of Services.
        functions: The snapshot's functions, followed by other functions that have pods.
        latency: The past durations of functions.
        inputs: Data that only one plugin reads, such as the plans of stream jobs.
        memo: Results that are derived from this view.
    """

    snapshot: SnapshotIndex
    at: datetime
    nodes: Nodes
    pods: Pods
    services: Services
    functions: Functions
    pairs: Pairs
    latency: LatencyTables
    inputs: PluginInputs = field(default_factory=PluginInputs)
    memo: Memo = field(default_factory=Memo)

    @property
    def cluster(self) -> str:
        """The cluster's name."""
        return self.snapshot.cluster

    @property
    def version(self) -> str:
        """The snapshot's version."""
        return self.snapshot.version

    @property
    def created(self) -> datetime:
        """When the snapshot was created."""
        return self.snapshot.created

    @property
    def workflows(self) -> Mapping[tuple[str, str], Workflow]:
        """The workflows, by namespace and name."""
        return self.snapshot.workflows

    def with_input(self, value: object) -> View:
        """Return a copy of this cluster state with extra data for one rule, such as the plans of stream jobs."""
        return replace(self, inputs=self.inputs.with_value(value))


def load_view(
    snapshot: Snapshot,
    cluster: str,
    at: datetime,
    *,
    nodes: Sequence[Node] | None = None,
    pods: Sequence[Pod] | None = None,
    assumed_pods: Sequence[AssumedPod] = (),
    services: Services = MappingProxyType({}),
    namespace_labels: NamespaceLabels = MappingProxyType({}),
    function_labels: tuple[str, str] = _DEFAULT_POLICY.function_labels,
    function_namespaces: tuple[str, ...] = _DEFAULT_POLICY.function_namespaces,
    label_prefix: str = _DEFAULT_POLICY.label_prefix,
    overwritten: OverwritesLabels = _always_overwritten,
) -> View:
    """Build the view of one cluster from a snapshot. See `index_snapshot` and `build_view` for the arguments."""
    index = index_snapshot(
        snapshot,
        cluster,
        function_labels=function_labels,
        function_namespaces=function_namespaces,
        label_prefix=label_prefix,
        overwritten=overwritten,
    )
    return build_view(
        index,
        at,
        nodes=nodes,
        pods=pods,
        assumed_pods=assumed_pods,
        services=services,
        namespace_labels=namespace_labels,
    )


def index_snapshot(
    snapshot: Snapshot,
    cluster: str,
    *,
    function_labels: tuple[str, str] = _DEFAULT_POLICY.function_labels,
    function_namespaces: tuple[str, ...] = _DEFAULT_POLICY.function_namespaces,
    label_prefix: str = _DEFAULT_POLICY.label_prefix,
    overwritten: OverwritesLabels = _always_overwritten,
) -> SnapshotIndex:
    """Index one cluster's functions, pairs and workflows.

    `function_labels` and `function_namespaces` are as in `Policy`. `label_prefix` is that of the
    advisor's labels, and `overwritten` decides on which pods they can be trusted.
    """
    tables = snapshot_conversion.select_cluster(snapshot, cluster)
    workflows = MappingProxyType(snapshot_conversion.read_workflows(tables["workflows"]))
    workloads = snapshot_conversion.read_workloads(tables)
    functions = snapshot_conversion.read_functions(tables, workflows.values(), workloads, function_namespaces)
    stored = snapshot_conversion.read_pod_functions(tables["placements"])
    resolver = FunctionResolver(functions, function_labels, label_prefix, overwritten, workloads.find, stored)
    placements = snapshot_conversion.fill_placement_functions(tables["placements"], resolver.function_from_labels)
    tables["placements"] = snapshot_conversion.fill_placement_workloads(placements, workloads)
    memory = MemoryUsage(tables)
    findings = read_open_findings(tables, memory.recurring)
    return SnapshotIndex(
        cluster=cluster,
        version=snapshot.version,
        created=snapshot.created,
        functions=functions,
        pairs=snapshot_conversion.read_pairs(tables["pairs"], functions.names, findings.within_pods),
        workflows=workflows,
        workloads=workloads,
        resolver=resolver,
        tables=tables,
        full_nodes=snapshot.learning.get(cluster, {}).get("full_nodes", {}),
        profiles=snapshot_conversion.read_interference_profiles(tables["workload_summaries"]),
        findings=findings,
        memory=memory,
        load_pairs=snapshot_conversion.read_load_pairs(tables),
    )


def with_workflows(index: SnapshotIndex, workflows: Mapping[tuple[str, str], Workflow]) -> SnapshotIndex:
    """Replace the snapshot's workflows with the current ones, and update the importance of functions."""
    if workflows == index.workflows:
        return index
    frozen = MappingProxyType(dict(workflows))
    return replace(index, workflows=frozen, functions=with_importance(index.functions, frozen.values()))


def build_view(
    index: SnapshotIndex,
    at: datetime,
    *,
    nodes: Sequence[Node] | None = None,
    pods: Sequence[Pod] | None = None,
    assumed_pods: Sequence[AssumedPod] = (),
    services: Services = MappingProxyType({}),
    namespace_labels: NamespaceLabels = MappingProxyType({}),
) -> View:
    """Combine an indexed snapshot with the state of the cluster at the time `at`.

    `nodes` and `pods` default to those of the snapshot. `services` holds the selectors of Services.
    """
    tables = index.tables
    # Sorting makes the ranking of equal nodes independent of the order in which the API server lists them.
    records = (
        snapshot_conversion.read_nodes(tables["nodes"])
        if nodes is None
        else sorted(nodes, key=lambda node: node.name)
    )
    node_table = index_nodes(records, snapshot_conversion.read_node_usage(tables["nodes"]))

    bound = [pod for pod in pods or () if occupies_node(pod)]
    if pods is None:
        pod_functions = snapshot_conversion.find_unlearned_functions(tables["placements"], index.functions.index)
    else:
        pod_functions = [index.resolver.function_of(pod) for pod in bound]
    unlearned = {*pod_functions, *(pod.function for pod in assumed_pods)} - index.functions.index.keys()
    functions = with_unlearned(index.functions, sorted(unlearned), index.workflows.values())

    if pods is None:
        columns = snapshot_conversion.read_pod_columns(tables["placements"], node_table.names, functions.names)
        groups = snapshot_conversion.read_pod_groups(tables["placements"], node_table.names)
    else:
        is_new = [pod.created > index.created for pod in bound]
        columns = to_columns(bound, pod_functions, is_new, node_table, functions)
        groups = group_pods(bound, node_table.index)
    if assumed_pods:
        assumed_functions = [pod.function for pod in assumed_pods]
        columns = columns.concat(
            to_columns(assumed_pods, assumed_functions, [True] * len(assumed_pods), node_table, functions)
        )

    concurrency = snapshot_conversion.read_concurrency(tables["concurrency"], node_table.names, index.functions.names)
    latency = snapshot_conversion.read_latency_tables(tables, index.functions.names, node_table)
    requested = columns.sum_requests(len(node_table), node_table.allocatable, np.ones(len(columns.node), np.int64))
    running = columns.count_running(len(node_table), functions.counts_pods, concurrency)
    cpu = read_cpu_work(tables, node_table, functions, columns.function, find_stalled_nodes(bound, node_table, at))
    count = np.repeat([1.0, ASSUMED_WEIGHT], [len(columns.node) - len(assumed_pods), len(assumed_pods)])
    return View(
        snapshot=index,
        at=at,
        nodes=with_requested(node_table, requested),
        pods=Pods(
            requested=requested,
            running=running,
            concurrency=concurrency,
            groups=with_namespace_labels(groups, namespace_labels),
            co_runner_sets=current_co_runner_sets(running, functions, latency, len(node_table)),
            assumed=count_assumed(assumed_pods, functions, node_table),
            cpu=add_cpu_work(cpu, columns, count),
            exempt=frozenset(map(index.resolver.function_of, filter(index.resolver.has_opted_out, bound))),
        ),
        services=services,
        functions=functions,
        pairs=snapshot_conversion.with_node_types(index.pairs, node_table.types),
        latency=latency,
    )


def add_cpu_work(cpu: CpuWork | None, pods: PodColumns, count: Floats) -> CpuWork | None:
    """Add the work of each pod `count` times to that of its node."""
    if cpu is None:
        return None
    requests = np.zeros(len(pods.node))
    if "cpu" in pods.requests:
        rows, millicores = pods.requests["cpu"]
        requests[rows] = millicores / 1000.0
    bound = pods.node >= 0
    return cpu.add_pods(pods.function[bound], pods.node[bound], requests[bound], pods.is_new[bound], count[bound])


def count_assumed(pods: Sequence[AssumedPod], functions: Functions, nodes: Nodes) -> Counter[tuple[int, int]]:
    """Count assumed pods by function and node. Those on unknown nodes are ignored."""
    placed = (pod for pod in pods if pod.node in nodes.index)
    return Counter((functions.index.get(pod.function, -1), nodes.index[pod.node]) for pod in placed)


def current_co_runner_sets(running: RunningPods, functions: Functions, latency: LatencyTables, n_nodes: int) -> Ints:
    """Return a hash of the set of functions that run on each node, for looking up past durations.

    Return zeros if the snapshot has no durations by set of co-runners.
    """
    if not len(latency.by_co_runners.co_runner_set):
        return np.zeros(n_nodes, dtype=np.int64)
    function, entries = running.flatten()
    return hash_node_co_runners(entries.node, function, entries.concurrency, functions.hashes, n_nodes)


def occupies_node(pod: Pod) -> bool:
    """Return whether a pod is bound to a node and has not terminated."""
    return bool(pod.node) and not pod.terminal


def to_columns(
    pods: Sequence[Pod | AssumedPod], names: Sequence[str], is_new: Sequence[bool], nodes: Nodes, functions: Functions
) -> PodColumns:
    """Convert pods, and the function name of each, to arrays."""
    requests: dict[str, tuple[list[int], list[float]]] = defaultdict(lambda: ([], []))
    for row, pod in enumerate(pods):
        for resource, amount in pod.requests.items():
            rows, amounts = requests[resource]
            rows.append(row)
            amounts.append(to_scheduler_units(resource, amount))
    return PodColumns(
        node=np.array([nodes.index.get(pod.node, -1) for pod in pods], dtype=np.int32),
        function=np.array([functions.index.get(name, -1) for name in names], dtype=np.int32),
        requests={
            resource: (np.array(rows, dtype=np.int64), np.array(amounts, dtype=np.float64))
            for resource, (rows, amounts) in requests.items()
        },
        is_new=np.array(is_new, dtype=np.bool_),
    )
