"""Detect the conflicts in a job's host constraints that are evident without a search.

All conflicts are collected, so that the user can fix them in one pass.
"""

from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

from rules.hosts.assignment_search import match_distinct_nodes
from rules.hosts.job_parser import DEFAULT_POOL
from rules.hosts.label_keys import OFFERED_LABEL
from rules.hosts.model import Conflict, ConflictKind, Host, Job, Operator, Pe, PeId, Pool, describe_pes, make_conflict
from rules.hosts.node_bitsets import JobNodes, NodeSet, iter_nodes
from rules.hosts.placement_units import ResolvedHost, Unit, allowed_by_other_jobs, resolve_host
from rules.view.labels import is_valid_label_value


def operator_conflicts(job: Job) -> Iterator[Conflict]:
    """Yield the contradictory placement clauses within one stream operator or one PE (pod)."""
    for pe in job.pes:
        for operator in pe.operators:
            yield from _check_operator(pe, operator)
        for token, count in Counter(
            token for member in pe.operators for token in member.placement.exlocations
        ).items():
            if count > 1:
                names = _operators_with_exlocation(pe, token)
                message = (
                    f'{describe_pes([pe])} contains {", ".join(names)}, which hostExlocation("{token}") separates'
                )
                yield make_conflict("colocated-and-exlocated", [pe], [token], message, names)
        if job.fused:
            yield from _check_fusion(pe)


def _check_operator(pe: Pe, operator: Operator) -> Iterator[Conflict]:
    placement = operator.placement
    if len(placement.hosts) > 1:
        hosts = ", ".join(map(str, placement.hosts))
        message = f"operator {operator.name} specifies several hosts: {hosts}"
        yield make_conflict("several-hosts", [pe], (), message, [operator.name])
    for clause, tokens in (("hostColocation", placement.colocations), ("hostExlocation", placement.exlocations)):
        for token in tokens:
            if not is_valid_label_value(token):
                message = f"operator {operator.name}: {clause}({token!r}): the token is not a valid label value"
                yield make_conflict("illegal-token", [pe], [token], message, [operator.name])


def _check_fusion(pe: Pe) -> Iterator[Conflict]:
    """Yield the placement clauses that forbid running a PE's operators together in one process."""
    if len(pe.operators) < 2:
        return
    tokens = {token for operator in pe.operators for token in operator.placement.partition_colocations}
    for token, count in Counter(
        token for operator in pe.operators for token in operator.placement.partition_exlocations
    ).items():
        if count > 1:
            message = (
                f'{describe_pes([pe])} is fused by partitionColocation, which partitionExlocation("{token}") forbids'
            )
            yield make_conflict("colocated-and-exlocated", [pe], [*sorted(tokens), token], message)
    if isolated := [operator.name for operator in pe.operators if operator.placement.partition_isolated]:
        message = f"operator {isolated[0]} has partitionIsolation, but partitionColocation fuses it into PE {pe.id}"
        yield make_conflict("isolation-and-colocation", [pe], sorted(tokens), message)


def pool_conflicts(
    job: Job, cluster: JobNodes, candidates: Mapping[str, NodeSet], pool_users: Mapping[str, Sequence[Pe]]
) -> Iterator[Conflict]:
    """Yield the reasons why a stream job's host pools (named sets of nodes) are invalid, even for unused pools."""
    for pool in job.pools.values():
        users = pool_users.get(pool.name, ())
        if pool.literal:
            yield from _check_literal_pool(pool, cluster, users)
        elif pool.exclusive and pool.size is None:
            yield make_conflict(
                "unsized-exclusive-pool", users, (), f"pool {pool.name} is exclusive, so it must have a size"
            )
        elif pool.size is not None and candidates[pool.name].bit_count() < pool.size:
            message = _pool_too_small_message(pool, candidates[pool.name])
            if cluster.offered != cluster.all_nodes:
                message += f"; only nodes with the label {OFFERED_LABEL}=true count"
            yield make_conflict("pool-too-small", users, (), message)
    exclusive = [pool for pool in job.pools.values() if pool.sized and pool.exclusive]
    if all(candidates[pool.name].bit_count() >= (pool.size or 0) for pool in exclusive):
        slots = [pool for pool in exclusive for _ in range(pool.size or 0)]
        _, unmatched = match_distinct_nodes([candidates[pool.name] for pool in slots])
        if unmatched:
            pools = list({slots[position].name: slots[position] for position in sorted(unmatched)}.values())
            nodes = 0
            for pool in pools:
                nodes |= candidates[pool.name]
            names = ", ".join(pool.name for pool in pools)
            users = [pe for pool in pools for pe in pool_users.get(pool.name, ())]
            message = f"exclusive pools {names} together need more than the {nodes.bit_count()} eligible nodes"
            yield make_conflict("pool-too-small", users, (), message)


def _pool_too_small_message(pool: Pool, candidates: NodeSet) -> str:
    tags = f" tagged {' and '.join(pool.tags)}" if pool.tags else ""
    kind = " without PEs of other jobs" if pool.exclusive else ""
    nodes = "node" if pool.size == 1 else "nodes"
    return f"pool {pool.name} needs {pool.size} usable {nodes}{tags}{kind}, but found {candidates.bit_count()}"


def _check_literal_pool(pool: Pool, cluster: JobNodes, users: Sequence[Pe]) -> Iterator[Conflict]:
    seen: dict[object, str] = {}
    for host in pool.hosts:
        position = cluster.find_node(host)
        if position is None:
            message = f"pool {pool.name}: no node has the name or address {host!r}"
            yield make_conflict("no-such-node", users, (), message)
        key = host if position is None else position
        if key in seen:
            same = "" if seen[key] == host else f", the same node as {seen[key]!r}"
            yield make_conflict("duplicate-host", users, (), f"pool {pool.name} lists {host!r} twice{same}")
        seen.setdefault(key, host)


def resolve_hosts(
    job: Job, cluster: JobNodes, candidates: Mapping[str, NodeSet]
) -> tuple[list[tuple[ResolvedHost, ...]], list[Conflict]]:
    """Find the nodes that each `host()` constraint of a stream job allows, by pod, and return any conflicts too."""
    resolved: list[tuple[ResolvedHost, ...]] = []
    conflicts: list[Conflict] = []
    for pe in job.pes:
        pe_hosts = []
        for host in pe.hosts:
            if (conflict := _check_index(job, pe, host)) is not None:
                conflicts.append(conflict)
            elif (target := resolve_host(job, cluster, candidates, host)) is None:
                if not host.pool:  # `pool_conflicts` reports unknown hosts in pools.
                    message = f"{_describe_host_clause(pe, host)}: no node has the name or address {host.name!r}"
                    conflicts.append(make_conflict("no-such-node", [pe], (), message, _operators_with_host(pe, host)))
            else:
                if not target.nodes and not target.pool:
                    message = f"{_describe_host_clause(pe, host)}: no node has the tags of pool {host.pool}"
                    conflicts.append(make_conflict("no-such-node", [pe], (), message, _operators_with_host(pe, host)))
                pe_hosts.append(target)
        resolved.append(tuple(pe_hosts))
        conflicts += _check_usable(cluster, pe, pe_hosts)
    return resolved, conflicts


def _check_index(job: Job, pe: Pe, host: Host) -> Conflict | None:
    if host.index is None:
        return None
    pool = job.pools.get(host.pool)
    size = None if pool is None else len(pool.hosts) or pool.size
    if host.pool == DEFAULT_POOL or size is None:
        message = f"{_describe_host_clause(pe, host)}: pool {host.pool} has no size, so it cannot be indexed"
        return make_conflict("unsized-pool-indexed", [pe], (), message, _operators_with_host(pe, host))
    if host.index >= size:
        message = f"{_describe_host_clause(pe, host)}: the valid indices of pool {host.pool} are 0 to {size - 1}"
        return make_conflict("index-out-of-range", [pe], (), message, _operators_with_host(pe, host))
    return None


def _check_usable(cluster: JobNodes, pe: Pe, targets: Sequence[ResolvedHost]) -> Iterator[Conflict]:
    usable = cluster.usable(pe.template)
    if not usable:
        message = (
            f"{describe_pes([pe])}: none of {len(cluster.names)} nodes can run the pod; "
            "check the nodes' state and taints, and the pod template"
        )
        yield make_conflict("node-unusable", [pe], (), message)
        return
    for target in targets:
        if target.nodes and not target.nodes & usable:
            first = (target.nodes & -target.nodes).bit_length() - 1
            reason = cluster.why_unusable(first, pe.template)
            message = f"{_describe_host_clause(pe, target.host)}: node {cluster.names[first]}: {reason}"
            if target.nodes.bit_count() > 1:
                message += f"; none of the {target.nodes.bit_count()} nodes can be used"
            yield make_conflict("node-unusable", [pe], (), message, _operators_with_host(pe, target.host))


def _describe_host_clause(pe: Pe, host: Host) -> str:
    operators = _operators_with_host(pe, host)
    return f"operator {', '.join(operators)}: {host}" if operators else f"PE {pe.id}: {host}"


def _operators_with_host(pe: Pe, host: Host) -> list[str]:
    return [operator.name for operator in pe.operators if host in operator.placement.hosts]


def _operators_with_exlocation(pe: Pe, token: str) -> list[str]:
    return [operator.name for operator in pe.operators if token in operator.placement.exlocations]


def unit_conflicts(job: Job, unit: Unit, unplaceable: Container[PeId]) -> Iterator[Conflict]:
    """Yield the reasons why a unit cannot run on one node.

    `unplaceable` lists the PEs for which the lack of a node has already been reported.
    """
    subject = (
        f"{describe_pes(unit.pes)} must run on one node"
        if len(unit.pes) == 1
        else f"{describe_pes(unit.pes)} must share a node (hostColocation)"
    )
    hosts = ", ".join(str(target.host) for target in unit.hosts)
    indices = Counter(name for name, _ in unit.slots)
    exclusive = [name for name in unit.pools if job.pools[name].exclusive]
    disjoint = len(unit.pes) > 1 and not unit.host_nodes and all(target.nodes for target in unit.hosts)
    if all(pe.id in unplaceable for pe in unit.pes) and not disjoint:
        pass  # Already reported.
    elif any(count > 1 for count in indices.values()) or (exclusive and len(unit.pools) > 1) or not unit.host_nodes:
        with_host = [pe for position, pe in enumerate(unit.pes) if unit.hosts_by_pe[position]]
        yield make_conflict(
            "several-hosts", with_host, unit.tokens, f"{subject}, but no node satisfies all of {hosts}"
        )
    elif not unit.nodes:
        message = (
            f"{subject}, but no node in {hosts or 'the cluster'} can run all their pods; check taints and templates"
        )
        yield make_conflict("node-unusable", unit.pes, unit.tokens, message)
    if len(unit.pes) == 1:
        return
    for token, count in Counter(token for pe in unit.pes for token in pe.exlocations).items():
        if count > 1:
            pes = [pe for pe in unit.pes if token in pe.exlocations]
            message = f'{describe_pes(pes)}: hostColocation joins them, but hostExlocation("{token}") separates them'
            yield make_conflict("colocated-and-exlocated", pes, (*unit.tokens, token), message)
    if unit.isolated:
        message = (
            f"{', '.join(unit.isolated)} must be alone on its node, but {describe_pes(unit.pes)} use hostColocation"
        )
        yield make_conflict("isolation-and-colocation", unit.pes, unit.tokens, message)


def restrict_by_other_jobs(
    job: Job, cluster: JobNodes, units: Sequence[Unit], pod_labels: Mapping[PeId, Mapping[str, str]]
) -> Iterator[Conflict]:
    """Remove the nodes that other jobs' pods rule out, and yield a conflict if a unit has none left.

    `pod_labels` holds the labels of each PE's pod. The units are modified in place.
    """
    for unit in units:
        remaining = unit.nodes
        for pe in unit.pes:
            remaining &= allowed_by_other_jobs(job, cluster, unit, pe, pod_labels[pe.id])
        if unit.nodes and not remaining:
            tokens = (*unit.exlocations, *unit.tokens, *unit.isolated)
            kind: ConflictKind = "exlocation-exceeds-nodes" if unit.exlocations else "infeasible"
            message = f"{describe_pes(unit.pes)}: pods of other jobs rule out every node for {', '.join(tokens)}"
            yield make_conflict(kind, unit.pes, tokens, message)
        unit.nodes = remaining


def restrict_by_size(cluster: JobNodes, units: Sequence[Unit]) -> Iterator[Conflict]:
    """Remove the nodes that are too small for a unit's pods, and yield a conflict if a unit has none left.

    Requests are compared with allocatable resources, whatever else runs on the nodes. Units are modified in place.
    """
    for unit in units:
        for resource, amount in _sum_requests(unit.pes).items():
            remaining = unit.nodes & cluster.with_allocatable(resource, amount)
            if unit.nodes and not remaining:
                message = f"{describe_pes(unit.pes)}: no eligible node has enough allocatable {resource}"
                yield make_conflict("node-unusable", unit.pes, unit.tokens, message)
            unit.nodes = remaining


def total_size_conflicts(cluster: JobNodes, units: Sequence[Unit]) -> Iterator[Conflict]:
    """Yield a conflict for each resource of which the pods request more than all their nodes can allocate."""
    usable: NodeSet = 0
    for unit in units:
        usable |= unit.nodes
    for resource, amount in _sum_requests(pe for unit in units for pe in unit.pes).items():
        if amount > sum(cluster.allocatable(node, resource) for node in iter_nodes(usable)):
            message = f"the job requests more {resource} than its {usable.bit_count()} eligible nodes have together"
            yield make_conflict("infeasible", (), (), message)


def _sum_requests(pes: Iterable[Pe]) -> Mapping[str, float]:
    total: defaultdict[str, float] = defaultdict(float)
    for pe in pes:
        for resource, amount in {**pe.requests, "pods": 1.0}.items():
            total[resource] += amount
    return total


def shared_host_conflicts(cluster: JobNodes, units: Sequence[Unit]) -> Iterator[Conflict]:
    """Yield conflicts between a stream job's pods that `host()` binds to the same node but that must run apart."""
    for target, sharing in _units_by_fixed_host(cluster, units).items():
        for unit in sharing:
            others = [other for other in sharing if other is not unit]
            if unit.isolated and others:
                pes = [*unit.pes, *(pe for other in others for pe in other.pes)]
                subject = f"{', '.join(unit.isolated)} must be alone on {target}"
                message = f"{subject}, but {describe_pes(pes[len(unit.pes) :])} must run there too"
                yield make_conflict("isolation-and-shared-host", pes, (), message)
        for token, count in Counter(token for unit in sharing for token in unit.exlocations).items():
            if count > 1:
                pes = [pe for unit in sharing for pe in unit.pes if token in pe.exlocations]
                message = (
                    f'{describe_pes(pes)}: hostExlocation("{token}") separates them, but all are bound to {target}'
                )
                yield make_conflict("colocated-and-exlocated", pes, [token], message)


def _units_by_fixed_host(cluster: JobNodes, units: Sequence[Unit]) -> Mapping[str, list[Unit]]:
    """Collect the groups of co-located pods that `host()` binds to each node or position in a host pool."""
    by_target: dict[str, list[Unit]] = {}
    for unit in units:
        if unit.hosts and unit.host_nodes.bit_count() == 1 and not unit.pools:
            by_target.setdefault(f"node {cluster.names[unit.host_nodes.bit_length() - 1]}", []).append(unit)
        for name, index in unit.slots:
            by_target.setdefault(f"{name}[{index}]", []).append(unit)
    return by_target


def node_count_conflicts(job: Job, units: Sequence[Unit], reported: Sequence[Conflict]) -> Iterator[Conflict]:
    """Yield conflicts in which units that must run apart outnumber the available nodes.

    Units that appear together in a `reported` conflict count once, so that its consequences are not reported again.
    """
    by_token: dict[str, list[Conflict]] = {}
    for conflict in reported:
        for token in conflict.tokens:
            by_token.setdefault(token, []).append(conflict)
    tokens: dict[str, list[Unit]] = {}
    for unit in units:
        for token in unit.exlocations:
            tokens.setdefault(token, []).append(unit)
    for token, members in tokens.items():
        for crowded, nodes in _oversubscribed(job, _one_unit_per_conflict(members, by_token.get(token, ()))):
            pes = [pe for unit in crowded for pe in unit.pes if token in pe.exlocations]
            message = (
                f'hostExlocation("{token}"): {describe_pes(pes)} need {len(crowded)} nodes, but have only {nodes}'
            )
            yield make_conflict("exlocation-exceeds-nodes", pes, [token], message)
    units = _one_unit_per_conflict(
        units, [conflict for conflict in reported if conflict.conflict == "isolation-and-shared-host"]
    )
    isolated = [unit for unit in units if unit.isolated]
    most_constrained = min(
        (unit for unit in units if not unit.isolated), key=lambda unit: unit.nodes.bit_count(), default=None
    )
    for crowded, nodes in _oversubscribed(
        job, [*isolated, *([most_constrained] if isolated and most_constrained is not None else [])]
    ):
        pes = [pe for unit in crowded for pe in unit.pes]
        message = f"hostIsolation: {describe_pes(pes)} need {len(crowded)} nodes, but have only {nodes}"
        yield make_conflict("infeasible", pes, (), message)


def _one_unit_per_conflict(units: Sequence[Unit], reported: Sequence[Conflict]) -> Sequence[Unit]:
    """Drop all but one group of co-located pods from each reported conflict, so that it is not reported again."""
    if not reported:
        return units
    unit_of = {pe.id: unit.number for unit in units for pe in unit.pes}
    dropped: set[int] = set()
    for conflict in reported:
        involved = dict.fromkeys(unit_of[pe] for pe in conflict.pes if pe in unit_of)
        dropped.update([position for position in involved if position not in dropped][1:])
    return [unit for unit in units if unit.number not in dropped]


def _oversubscribed(job: Job, members: Sequence[Unit]) -> Iterator[tuple[list[Unit], int]]:
    """Yield sets of a stream job's pods that need distinct nodes but have too few, with the number of nodes."""
    _, unmatched = match_distinct_nodes([unit.nodes for unit in members])
    if unmatched:
        crowded = [members[position] for position in sorted(unmatched)]
        nodes: NodeSet = 0
        for unit in crowded:
            nodes |= unit.nodes
        yield crowded, nodes.bit_count()
        return
    for pool in job.pools.values():
        inside = [unit for unit in members if pool.name in unit.pools]
        if pool.size is not None and pool.sized and len(inside) > pool.size:
            yield inside, pool.size
