"""Decide, for each cluster, whether a set of replicated pods fits on its nodes (vector bin packing).

An item is a group of identical pods. The problem is NP-hard, so cheap vectorised tests run first. A cluster is
rejected if one item does not fit by itself or if total demand exceeds total capacity. It is accepted if every replica
can have a node of its own (Hall's theorem) or if a best-fit packing succeeds. Remaining clusters are solved exactly
by dynamic programming over the number of replicas placed, up to `MAX_STATES` states; larger problems are reported as
undecided.

Items and nodes are ordered by their contents, so the result does not depend on the input order.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Final

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Mask
from rules.hpa.fleet_capacity import Fleet, Index, Int64s, select_clusters

#: Largest problem that is solved exactly: the product of (replicas + 1) over all items.
MAX_STATES: Final = 1024
NO = 0
YES = 1
UNDECIDED = -1
#: Up to this many replicas are placed one at a time.
_FEW_REPLICAS: Final = 8
_GOLDEN_RATIO: Final = 0.618033988749895
Verdicts = npt.NDArray[np.int8]
Counts = Int64s | npt.NDArray[np.uint8]


@dataclass(frozen=True, slots=True, eq=False)
class PackItem:
    """Identical pods to place: their number, the positive demand of each by resource, and the eligible nodes."""

    replicas: int
    demand: Mapping[str, int]
    eligible: Mask


def pack(fleet: Fleet, items: Sequence[PackItem], included: npt.NDArray[np.bool_] | None = None) -> Verdicts:
    """Return for each cluster whether all items fit on its nodes together: `YES`, `NO` or `UNDECIDED`.

    `included` selects the items to place on each cluster, shape (n_items, n_clusters). It defaults to all.
    """
    clusters = len(fleet)
    verdicts = np.full(clusters, YES, dtype=np.int8)
    if not items:
        return verdicts
    if included is None:
        included = np.ones((len(items), clusters), dtype=np.bool_)
    counts = np.array([item.replicas for item in items], dtype=np.float64)[:, None] * included
    eligible_nodes = np.zeros((len(items), clusters))
    for index, item in enumerate(items):
        copies = _replicas_per_node(fleet, item)
        verdicts[(fleet.sum_by_cluster(copies) < counts[index])] = NO
        if len(items) > 1:
            eligible_nodes[index] = fleet.sum_by_cluster(copies > 0)
    verdicts[_exceeds_total(fleet, items, counts)] = NO
    pending = np.flatnonzero((verdicts == YES) & (included.sum(axis=0) > 1))
    pending = pending[~_has_distinct_nodes(eligible_nodes[:, pending], counts[:, pending])]
    if not len(pending):
        return verdicts
    local, rows = select_clusters(fleet, pending)
    names = sorted({name for item in items for name in item.demand})
    node_weight = sum(
        (local.free_amount(name) / (1.0 + index) for index, name in enumerate(names)), np.ones(local.node_count)
    )

    def rank(index: int) -> tuple[object, ...]:
        candidate = items[index]
        return eligible_nodes[index].sum(), *_size_key(candidate), float(node_weight[candidate.eligible[rows]].sum())

    order = sorted(range(len(items)), key=rank)
    ordered = [PackItem(items[n].replicas, items[n].demand, items[n].eligible[rows]) for n in order]
    pending_included = included[order][:, pending]
    packer = BestFitPacker(local, ordered)
    fits = np.ones(len(pending), dtype=np.bool_)
    for item, selected in zip(ordered, pending_included, strict=True):
        fits &= packer.put(item, selected & fits) | ~selected
    if not fits.all():  # Retry with the largest items first.
        fits |= _pack_largest_first(local, ordered, pending_included, ~fits)
    for position in np.flatnonzero(~fits).tolist():
        cluster_items = [
            item for item, selected in zip(ordered, pending_included[:, position], strict=True) if selected
        ]
        verdicts[pending[position]] = _pack_exactly(local, position, cluster_items)
    return verdicts


def _pack_largest_first(fleet: Fleet, items: Sequence[PackItem], included: Mask, among: Mask) -> Mask:
    """Return the clusters in `among` on which best-fit packing succeeds with the largest pods first."""
    largest = {name: max(item.demand.get(name, 0) for item in items) for item in items for name in item.demand}

    def relative_size(index: int) -> float:
        return -sum(amount / largest[name] for name, amount in items[index].demand.items())

    packer = BestFitPacker(fleet, items)
    fits = among
    for index in sorted(range(len(items)), key=relative_size):
        selected = included[index]
        fits = fits & (packer.put(items[index], selected & fits) | ~selected)
    return fits


def _replicas_per_node(fleet: Fleet, item: PackItem) -> Counts:
    """Return how many replicas fit on each node, capped at the replica count."""
    return _count_replicas(item, fleet.free_amount, item.eligible)


def _count_replicas(item: PackItem, free: Callable[[str], Int64s], eligible: Mask) -> Counts:
    if item.replicas > _FEW_REPLICAS:
        copies = np.where(eligible, item.replicas, 0).astype(np.int64)
        for resource, amount in item.demand.items():
            np.minimum(copies, free(resource) // amount, out=copies)
        return copies
    # Comparisons are much faster than divisions, and small counts fit in one byte.
    counts: npt.NDArray[np.uint8] = np.zeros(len(eligible), dtype=np.uint8)
    for count in range(1, item.replicas + 1):
        fits = eligible
        for resource, amount in item.demand.items():
            fits = fits & (free(resource) >= count * amount)
        counts += fits.view(np.uint8)
    return counts


def _exceeds_total(fleet: Fleet, items: Sequence[PackItem], counts: npt.NDArray[np.float64]) -> Mask:
    """Return the clusters on which the total demand for some resource exceeds the total free amount."""
    exceeds = np.zeros(len(fleet), dtype=np.bool_)
    for resource in {name for item in items for name in item.demand}:
        demands = np.array([float(item.demand.get(resource, 0)) for item in items])
        exceeds |= demands @ counts > fleet.sum_by_cluster(fleet.free_amount(resource)) * (1 + 1e-9)
    return exceeds


def _has_distinct_nodes(eligible_nodes: npt.NDArray[np.float64], counts: npt.NDArray[np.float64]) -> Mask:
    """Return a mask of the clusters that have enough eligible nodes to give every pod a node of its own."""
    order = np.argsort(eligible_nodes, axis=0, kind="stable")
    needed = np.cumsum(np.take_along_axis(counts, order, axis=0), axis=0)
    available = np.take_along_axis(eligible_nodes, order, axis=0)
    enough = (available >= needed) | (np.take_along_axis(counts, order, axis=0) == 0)
    return np.asarray(enough.all(axis=0))


def _size_key(item: PackItem) -> tuple[object, ...]:
    """Return a sort key that puts the groups of identical pods with the largest resource requests first."""
    return tuple((name, -amount) for name, amount in sorted(item.demand.items())), -item.replicas


class BestFitPacker:
    """Tracks free capacity while placing each replica on the eligible node with the least slack."""

    def __init__(self, fleet: Fleet, items: Sequence[PackItem]) -> None:
        self._fleet = fleet
        resources = sorted({name for item in items for name in item.demand})
        self.free = {name: fleet.free_amount(name).copy() for name in resources}
        self._scale = {
            name: float(max(item.demand.get(name, 0) for item in items)) for name in resources if name != "pods"
        }
        self._slack = np.zeros(fleet.node_count)
        # Break ties with a small fraction derived from each node's contents, so that node order does not matter.
        tie_breaker = np.zeros(fleet.node_count)
        for index, (name, scale) in enumerate(self._scale.items(), start=1):
            ratio = np.minimum(self.free[name] / scale, 1e4)
            self._slack += ratio
            tie_breaker += np.modf(ratio * (index + _GOLDEN_RATIO))[0]
        for index, item in enumerate(items, start=1):
            tie_breaker += item.eligible * np.modf(index * _GOLDEN_RATIO)[0]
        self._slack += np.modf(tie_breaker)[0] * 1e-9

    def put_all(self, items: Sequence[PackItem], selected: Mask) -> Mask:
        """Place all groups of pods, or none, on each selected cluster. Return the clusters on which they fit."""
        if not selected.any():
            return selected
        free = {name: amount.copy() for name, amount in self.free.items()}
        slack = self._slack.copy()
        fits = selected
        for item in items:
            fits = self.put(item, fits)
        rolled_back = np.flatnonzero((selected & ~fits)[self._fleet.cluster_of])
        for name, amount in free.items():
            self.free[name][rolled_back] = amount[rolled_back]
        self._slack[rolled_back] = slack[rolled_back]
        return fits

    def put(self, item: PackItem, selected: Mask) -> Mask:
        """Place identical pods, all or none, on each selected cluster. Return the clusters on which they fit."""
        fleet = self._fleet
        copies = _count_replicas(item, self.free.__getitem__, item.eligible & selected[fleet.cluster_of])
        fits: Mask = selected & (fleet.sum_by_cluster(copies) >= item.replicas)
        rows = np.flatnonzero((copies > 0) & fits[fleet.cluster_of])
        if not len(rows):
            return fits
        if item.replicas <= _FEW_REPLICAS:
            for count in range(item.replicas, 0, -1):
                chosen = _tightest_per_cluster(fleet.cluster_of[rows], self._slack[rows], rows)
                self._take(item, chosen, np.ones(len(chosen), dtype=np.int64))
                copies[chosen] -= 1
                if count > 1:
                    rows = rows[copies[rows] > 0]
            return fits
        order = rows[np.lexsort((self._slack[rows], fleet.cluster_of[rows]))]
        cluster = fleet.cluster_of[order]
        capacity = copies[order].astype(np.int64)
        before = np.cumsum(capacity) - capacity
        first = np.searchsorted(cluster, np.arange(len(fleet)))
        before -= before[np.minimum(first, len(before) - 1)][cluster]
        placed = np.clip(item.replicas - before, 0, capacity)
        used = np.flatnonzero(placed)
        self._take(item, order[used], placed[used])
        return fits

    def _take(self, item: PackItem, nodes: Index, replicas: Int64s) -> None:
        for resource, amount in item.demand.items():
            self.free[resource][nodes] -= replicas * amount
            if resource in self._scale:
                self._slack[nodes] -= replicas * amount / self._scale[resource]


def _tightest_per_cluster(cluster: Index, slack: npt.NDArray[np.float64], rows: Index) -> Index:
    """Return the node with the least slack in each cluster. `rows` must be sorted by cluster."""
    starts = _run_starts(cluster)
    min_slack = np.minimum.reduceat(slack, starts)
    positions = np.flatnonzero(slack == np.repeat(min_slack, np.diff(starts, append=len(rows))))
    return rows[positions[_run_starts(cluster[positions])]]


def _run_starts(cluster: Index) -> Index:
    """Return the positions at which a new run of equal values starts."""
    new = np.ones(len(cluster), dtype=np.bool_)
    np.not_equal(cluster[1:], cluster[:-1], out=new[1:])
    return np.flatnonzero(new)


def _pack_exactly(fleet: Fleet, cluster: int, items: Sequence[PackItem]) -> int:
    """Decide one cluster by computing, node by node, which combinations of replica counts can be placed."""
    if prod(item.replicas + 1 for item in items) > MAX_STATES:
        return UNDECIDED
    sizes = np.array([item.replicas + 1 for item in items], dtype=np.int64)
    strides = np.concatenate(([1], np.cumprod(sizes)[:-1]))
    states = (np.arange(int(np.prod(sizes)))[:, None] // strides) % sizes  # one row of replica counts per state
    resources = sorted({name for item in items for name in item.demand})
    demands = np.array([[item.demand.get(name, 0) for name in resources] for item in items], dtype=np.float64)
    loads = states @ demands
    rows = np.flatnonzero(fleet.cluster_of == cluster)
    free = np.array([fleet.free_amount(name)[rows] for name in resources], dtype=np.float64).T
    ineligible = ~np.array([item.eligible[rows] for item in items]).T
    reached = np.zeros(len(states), dtype=np.bool_)
    reached[0] = True
    # The order does not affect the result, but large nodes reach a solution sooner.
    for node in np.argsort(-(free / np.maximum(demands.max(axis=0), 1)).sum(axis=1), kind="stable").tolist():
        fits = (loads <= free[node]).all(axis=1) & ~(states[:, ineligible[node]] > 0).any(axis=1)
        before = states[reached]
        for state in states[_maximal_states(fits, states, sizes, strides)]:
            reached[np.minimum(before + state, sizes - 1) @ strides] = True
        if reached[-1]:
            return YES
    return NO


def _maximal_states(fits: Mask, states: Int64s, sizes: Int64s, strides: Int64s) -> Mask:
    """Return a mask of the replica count combinations that fit on a node and leave no room for more."""
    extensible = np.zeros(len(fits), dtype=np.bool_)
    for item in range(len(sizes)):
        grown = np.flatnonzero(states[:, item] < sizes[item] - 1)
        extensible[grown] |= fits[grown + strides[item]]
    return fits & ~extensible
