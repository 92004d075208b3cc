"""Updates a view when pods are added or removed, without rebuilding it."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

import numpy as np

from featurestore.array_types import Ints
from pipeline.records import Pod
from rules.view.cpu_work import ASSUMED_WEIGHT
from rules.view.function_arrays import Functions, with_unlearned
from rules.view.memo import Memo
from rules.view.node_arrays import with_requested
from rules.view.pod_groups import NamespaceLabels, apply_pod_changes, with_namespace_labels
from rules.view.running_pods import (
    AssumedPod,
    FunctionPods,
    PodColumns,
    Requested,
    RunningPods,
    build_function_pods,
)
from rules.view.view import (
    Services,
    View,
    add_cpu_work,
    count_assumed,
    current_co_runner_sets,
    occupies_node,
    to_columns,
)

#: With more changed functions than this, the changes are merged into the main arrays of `RunningPods`.
_MAX_CHANGED_FUNCTIONS: Final = 2000


@dataclass(frozen=True, slots=True, kw_only=True)
class Changes:
    """The changes to a cluster since its view was built or updated, in any order.

    Attributes:
        added: New pods, and the new version of each modified pod.
        removed: Deleted pods, and the old version of each modified pod.
        assumed: New assumed pods.
        forgotten: Assumed pods that were bound or have expired.
        services: The selectors of all Services, or None if they are unchanged.
        namespace_labels: The labels of all namespaces, or None if they are unchanged.
    """

    added: tuple[Pod, ...] = ()
    removed: tuple[Pod, ...] = ()
    assumed: tuple[AssumedPod, ...] = ()
    forgotten: tuple[AssumedPod, ...] = ()
    services: Services | None = None
    namespace_labels: NamespaceLabels | None = None


def apply_changes(view: View, at: datetime, changes: Changes) -> View:
    """Return a copy of the rules' cluster state with the changes applied.

    It is equivalent to a full rebuild, except that a function without history stays known after its last pod.
    """
    pod_changes = [
        (sign, pod)
        for sign, pods in ((-1, changes.removed), (1, changes.added))
        for pod in pods
        if occupies_node(pod)
    ]
    bound = [pod for _, pod in pod_changes]
    unbound = (*changes.forgotten, *changes.assumed)
    resolver = view.snapshot.resolver
    names = [*map(resolver.function_of, bound), *(pod.function for pod in unbound)]
    functions = with_unlearned(view.functions, names, view.workflows.values())
    pairs = view.pairs
    if not np.array_equal(functions.importance[: len(view.functions)], view.functions.importance):
        pairs = replace(pairs, memo=Memo())  # The memoised costs depend on importance.

    is_new = [pod.created > view.created for pod in bound] + [True] * len(unbound)
    columns = to_columns([*bound, *unbound], names, is_new, view.nodes, functions)
    sign = np.array(
        [sign for sign, _ in pod_changes] + [-1] * len(changes.forgotten) + [1] * len(changes.assumed), np.int64
    )
    count = sign * np.repeat([1.0, ASSUMED_WEIGHT], [len(bound), len(unbound)])
    requested = _add_requests(
        view.pods.requested, columns.sum_requests(len(view.nodes), view.nodes.allocatable, sign)
    )
    running = _update_running(view, functions, columns, sign)
    assumed = view.pods.assumed.copy()
    assumed.update(count_assumed(changes.assumed, functions, view.nodes))
    if changes.forgotten:
        assumed -= count_assumed(changes.forgotten, functions, view.nodes)
    opted_out = filter(resolver.has_opted_out, changes.added)
    groups = view.pods.groups
    if changes.namespace_labels is not None:
        groups = with_namespace_labels(groups, changes.namespace_labels)
    return replace(
        view,
        at=at,
        nodes=with_requested(view.nodes, requested),
        pods=replace(
            view.pods,
            requested=requested,
            running=running,
            groups=apply_pod_changes(groups, pod_changes, view.nodes.index),
            co_runner_sets=current_co_runner_sets(running, functions, view.latency, len(view.nodes)),
            assumed=assumed,
            cpu=add_cpu_work(view.pods.cpu, columns, count),
            exempt=view.pods.exempt | frozenset(map(resolver.function_of, opted_out)),
        ),
        services=view.services if changes.services is None else changes.services,
        functions=functions,
        pairs=pairs,
        memo=Memo(),
    )


def _add_requests(old: Requested, change: Requested) -> Requested:
    changed = {resource: old.requests.get(resource, 0.0) + amounts for resource, amounts in change.requests.items()}
    return Requested({**old.requests, **changed}, old.pods + change.pods)


def _update_running(view: View, functions: Functions, pods: PodColumns, sign: Ints) -> RunningPods:
    by_function = defaultdict(list)
    for function, node, added, is_new in np.column_stack((pods.function, pods.node, sign, pods.is_new)).tolist():
        if function >= 0 and node >= 0:
            by_function[function].append((node, added, added * is_new))
    old = view.pods.running
    if not by_function:
        return old
    changed = {
        function: _update_function(view, functions, function, group) for function, group in by_function.items()
    }
    running = RunningPods(old.start, old.entries, {**old.changed, **changed})
    if len(running.changed) <= _MAX_CHANGED_FUNCTIONS:
        return running
    function, entries = running.flatten()
    return RunningPods(np.searchsorted(function, np.arange(len(functions) + 1)), entries)


def _update_function(
    view: View, functions: Functions, function: int, deltas: Iterable[tuple[int, int, int]]
) -> FunctionPods:
    """Apply changes, each of which is a node and the numbers of pods and of new pods to add there."""
    old = view.pods.running.for_function(function)
    counts = dict(zip(old.node.tolist(), zip(old.pods.tolist(), old.new_pods.tolist(), strict=True), strict=True))
    for node, added, added_new in deltas:
        pods, new_pods = counts.get(node, (0, 0))
        counts[node] = (pods + added, new_pods + added_new)
    rows = sorted((node, pods, new_pods) for node, (pods, new_pods) in counts.items() if pods > 0)
    columns = [np.array([row[column] for row in rows], dtype=np.int32) for column in range(3)]
    concurrency = view.pods.concurrency
    measured = None if concurrency is None or functions.counts_pods[function] else concurrency.for_function(function)
    return build_function_pods(columns[0], columns[1], columns[2], measured)
