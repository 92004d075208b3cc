"""Every conflict that can be read off a job and its nodes without a search, all of them at once.

Conflicts within colocation groups and between them, as far as they show without a search.
"""

from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence

from rules.hosts.model import Conflict, ConflictKind, Host, Job, Operator, Pe, PeId, Pool, describe_pes, make_conflict
from rules.hosts.nodes import Cluster, NodeSet
from rules.hosts.parse import DEFAULT_POOL
from rules.hosts.search import match_distinct_nodes
from rules.hosts.units import ResolvedHost, Unit, allowed_by_other_jobs, resolve_host
from rules.view.labels import is_valid_label_value


def operator_conflicts(job: Job) -> Iterator[Conflict]:
    """Yield what is wrong with single operators and within single PEs."""
    for pe in job.pes:
        for operator in pe.operators:
            yield from _check_operator(pe, operator)
        for token, count in Counter(token for each in pe.operators for token in each.placement.exlocations).items():
            if count > 1:
                named = _operators_with_exlocation(pe, token)
                message = (
                    f'{describe_pes([pe])} holds {", ".join(named)}, which hostExlocation("{token}") keeps apart'
                )
                yield make_conflict("colocated-and-exlocated", [pe], [token], message, named)
        if job.fused:
            yield from _check_fusion(pe)


def _check_operator(pe: Pe, operator: Operator) -> Iterator[Conflict]:
    placed = operator.placement
    if len(placed.hosts) > 1:
        named = ", ".join(map(str, placed.hosts))
        message = f"operator {operator.name} names several hosts: {named}"
        yield make_conflict("several-hosts", [pe], (), message, [operator.name])
    for clause, tokens in (("hostColocation", placed.colocations), ("hostExlocation", placed.exlocations)):
        for token in tokens:
            if not is_valid_label_value(token):
                message = f"operator {operator.name}: {clause}({token!r}): the value is no legal label value"
                yield make_conflict("illegal-token", [pe], [token], message, [operator.name])


def _check_fusion(pe: Pe) -> Iterator[Conflict]:
    """Yield what contradicts that the operators of *pe* are one partition."""
    if len(pe.operators) < 2:
        return
    tokens = {token for each in pe.operators for token in each.placement.partition_colocations}
    for token, count in Counter(
        token for each in pe.operators for token in each.placement.partition_exlocations
    ).items():
        if count > 1:
            message = f'{describe_pes([pe])} is one partition by its colocations, which partitionExlocation("{token}") forbids'
            yield make_conflict("colocated-and-exlocated", [pe], [*sorted(tokens), token], message)
    if alone := [each.name for each in pe.operators if each.placement.partition_isolated]:
        message = f"operator {alone[0]} is a partition of its own and shares PE {pe.id} by partitionColocation"
        yield make_conflict("isolation-and-colocation", [pe], sorted(tokens), message)


def pool_conflicts(
    job: Job, cluster: Cluster, candidates: Mapping[str, NodeSet], users_of: Mapping[str, Sequence[Pe]]
) -> Iterator[Conflict]:
    """Yield what is wrong with pools, whether they are used or not."""
    for pool in job.pools.values():
        users = users_of.get(pool.name, ())
        if pool.literal:
            yield from _check_literal_pool(pool, cluster, users)
        elif pool.exclusive and pool.size is None:
            yield make_conflict("unsized-exclusive-pool", users, (), f"pool {pool.name} is exclusive and has no size")
        elif pool.size is not None and candidates[pool.name].bit_count() < pool.size:
            yield make_conflict("pool-too-small", users, (), _pool_too_small_message(pool, candidates[pool.name]))
    exclusive = [pool for pool in job.pools.values() if pool.sized and pool.exclusive]
    if all(candidates[pool.name].bit_count() >= (pool.size or 0) for pool in exclusive):
        places = [pool for pool in exclusive for _ in range(pool.size or 0)]
        _, short = match_distinct_nodes([candidates[pool.name] for pool in places])
        if short:
            pools = list({places[number].name: places[number] for number in sorted(short)}.values())
            nodes = 0
            for pool in pools:
                nodes |= candidates[pool.name]
            named, users = (
                ", ".join(pool.name for pool in pools),
                [pe for pool in pools for pe in users_of.get(pool.name, ())],
            )
            message = f"exclusive pools {named} need more nodes than the {nodes.bit_count()} that could be theirs"
            yield make_conflict("pool-too-small", users, (), message)


def _pool_too_small_message(pool: Pool, candidates: NodeSet) -> str:
    tags = f" tagged {' and '.join(pool.tags)}" if pool.tags else ""
    kind = " without PEs of other jobs" if pool.exclusive else ""
    return f"pool {pool.name} asks for {pool.size} nodes{tags}: there are {candidates.bit_count()} usable ones{kind}"


def _check_literal_pool(pool: Pool, cluster: Cluster, users: Sequence[Pe]) -> Iterator[Conflict]:
    seen: dict[object, str] = {}
    for host in pool.hosts:
        number = cluster.find_node(host)
        if number is None:
            message = f"pool {pool.name}: no node is called {host!r} or has that address"
            yield make_conflict("no-such-node", users, (), message)
        key = host if number is None else number
        if key in seen:
            same = "" if seen[key] == host else f", the same node as {seen[key]!r}"
            yield make_conflict("duplicate-host", users, (), f"pool {pool.name} lists {host!r} twice{same}")
        seen.setdefault(key, host)


def resolve_hosts(
    job: Job, cluster: Cluster, candidates: Mapping[str, NodeSet]
) -> tuple[list[tuple[ResolvedHost, ...]], list[Conflict]]:
    """Return where ``host()`` lets each PE be, and what is wrong with what it names."""
    found: list[tuple[ResolvedHost, ...]] = []
    wrong: list[Conflict] = []
    for pe in job.pes:
        mine = []
        for host in pe.hosts:
            if (complaint := _check_index(job, pe, host)) is not None:
                wrong.append(complaint)
            elif (one := resolve_host(job, cluster, candidates, host)) is None:
                if not host.pool:  # a host that a pool lacks is told of with the pool
                    message = (
                        f"{_describe_host_clause(pe, host)}: no node is called {host.name!r} or has that address"
                    )
                    wrong.append(make_conflict("no-such-node", [pe], (), message, _operators_with_host(pe, host)))
            else:
                if not one.nodes and not one.pool:
                    message = f"{_describe_host_clause(pe, host)}: no node carries the tags of pool {host.pool}"
                    wrong.append(make_conflict("no-such-node", [pe], (), message, _operators_with_host(pe, host)))
                mine.append(one)
        found.append(tuple(mine))
        wrong += _check_usable(cluster, pe, mine)
    return found, wrong


def _check_index(job: Job, pe: Pe, host: Host) -> Conflict | None:
    if host.index is None:
        return None
    pool = job.pools.get(host.pool)
    size = None if pool is None else len(pool.hosts) or pool.size
    if host.pool == DEFAULT_POOL or size is None:
        message = (
            f"{_describe_host_clause(pe, host)}: pool {host.pool} has no size, so none of its hosts has an index"
        )
        return make_conflict("unsized-pool-indexed", [pe], (), message, _operators_with_host(pe, host))
    if host.index >= size:
        message = f"{_describe_host_clause(pe, host)}: pool {host.pool} has the hosts 0 to {size - 1}"
        return make_conflict("index-out-of-range", [pe], (), message, _operators_with_host(pe, host))
    return None


def _check_usable(cluster: Cluster, pe: Pe, mine: Sequence[ResolvedHost]) -> Iterator[Conflict]:
    usable = cluster.usable(pe.template)
    if not usable:
        message = f"{describe_pes([pe])}: none of {len(cluster.names)} nodes takes the pod as it is (state, taints, its own rules)"
        yield make_conflict("node-unusable", [pe], (), message)
        return
    for one in mine:
        if one.nodes and not one.nodes & usable:
            first = (one.nodes & -one.nodes).bit_length() - 1
            message = f"{_describe_host_clause(pe, one.host)}: node {cluster.names[first]}: {cluster.why_unusable(first, pe.template)}"
            if one.nodes.bit_count() > 1:
                message += f"; none of the {one.nodes.bit_count()} nodes can be used"
            yield make_conflict("node-unusable", [pe], (), message, _operators_with_host(pe, one.host))


def _describe_host_clause(pe: Pe, host: Host) -> str:
    named = _operators_with_host(pe, host)
    return f"operator {', '.join(named)}: {host}" if named else f"PE {pe.id}: {host}"


def _operators_with_host(pe: Pe, host: Host) -> list[str]:
    return [each.name for each in pe.operators if host in each.placement.hosts]


def _operators_with_exlocation(pe: Pe, token: str) -> list[str]:
    return [each.name for each in pe.operators if token in each.placement.exlocations]


def unit_conflicts(job: Job, unit: Unit, homeless: Container[PeId]) -> Iterator[Conflict]:
    """Yield why the PEs of *unit* cannot share a node; of *homeless* it was told why they have none."""
    together = (
        f"{describe_pes(unit.pes)}: one node"
        if len(unit.pes) == 1
        else f"{describe_pes(unit.pes)}: one node by hostColocation"
    )
    hosts = ", ".join(str(each.host) for each in unit.hosts)
    indices = Counter(name for name, _ in unit.slots)
    exclusive = [name for name in unit.pools if job.pools[name].exclusive]
    parted = len(unit.pes) > 1 and not unit.host_nodes and all(each.nodes for each in unit.hosts)
    if all(pe.id in homeless for pe in unit.pes) and not parted:
        pass  # told already
    elif any(count > 1 for count in indices.values()) or (exclusive and len(unit.pools) > 1) or not unit.host_nodes:
        naming = [pe for number, pe in enumerate(unit.pes) if unit.hosts_by_pe[number]]
        yield make_conflict("several-hosts", naming, unit.tokens, f"{together}, but no node is all of {hosts}")
    elif not unit.nodes:
        message = (
            f"{together}, but none that {hosts or 'there is'} takes the pods of all (state, taints, their own rules)"
        )
        yield make_conflict("node-unusable", unit.pes, unit.tokens, message)
    if len(unit.pes) == 1:
        return
    for token, count in Counter(token for pe in unit.pes for token in pe.exlocations).items():
        if count > 1:
            pes = [pe for pe in unit.pes if token in pe.exlocations]
            message = f'{describe_pes(pes)}: on one node by hostColocation, apart by hostExlocation("{token}")'
            yield make_conflict("colocated-and-exlocated", pes, (*unit.tokens, token), message)
    if unit.isolated:
        message = f"{', '.join(unit.isolated)} is to be alone on its node, which {describe_pes(unit.pes)} share by hostColocation"
        yield make_conflict("isolation-and-colocation", unit.pes, unit.tokens, message)


def restrict_by_other_jobs(
    job: Job, cluster: Cluster, units: Sequence[Unit], marks: Mapping[PeId, Mapping[str, str]]
) -> Iterator[Conflict]:
    """Leave to *units* what pods of other jobs do, whose tokens may reach beyond them; yield those left with nothing.

    *marks* are the labels of each pod.
    """
    for unit in units:
        left = unit.nodes & (allowed_by_other_jobs(job, cluster, unit) if job.token_scope else cluster.all_nodes)
        for pe in unit.pes:
            theirs = (pe.template.get("metadata") or {}).get("labels") or {}
            left &= ~cluster.blocked_by_anti_affinity(job.namespace, {**theirs, **marks[pe.id]})
        if unit.nodes and not left:
            tokens = (*unit.exlocations, *unit.tokens, *unit.isolated)
            kind: ConflictKind = "exlocation-exceeds-nodes" if unit.exlocations else "infeasible"
            message = f"{describe_pes(unit.pes)}: pods of other jobs with {', '.join(tokens)} leave no node"
            yield make_conflict(kind, unit.pes, tokens, message)
        unit.nodes = left


def shared_host_conflicts(cluster: Cluster, units: Sequence[Unit]) -> Iterator[Conflict]:
    """Yield which units name one host, although they must be apart."""
    for shown, sharing in _units_by_fixed_host(cluster, units).items():
        for unit in sharing:
            others = [other for other in sharing if other is not unit]
            if unit.isolated and others:
                pes = [*unit.pes, *(pe for other in others for pe in other.pes)]
                said = f"{', '.join(unit.isolated)} is to be alone on {shown}"
                message = f"{said}, which {describe_pes(pes[len(unit.pes) :])} names too"
                yield make_conflict("isolation-and-shared-host", pes, (), message)
        for token, count in Counter(token for unit in sharing for token in unit.exlocations).items():
            if count > 1:
                pes = [pe for unit in sharing for pe in unit.pes if token in pe.exlocations]
                message = f'{describe_pes(pes)}: apart by hostExlocation("{token}"), but all are bound to {shown}'
                yield make_conflict("colocated-and-exlocated", pes, [token], message)


def _units_by_fixed_host(cluster: Cluster, units: Sequence[Unit]) -> Mapping[str, list[Unit]]:
    """Return the units that ``host()`` binds to one place, by that place: a node, or a pool's host of an index."""
    found: dict[str, list[Unit]] = {}
    for unit in units:
        if unit.hosts and unit.host_nodes.bit_count() == 1 and not unit.pools:
            found.setdefault(f"node {cluster.names[unit.host_nodes.bit_length() - 1]}", []).append(unit)
        for name, index in unit.slots:
            found.setdefault(f"{name}[{index}]", []).append(unit)
    return found


def node_count_conflicts(job: Job, units: Sequence[Unit], known: Sequence[Conflict]) -> Iterator[Conflict]:
    """Yield the exlocation tokens and the isolation that ask for too many nodes, but for what is *known* already.

    Of units that a known conflict of the same token is about, such as two bound to one node, one alone counts.
    """
    of_token: dict[str, list[Conflict]] = {}
    for each in known:
        for token in each.tokens:
            of_token.setdefault(token, []).append(each)
    tokens: dict[str, list[Unit]] = {}
    for unit in units:
        for token in unit.exlocations:
            tokens.setdefault(token, []).append(unit)
    for token, members in tokens.items():
        for few, nodes in _oversubscribed(job, _one_unit_per_conflict(members, of_token.get(token, ()))):
            pes = [pe for unit in few for pe in unit.pes if token in pe.exlocations]
            message = f'hostExlocation("{token}"): {describe_pes(pes)} need {len(few)} nodes, and have {nodes}'
            yield make_conflict("exlocation-exceeds-nodes", pes, [token], message)
    units = _one_unit_per_conflict(units, [each for each in known if each.conflict == "isolation-and-shared-host"])
    alone = [unit for unit in units if unit.isolated]
    rest = min((unit for unit in units if not unit.isolated), key=lambda unit: unit.nodes.bit_count(), default=None)
    for few, nodes in _oversubscribed(job, [*alone, *([rest] if alone and rest is not None else [])]):
        pes = [pe for unit in few for pe in unit.pes]
        message = f"hostIsolation: {describe_pes(pes)} need {len(few)} nodes, and have {nodes}"
        yield make_conflict("infeasible", pes, (), message)


def _one_unit_per_conflict(units: Sequence[Unit], known: Sequence[Conflict]) -> Sequence[Unit]:
    """Leave out of *units* all but one of those that each of *known* is about."""
    if not known:
        return units
    unit_of = {pe.id: unit.number for unit in units for pe in unit.pes}
    gone: set[int] = set()
    for each in known:
        about = dict.fromkeys(unit_of[pe] for pe in each.pes if pe in unit_of)
        gone.update([number for number in about if number not in gone][1:])
    return [unit for unit in units if unit.number not in gone]


def _oversubscribed(job: Job, members: Sequence[Unit]) -> Iterator[tuple[list[Unit], int]]:
    """Yield the first of *members*, which need a node each, that have too few together, and how many they have."""
    _, short = match_distinct_nodes([unit.nodes for unit in members])
    if short:
        few = [members[number] for number in sorted(short)]
        nodes: NodeSet = 0
        for unit in few:
            nodes |= unit.nodes
        yield few, nodes.bit_count()
        return
    for pool in job.pools.values():
        inside = [unit for unit in members if pool.name in unit.pools]
        if pool.size is not None and pool.sized and len(inside) > pool.size:
            yield inside, pool.size


def involved_pes(units: Sequence[Unit], tokens: Sequence[str], isolated: Sequence[str]) -> list[Pe]:
    """Return the PEs that *tokens* or the operators *isolated* are about."""
    return [
        pe
        for unit in units
        for pe in unit.pes
        if set(pe.exlocations) & set(tokens) or set(pe.isolated) & set(isolated)
    ]
