"""Divide clusters among applications whose hardware intents compete for their capacity.

Each application is deployed independently, so all applications that list a cluster as a candidate must fit on it
together. A backtracking search gives every application the number of clusters it needs, and the remaining clusters
are then distributed.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Final

import numpy as np

from featurestore.array_types import Mask
from rules.hpa.bin_packing import YES, BestFitPacker, PackItem, pack
from rules.hpa.candidate_list_format import Partition
from rules.hpa.fleet_capacity import Fleet, select_clusters

#: Maximum number of cluster sets that one backtracking search tries.
_MAX_ATTEMPTS: Final = 20_000
#: Contended clusters are split into at most this many groups, each with a different application order.
_MAX_ROTATIONS: Final = 8


@dataclass(frozen=True, slots=True, eq=False)
class Demand:
    """One application's request for clusters: the pods to fit, and the number of clusters that it needs (`count`).

    `allowed` is a mask of the clusters that it may use, and `best` lists their indices, best first.
    """

    name: str
    items: tuple[PackItem, ...]
    allowed: Mask
    best: Sequence[int]
    count: int


@dataclass(frozen=True, slots=True, eq=False)
class SharingResult:
    """The clusters that each application keeps, and the applications that have too few.

    `undecided` is true if the search reached its limit.
    """

    allowed: Mapping[str, Mask]
    unplaced: tuple[str, ...]
    undecided: bool = False


class _SearchExhausted(Exception):
    pass


def share_clusters(fleet: Fleet, demands: Sequence[Demand]) -> SharingResult:
    """Remove candidate clusters until all applications that list a cluster fit on it together."""
    demands = sorted(demands, key=lambda demand: demand.name)
    allowed = {demand.name: demand.allowed for demand in demands}
    items = [(demand, item) for demand in demands for item in demand.items]
    if not items:
        return SharingResult(allowed, ())
    included = np.array([demand.allowed for demand, _ in items])
    overcommitted = pack(fleet, [item for _, item in items], included) != YES
    # A cluster that only one application lists has already been checked.
    overcommitted &= np.sum([demand.allowed for demand in demands if demand.items], axis=0) > 1
    if not overcommitted.any():
        return SharingResult(allowed, ())
    search = _SharingSearch(fleet, [demand for demand in demands if demand.items], overcommitted)
    try:
        assignment = search.run()
    except _SearchExhausted:
        return SharingResult(allowed, search.contending_apps, undecided=True)
    if assignment is None:
        return SharingResult(allowed, search.contending_apps)
    return SharingResult({**allowed, **_distribute_contended(fleet, demands, overcommitted, assignment)}, ())


class _SharingSearch:
    """Search that assigns the clusters that applications compete for, until each application has enough."""

    def __init__(self, fleet: Fleet, demands: Sequence[Demand], overcommitted: Mask) -> None:
        self._fleet = fleet
        self._demands = demands
        self._missing = {
            demand.name: demand.count - int((demand.allowed & ~overcommitted).sum()) for demand in demands
        }
        self._candidates = {
            demand.name: [cluster for cluster in demand.best if overcommitted[cluster]] for demand in demands
        }
        needy = [demand for demand in demands if self._missing[demand.name] > 0]
        spare = {demand.name: len(self._candidates[demand.name]) - self._missing[demand.name] for demand in needy}
        self._order = sorted(needy, key=lambda demand: (spare[demand.name], demand.name))
        self._assignment: dict[int, tuple[int, ...]] = {}
        self._fit_cache: dict[tuple[int, tuple[int, ...]], bool] = {}
        self._attempts = 0

    @property
    def contending_apps(self) -> tuple[str, ...]:
        return tuple(sorted(demand.name for demand in self._order))

    def run(self) -> dict[int, tuple[int, ...]] | None:
        """Return the indices of the applications assigned to each cluster, or None if no assignment fits.

        Raises `_SearchExhausted` after too many attempts.
        """
        return self._assignment if self._place(0) else None

    def _place(self, position: int) -> bool:
        if position == len(self._order):
            return True
        demand = self._order[position]
        index = self._demands.index(demand)
        fitting = [cluster for cluster in self._candidates[demand.name] if self._fits(cluster, index)]
        for clusters in combinations(fitting, self._missing[demand.name]):
            self._attempts += 1
            if self._attempts > _MAX_ATTEMPTS:
                raise _SearchExhausted
            for cluster in clusters:
                self._assignment[cluster] = (*self._assignment.get(cluster, ()), index)
            if self._place(position + 1):
                return True
            for cluster in clusters:
                self._assignment[cluster] = self._assignment[cluster][:-1]
        return False

    def _fits(self, cluster: int, index: int) -> bool:
        together = tuple(sorted((*self._assignment.get(cluster, ()), index)))
        key = (cluster, together)
        if key not in self._fit_cache:
            items = [item for member in together for item in self._demands[member].items]
            self._fit_cache[key] = len(together) == 1 or bool(_fits_on_cluster(self._fleet, cluster, items))
        return self._fit_cache[key]


def _fits_on_cluster(fleet: Fleet, cluster: int, items: Sequence[PackItem]) -> bool:
    first, last = np.searchsorted(fleet.cluster_of, [cluster, cluster + 1])
    rows = slice(int(first), int(last))
    free = {name: amount[rows] for name, amount in fleet.free.items()}
    single = Fleet((fleet.clusters[cluster],), np.zeros(int(last - first), dtype=np.intp), free, fleet.has_label)
    return bool(pack(single, [PackItem(item.replicas, item.demand, item.eligible[rows]) for item in items])[0] == YES)


def _distribute_contended(
    fleet: Fleet, demands: Sequence[Demand], overcommitted: Mask, assignment: Mapping[int, tuple[int, ...]]
) -> dict[str, Mask]:
    """Offer each cluster that applications compete for to more of them, for as long as their pods fit together.

    For fairness, the clusters are split into groups, and a different application goes first in each.
    """
    with_pods = [demand for demand in demands if demand.items]
    allowed = {demand.name: demand.allowed & ~overcommitted for demand in with_pods}
    for cluster, indices in assignment.items():
        for index in indices:
            allowed[with_pods[index].name][cluster] = True
    order = sorted(
        range(len(with_pods)), key=lambda index: (int(allowed[with_pods[index].name].sum()), with_pods[index].name)
    )
    contended = np.flatnonzero(overcommitted)
    groups = min(len(order), _MAX_ROTATIONS)
    for group in range(groups):
        clusters = contended[group::groups]
        if not len(clusters):
            continue
        first = group * len(order) // groups
        local, rows = select_clusters(fleet, clusters)
        local_items = [
            tuple(PackItem(item.replicas, item.demand, item.eligible[rows]) for item in demand.items)
            for demand in with_pods
        ]
        packer = BestFitPacker(local, [item for items in local_items for item in items])
        accepting = np.ones(len(clusters), dtype=np.bool_)
        for index, items in enumerate(local_items):
            assigned = allowed[with_pods[index].name][clusters]
            # A cluster that best fit cannot pack accepts nothing more.
            accepting &= ~assigned | packer.put_all(items, assigned)
        for index in (*order[first:], *order[:first]):
            name = with_pods[index].name
            selected = accepting & with_pods[index].allowed[clusters] & ~allowed[name][clusters]
            allowed[name][clusters] |= packer.put_all(local_items[index], selected)
    return allowed


def narrow_partition(partition: Partition, mask: Mask) -> Partition:
    """Restrict an application's candidate clusters to those in `mask`."""
    combined = partition.combined
    if mask is combined.allowed:
        return partition
    best = combined.order[mask[combined.order]]
    return replace(partition, combined=replace(combined, allowed=mask, order=best))
