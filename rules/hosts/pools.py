"""Choose the nodes of host pools, keeping existing members where possible."""

from collections.abc import Iterable, Mapping, Sequence

from rules.hosts import label_keys
from rules.hosts.model import Job, Pe, Pool
from rules.hosts.node_bitsets import JobNodes, NodeSet, iter_nodes
from rules.hosts.placement_units import Unit, sized_pools

#: Node names of each pool by index. None marks an index without a known node.
PoolMembers = Mapping[str, Sequence[str | None]]


def pool_candidates(cluster: JobNodes, pool: Pool, users: Iterable[Pe]) -> NodeSet:
    """Return the nodes that may belong to a pool. `users` are the pods that refer to it.

    A fixed-size pool uses Ready, uncordoned nodes whose taints at least one of those pods tolerates and that are not
    reserved for another job. An exclusive pool also avoids nodes that run another job's pods or belong to another
    job's pool.
    """
    if pool.literal:
        indices = [cluster.find_node(host) for host in pool.hosts]
        return sum({1 << index for index in indices if index is not None})
    nodes = cluster.tagged(pool.tags) if pool.tags else cluster.all_nodes
    if not pool.sized:
        return nodes
    schedulable = cluster.schedulable_with(())
    for template in {id(pe.template): pe.template for pe in users}.values():
        if tolerations := (template.get("spec") or {}).get("tolerations"):
            schedulable |= cluster.schedulable_with(tuple(tolerations))
    nodes &= cluster.offered & schedulable & ~cluster.exclusive_to_others
    return cluster.without_foreign(nodes) if pool.exclusive else nodes


def members_from_labels(job: Job, cluster: JobNodes) -> PoolMembers:
    """Read the members of each fixed-size pool from node labels: node names by position, with None for a vacancy."""
    members_by_pool: dict[str, Sequence[str | None]] = {}
    for pool in sized_pools(job):
        slots: list[str | None] = [None] * (pool.size or 0)
        index_by_key = {label_keys.member_key(job.name, pool.name, index): index for index in range(len(slots))}
        pool_key = label_keys.member_key(job.name, pool.name)
        members = [node for node in cluster.records if node.labels.get(pool_key) == job.name]
        unindexed = []
        for node in members:
            index = next((index_by_key[key] for key in node.labels if key in index_by_key), None)
            if index is not None and slots[index] is None:
                slots[index] = node.name
            else:
                unindexed.append(node.name)
        free = (index for index, name in enumerate(slots) if name is None)
        for index, name in zip(free, unindexed, strict=False):
            slots[index] = name
        members_by_pool[pool.name] = slots
    return members_by_pool


def choose_members(
    job: Job, cluster: JobNodes, candidates: Mapping[str, NodeSet], previous: PoolMembers, units: Sequence[Unit]
) -> dict[str, list[int]]:
    """Choose nodes for each host pool that has a size: its previous members first, then free candidates.

    Exclusive pools choose first, and avoid nodes that a PE is pinned to. Among pools of one kind, the one with the
    fewest spare candidates goes first. A pool may get too few nodes if exclusive pools have taken its candidates.
    """
    pinned = _pinned_nodes(units)
    current = {name: _valid_members(cluster, candidates[name], previous.get(name, ())) for name in candidates}
    chosen: dict[str, list[int]] = {}
    reserved = 0  # nodes of exclusive pools

    def priority(pool: Pool) -> tuple[bool, int, str]:
        return not pool.exclusive, candidates[pool.name].bit_count() - (pool.size or 0), pool.name

    for pool in sorted(sized_pools(job), key=priority):
        slots = _initial_slots(pool, current[pool.name], candidates[pool.name] & ~reserved)
        others = sum(
            {1 << node for name in current if name != pool.name for node in current[name] if node is not None}
        )
        filled_nodes = sum(1 << node for node in slots if node is not None)
        free = candidates[pool.name] & ~reserved & ~filled_nodes
        tiers = (free & ~others & ~pinned, free & ~others & pinned, free & others) if pool.exclusive else (free,)
        order = iter([node for tier in tiers for node in iter_nodes(tier)])
        filled = [node if node is not None else next(order, None) for node in slots]
        chosen[pool.name] = [node for node in filled if node is not None]
        if pool.exclusive:
            reserved |= sum({1 << node for node in chosen[pool.name]})
    return chosen


def normalize_order(job: Job, chosen: Mapping[str, Sequence[int]]) -> dict[str, tuple[int, ...]]:
    """Sort the nodes of each host pool, except those at an index that a `host(pool[i])` clause refers to.

    Node labels do not record the other indices, so sorting keeps the result stable between runs.
    """
    used = {(host.pool, host.index) for pe in job.pes for host in pe.hosts}
    ordered = {}
    for name, nodes in chosen.items():
        rest = iter(sorted(node for index, node in enumerate(nodes) if (name, index) not in used))
        ordered[name] = tuple(node if (name, index) in used else next(rest) for index, node in enumerate(nodes))
    return ordered


def _pinned_nodes(units: Sequence[Unit]) -> NodeSet:
    """Return the nodes that `host()` clauses name directly, which exclusive host pools should avoid."""
    nodes = 0
    for unit in units:
        if not unit.pools and any(host.pinned for host in unit.hosts):
            nodes |= unit.nodes
    return nodes


def _valid_members(cluster: JobNodes, nodes: NodeSet, previous: Sequence[str | None]) -> list[int | None]:
    """Convert a host pool's previous node names to node indices, with None for duplicate or ineligible nodes."""
    members: list[int | None] = []
    for name in previous:
        index = cluster.index.get(name) if name is not None else None
        fits = index is not None and nodes >> index & 1 and index not in members
        members.append(index if fits else None)
    return members


def _initial_slots(pool: Pool, current: Sequence[int | None], nodes: NodeSet) -> list[int | None]:
    size = pool.size or 0
    slots = [node if node is not None and nodes >> node & 1 else None for node in current]
    return [*slots[:size], *[None] * (size - len(slots))]
