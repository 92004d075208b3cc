"""What is asked of all nodes, and what they offer for it, in columns.

What is offered is, for each request, an ordered list of capacities on each node. Requests of one class and storage
group have the same list, and a filter removes a capacity from all of them: one mask over capacities has what is left.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from pipeline.disk_records import DiskPod
from rules.disks.annotations import Affinities
from rules.disks.columns import CandidateList, CapacityColumns, Int64s, Mask
from rules.disks.inventory import Inventory, free_bytes
from rules.disks.requests import VolumeRequests

#: Says of a number, of a capacity or of a node, why it is left out.
Explain = Callable[[int], str]


@dataclass(frozen=True, slots=True)
class PlanRequest:
    """What is asked of every node: *pod*'s volumes under *affinities*.

    *avoided*, *barred* and *loud* say of capacities what keeps the pod off (`rules.disks.filters`); *own* is the
    taint of its application, "" where no label names it; *reservation* its own, which holds nothing against it.
    *sacrifices* are the sets of preferences to give up, in the order in which they are tried.
    """

    pod: DiskPod
    volumes: VolumeRequests
    affinities: Affinities
    inventory: Inventory
    app_taint: str = ""
    reservation: str = ""
    avoided: Mapping[str, str] = field(default_factory=dict)
    barred_by_others: Mapping[str, str] = field(default_factory=dict)
    heavily_used: Mapping[str, str] = field(default_factory=dict)
    relaxations: tuple[tuple[str, ...], ...] = ((),)

    def without(self, given_up: tuple[str, ...]) -> "PlanRequest":
        """Return the question with the preferences *given_up*."""
        return replace(self, affinities=self.affinities.without(frozenset(given_up))) if given_up else self


@dataclass(frozen=True, slots=True, eq=False)
class Removal:
    """The numbers of *capacities* that a rule removed, and *why*; *told* where the rule is required."""

    capacities: Int64s
    explain: Explain
    required: bool


@dataclass(frozen=True, slots=True, eq=False)
class Offer:
    """What is still offered, in columns over the nodes *names* and over all capacities.

    *place* has the number in *names* of each capacity's node, -1 for others. *kinds* are the lists of capacities, one
    a request, with the *node* of each in *names*; of them those *allowed* are left, on nodes that are *alive*, those
    that are *own* first. *together* is the one capacity of each node that has to hold all volumes. *shared* and
    *whole* are the rooms, but for one's own reservation. *removed* and *reasons* (why nothing is left on a node, by
    its number) are told of what is not.
    """

    node_names: tuple[str, ...]
    columns: CapacityColumns
    node_of: Int64s
    candidates: tuple[CandidateList, ...]
    allowed: Mask
    feasible: Mask
    shared_bytes: Int64s
    whole_bytes: Int64s
    dedicated: Mask | None = None
    common_capacity: Int64s | None = None
    removed: tuple[Removal, ...] = ()
    reasons: Mapping[int, str] = field(default_factory=dict)

    def reject_nodes(self, reasons: Mapping[int, str]) -> "Offer":
        """Return the offer without the nodes of *reasons*."""
        if not reasons:
            return self
        alive = self.feasible.copy()
        alive[list(reasons)] = False
        return replace(self, feasible=alive, reasons={**self.reasons, **reasons})

    def remaining(self, kind: CandidateList) -> Mask:
        """Return which capacities of *kind* are left."""
        return self.allowed[kind.capacity] & self.feasible[kind.node]

    def count_by_node(self, kind: CandidateList) -> Int64s:
        """Return how many capacities of *kind* are left on each node."""
        left = kind.node[self.allowed[kind.capacity]]
        return np.bincount(left, minlength=len(self.node_names)).astype(np.int64, copy=False)

    def first_by_node(self, kind: CandidateList, wanted: Mask) -> tuple[Int64s, Int64s]:
        """Return the nodes that have one, and the first capacity of each, of those of *kind* that are *wanted*."""
        if self.dedicated is not None:
            mine = self.dedicated[kind.capacity]
            nodes, chosen = _first_by_node(kind, wanted & mine)
            others = wanted & ~mine
            others[np.isin(kind.node, nodes)] = False
            more, behind = _first_by_node(kind, others)
            return np.concatenate((nodes, more)), np.concatenate((chosen, behind))
        return _first_by_node(kind, wanted)


def _first_by_node(kind: CandidateList, wanted: Mask) -> tuple[Int64s, Int64s]:
    at = np.flatnonzero(wanted)
    nodes = kind.node[at]
    new = np.ones(len(at), dtype=np.bool_)
    new[1:] = nodes[1:] != nodes[:-1]
    return nodes[new], kind.capacity[at[new]]


def initial_offer(names: tuple[str, ...], question: PlanRequest) -> Offer:
    """Return all capacities of the nodes *names* of the right class and storage group, in the order of preference."""
    disks = question.inventory
    columns = disks.columns
    place = np.full(len(columns.nodes), -1, dtype=np.int64)
    for number, name in enumerate(names):
        there = columns.nodes.get(name)
        if there is not None:
            place[there] = number
    place_of = place[columns.node]
    allowed = np.zeros(len(columns.node), dtype=np.bool_)
    made: dict[tuple[str, str], CandidateList] = {}
    for each in question.volumes.requests:
        key = (each.storage_class, each.storage_group)
        if key not in made:
            kind = columns.candidates_for(*key)
            here = place_of[kind.capacity]
            if len(here) and here.min() < 0:
                kind = CandidateList(kind.capacity[here >= 0], here[here >= 0])
            else:
                kind = CandidateList(kind.capacity, here)
            made[key] = kind
            allowed[kind.capacity] = True
    shared, whole = _free_bytes(question, columns)
    given = Offer(
        node_names=names,
        columns=columns,
        node_of=place_of,
        candidates=tuple(made[each.storage_class, each.storage_group] for each in question.volumes.requests),
        allowed=allowed,
        feasible=np.ones(len(names), dtype=np.bool_),
        shared_bytes=shared,
        whole_bytes=whole,
    )
    reasons: dict[int, str] = {}
    for request, kind in zip(question.volumes.requests, given.candidates, strict=True):
        for node in np.flatnonzero(given.count_by_node(kind) == 0).tolist():
            reasons.setdefault(node, f"capacity: no drive of class {request.storage_class}")
    for csi_node, volume in {each.csi_node: each.name for each in reversed(question.volumes.bound)}.items():
        lies_on = disks.node_names.get(csi_node, csi_node)
        for node, name in enumerate(names):
            if name != lies_on:
                reasons.setdefault(node, f"volume {volume} is bound on node {lies_on}")
    return given.reject_nodes(reasons)


def _free_bytes(question: PlanRequest, columns: CapacityColumns) -> tuple[Int64s, Int64s]:
    """Return the rooms of all capacities, as if the pod's own reservation held nothing."""
    held = question.inventory.capacities_by_reservation.get(question.reservation, ())
    shared, whole = columns.shared_bytes, columns.whole_bytes
    if held:
        shared, whole = shared.copy(), whole.copy()
        for name in held:
            number = columns.index.get(name)
            if number is not None:
                capacity, booked = columns.capacities[number], question.inventory.bookings[name]
                shared[number] = free_bytes(capacity, booked, shared=True, ignoring=question.reservation)
                whole[number] = free_bytes(capacity, booked, shared=False, ignoring=question.reservation)
    return shared, whole
