"""Which clusters applications may share: on each cluster, all that list it fit there together.

A deployment chooses one application's clusters without asking for the others', so what may be chosen by several at
once has to hold them all. First every application gets as many clusters as it needs, by a search with backtracking;
then each takes, in turn, further clusters of its own that still hold it beside those that have them.

Disjoint clusters for apps that contend, out of what each of them may use.

Which clusters the apps need is a search with backtracking, the app with the least to spare first, the best clusters
first. An app that needs n clusters looks at no more than its best n + (what its contenders need): of so many, n stay
free whatever the others take, so that nothing is missed. The clusters that nobody needs are dealt out in turn among
the apps' classes of a greedy colouring; then each app, in order of names, takes what none of its contenders holds.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Final

import numpy as np

from rules.framework.candidates import Mask
from rules.hpa.fleet import Fleet, select_clusters
from rules.hpa.packing import YES, BestFitPacker, PackItem, pack
from rules.hpa.partitions import Partition, SharingRule

#: A search that tries more sets of clusters than this is given up.
_MAX_ATTEMPTS: Final = 20_000
#: Into so many groups contended clusters are dealt.
_MAX_ROTATIONS: Final = 8


@dataclass(frozen=True, slots=True, eq=False)
class Demand:
    """An application with its *things*: it may use the clusters *allowed* (in order: *best*), and needs *count*."""

    name: str
    items: tuple[PackItem, ...]
    allowed: Mask
    best: Sequence[int]
    count: int


@dataclass(frozen=True, slots=True, eq=False)
class SharingResult:
    """The clusters that each application keeps; *short* are those that contend for too few clusters."""

    allowed: Mapping[str, Mask]
    unplaced: tuple[str, ...]
    undecided: bool = False


class _SearchExhausted(Exception):
    pass


def share_clusters(fleet: Fleet, claims: Sequence[Demand]) -> SharingResult:
    """Take clusters from applications until on each cluster all that list it fit together."""
    claims = sorted(claims, key=lambda each: each.name)
    kept = {each.name: each.allowed for each in claims}
    things = [(claim, thing) for claim in claims for thing in claim.items]
    if not things:
        return SharingResult(kept, ())
    wanted = np.array([claim.allowed for claim, _ in things])
    tight = pack(fleet, [thing for _, thing in things], wanted) != YES
    # Where less than two applications list it, a cluster was judged already.
    tight &= np.sum([claim.allowed for claim in claims if claim.items], axis=0) > 1
    if not tight.any():
        return SharingResult(kept, ())
    search = _SharingSearch(fleet, [claim for claim in claims if claim.items], tight)
    try:
        found = search.run()
    except _SearchExhausted:
        return SharingResult(kept, search.contending_apps, undecided=True)
    if found is None:
        return SharingResult(kept, search.contending_apps)
    return SharingResult({**kept, **_distribute_contended(fleet, claims, tight, found)}, ())


class _SharingSearch:
    """Finds for each application that roomy clusters do not serve enough *tight* ones, the best first."""

    def __init__(self, fleet: Fleet, claims: Sequence[Demand], tight: Mask) -> None:
        self._fleet = fleet
        self._demands = claims
        self._missing = {each.name: each.count - int((each.allowed & ~tight).sum()) for each in claims}
        self._candidates = {each.name: [cluster for cluster in each.best if tight[cluster]] for each in claims}
        needy = [each for each in claims if self._missing[each.name] > 0]
        spare = {each.name: len(self._candidates[each.name]) - self._missing[each.name] for each in needy}
        self._order = sorted(needy, key=lambda each: (spare[each.name], each.name))
        self._assignment: dict[int, tuple[int, ...]] = {}
        self._fit_cache: dict[tuple[int, tuple[int, ...]], bool] = {}
        self._attempts = 0

    @property
    def contending_apps(self) -> tuple[str, ...]:
        return tuple(sorted(each.name for each in self._order))

    def run(self) -> dict[int, tuple[int, ...]] | None:
        """Return the numbers of the claims on each cluster, None where there is no way; raises `_Exhausted`."""
        return self._assignment if self._place(0) else None

    def _place(self, position: int) -> bool:
        if position == len(self._order):
            return True
        claim = self._order[position]
        number = self._demands.index(claim)
        open_ = [cluster for cluster in self._candidates[claim.name] if self._fits(cluster, number)]
        for clusters in combinations(open_, self._missing[claim.name]):
            self._attempts += 1
            if self._attempts > _MAX_ATTEMPTS:
                raise _SearchExhausted
            for cluster in clusters:
                self._assignment[cluster] = (*self._assignment.get(cluster, ()), number)
            if self._place(position + 1):
                return True
            for cluster in clusters:
                self._assignment[cluster] = self._assignment[cluster][:-1]
        return False

    def _fits(self, cluster: int, number: int) -> bool:
        together = tuple(sorted((*self._assignment.get(cluster, ()), number)))
        key = (cluster, together)
        if key not in self._fit_cache:
            things = [thing for each in together for thing in self._demands[each].items]
            self._fit_cache[key] = len(together) == 1 or bool(_fits_on_cluster(self._fleet, cluster, things))
        return self._fit_cache[key]


def _fits_on_cluster(fleet: Fleet, cluster: int, things: Sequence[PackItem]) -> bool:
    first, last = np.searchsorted(fleet.cluster_of, [cluster, cluster + 1])
    rows = slice(int(first), int(last))
    free = {name: amount[rows] for name, amount in fleet.free.items()}
    only = Fleet((fleet.clusters[cluster],), np.zeros(int(last - first), dtype=np.intp), free, fleet.has_label)
    return bool(pack(only, [PackItem(each.replicas, each.demand, each.eligible[rows]) for each in things])[0] == YES)


def _distribute_contended(
    fleet: Fleet, claims: Sequence[Demand], tight: Mask, found: Mapping[int, tuple[int, ...]]
) -> dict[str, Mask]:
    """Give what is left of the *tight* clusters away, each as long as it fits beside those that have it.

    The clusters are dealt into groups, in each of which another application goes first.
    """
    placed = [claim for claim in claims if claim.items]
    kept = {claim.name: claim.allowed & ~tight for claim in placed}
    for cluster, numbers in found.items():
        for number in numbers:
            kept[placed[number].name][cluster] = True
    order = sorted(range(len(placed)), key=lambda number: (int(kept[placed[number].name].sum()), placed[number].name))
    contended = np.flatnonzero(tight)
    groups = min(len(order), _MAX_ROTATIONS)
    for group in range(groups):
        clusters = contended[group::groups]
        if not len(clusters):
            continue
        first = group * len(order) // groups
        local, rows = select_clusters(fleet, clusters)
        parts = [
            tuple(PackItem(each.replicas, each.demand, each.eligible[rows]) for each in claim.items)
            for claim in placed
        ]
        room = BestFitPacker(local, [thing for things in parts for thing in things])
        open_ = np.ones(len(clusters), dtype=np.bool_)
        for number, things in enumerate(parts):
            has = kept[placed[number].name][clusters]
            open_ &= ~has | room.put_all(things, has)  # what only the exact search could pack takes nothing more
        for number in (*order[first:], *order[:first]):
            name = placed[number].name
            mine = open_ & placed[number].allowed[clusters] & ~kept[name][clusters]
            kept[name][clusters] |= room.put_all(parts[number], mine)
    return kept


#: A search that tries more sets of clusters than this is given up.
_MAX_SEPARATION_ATTEMPTS: Final = 20_000


@dataclass(frozen=True, slots=True)
class Unplaced:
    """Why apps have no clusters: *apps* contend for too few, or one is left too few by its own *rules*.

    *undecided* where the search was given up before it found an answer.
    """

    apps: tuple[str, ...]
    rules: tuple[str, ...] = ()
    undecided: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class SeparationResult:
    """The partitions, in order of app; those of *unplaced* apps are as they were given."""

    partitions: tuple[Partition, ...]
    unplaced: tuple[Unplaced, ...]


class _SeparationExhausted(Exception):
    pass


def separate_apps(partitions: Iterable[Partition], company: Iterable[SharingRule]) -> SeparationResult:
    """Take clusters from *partitions* until no two apps that contend by *company* have one in common.

    Two apps contend where either does not admit the other. Every app keeps as many clusters as it needs. The answer
    depends on no order.
    """
    given = {each.app: each for each in sorted(partitions, key=lambda each: each.app)}
    short = {name: each for name, each in given.items() if len(each.combined.order) < each.count}
    unplaced = [Unplaced((name,), each.combined.emptied_by) for name, each in short.items()]
    enough = {name: each for name, each in given.items() if name not in short}
    contending = _conflict_graph(enough, tuple(company))
    for apps in _connected_components(contending):
        try:
            needed = _assign_required([enough[app] for app in apps], contending)
        except _SeparationExhausted:
            unplaced.append(Unplaced(apps, undecided=True))
            continue
        if needed is None:
            unplaced.append(Unplaced(apps))
            continue
        for app, mask in _distribute_remaining(
            {app: enough[app].combined.allowed for app in apps}, contending, needed
        ).items():
            given[app] = narrow_partition(given[app], mask)
    return SeparationResult(tuple(given.values()), tuple(unplaced))


def _conflict_graph(apps: Iterable[str], company: Sequence[SharingRule]) -> dict[str, frozenset[str]]:
    stated: dict[str, list[SharingRule]] = {app: [] for app in apps}
    for each in company:
        if each.app in stated:
            stated[each.app].append(each)
    found: dict[str, set[str]] = {app: set() for app in stated}
    for one, other in combinations(stated, 2):
        if not all(each.admits(beside) for app, beside in ((one, other), (other, one)) for each in stated[app]):
            found[one].add(other)
            found[other].add(one)
    return {app: frozenset(others) for app, others in found.items()}


def _connected_components(contending: Mapping[str, frozenset[str]]) -> Iterator[tuple[str, ...]]:
    """Yield the apps that contend with each other, directly or through others; an app for itself is none."""
    seen: set[str] = set()
    for app, others in contending.items():
        if app in seen or not others:
            continue
        component, waiting = {app}, [app]
        while waiting:
            fresh = contending[waiting.pop()] - component
            component |= fresh
            waiting += fresh
        seen |= component
        yield tuple(sorted(component))


def _assign_required(
    partitions: Sequence[Partition], contending: Mapping[str, frozenset[str]]
) -> dict[str, tuple[int, ...]] | None:
    """Return the clusters that each app gets first, as many as it needs; None where there are not enough."""
    needs = {each.app: each.count for each in partitions}
    rivals = {app: sum(needs[other] for other in contending[app]) for app in needs}
    offers = {each.app: each.combined.order[: each.count + rivals[each.app]].tolist() for each in partitions}
    order = sorted(needs, key=lambda app: (len(offers[app]) - needs[app] - rivals[app], -rivals[app], app))
    chosen: dict[str, tuple[int, ...]] = {}
    tries = 0

    def place(position: int) -> bool:
        nonlocal tries
        if position == len(order):
            return True
        app = order[position]
        taken = {cluster for other in contending[app] for cluster in chosen.get(other, ())}
        free = [cluster for cluster in offers[app] if cluster not in taken]
        for clusters in combinations(free, needs[app]):
            tries += 1
            if tries > _MAX_SEPARATION_ATTEMPTS:
                raise _SeparationExhausted
            chosen[app] = clusters
            if place(position + 1):
                return True
            del chosen[app]
        return False

    return chosen if place(0) else None


def _distribute_remaining(
    allowed: Mapping[str, Mask], contending: Mapping[str, frozenset[str]], needed: Mapping[str, tuple[int, ...]]
) -> dict[str, Mask]:
    """Return which clusters each app keeps: those that it needs, and its share of those that nobody needs."""
    colours = _greedy_colouring(contending, allowed)
    size = len(next(iter(allowed.values())))
    open_ = np.ones(size, dtype=np.bool_)
    kept = {app: np.zeros(size, dtype=np.bool_) for app in allowed}
    for app, clusters in needed.items():
        kept[app][list(clusters)] = True
        open_[list(clusters)] = False
    wanted = np.zeros((max(colours.values()) + 1, size), dtype=np.bool_)
    for app, colour in colours.items():
        wanted[colour] |= allowed[app] & open_
    turn = np.arange(size) % np.maximum(wanted.sum(axis=0), 1)
    dealt = wanted & (np.cumsum(wanted, axis=0) - 1 == turn)
    for app, colour in colours.items():
        kept[app] |= dealt[colour] & allowed[app]
    for app in allowed:
        rivals = np.logical_or.reduce([kept[other] for other in contending[app]])
        kept[app] |= allowed[app] & ~rivals
    return kept


def _greedy_colouring(contending: Mapping[str, frozenset[str]], apps: Iterable[str]) -> dict[str, int]:
    """Give contending apps different numbers, few in all: who has most contenders first, each the lowest free."""
    colours: dict[str, int] = {}
    for app in sorted(apps, key=lambda app: (-len(contending[app]), app)):
        used = {colours[other] for other in contending[app] if other in colours}
        colours[app] = next(number for number in range(len(used) + 1) if number not in used)
    return colours


def narrow_partition(partition: Partition, mask: Mask) -> Partition:
    combined = partition.combined
    best = combined.order[mask[combined.order]]
    return replace(partition, combined=replace(combined, allowed=mask, order=best))
