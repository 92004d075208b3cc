"""Assign units to nodes: a greedy pass, bipartite matching, and the model for an exact solver.

Units that share an exlocation token need different nodes, and a unit can have several tokens. This is list colouring,
which is NP-hard, but the greedy pass solves ordinary jobs. Before the exact solver runs, units with more available
nodes than neighbours are removed, because they can always be placed last.

Mappings such as `allowed`, the nodes that each unit may use, are keyed by unit number.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from rules.hosts.model import Pool
from rules.hosts.node_bitsets import NodeSet, iter_nodes
from rules.hosts.placement_units import Unit


def place_greedily(
    units: Sequence[Unit],
    allowed: Mapping[int, NodeSet],
    fixed: Mapping[int, int] | None = None,
    *,
    spread: bool = False,
) -> dict[int, int] | None:
    """Return a node for each unit, placing the most constrained first. None does not prove that no placement exists.

    The units in `fixed` get their given nodes. `spread` chooses the node with the fewest pods instead of the first.
    """
    allowed = {**allowed, **{number: 1 << node for number, node in (fixed or {}).items()}}
    degree = {unit.number: len(unit.exlocations) + len(units) * bool(unit.isolated) for unit in units}
    order = sorted(units, key=lambda unit: (allowed[unit.number].bit_count(), -degree[unit.number], unit.number))
    nodes_by_token: dict[str, NodeSet] = {}
    placement: dict[int, int] = {}
    pod_counts: Counter[int] = Counter()
    used = isolated = 0
    for unit in order:
        blocked = used if unit.isolated else isolated
        for token in unit.exlocations:
            blocked |= nodes_by_token.get(token, 0)
        free = allowed[unit.number] & ~blocked
        if not free:
            return None
        node = min(iter_nodes(free), key=pod_counts.__getitem__) if spread else next(iter_nodes(free))
        placement[unit.number] = node
        pod_counts[node] += len(unit.pes)
        used |= 1 << node
        if unit.isolated:
            isolated |= 1 << node
        for token in unit.exlocations:
            nodes_by_token[token] = nodes_by_token.get(token, 0) | 1 << node
    return placement


def allowed_nodes(
    units: Sequence[Unit], pools: Mapping[str, Sequence[int]], exclusive: Sequence[str]
) -> dict[int, NodeSet]:
    """Return the nodes that each unit may use, given the members of the fixed-size `pools`.

    `exclusive` names the exclusive pools.
    """
    pool_sets = {name: sum(1 << node for node in nodes) for name, nodes in pools.items()}
    return {unit.number: _allowed_nodes(unit, pools, pool_sets, exclusive) for unit in units}


def _allowed_nodes(
    unit: Unit, pools: Mapping[str, Sequence[int]], pool_sets: Mapping[str, NodeSet], exclusive: Sequence[str]
) -> NodeSet:
    nodes = unit.nodes
    for name in unit.pools:
        nodes &= pool_sets[name]
    for name, index in unit.slots:
        nodes &= 1 << pools[name][index]
    for name in exclusive:
        if name not in unit.pools:
            nodes &= ~pool_sets[name]
    return nodes


def match_distinct_nodes(domains: Sequence[NodeSet]) -> tuple[dict[int, int], frozenset[int]]:
    """Pick a different node from each set of allowed nodes (domain), using augmenting paths (Kuhn 1955).

    Returns:
        The node by domain index, and a set of domains that together contain too few nodes (Hall's theorem).
        The set is empty if every domain got a node.
    """
    owner: dict[int, int] = {}
    assignment: dict[int, int] = {}
    occupied: NodeSet = 0
    for start in range(len(domains)):
        predecessor: dict[int, int] = {}
        seen = 0
        queue = [start]
        end = -1
        reached = [start]
        while queue and end < 0:
            domain = queue.pop()
            free = domains[domain] & ~seen & ~occupied
            if free:
                end = next(iter_nodes(free))
                predecessor[end] = domain
                break
            for node in iter_nodes(domains[domain] & ~seen):
                predecessor[node] = domain
                queue.append(owner[node])
                reached.append(owner[node])
            seen |= domains[domain]
        if end < 0:
            return assignment, frozenset(reached)
        occupied |= 1 << end
        while end >= 0:
            domain = predecessor[end]
            previous = assignment.get(domain, -1)
            owner[end] = domain
            assignment[domain] = end
            end = previous
    return assignment, frozenset()


@dataclass(frozen=True, slots=True)
class ConstraintProblem:
    """A constraint problem whose variables take node indices as values.

    Attributes:
        domains: Allowed nodes of each variable.
        different: Groups of variables that must be pairwise different.
        equal: Pairs of variables that must be equal.
        one_of: A variable, and the variables of which it must equal at least one.
        preferred: (variable, node) pairs, of which as many as possible should hold.
    """

    domains: tuple[NodeSet, ...]
    different: tuple[tuple[int, ...], ...]
    equal: tuple[tuple[int, int], ...]
    one_of: tuple[tuple[int, tuple[int, ...]], ...]
    preferred: tuple[tuple[int, int], ...]


#: The value of each variable, "impossible" if there is provably none, or "undecided" after a timeout.
Solution = tuple[int, ...] | Literal["impossible", "undecided"]
Solver = Callable[[ConstraintProblem], Solution]


@dataclass(frozen=True, slots=True)
class PoolSlots:
    """The host pools whose nodes must be chosen, with their candidates and the preferred node at each index."""

    pools: tuple[Pool, ...]
    candidates: Mapping[str, NodeSet]
    preferred: Mapping[str, Sequence[int | None]]


def solve_exactly(units: Sequence[Unit], slots: PoolSlots, solve: Solver) -> Mapping[str, tuple[int, ...]] | str:
    """Use a constraint solver to choose host pool nodes with which all PEs can be placed.

    Returns the nodes of each pool, "impossible" if there is no solution, or "undecided" after a timeout.
    """
    hard = hard_units(units, slots)
    first_variable: dict[str, int] = {}
    domains: list[NodeSet] = []
    preferred = []
    for pool in slots.pools:
        first_variable[pool.name] = len(domains)
        for slot, node in enumerate(slots.preferred[pool.name]):
            if node is not None:
                preferred.append((first_variable[pool.name] + slot, node))
        domains += [slots.candidates[pool.name]] * (pool.size or 0)
    pool_variables = {
        pool.name: tuple(range(first_variable[pool.name], first_variable[pool.name] + (pool.size or 0)))
        for pool in slots.pools
    }
    variable = {unit.number: len(domains) + position for position, unit in enumerate(hard)}
    domains += [unit.nodes for unit in hard]
    solution = solve(
        ConstraintProblem(
            domains=tuple(domains),
            different=tuple(_all_different_groups(hard, variable, slots.pools, pool_variables)),
            equal=tuple(
                (variable[unit.number], pool_variables[name][index]) for unit in hard for name, index in unit.slots
            ),
            one_of=tuple((variable[unit.number], pool_variables[name]) for unit in hard for name in unit.pools),
            preferred=tuple(preferred),
        )
    )
    if isinstance(solution, str):
        return solution
    return {name: tuple(solution[index] for index in variables) for name, variables in pool_variables.items()}


def find_placement(
    units: Sequence[Unit], allowed: Mapping[int, NodeSet], current: Mapping[int, int], solve: Solver
) -> dict[int, int] | None:
    """Return a node for each unit, or None if there is no placement or the solver runs out of time.

    As many units as possible stay on their `current` nodes. `solve` is called only if the greedy pass fails.
    """
    current = {number: node for number, node in current.items() if allowed[number] >> node & 1}
    placement = place_greedily(units, allowed, current, spread=True) or place_greedily(units, allowed, current)
    if placement is not None:
        return placement
    narrowed = [replace(unit, nodes=allowed[unit.number], pools=(), slots=()) for unit in units]
    easy = _easy_units(narrowed, PoolSlots((), {}, {}), keep=current)
    hard = [unit for unit in narrowed if unit.number not in easy]
    variable = {unit.number: position for position, unit in enumerate(hard)}
    solution = solve(
        ConstraintProblem(
            domains=tuple(unit.nodes for unit in hard),
            different=tuple(_all_different_groups(hard, variable, (), {})),
            equal=(),
            one_of=(),
            preferred=tuple((variable[number], node) for number, node in current.items()),
        )
    )
    if isinstance(solution, str):
        return place_greedily(units, allowed)
    placement = dict(zip(variable, solution, strict=True))
    rivals = separation_sets(units)
    for number in reversed(easy):
        occupied = {placement[rival] for rival in iter_nodes(rivals[number]) if rival in placement}
        placement[number] = next(node for node in iter_nodes(allowed[number]) if node not in occupied)
    return placement


def _all_different_groups(
    hard: Sequence[Unit],
    variable: Mapping[int, int],
    pools: Sequence[Pool],
    pool_variables: Mapping[str, tuple[int, ...]],
) -> Iterable[tuple[int, ...]]:
    exclusive_slots = [slot for pool in pools if pool.exclusive for slot in pool_variables[pool.name]]
    if exclusive_slots:
        yield tuple(exclusive_slots)
    for pool in pools:
        if not pool.exclusive:
            yield (*exclusive_slots, *pool_variables[pool.name])
    tokens: dict[str, list[int]] = {}
    for unit in hard:
        for token in unit.exlocations:
            tokens.setdefault(token, []).append(variable[unit.number])
        forbidden = [
            slot
            for pool in pools
            if pool.exclusive and pool.name not in unit.pools
            for slot in pool_variables[pool.name]
        ]
        if forbidden:
            yield (variable[unit.number], *forbidden)
    yield from (tuple(members) for members in tokens.values() if len(members) > 1)
    isolated = [variable[unit.number] for unit in hard if unit.isolated]
    if len(isolated) > 1:
        yield tuple(isolated)
    for unit in hard:
        if not unit.isolated:
            yield from ((other, variable[unit.number]) for other in isolated)


def hard_units(units: Sequence[Unit], slots: PoolSlots) -> list[Unit]:
    """Return the groups of PEs that the solver must place. The others find a node whatever it chooses."""
    easy = _easy_units(units, slots)
    return [unit for unit in units if unit.number not in easy]


def _easy_units(units: Sequence[Unit], slots: PoolSlots, keep: Container[int] = ()) -> dict[int, None]:
    """Repeatedly remove the units that can be placed last, except `keep`, and return their numbers in that order."""
    neighbours = separation_sets(units)
    available = {unit.number: 0 if unit.number in keep else _min_available_nodes(unit, slots) for unit in units}
    degrees = {unit.number: neighbours[unit.number].bit_count() for unit in units}
    stack = [number for number, degree in degrees.items() if available[number] > degree]
    removed = dict.fromkeys(stack)
    while stack:
        for other in iter_nodes(neighbours[stack.pop()]):
            degrees[other] -= 1
            if other not in removed and available[other] > degrees[other]:
                removed[other] = None
                stack.append(other)
    return removed


def _min_available_nodes(unit: Unit, slots: PoolSlots) -> int:
    """Return how many nodes a group of PEs can use at least, whichever nodes the host pools get."""
    sizes = {pool.name: pool.size or 0 for pool in slots.pools}
    if unit.slots or len(unit.pools) > 1:
        return 0
    if unit.pools:
        [name] = unit.pools
        return sizes[name] if not slots.candidates[name] & ~unit.nodes else 0
    return unit.nodes.bit_count() - sum(sizes[pool.name] for pool in slots.pools if pool.exclusive)


def separation_sets(units: Sequence[Unit]) -> dict[int, int]:
    """Return, by unit number, the units that must be on a different node, as a bit set of their numbers."""
    members: dict[str, int] = {}
    for unit in units:
        for token in unit.exlocations:
            members[token] = members.get(token, 0) | 1 << unit.number
    isolated = sum(1 << unit.number for unit in units if unit.isolated)
    all_units = sum(1 << unit.number for unit in units)
    graph = {}
    for unit in units:
        neighbours = all_units if unit.isolated else isolated
        for token in unit.exlocations:
            neighbours |= members[token]
        graph[unit.number] = neighbours & ~(1 << unit.number)
    return graph
