"""Placement units: groups of PEs that must share a node, with their eligible nodes and separation constraints."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from rules.hosts import label_keys
from rules.hosts.job_parser import DEFAULT_POOL
from rules.hosts.model import Host, Job, Pe, Pool, group_by_shared_token
from rules.hosts.node_bitsets import JobNodes, NodeSet


@dataclass(frozen=True, slots=True)
class ResolvedHost:
    """The nodes that a `host()` clause allows.

    If `pool` names a fixed-size pool, the pod is further limited to its members, or to the one at position `index`.
    """

    host: Host
    nodes: NodeSet
    pool: str = ""
    index: int | None = None

    @property
    def pinned(self) -> bool:
        """Whether the clause names a node, so that the pod gets `nodeName` and bypasses the scheduler."""
        return not self.host.pool


@dataclass(slots=True, kw_only=True)
class Unit:
    """A unit and its constraints.

    Attributes:
        number: Index of the unit in the job.
        hosts: The resolved `host()` clauses of all PEs.
        host_nodes: Nodes that satisfy all `host()` clauses.
        nodes: The subset of `host_nodes` on which all pods can run.
        tokens: The `hostColocation` tokens that hold the PEs together.
        exlocations: The `hostExlocation` tokens.
        isolated: Names of isolated operators.
        pools: Fixed-size host pools that the node must belong to.
        slots: The positions in host pools, as (pool, index), that the node must occupy.
        hosts_by_pe: The resolved `host()` clauses by position in `pes`.
    """

    number: int
    pes: tuple[Pe, ...]
    hosts: tuple[ResolvedHost, ...]
    host_nodes: NodeSet
    nodes: NodeSet
    tokens: tuple[str, ...] = ()
    exlocations: tuple[str, ...] = ()
    isolated: tuple[str, ...] = ()
    pools: tuple[str, ...] = ()
    slots: tuple[tuple[str, int], ...] = ()
    hosts_by_pe: Mapping[int, tuple[ResolvedHost, ...]] = field(default_factory=dict)

    @property
    def needs_group_label(self) -> bool:
        """Whether the co-located pods need one common label, because one has several `hostColocation` tokens.

        The scheduler only counts pods that match all of a pod's affinity terms, so one term per token would not keep
        the group together.
        """
        return any(
            len(pe.colocations) > 1 and not any(host.pinned for host in self.hosts_by_pe[position])
            for position, pe in enumerate(self.pes)
        )


def resolve_host(job: Job, cluster: JobNodes, pools: Mapping[str, NodeSet], host: Host) -> ResolvedHost | None:
    """Find the nodes that a `host()` clause allows, or None if its node or pool index is unknown.

    `pools` holds the candidate nodes of each pool.
    """
    if not host.pool:
        index = cluster.find_node(host.name)
        return None if index is None else ResolvedHost(host, 1 << index)
    if host.pool == DEFAULT_POOL:
        return ResolvedHost(host, cluster.all_nodes) if host.index is None else None
    pool = job.pools[host.pool]
    if host.index is None:
        return ResolvedHost(host, pools[pool.name], pool.name if pool.sized else "")
    if not 0 <= host.index < (len(pool.hosts) or pool.size or 0):
        return None
    if pool.literal:
        index = cluster.find_node(pool.hosts[host.index])
        return None if index is None else ResolvedHost(host, 1 << index)
    return ResolvedHost(host, pools[pool.name], pool.name, host.index)


def build_units(job: Job, cluster: JobNodes, hosts_by_pe: Sequence[tuple[ResolvedHost, ...]]) -> list[Unit]:
    """Group a job's PEs into units that must share a node. If colocation is only preferred, each PE is a unit."""
    groups = (
        [[number] for number in range(len(job.pes))]
        if job.prefer_colocation
        else group_by_shared_token(pe.colocations for pe in job.pes)
    )
    return [_build_unit(cluster, number, group, job, hosts_by_pe) for number, group in enumerate(groups)]


def _build_unit(
    cluster: JobNodes, number: int, group: Sequence[int], job: Job, hosts_by_pe: Sequence[tuple[ResolvedHost, ...]]
) -> Unit:
    pes = tuple(job.pes[member] for member in group)
    hosts = tuple(dict.fromkeys(host for member in group for host in hosts_by_pe[member]))
    host_nodes = nodes = cluster.all_nodes
    for host in hosts:
        host_nodes &= host.nodes
    for pe in pes:
        nodes &= cluster.usable(pe.template)
    return Unit(
        number=number,
        pes=pes,
        hosts=hosts,
        host_nodes=host_nodes,
        nodes=nodes & host_nodes,
        tokens=tuple(sorted({token for pe in pes for token in pe.colocations})),
        exlocations=tuple(dict.fromkeys(token for pe in pes for token in pe.exlocations)),
        isolated=tuple(dict.fromkeys(name for pe in pes for name in pe.isolated)),
        pools=tuple(dict.fromkeys(host.pool for host in hosts if host.pool)),
        slots=tuple(dict.fromkeys((host.pool, host.index) for host in hosts if host.pool and host.index is not None)),
        hosts_by_pe={position: hosts_by_pe[member] for position, member in enumerate(group)},
    )


def pes_by_pool(job: Job) -> Mapping[str, Sequence[Pe]]:
    """Return a stream job's processing elements (pods) by the host pool that they use, omitting unused pools."""
    users: dict[str, list[Pe]] = {}
    for pe in job.pes:
        for name in dict.fromkeys(host.pool for host in pe.hosts if host.pool):
            users.setdefault(name, []).append(pe)
    return users


def sized_pools(job: Job) -> list[Pool]:
    """Return a stream job's host pools that ask for a fixed number of nodes, those that reserve their nodes first."""
    return sorted((pool for pool in job.pools.values() if pool.sized), key=lambda pool: not pool.exclusive)


def allowed_by_other_jobs(job: Job, cluster: JobNodes, unit: Unit, pe: Pe, labels: Mapping[str, str]) -> NodeSet:
    """Return the nodes that the pods of other jobs leave to one PE of a unit. `labels` are its placement labels."""
    template_labels = (pe.template.get("metadata") or {}).get("labels") or {}
    nodes = cluster.all_nodes & ~cluster.blocked_by_anti_affinity(job.namespace, {**template_labels, **labels})
    current = cluster.current_nodes.get(labels[label_keys.PE_LABEL])
    if current is not None:  # As in Kubernetes, another pod's anti-affinity evicts no pod that already runs.
        nodes |= 1 << current
    if not job.token_scope:
        return nodes
    for token in pe.exlocations:
        nodes &= ~cluster.running_pods_with(job.namespace, label_keys.exlocation_key(token), token)
    for name in pe.isolated:
        nodes &= ~cluster.running_pods_with(
            job.namespace, label_keys.isolation_key(name), label_keys.isolation_value(name)
        )
    if not job.prefer_colocation and not unit.needs_group_label:
        for token in pe.colocations:
            nodes &= (
                cluster.running_pods_with(job.namespace, label_keys.colocation_key(token), token) or cluster.all_nodes
            )
    return nodes
