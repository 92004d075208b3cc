"""A view kept current: what pods and reservations came and went since it was made, in time by their number."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

import numpy as np

from pipeline.records import Pod
from rules.view.functions import with_unlearned
from rules.view.memo import Memo
from rules.view.nodes import with_requested
from rules.view.pod_groups import NamespaceLabels, apply_pod_changes, with_namespace_labels
from rules.view.running_pods import (
    AssumedPod,
    Floats,
    FunctionPods,
    Requested,
    RunningPods,
    build_function_pods,
    to_scheduler_units,
)
from rules.view.view import Services, View, current_co_runner_sets, occupies_node

#: Beyond so many functions with entries of their own all entries are laid out anew.
_MAX_CHANGED_FUNCTIONS: Final = 2000


@dataclass(frozen=True, slots=True)
class Changes:
    """What happened to a cluster's pods and to one's own reservations, each in any order.

    *services* and *scopes* are all that there are now, None where nothing happened to them.

    A pod that changed is gone as it was and came as it is.
    """

    added: tuple[Pod, ...] = ()
    removed: tuple[Pod, ...] = ()
    assumed: tuple[AssumedPod, ...] = ()
    forgotten: tuple[AssumedPod, ...] = ()
    services: Services | None = None
    namespace_labels: NamespaceLabels | None = None


@dataclass(frozen=True, slots=True)
class _PodDelta:
    """One pod more (*sign* 1) or less (-1) of *function* on *node*; *fresh* as in `rules.view.running_pods.FunctionPods`."""

    sign: int
    node: str
    function: str
    requests: Mapping[str, float]
    fresh: bool


def apply_changes(view: View, at: datetime, changes: Changes) -> View:
    """Return *view* as it is after *changes*; it equals one that is made anew from all that is there now."""
    steps = [step for step in _pod_deltas(view, changes) if step.node in view.nodes.index]
    services = view.services if changes.services is None else changes.services
    names = dict.fromkeys(step.function for step in _pod_deltas(view, changes))
    functions = with_unlearned(view.functions, names, view.workflows.values())
    pairs = view.pairs
    if not np.array_equal(functions.importance[: len(view.functions)], view.functions.importance):
        pairs = replace(pairs, memo=Memo())  # it rests on them
    held = _update_requested(view, steps)
    running = _update_running(replace(view, functions=functions), steps)
    return replace(
        view,
        at=at,
        nodes=with_requested(view.nodes, held),
        functions=functions,
        requested=held,
        running=running,
        co_runner_sets=current_co_runner_sets(running, functions, view.co_runner_latencies, len(view.nodes)),
        pairs=pairs,
        services=services,
        pod_groups=apply_pod_changes(
            view.pod_groups
            if changes.namespace_labels is None
            else with_namespace_labels(view.pod_groups, changes.namespace_labels),
            (
                (sign, pod)
                for sign, pods in ((-1, changes.removed), (1, changes.added))
                for pod in filter(occupies_node, pods)
            ),
            view.nodes.index,
        ),
        memo=Memo(),
    )


def _pod_deltas(view: View, changes: Changes) -> Iterator[_PodDelta]:
    owner = view.snapshot.owners.function_of
    for sign, pods in ((-1, changes.removed), (1, changes.added)):
        for pod in filter(occupies_node, pods):
            yield _PodDelta(sign, pod.node, owner(pod), pod.requests, fresh=pod.created > view.created)
    for sign, reservations in ((-1, changes.forgotten), (1, changes.assumed)):
        for each in reservations:
            yield _PodDelta(sign, each.node, each.function, each.requests, fresh=True)


def _update_requested(view: View, steps: Iterable[_PodDelta]) -> Requested:
    size = len(view.nodes)
    pods, requests = view.requested.pods.copy(), dict(view.requested.requests)
    copied: dict[str, Floats] = {}
    for step in steps:
        node = view.nodes.index[step.node]
        pods[node] += step.sign
        for name, amount in step.requests.items():
            column = copied.get(name)
            if column is None:
                column = copied[name] = requests[name].copy() if name in requests else np.zeros(size)
            column[node] += step.sign * to_scheduler_units(name, amount)
    return Requested({**requests, **copied}, pods)


def _update_running(view: View, steps: Iterable[_PodDelta]) -> RunningPods:
    moves: dict[int, list[tuple[int, int, bool]]] = {}
    for step in steps:
        if step.function:
            move = (view.nodes.index[step.node], step.sign, step.fresh)
            moves.setdefault(view.functions.index[step.function], []).append(move)
    if not moves:
        return view.running
    changed = dict(view.running.changed)
    for function, moved in moves.items():
        changed[function] = _update_entries(view, function, moved)
    running = RunningPods(view.running.start, view.running.entries, changed)
    return running if len(changed) <= _MAX_CHANGED_FUNCTIONS else _compact(running, len(view.functions))


def _update_entries(view: View, function: int, moved: Iterable[tuple[int, int, bool]]) -> FunctionPods:
    now = view.running.for_function(function)
    pods = dict(zip(now.node.tolist(), zip(now.pods.tolist(), now.fresh.tolist(), strict=True), strict=True))
    for node, sign, new in moved:
        there, fresh = pods.get(node, (0, 0))
        pods[node] = (there + sign, fresh + sign * new)
    kept = sorted((node, *counted) for node, counted in pods.items() if counted[0] > 0)
    columns = [np.array([row[column] for row in kept], dtype=np.int32) for column in range(3)]
    measured = None if view.concurrency is None else view.concurrency.for_function(function)
    return build_function_pods(columns[0], columns[1], columns[2], measured)


def _compact(running: RunningPods, functions: int) -> RunningPods:
    function, every = running.flatten()
    return RunningPods(np.searchsorted(function, np.arange(functions + 1)), every)
