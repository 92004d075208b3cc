"""The view that every rule reads: columns of the snapshot, of the live cluster and of one's own recent decisions.

`learn` lays out what a snapshot knows, `view_of` puts a live cluster beside it, `rules.view.updates.apply_changes` keeps the
view current by what changed; `prepare` is the first two in one.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from types import MappingProxyType

import msgspec
import numpy as np
import pyarrow as pa

from featurestore.co_runners import hash_node_co_runners
from featurestore.snapshot import Snapshot
from pipeline.lookup import Share
from pipeline.records import Node, Pod, Workflow
from rules.hosts.pod_rules import HostRules
from rules.view import builder
from rules.view.functions import (
    Baselines,
    CoRunnerLatencies,
    Functions,
    Latencies,
    Pairs,
    Rows,
    with_importance,
    with_unlearned,
)
from rules.view.labels import FunctionResolver, OverwritesLabels
from rules.view.laid import shared, twins
from rules.view.memo import Memo
from rules.view.nodes import Nodes, index_nodes, with_requested
from rules.view.pod_groups import NamespaceLabels, PodGroups, group_pods, with_namespace_labels
from rules.view.running_pods import AssumedPod, Concurrency, PodColumns, Requested, RunningPods, append_requests

__all__ = ["AssumedPod", "Services", "SnapshotIndex", "View", "build_view", "index_snapshot", "load_view"]

Services = Mapping[tuple[str, str], Mapping[str, str]]
_WORKFLOW_DECODER = msgspec.json.Decoder(Workflow)
_FUNCTION_LABELS = ("openwhisk/namespace", "openwhisk/action")
_LABEL_PREFIX = "colocation.internal"


def _always_overwritten(namespace: str, mode: str | None) -> bool:
    return True


@dataclass(frozen=True, slots=True, eq=False)
class SnapshotIndex:
    """What one snapshot knows of one cluster; *created* and *version* are the snapshot's.

    *pairs* carry no numbers of node types yet. *tables* are the cluster's rows of the snapshot, *share* knows which
    columns of theirs it has laid out (`rules.view.laid`).
    """

    cluster: str
    version: str
    created: datetime
    functions: Functions
    pairs: Pairs
    workflows: Mapping[tuple[str, str], Workflow]
    owners: FunctionResolver
    tables: Mapping[str, pa.Table]
    share: Share


@dataclass(frozen=True, slots=True, eq=False)
class View:
    """Everything that a decision looks at, frozen at *at*; *created* and *version* are the snapshot's.

    *medians* are those by company, *company* is what each node's is now (`featurestore.co_runners`). *hosts* is what
    pods of submitted stream jobs get. *memo* keeps what was worked out from this view.
    """

    cluster: str
    version: str
    created: datetime
    at: datetime
    snapshot: SnapshotIndex
    nodes: Nodes
    functions: Functions
    requested: Requested
    running: RunningPods
    concurrency: Concurrency | None
    pairs: Pairs
    latencies: Latencies
    co_runner_latencies: CoRunnerLatencies
    baselines: Baselines
    workflows: Mapping[tuple[str, str], Workflow]
    services: Services
    pod_groups: PodGroups
    co_runner_sets: Rows
    hosts: HostRules = field(default_factory=dict)
    memo: Memo = field(default_factory=Memo)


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
    function_labels: tuple[str, str] = _FUNCTION_LABELS,
    label_prefix: str = _LABEL_PREFIX,
    overwritten: OverwritesLabels = _always_overwritten,
    share: Share | None = None,
) -> View:
    """Make the view of *cluster* at *at*; without live *nodes* or *pods* those that the snapshot last saw."""
    learned = index_snapshot(
        snapshot,
        cluster,
        function_labels=function_labels,
        label_prefix=label_prefix,
        overwritten=overwritten,
        share=share,
    )
    return build_view(
        learned,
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
    function_labels: tuple[str, str] = _FUNCTION_LABELS,
    label_prefix: str = _LABEL_PREFIX,
    overwritten: OverwritesLabels = _always_overwritten,
    share: Share | None = None,
) -> SnapshotIndex:
    """Lay out what *snapshot* knows of *cluster*; the labels, the prefix and where own labels are overwritten are
    those of `Policy`. Columns are those that were published with it where they are the same, or as *share* has them.
    """
    share = twins(snapshot.laid.get(cluster, {})) if share is None else share
    found = builder.select_cluster(snapshot, cluster)
    workflows = _decode_workflows(found["workflows"])
    known = builder.read_function_names(found)
    functions = shared(
        share, "functions", builder.read_functions(found["functions"], known, workflows.values(), share)
    )
    owners = FunctionResolver(
        functions.name_index, functions.names, function_labels, label_prefix, overwritten, share
    )
    found["placements"] = builder.fill_placement_functions(found["placements"], owners.function_from_labels)
    return SnapshotIndex(
        cluster=cluster,
        version=snapshot.version,
        created=snapshot.created,
        functions=functions,
        pairs=shared(share, "pairs", builder.read_pairs(found["pairs"], functions.index)),
        workflows=workflows,
        owners=owners,
        tables=found,
        share=share,
    )


def with_workflows(learned: SnapshotIndex, workflows: Mapping[tuple[str, str], Workflow]) -> SnapshotIndex:
    """Return *learned* with the *workflows*, by namespace and name, that there are now in place of the snapshot's."""
    if workflows == learned.workflows:
        return learned
    held = MappingProxyType(dict(workflows))
    return replace(learned, workflows=held, functions=with_importance(learned.functions, held.values()))


def build_view(
    learned: SnapshotIndex,
    at: datetime,
    *,
    nodes: Sequence[Node] | None = None,
    pods: Sequence[Pod] | None = None,
    assumed_pods: Sequence[AssumedPod] = (),
    services: Services = MappingProxyType({}),
    namespace_labels: NamespaceLabels = MappingProxyType({}),
) -> View:
    """Put a live cluster beside what was *learned*; without live *nodes* or *pods* those that the snapshot last saw.

    *services* maps (namespace, name) to the selector of a Service, *scopes* a namespace to its labels. A reservation
    counts until a pod that carries its decision has a node. A pair's slowdown is per activation that runs all the
    time, so a function's pods weigh by how busy they are: by what was measured on the node, else, or where they were
    created after the snapshot, like its other pods, else as always busy; where busyness is measured and the function
    was not seen at all, as `running.IDLE`.
    """
    # In order of their names: equal ones rank alike, in whatever order a server lists them.
    listed = (
        builder.read_nodes(learned.tables["nodes"]) if nodes is None else sorted(nodes, key=lambda each: each.name)
    )
    kept = builder.node_names(learned.tables["nodes"]) if nodes is None else None
    share = learned.share
    laid = index_nodes(listed, builder.read_node_usage(learned.tables["nodes"]), kept, share)
    names, decisions = _pod_functions(learned, pods)
    pending = [each for each in assumed_pods if each.decision not in decisions]
    unlearned = {*names, *(each.function for each in pending)} - learned.functions.index.keys()
    functions = with_unlearned(learned.functions, sorted(unlearned), learned.workflows.values())
    seen = _pod_columns(learned, laid, functions, pods, names)
    seen = _append_assumed_pods(seen, pending, laid, functions)
    busyness = builder.read_concurrency(learned.tables["busyness"], laid.index, learned.functions.index)
    if busyness is not None:
        busyness = shared(share, "busyness", busyness)
    held = seen.sum_requests(len(laid))
    running = seen.count_running(len(laid), len(functions), busyness)
    running = replace(shared(share, "running", running), entries=shared(share, "running.entries", running.entries))
    medians = builder.read_co_runner_latencies(learned.tables["company"], learned.functions.index, laid)
    medians = shared(share, "company", medians)
    latencies = builder.read_latencies(learned.tables["latencies"], learned.functions.index, laid)
    latencies = shared(share, "latencies", latencies)
    bases = builder.read_baselines(learned.tables["base_times"], latencies, learned.functions.index, laid)
    seen_pods = (
        builder.read_pod_groups(learned.tables["placements"], laid.index)
        if pods is None
        else group_pods(filter(occupies_node, pods), laid.index)
    )
    return View(
        cluster=learned.cluster,
        version=learned.version,
        created=learned.created,
        at=at,
        snapshot=learned,
        nodes=with_requested(laid, held),
        functions=functions,
        requested=held,
        running=running,
        concurrency=busyness,
        pairs=shared(share, "pairs", builder.with_node_types(learned.pairs, laid.types)),
        latencies=latencies,
        co_runner_latencies=medians,
        baselines=shared(share, "bases", bases),
        co_runner_sets=current_co_runner_sets(running, functions, medians, len(laid)),
        workflows=learned.workflows,
        services=services,
        pod_groups=with_namespace_labels(shared(share, "standing", seen_pods), namespace_labels),
    )


def current_co_runner_sets(
    running: RunningPods, functions: Functions, medians: CoRunnerLatencies, nodes: int
) -> Rows:
    """Return the company on each of so many *nodes*; nobody's where no *medians* would be found by it."""
    if not len(medians.co_runner_set):
        return np.broadcast_to(np.int64(0), nodes)
    function, entries = running.flatten()
    return hash_node_co_runners(entries.node, function, entries.busy, functions.hashes, nodes)


def _pod_functions(learned: SnapshotIndex, pods: Sequence[Pod] | None) -> tuple[list[str], set[str]]:
    """Return the function of each of *pods*, and one's own decisions that they carry; only pods with a node count.

    Without pods the functions are those of the snapshot's placements that nothing was learned of.
    """
    if pods is None:
        return builder.find_unlearned_functions(learned.tables["placements"], learned.functions.index), set()
    of = learned.owners
    counting = [pod for pod in pods if occupies_node(pod)]
    return [of.function_of(pod) for pod in counting], {of.decision_of(pod) for pod in counting} - {""}


def occupies_node(pod: Pod) -> bool:
    """Whether *pod* holds something of a node."""
    return bool(pod.node) and not pod.terminal


def _pod_columns(
    learned: SnapshotIndex, nodes: Nodes, functions: Functions, pods: Sequence[Pod] | None, names: Sequence[str]
) -> PodColumns:
    if pods is None:
        return builder.read_pod_columns(learned.tables["placements"], nodes.index, functions.index)
    requests: dict[str, tuple[list[int], list[float]]] = {}
    counting = [pod for pod in pods if occupies_node(pod)]
    for row, pod in enumerate(counting):
        append_requests(requests, row, pod.requests.items())
    node = np.array([nodes.index.get(pod.node, -1) for pod in counting], dtype=np.int32)
    function = np.array([functions.index.get(name, -1) for name in names], dtype=np.int32)
    fresh = np.array([pod.created > learned.created for pod in counting], dtype=np.bool_)
    return PodColumns(node, function, requests, fresh)


def _append_assumed_pods(
    seen: PodColumns, pending: Iterable[AssumedPod], nodes: Nodes, functions: Functions
) -> PodColumns:
    """Add the pods of *pending* behind those that were seen."""
    listed = list(pending)
    if not listed:
        return seen
    more: dict[str, tuple[list[int], list[float]]] = {}
    for row, each in enumerate(listed, start=len(seen.node)):
        append_requests(more, row, each.requests.items())
    requests = dict(seen.requests)
    for name, (rows, asked) in more.items():
        before = requests.get(name, ((), ()))
        requests[name] = np.append(np.asarray(before[0], np.int64), rows), np.append(before[1], asked)
    node = [nodes.index.get(each.node, -1) for each in listed]
    function = [functions.index.get(each.function, -1) for each in listed]
    return replace(
        seen,
        node=np.concatenate((seen.node, np.array(node, dtype=np.int32))),
        function=np.concatenate((seen.function, np.array(function, dtype=np.int32))),
        requests=requests,
        fresh=np.concatenate((seen.fresh, np.ones(len(listed), dtype=np.bool_))),
    )


def _decode_workflows(table: pa.Table) -> Mapping[tuple[str, str], Workflow]:
    found = (_WORKFLOW_DECODER.decode(document) for document in table["document"].to_pylist())
    return MappingProxyType({(each.namespace, each.name): each for each in found})
