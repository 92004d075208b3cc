"""Rule ``fastest``: prefers the nodes on which the function is fastest, given the functions that run there now.

A node's estimate is the first of these that exists:

1. The function's median on that node with the same co-runners.
2. Its median on that node type with the same co-runners.
3. Its baseline, times one plus the slowdown by the current co-runners. The baseline is the median without co-runners
   on the node or its type, or else the median of all activations on the node, on its type, or anywhere.
"""

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Floats, Ids, Ints
from featurestore.co_runner_hashes import NO_CO_RUNNERS
from rules.framework.advice import Advice, NodeMetric, Reason, empty_advice
from rules.framework.message_formatting import format_number, format_slowdown
from rules.framework.request import Request
from rules.framework.result_combination import Indices, SparseScores
from rules.framework.score_scaling import grades_to_scores
from rules.plugins.co_runner_lookup import get_co_runners, get_pairs
from rules.view.policy_settings import Policy
from rules.view.view import View

NAME = "fastest"

#: With fewer activations on a node, the median of its node type is more reliable.
_MIN_NODE_ACTIVATIONS: Final = 10

#: Smaller slowdowns are ignored.
_NEGLIGIBLE: Final = 0.005

#: The source of an estimate, as an index into `_DESCRIPTIONS`.
_CO_RUNNERS_ON_NODE, _CO_RUNNERS_ON_TYPE, _ALONE_ON_NODE, _ALONE_ON_TYPE, _ON_NODE, _ON_TYPE, _PREDICTED = range(7)
_DESCRIPTIONS: Final = (
    "median {} ms on this node with its current co-runners",
    "median {} ms on this node type with the same co-runners",
    "median {} ms alone on this node",
    "median {} ms alone on this node type",
    "median {} ms on this node",
    "median {} ms on this node type",
    "predicted {} ms with the current co-runners",
)
Sources = npt.NDArray[np.int8]

_NO_MATCHES: Final[tuple[Ids, Floats, Sources]] = (np.zeros(0, np.int32), np.zeros(0), np.zeros(0, np.int8))


@dataclass(frozen=True, slots=True, eq=False)
class LatencyEstimates:
    """A function's estimated duration in milliseconds on every node, with NaN where there is none.

    Attributes:
        by_type: The estimate for each node type.
        type_source: The source of each of those estimates.
        nodes: The nodes that have their own estimate, in any order and possibly repeated.
        by_node: The estimate for each of those nodes.
        node_source: The source of each of those estimates.
    """

    by_type: Floats
    type_source: Sources
    nodes: Indices
    by_node: Floats
    node_source: Sources

    def for_nodes(self, nodes: Indices, view: View) -> Iterator[tuple[float, int]]:
        """Yield the function's estimated duration in milliseconds on each node, and how it was estimated."""
        row_of = np.full(len(view.nodes), -1)
        row_of[self.nodes] = np.arange(len(self.nodes))
        for row, node_type in zip(row_of.take(nodes).tolist(), view.nodes.type_of.take(nodes).tolist(), strict=True):
            if row < 0:
                yield float(self.by_type[node_type]), int(self.type_source[node_type])
            else:
                yield float(self.by_node[row]), int(self.node_source[row])


_NO_ESTIMATES: Final = LatencyEstimates(
    np.zeros(0), np.zeros(0, np.int8), np.zeros(0, np.intp), np.zeros(0), np.zeros(0, np.int8)
)


def score_latency(request: Request, view: View, policy: Policy) -> Advice:
    """Score each node by the function's estimated duration there, relative to the fastest node.

    A node without an estimate uses the function's overall median.
    """
    function = request.identity.function
    if function < 0 or (baseline := get_baseline(function, view)) is _NO_ESTIMATES:
        return empty_advice(NAME)
    current = _estimate_current(function, baseline, view)
    estimates = np.concatenate((current.by_type, current.by_node))
    lowest = float(np.fmin.reduce(estimates))
    overall = view.functions.p50[function]
    default = float(overall) if overall > 0 else float(np.nanmedian(estimates))
    scores = grades_to_scores("speed", lowest / np.maximum(np.where(np.isnan(estimates), default, estimates), lowest))
    n_types = len(current.by_type)
    return Advice(
        NAME,
        scores=SparseScores(scores[:n_types], current.nodes, scores[n_types:], view.nodes.type_of),
        reasons=lambda: (Reason(NAME, _describe_fastest(request.identity.name, current, view)),),
        node_metrics=lambda nodes: _node_metrics(
            list(current.for_nodes(nodes, view)), list(baseline.for_nodes(nodes, view)), default
        ),
    )


def get_baseline(function: int, view: View) -> LatencyEstimates:
    """Return a function's duration without co-runners. The result is memoised with the latency tables."""
    return view.latency.memo.get_or_compute(function, lambda: _compute_baseline(function, view))


def _compute_baseline(function: int, view: View) -> LatencyEstimates:
    """Estimate a function's duration on each node when no other function runs there.

    A median measured without co-runners is preferred to a general one, and then a node's median to that of its type.
    """
    by_type = [math.nan] * max(len(view.nodes.types), 1)
    type_source = [_ON_TYPE] * len(by_type)
    by_node: dict[int, tuple[float, int]] = {}

    # A function has few rows, so Python loops are faster than NumPy here.
    medians = view.latency.medians
    rows = medians.rows_of(function)
    columns = (column[rows].tolist() for column in (medians.node, medians.type_of, medians.activations, medians.p50))
    for node, node_type, activations, median in zip(*columns, strict=True):
        if median > 0 and node >= 0 and activations >= _MIN_NODE_ACTIVATIONS:
            by_node[node] = (median, _ON_NODE)
        elif median > 0 and node < 0 <= node_type:
            by_type[node_type] = median

    table = view.latency.by_co_runners
    rows = table.rows_of(function)
    columns = (column[rows].tolist() for column in (table.node, table.type_of, table.co_runner_set, table.p50))
    for node, node_type, co_runner_set, median in zip(*columns, strict=True):
        if co_runner_set == NO_CO_RUNNERS and median > 0:
            if node >= 0:
                by_node[node] = (median, _ALONE_ON_NODE)
            else:
                by_type[node_type], type_source[node_type] = median, _ALONE_ON_TYPE

    nodes = sorted(
        node
        for node, (_, source) in by_node.items()
        if source != _ON_NODE or type_source[view.nodes.type_of[node]] != _ALONE_ON_TYPE
    )
    if not nodes and all(map(math.isnan, by_type)):
        return _NO_ESTIMATES
    return LatencyEstimates(
        np.array(by_type),
        np.array(type_source, dtype=np.int8),
        np.array(nodes, dtype=np.intp),
        np.array([by_node[node][0] for node in nodes], dtype=np.float64),
        np.array([by_node[node][1] for node in nodes], dtype=np.int8),
    )


def _estimate_current(function: int, baseline: LatencyEstimates, view: View) -> LatencyEstimates:
    """Return the function's duration with each node's current co-runners."""
    slowed, slowdowns = _predicted_slowdowns(function, view)
    rows = view.latency.by_co_runners.rows_of(function)
    matched, medians, median_sources = _NO_MATCHES if rows.start == rows.stop else _match_co_runner_sets(rows, view)
    if not slowed.size and not matched.size:
        return baseline
    nodes = np.unique(np.concatenate((baseline.nodes, slowed, matched.astype(np.intp))))
    node_types = view.nodes.type_of[nodes]
    estimates, sources = baseline.by_type[node_types], baseline.type_source[node_types]

    positions = np.searchsorted(nodes, baseline.nodes)
    estimates[positions], sources[positions] = baseline.by_node, baseline.node_source

    positions = np.searchsorted(nodes, slowed)
    unslowed = estimates[positions]
    if (overall := view.functions.p50[function]) > 0:
        unslowed[np.isnan(unslowed)] = overall
    estimates[positions], sources[positions] = unslowed * (1.0 + slowdowns), _PREDICTED

    positions = np.searchsorted(nodes, matched)
    estimates[positions], sources[positions] = medians, median_sources
    return LatencyEstimates(baseline.by_type, baseline.type_source, nodes, estimates, sources)


def _predicted_slowdowns(function: int, view: View) -> tuple[Indices, Floats]:
    """Return the nodes on which co-runners would slow the function, possibly repeated, and the slowdown on each."""
    co_runners = get_co_runners(view, function)
    nodes = co_runners.node[: co_runners.victim_count]
    if not len(nodes):
        return nodes, np.zeros(0)
    slowdowns = co_runners.victim_cost(get_pairs(view, function).cost, len(view.nodes)).take(nodes)
    significant = slowdowns > _NEGLIGIBLE
    return nodes[significant], slowdowns[significant]


def _match_co_runner_sets(rows: slice, view: View) -> tuple[Ids, Floats, Sources]:
    """Return the nodes that run a set of functions for which a past median duration is stored.

    The result also has that median, and whether it was measured on the node or on its type.
    """
    table = view.latency.by_co_runners
    node, node_type, co_runner_set, p50 = (
        table.node[rows],
        table.type_of[rows],
        table.co_runner_set[rows],
        table.p50[rows],
    )
    usable = (co_runner_set != NO_CO_RUNNERS) & (p50 > 0)

    per_node = np.flatnonzero(usable & (node >= 0))
    per_node = per_node[view.pods.co_runner_sets[node[per_node]] == co_runner_set[per_node]]
    nodes, medians = [node[per_node]], [p50[per_node]]
    sources = [np.full(len(per_node), _CO_RUNNERS_ON_NODE, dtype=np.int8)]

    per_type = np.flatnonzero(usable & (node < 0))
    if per_type.size:
        order, sorted_sets = view.memo.get_or_compute("co-runner sets", lambda: _sort(view.pods.co_runner_sets))
        first = np.searchsorted(sorted_sets, co_runner_set[per_type], side="left")
        last = np.searchsorted(sorted_sets, co_runner_set[per_type], side="right")
        for row, start, end in zip(per_type.tolist(), first.tolist(), last.tolist(), strict=True):
            matches = order[start:end]
            matches = matches[view.nodes.type_of[matches] == node_type[row]]
            nodes.append(matches.astype(np.int32))
            medians.append(np.full(len(matches), p50[row]))
            sources.append(np.full(len(matches), _CO_RUNNERS_ON_TYPE, dtype=np.int8))
    # np.unique returns the first occurrence, so a node's own median wins over that of its type.
    unique, first_index = np.unique(np.concatenate(nodes), return_index=True)
    return unique, np.concatenate(medians)[first_index], np.concatenate(sources)[first_index]


def _sort(values: Ints) -> tuple[Indices, Ints]:
    order = np.argsort(values, kind="stable")
    return order, values[order]


def _describe(source: int, milliseconds: float) -> str:
    return _DESCRIPTIONS[source].format(format_number(milliseconds))


def _describe_fastest(function: str, estimates: LatencyEstimates, view: View) -> str:
    # Each option is an estimate, the first node that has it, and its source.
    options = list(_fastest_node(estimates))
    first_nodes = _first_remaining_by_type(estimates.nodes, view)
    for estimate, node, source in zip(
        estimates.by_type.tolist(), first_nodes, estimates.type_source.tolist(), strict=False
    ):
        if node >= 0 and not math.isnan(estimate):
            options.append((estimate, node, source))
    if not options:
        return f"{function} has never run on any of the current node types"
    estimate, node, source = min(options)
    return (
        f"{function} is fastest on node {view.nodes.names[node]}: {_describe(source, estimate)};"
        " latency only breaks ties in interference, so another node may rank first"
    )


def _fastest_node(estimates: LatencyEstimates) -> Iterator[tuple[float, int, int]]:
    """Yield the shortest per-node duration estimate, if any, with its node and how it was estimated."""
    if estimates.by_node.size and not math.isnan(lowest := float(np.fmin.reduce(estimates.by_node))):
        rows = np.flatnonzero(estimates.by_node == lowest)
        row = int(rows[estimates.nodes[rows].argmin()])
        yield lowest, int(estimates.nodes[row]), int(estimates.node_source[row])


def _first_remaining_by_type(excluded: Indices, view: View) -> list[int]:
    """Return, for each node type, the index of its first node that is not in `excluded`, or -1 if there is none."""
    by_type = view.nodes.memo.get_or_compute("nodes by type", lambda: _nodes_by_type(view.nodes.type_of))
    is_excluded = np.zeros(len(view.nodes), dtype=np.bool_)
    is_excluded[excluded] = True
    return [next((node for node in nodes if not is_excluded[node]), -1) for nodes in by_type]


def _nodes_by_type(type_of: Ids) -> list[list[int]]:
    order = np.argsort(type_of, kind="stable")
    start = np.searchsorted(type_of[order], np.arange(int(type_of.max(initial=-1)) + 2)).tolist()
    return [order[first:last].tolist() for first, last in itertools.pairwise(start)]


def _node_metrics(
    current: Sequence[tuple[float, int]], baseline: Sequence[tuple[float, int]], default: float
) -> Iterator[NodeMetric]:
    """Yield the estimated durations that explain the node scores, grouped by how they were estimated.

    A prediction also shows the baseline that it is based on.
    """
    for source in sorted({source for _, source in current}):
        values = [estimate if other == source else math.nan for estimate, other in current]
        notes = []
        if source == _PREDICTED:
            notes = [
                "" if math.isnan(value) else _describe_increase(value, default if math.isnan(alone) else alone)
                for value, (alone, _) in zip(values, baseline, strict=True)
            ]
        yield NodeMetric(partial(_describe, source), np.array(values), notes)


def _describe_increase(estimate: float, baseline: float) -> str:
    return f" ({format_slowdown(estimate / baseline - 1.0)} over the baseline of {format_number(baseline)} ms)"
