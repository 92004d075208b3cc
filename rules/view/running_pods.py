"""The pods on each node: their total requests, their number per function, and their estimated concurrency.

Concurrency is the mean number of activations that run at once. A pair's slowdown is per concurrent activation of the
aggressor, so the rules weight co-located pods by their concurrency. If the aggressor is another workload, the
slowdown is per pod, so each of its pods has a concurrency of one.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from math import ceil
from typing import Final
from zlib import crc32

import msgspec
import numpy as np

from featurestore.array_types import Floats, Ids, Ints, Mask
from rules.view.memo import Memo

#: Concurrency assumed for a pod whose function was not called in the last hour. It may be called at any time.
IDLE_CONCURRENCY: Final = 0.1

#: Weight of the prior concurrency, as an observation time of one pod: one minute.
_PRIOR_POD_HOURS: Final = 1.0 / 60.0


class AssumedPod(msgspec.Struct, frozen=True, gc=False):
    """An admitted pod that is not bound yet, and the node on which it is expected.

    Attributes:
        decision: The decision ID, which the pod carries as an annotation.
        node: Name of the expected node.
        function: The pod's function, or empty if it is unknown.
    """

    decision: str
    node: str
    function: str
    requests: Mapping[str, float]


def pick_expected_node(decision: str, nodes: str) -> str:
    """Pick a node from a comma-separated list ("" if empty) by the decision ID's hash, so that pods spread evenly."""
    names = [name for name in nodes.split(",") if name]
    return names[crc32(decision.encode()) % len(names)] if names else ""


#: A pod's request counts on its node only below this many units, which no node has. A larger one would make sums
#: inexact, and the scheduler binds such a pod only if its own integers overflow, so that the node stays free.
MAX_UNITS: Final = 2.0**52


def to_scheduler_units(resource: str, amount: float) -> float:
    """Round an amount up to the scheduler's units: millicores for CPU, and whole units for everything else.

    Sums of whole numbers are exact, whatever the order in which pods are added and removed.
    """
    return float(ceil((amount * 1000.0 if resource == "cpu" else amount) - 1e-6))


def count_reserved_units(resource: str, amount: float) -> float:
    """Return the units that a pod's request takes from its node. See `MAX_UNITS`."""
    units = to_scheduler_units(resource, amount)
    return units if units < MAX_UNITS else 0.0


def scale_to_units(resource: str, amounts: Floats) -> Floats:
    """Convert resource amounts to the scheduler's units (CPU cores become millicores), without rounding."""
    return amounts * 1000.0 if resource == "cpu" else amounts


def scale_from_units(resource: str, units: Floats) -> Floats:
    """Convert the scheduler's units back to cores, bytes or counts."""
    return units / 1000.0 if resource == "cpu" else units


@dataclass(frozen=True, slots=True, eq=False)
class Requested:
    """The total requests on each node, by resource and in scheduler units, and the number of pods on each node."""

    requests: Mapping[str, Floats]
    pods: Floats


@dataclass(frozen=True, slots=True, eq=False)
class FunctionPods:
    """The pods of a function, with one entry per node that has any.

    Attributes:
        node: The node's index, ascending.
        pods: Number of pods.
        new_pods: How many of them are assumed, or were created after the snapshot and so have no measurements.
        concurrency: Estimated concurrency of all these pods together.
    """

    node: Ids
    pods: Ids
    new_pods: Ids
    concurrency: Floats


_NO_PODS: Final = FunctionPods(np.zeros(0, np.int32), np.zeros(0, np.int32), np.zeros(0, np.int32), np.zeros(0))
_NO_ROWS: Final[Ints] = np.zeros(0, np.int64)


@dataclass(frozen=True, slots=True, eq=False)
class Concurrency:
    """The mean number of activations that ran at once in the last hour, sorted by function and node.

    Attributes:
        start: Rows ``start[f]`` to ``start[f + 1]`` belong to function f.
        node: The node's index.
        running: Mean number of running activations.
        pods: Mean number of pods, or NaN if no pod was recorded.
    """

    start: Ints
    node: Ids
    running: Floats
    pods: Floats

    def for_function(self, function: int) -> Concurrency:
        """Return the concurrency measurements of one function, as a table in which it has index 0."""
        first = last = 0
        if function + 1 < len(self.start):
            first = int(self.start[function])
            last = int(self.start[function + 1])
        start = np.array([0, last - first])
        return Concurrency(start, self.node[first:last], self.running[first:last], self.pods[first:last])


@dataclass(frozen=True, slots=True, eq=False)
class RunningPods:
    """The pods of every function.

    Attributes:
        start: Rows ``start[f]`` to ``start[f + 1]`` of `entries` belong to function f.
        entries: The entries of all functions, concatenated.
        changed: Newer entries, which replace those of a function. They spare an update from copying `entries`.
        memo: Caches the result of `flatten`.
    """

    start: Ints
    entries: FunctionPods
    changed: Mapping[int, FunctionPods] = field(default_factory=dict)
    memo: Memo = field(default_factory=Memo)

    def for_function(self, function: int) -> FunctionPods:
        """Return the pods of one function."""
        if function in self.changed:
            return self.changed[function]
        if function + 1 >= len(self.start):
            return _NO_PODS
        rows = slice(int(self.start[function]), int(self.start[function + 1]))
        entries = self.entries
        return FunctionPods(entries.node[rows], entries.pods[rows], entries.new_pods[rows], entries.concurrency[rows])

    def for_functions(self, functions: Ints) -> tuple[list[int], Ints, Floats]:
        """Return how many nodes run each function, then those nodes and the concurrency on each."""
        if not len(functions):
            return [], _NO_ROWS, _NO_PODS.concurrency
        parts = [self.for_function(function) for function in functions.tolist()]
        nodes = np.concatenate([part.node for part in parts]).astype(np.int64)
        return [len(part.node) for part in parts], nodes, np.concatenate([part.concurrency for part in parts])

    def count_pods(self, functions: Ints) -> Ids:
        """Return the number of pods for each row of `for_functions`."""
        return np.concatenate([self.for_function(function).pods for function in functions.tolist()])

    def flatten(self) -> tuple[Ids, FunctionPods]:
        """Return the pods of all functions as one table, and each row's function, sorted by function and node."""
        return self.memo.get_or_compute("flatten", self._flatten)

    def _flatten(self) -> tuple[Ids, FunctionPods]:
        counts = np.diff(self.start)
        function = np.repeat(np.arange(len(counts), dtype=np.int32), counts)
        if not self.changed:
            return function, self.entries
        unchanged = ~np.isin(function, list(self.changed))
        changed_functions = (np.full(len(pods.node), index, np.int32) for index, pods in self.changed.items())
        functions = np.concatenate((function[unchanged], *changed_functions))
        order = np.argsort(functions, kind="stable")
        columns = (
            np.concatenate(
                (getattr(self.entries, name)[unchanged], *(getattr(pods, name) for pods in self.changed.values()))
            )[order]
            for name in (column.name for column in fields(FunctionPods))
        )
        return functions[order], FunctionPods(*columns)


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class PodColumns:
    """A list of pods, stored as arrays with one row per pod.

    Attributes:
        node: The node's index, or -1 for an unknown node.
        function: The function's index, or -1 for a pod without a function.
        requests: For each resource, the rows that request it and their amounts in scheduler units.
        is_new: Whether the pod is assumed, or was created after the snapshot.
    """

    node: Ids
    function: Ids
    requests: Mapping[str, tuple[Ints, Floats]]
    is_new: Mask

    def concat(self, other: PodColumns) -> PodColumns:
        """Return these pods followed by the other ones."""
        requests = dict(self.requests)
        for resource, (rows, amounts) in other.requests.items():
            old_rows, old_amounts = requests.get(resource, (_NO_ROWS, np.zeros(0)))
            requests[resource] = np.append(old_rows, rows + len(self.node)), np.append(old_amounts, amounts)
        return PodColumns(
            node=np.append(self.node, other.node),
            function=np.append(self.function, other.function),
            requests=requests,
            is_new=np.append(self.is_new, other.is_new),
        )

    def sum_requests(self, n_nodes: int, offered: Mapping[str, Floats], sign: Ints) -> Requested:
        """Count each node's pods, and sum their requests of the `offered` resources. Pods can invent others.

        A pod with a `sign` of -1 is subtracted. A pod counts for at most twice its node's size: the node is full
        either way, but the rounding error of a larger request would stay in its sum after the pod has left.
        """
        node = np.where(self.node < 0, n_nodes, self.node)  # Unknown nodes go to an extra bin, which is dropped.
        requests = {}
        for resource, (rows, amounts) in self.requests.items():
            if resource in offered:
                caps = np.ceil(2 * scale_to_units(resource, np.append(offered[resource], 0.0)[node[rows]]))
                counted = sign[rows] * np.minimum(amounts * (amounts < MAX_UNITS), caps)
                requests[resource] = np.bincount(node[rows], counted, n_nodes + 1)[:n_nodes].astype(np.float64)
        return Requested(requests, np.bincount(node, sign, n_nodes + 1)[:n_nodes].astype(np.float64))

    def count_running(self, n_nodes: int, counts_pods: Mask, measured: Concurrency | None) -> RunningPods:
        """Count each function's pods on each node, and estimate their concurrency.

        Without any measurements, every pod is assumed to run one activation at all times. `counts_pods` has one entry
        per function, and marks those whose pods always count as one.
        """
        rows = np.flatnonzero((self.node >= 0) & (self.function >= 0))
        width = max(n_nodes, 1)
        keys, entry, counts = np.unique(
            self.function[rows].astype(np.int64) * width + self.node[rows], return_inverse=True, return_counts=True
        )
        function, node = np.divmod(keys, width)
        pods = counts.astype(np.int32)
        new_pods = np.bincount(entry[self.is_new[rows]], minlength=len(keys)).astype(np.int32)
        concurrency = pods.astype(np.float64)
        if measured is not None:
            estimated = _estimate_concurrency(function, node, pods, new_pods, width, measured)
            concurrency = np.where(counts_pods[function], concurrency, estimated)
        start = np.searchsorted(function, np.arange(len(counts_pods) + 1))
        return RunningPods(start, FunctionPods(node.astype(np.int32), pods, new_pods, concurrency))


def build_function_pods(node: Ids, pods: Ids, new_pods: Ids, measured: Concurrency | None) -> FunctionPods:
    """Build one function's pod counts per node, with an estimate of how many activations they run at once."""
    if measured is None:
        return FunctionPods(node, pods, new_pods, pods.astype(np.float64))
    function = np.zeros(len(node), dtype=np.int64)
    n_nodes = int(max(node.max(initial=0), measured.node.max(initial=0))) + 1
    concurrency = _estimate_concurrency(function, node.astype(np.int64), pods, new_pods, n_nodes, measured)
    return FunctionPods(node, pods, new_pods, concurrency)


def _estimate_concurrency(
    function: Ints, node: Ints, pods: Ids, new_pods: Ids, n_nodes: int, measured: Concurrency
) -> Floats:
    """Estimate the total concurrency of each (function, node) entry.

    An older pod gets the concurrency per pod that was measured on its node. Without such a measurement it gets its
    function's mean, or `IDLE_CONCURRENCY` if none of the function's older pods was measured. A new pod gets its
    function's mean over all nodes, including nodes that the function has left.
    """
    old_pods = pods - new_pods
    n_functions = int(function.max(initial=-1)) + 1
    measured_function = np.repeat(np.arange(len(measured.start) - 1), np.diff(measured.start))

    def sum_by_function(rows: Mask | slice, weights: Floats | None = None) -> Floats:
        selected = None if weights is None else weights[rows]
        return np.bincount(measured_function[rows], selected, n_functions)[:n_functions].astype(np.float64)

    # Find the measurement of each entry that has older pods.
    measured_keys = measured_function * n_nodes + measured.node
    keys = function * n_nodes + node
    position = np.minimum(np.searchsorted(measured_keys, keys), max(len(measured_keys) - 1, 0))
    matched = measured_keys[position] == keys if len(measured_keys) else np.zeros(len(keys), dtype=np.bool_)
    matched &= old_pods > 0
    rows = position[matched]

    # If a measurement recorded no pods, assume that the current pods existed for the whole hour.
    pod_hours = measured.pods.copy()
    has_recorded_pods = np.isfinite(pod_hours)
    pod_hours[rows] = np.where(has_recorded_pods[rows], pod_hours[rows], old_pods[matched])
    has_pod_hours = np.isfinite(pod_hours)

    # Shrink each function's mean towards idle, so that a short observation has little weight.
    function_prior = (sum_by_function(has_recorded_pods) > 0) * _PRIOR_POD_HOURS
    total_hours = sum_by_function(has_pod_hours, pod_hours) + function_prior
    total_running = sum_by_function(has_pod_hours, measured.running) + function_prior * IDLE_CONCURRENCY
    node_count = sum_by_function(slice(None))
    mean_per_node = np.full(n_functions, IDLE_CONCURRENCY)
    np.divide(sum_by_function(slice(None), measured.running), node_count, out=mean_per_node, where=node_count > 0)
    function_mean = np.divide(total_running, total_hours, out=mean_per_node, where=total_hours > 0)[function]

    # Shrink each node's measurement towards the function's mean.
    per_old_pod = np.where(np.bincount(function, matched, n_functions)[function] > 0, function_mean, IDLE_CONCURRENCY)
    prior = np.where(has_recorded_pods[rows], _PRIOR_POD_HOURS, 0.0)
    per_old_pod[matched] = (measured.running[rows] + prior * function_mean[matched]) / (pod_hours[rows] + prior)
    concurrency: Floats = per_old_pod * old_pods + function_mean * new_pods
    return concurrency
