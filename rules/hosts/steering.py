"""Restrict a stream job's pods to nodes from which the scheduler cannot reach a dead end.

The scheduler binds one pod at a time and never revises a choice. Pod affinity alone can therefore leave a pod without
a node although the job has a valid placement. A unit can be stranded in three ways:

1. The units that it must avoid occupy all of its nodes. That is possible exactly if each of its nodes can be matched
   with a different such unit. The remedy is to keep those units off one of its nodes.
2. Only some of its pods repel another unit. The others can then pick a node on which that unit runs. The remedy is to
   fix the unit's node and keep the other unit off it.
3. Its first pod picks a node that another of its pods cannot use. The remedy is to limit all of them to their common
   nodes.

The reserved nodes come from one valid placement, so the restrictions never contradict each other.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from rules.hosts.assignment_search import Solver, find_placement, match_distinct_nodes, separation_sets
from rules.hosts.node_bitsets import NodeSet, iter_nodes
from rules.hosts.placement_units import Unit


@dataclass(frozen=True, slots=True)
class Steering:
    """The nodes that each unit can use without steering (`before`) and with it (`after`), by unit number."""

    before: Mapping[int, NodeSet]
    after: Mapping[int, NodeSet]


def steer_units(
    units: Sequence[Unit], allowed: Mapping[int, NodeSet], current: Mapping[int, int], solve: Solver
) -> Steering | None:
    """Narrow the units' nodes until every order of scheduling binds all pods. Without a dead end, nothing changes.

    A valid placement must exist. The arguments are those of `find_placement`. The result is None if the solver runs
    out of time.
    """
    by_number = {unit.number: unit for unit in units}
    rivals = separation_sets(units)
    before = dict(allowed)
    for unit in units:
        if any(host.pinned for host in unit.hosts):  # Pods always avoid the node of a rival that has `nodeName`.
            for rival in iter_nodes(rivals[unit.number]):
                before[rival] &= ~allowed[unit.number]
    nodes = dict(before)
    unchecked = [number for number in nodes if _can_be_crowded_out(number, nodes, rivals)]
    partial = list(_partly_repelling_pairs(by_number, nodes, rivals))
    if not unchecked and not partial:
        return Steering(before, nodes)
    placement = find_placement(units, allowed, current, solve)
    if placement is None:
        return None

    def reserve_node(number: int, against: int) -> None:
        for other in iter_nodes(against):
            if nodes[other] >> placement[number] & 1:
                nodes[other] &= ~(1 << placement[number])
                unchecked.append(other)

    for number, rival in partial:
        if nodes[number] & nodes[rival]:
            nodes[number] = 1 << placement[number]
            unchecked.append(number)
            reserve_node(number, 1 << rival)
    reserved: set[int] = set()
    while unchecked:
        number = unchecked.pop()
        if number not in reserved and _can_be_crowded_out(number, nodes, rivals):
            reserved.add(number)
            reserve_node(number, rivals[number])
    return Steering(before, nodes)


def _can_be_crowded_out(number: int, nodes: Mapping[int, NodeSet], rivals: Mapping[int, int]) -> bool:
    """Return whether the units that a unit must avoid can occupy all of its nodes at once."""
    if nodes[number].bit_count() > rivals[number].bit_count():
        return False
    rivals_by_nodes: dict[NodeSet, int] = {}
    for rival in iter_nodes(rivals[number]):
        shared = nodes[rival] & nodes[number]
        rivals_by_nodes[shared] = rivals_by_nodes.get(shared, 0) | 1 << rival
    occupants = [
        sum(group for shared, group in rivals_by_nodes.items() if shared >> node & 1)
        for node in iter_nodes(nodes[number])
    ]
    _, unmatched = match_distinct_nodes(occupants)
    return not unmatched


def _partly_repelling_pairs(
    units: Mapping[int, Unit], nodes: Mapping[int, NodeSet], rivals: Mapping[int, int]
) -> Iterator[tuple[int, int]]:
    """Yield (unit with several pods, rival) if they have a common node that two of their pods could share."""
    for number, unit in units.items():
        if len(unit.pes) == 1:
            continue
        token_sets = {frozenset(pe.exlocations) for pe in unit.pes}
        for rival in iter_nodes(rivals[number]):
            if (
                nodes[number] & nodes[rival]
                and not units[rival].isolated
                and any(tokens.isdisjoint(pe.exlocations) for tokens in token_sets for pe in units[rival].pes)
            ):
                yield number, rival
