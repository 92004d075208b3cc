"""Finds the functions that slow a given function or are slowed by it, and the nodes on which they run."""

from dataclasses import dataclass
from typing import Final

import numpy as np

from featurestore.array_types import Floats, Ints, Mask
from rules.view.function_arrays import ALL_NODE_TYPES
from rules.view.view import View

_EMPTY: Final[Ints] = np.zeros(0, dtype=np.int64)


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class FunctionPairs:
    """The pairs that involve one function: first the slowdowns that it suffers, then those that it causes.

    Attributes:
        rows: Rows of the pair table.
        other: The other function of each pair. For self-interference, this is the function itself.
        cost: The expected slowdown per concurrent activation of the aggressor.
        victim_count: Number of pairs in which the function is the victim.
        all_types: Whether no pair is specific to a node type.
    """

    rows: Ints
    other: Ints
    cost: Floats
    victim_count: int
    all_types: bool


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class CoRunners:
    """Where the functions that interfere with one function run, with one entry per pair and node.

    Attributes:
        node: The node's index.
        concurrency: The other function's concurrency on the node, times the victim's multiplier on the node's type.
        pair: The pair's position in `FunctionPairs`.
        victim_count: Number of leading entries in which the function is the victim.
    """

    node: Ints
    concurrency: Floats
    pair: Ints
    victim_count: int

    def total_cost(self, cost: Floats, n_nodes: int) -> Floats:
        """Return each node's interference cost: the slowdown that the function would suffer and cause there.

        `cost` has one value per pair, which is multiplied by the concurrency of the other function on the node.
        """
        return self._sum(slice(None), cost, n_nodes)

    def victim_cost(self, cost: Floats, n_nodes: int) -> Floats:
        """Return the slowdown that the function would suffer on each node from the functions running there."""
        return self._sum(slice(self.victim_count), cost, n_nodes)

    def _sum(self, entries: slice, cost: Floats, n_nodes: int) -> Floats:
        weights = self.concurrency[entries] * cost.take(self.pair[entries])
        return np.bincount(self.node[entries], weights, n_nodes).astype(np.float64, copy=False)


def get_pairs(view: View, function: int) -> FunctionPairs:
    """Return the slowdown estimates in which a function is the victim or the aggressor (cached)."""
    return view.pairs.memo.get_or_compute(("pairs", function), lambda: _collect_pairs(view, function))


def _collect_pairs(view: View, function: int) -> FunctionPairs:
    pairs = view.pairs
    as_victim = pairs.rows_as_victim(function)
    as_aggressor = pairs.rows_as_aggressor(function)
    as_victim = as_victim[pairs.usable[as_victim]]
    as_aggressor = as_aggressor[(pairs.victim[as_aggressor] != function) & pairs.usable[as_aggressor]]
    rows = np.concatenate((as_victim, as_aggressor))
    return FunctionPairs(
        rows=rows,
        other=np.concatenate((pairs.aggressor[as_victim], pairs.victim[as_aggressor])).astype(np.int64),
        cost=pairs.expected_slowdown(rows, view.functions),
        victim_count=len(as_victim),
        all_types=bool((pairs.type_of[rows] == ALL_NODE_TYPES).all()),
    )


def get_co_runners(view: View, function: int) -> CoRunners:
    """Return the nodes and concurrency of the functions that slow this function or are slowed by it.

    On each node, a pair for that node's type replaces the pair for all node types.
    """
    return view.memo.get_or_compute(
        ("co-runners", function), lambda: _find_co_runners(view, get_pairs(view, function))
    )


def _find_co_runners(view: View, pairs: FunctionPairs) -> CoRunners:
    if not len(pairs.rows):
        return CoRunners(node=_EMPTY, concurrency=np.zeros(0), pair=_EMPTY, victim_count=0)
    counts, node, concurrency = view.pods.running.for_functions(pairs.other)
    pair = np.repeat(np.arange(len(counts)), counts)
    # An estimate from windows refers to one pod of the workload, even if its function's concurrency is known.
    is_per_pod = (view.pairs.signal_of[pairs.rows] > 0) & view.functions.is_workload[pairs.other]
    if (is_per_pod & ~view.functions.counts_pods[pairs.other]).any():
        concurrency = np.where(is_per_pod[pair], view.pods.running.count_pods(pairs.other), concurrency)
    victim_count = sum(counts[: pairs.victim_count])
    if not pairs.all_types:
        applies = _matches_node_type(view, pairs, pair, node)
        node = node[applies]
        concurrency = concurrency[applies]
        pair = pair[applies]
        victim_count = int(np.count_nonzero(applies[:victim_count]))
    victim = view.pairs.victim[pairs.rows][pair]
    multipliers = view.latency.baselines.get_multipliers(victim, view.nodes.type_of[node])
    concurrency = concurrency * np.where(view.functions.counts_pods[victim], 1.0, multipliers)
    return CoRunners(node=node, concurrency=concurrency, pair=pair, victim_count=victim_count)


def _matches_node_type(view: View, pairs: FunctionPairs, pair: Ints, node: Ints) -> Mask:
    """Return a mask of the entries whose pair applies to their node's type."""
    pair_type = view.pairs.type_of[pairs.rows]
    node_type = view.nodes.type_of[node]
    # The other function can be both victim and aggressor, so the key includes the direction.
    key = (2 * pairs.other + (np.arange(len(pair_type)) < pairs.victim_count)) * len(view.nodes.types)
    specific = pair_type >= 0
    overridden = np.isin(key[pair] + node_type, key[specific] + pair_type[specific])
    applies: Mask = (pair_type[pair] == node_type) | ((pair_type[pair] == ALL_NODE_TYPES) & ~overridden)
    return applies
