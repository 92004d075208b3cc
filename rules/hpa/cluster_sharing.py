"""Divide clusters among applications whose hardware intents compete for them.

`share_clusters` handles capacity. Each application is deployed independently, so all applications that list a
cluster as a candidate must fit on it together. `separate_apps` handles explicit rules that forbid applications
from sharing a cluster.

Both first use a backtracking search to give every application the number of clusters it needs, and then distribute
the remaining clusters.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Final

import numpy as np

from featurestore.array_types import Mask
from rules.hpa.bin_packing import YES, BestFitPacker, PackItem, pack
from rules.hpa.candidate_list_format import Partition, SharingRule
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


@dataclass(frozen=True, slots=True)
class Unplaced:
    """Applications that are left with fewer candidate clusters than they need.

    Either the `apps` must not share clusters and cannot all be kept apart, or the placement rules named in `rules`
    left a single application too few. `undecided` is true if the search gave up before it had an answer.
    """

    apps: tuple[str, ...]
    rules: tuple[str, ...] = ()
    undecided: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class SeparationResult:
    """Each application's candidate clusters after conflicting applications have been separated.

    `partitions` is sorted by application. Applications that could not be placed keep their original candidates.
    """

    partitions: tuple[Partition, ...]
    unplaced: tuple[Unplaced, ...]


def separate_apps(partitions: Iterable[Partition], sharing_rules: Iterable[SharingRule]) -> SeparationResult:
    """Remove candidate clusters until no two conflicting applications have one in common.

    Two applications conflict if the sharing rules of either exclude the other. Every application keeps at least as
    many clusters as it needs. The result does not depend on the input order.
    """
    by_app = {partition.app: partition for partition in sorted(partitions, key=lambda partition: partition.app)}
    short = {name: partition for name, partition in by_app.items() if len(partition.combined.order) < partition.count}
    unplaced = [Unplaced((name,), partition.combined.emptied_by) for name, partition in short.items()]
    enough = {name: partition for name, partition in by_app.items() if name not in short}
    conflicts = _conflict_graph(enough, tuple(sharing_rules))
    for apps in _connected_components(conflicts):
        try:
            needed = _assign_required([enough[app] for app in apps], conflicts)
        except _SearchExhausted:
            unplaced.append(Unplaced(apps, undecided=True))
            continue
        if needed is None:
            unplaced.append(Unplaced(apps))
            continue
        for app, mask in _distribute_remaining(
            {app: enough[app].combined.allowed for app in apps}, conflicts, needed
        ).items():
            by_app[app] = narrow_partition(by_app[app], mask)
    return SeparationResult(tuple(by_app.values()), tuple(unplaced))


def _conflict_graph(apps: Iterable[str], sharing_rules: Sequence[SharingRule]) -> dict[str, frozenset[str]]:
    rules_by_app: dict[str, list[SharingRule]] = {app: [] for app in apps}
    for rule in sharing_rules:
        if rule.app in rules_by_app:
            rules_by_app[rule.app].append(rule)
    conflicts: dict[str, set[str]] = {app: set() for app in rules_by_app}
    for first, second in combinations(rules_by_app, 2):
        if not all(
            rule.admits(neighbour)
            for app, neighbour in ((first, second), (second, first))
            for rule in rules_by_app[app]
        ):
            conflicts[first].add(second)
            conflicts[second].add(first)
    return {app: frozenset(others) for app, others in conflicts.items()}


def _connected_components(conflicts: Mapping[str, frozenset[str]]) -> Iterator[tuple[str, ...]]:
    """Yield the groups of two or more applications that are linked, directly or not, by bans on sharing a cluster."""
    seen: set[str] = set()
    for app, others in conflicts.items():
        if app in seen or not others:
            continue
        component, stack = {app}, [app]
        while stack:
            unvisited = conflicts[stack.pop()] - component
            component |= unvisited
            stack += unvisited
        seen |= component
        yield tuple(sorted(component))


def _assign_required(
    partitions: Sequence[Partition], conflicts: Mapping[str, frozenset[str]]
) -> dict[str, tuple[int, ...]] | None:
    """Give each application the number of clusters it needs, or return None if that is impossible.

    An application that needs n clusters only considers its best n + (the total that its rivals need). At least n of
    those remain free whatever the rivals choose, so no solution is missed.
    """
    needs = {partition.app: partition.count for partition in partitions}
    rivals = {app: sum(needs[other] for other in conflicts[app]) for app in needs}
    candidates = {
        partition.app: partition.combined.order[: partition.count + rivals[partition.app]].tolist()
        for partition in partitions
    }
    order = sorted(needs, key=lambda app: (len(candidates[app]) - needs[app] - rivals[app], -rivals[app], app))
    chosen: dict[str, tuple[int, ...]] = {}
    attempts = 0

    def place(position: int) -> bool:
        nonlocal attempts
        if position == len(order):
            return True
        app = order[position]
        occupied = {cluster for other in conflicts[app] for cluster in chosen.get(other, ())}
        free = [cluster for cluster in candidates[app] if cluster not in occupied]
        for clusters in combinations(free, needs[app]):
            attempts += 1
            if attempts > _MAX_ATTEMPTS:
                raise _SearchExhausted
            chosen[app] = clusters
            if place(position + 1):
                return True
            del chosen[app]
        return False

    return chosen if place(0) else None


def _distribute_remaining(
    allowed: Mapping[str, Mask], conflicts: Mapping[str, frozenset[str]], needed: Mapping[str, tuple[int, ...]]
) -> dict[str, Mask]:
    """Hand out the unassigned clusters round-robin to groups of applications that may share a cluster.

    Each application then also takes every allowed cluster that is not assigned to an application that it must avoid.
    """
    colours = _greedy_colouring(conflicts, allowed)
    size = len(next(iter(allowed.values())))
    unassigned = np.ones(size, dtype=np.bool_)
    assigned = {app: np.zeros(size, dtype=np.bool_) for app in allowed}
    for app, clusters in needed.items():
        assigned[app][list(clusters)] = True
        unassigned[list(clusters)] = False
    eligible = np.zeros((max(colours.values()) + 1, size), dtype=np.bool_)
    for app, colour in colours.items():
        eligible[colour] |= allowed[app] & unassigned
    rotation = np.arange(size) % np.maximum(eligible.sum(axis=0), 1)
    distributed = eligible & (np.cumsum(eligible, axis=0) - 1 == rotation)
    for app, colour in colours.items():
        assigned[app] |= distributed[colour] & allowed[app]
    for app in allowed:
        rivals = np.logical_or.reduce([assigned[other] for other in conflicts[app]])
        assigned[app] |= allowed[app] & ~rivals
    return assigned


def _greedy_colouring(conflicts: Mapping[str, frozenset[str]], apps: Iterable[str]) -> dict[str, int]:
    """Give each application a group number, so that two that must not share a cluster get different numbers."""
    colours: dict[str, int] = {}
    for app in sorted(apps, key=lambda app: (-len(conflicts[app]), app)):
        used = {colours[other] for other in conflicts[app] if other in colours}
        colours[app] = next(index for index in range(len(used) + 1) if index not in used)
    return colours


def narrow_partition(partition: Partition, mask: Mask) -> Partition:
    """Restrict an application's candidate clusters to those in `mask`."""
    combined = partition.combined
    if mask is combined.allowed:
        return partition
    best = combined.order[mask[combined.order]]
    return replace(partition, combined=replace(combined, allowed=mask, order=best))
