"""Plan a stream job: choose pool members, derive each pod's rules, and compute the changes to nodes."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from pipeline.records import Node
from rules.framework.advice import Json, RequiredNodeTerm
from rules.hosts import conflicts
from rules.hosts.assignment_search import PoolSlots, Solver, allowed_nodes, hard_units, place_greedily, solve_exactly
from rules.hosts.infeasible_core import explain_infeasible
from rules.hosts.label_keys import EXCLUSIVE_TAINT, MEMBER_PREFIX, PE_LABEL, member_key
from rules.hosts.model import Conflict, Job, PeId, make_conflict
from rules.hosts.node_bitsets import JobNodes
from rules.hosts.placement_units import Unit, build_units, pes_by_pool, sized_pools
from rules.hosts.pod_manifests import build_pod_labels, build_pod_rules, build_steering_terms
from rules.hosts.pod_rules import PodRules
from rules.hosts.pools import choose_members, members_from_labels, normalize_order, pool_candidates
from rules.hosts.steering import steer_units

#: Conflict kinds that do not imply that a PE has no eligible node.
_TOKEN_CONFLICTS = ("illegal-token", "colocated-and-exlocated", "isolation-and-colocation")


@dataclass(frozen=True, slots=True)
class Plan:
    """The placement of a stream job.

    Attributes:
        pools: The members of each fixed-size pool.
        rules: The labels, tolerations and affinity of each PE's pod.
        steering: The node affinity in `rules` that only keeps the scheduler out of dead ends, by PE.
        misplaced: The PEs whose pods are bound to a node that this plan does not allow them.
    """

    job: Job
    pools: Mapping[str, tuple[str, ...]]
    rules: Mapping[PeId, PodRules]
    steering: Mapping[PeId, RequiredNodeTerm] = field(default_factory=dict)
    misplaced: frozenset[PeId] = frozenset()

    @property
    def creation_order(self) -> list[PeId]:
        """The IDs of the job's processing elements in the order for creating their pods, most constrained first."""
        return [pe for pe, _ in sorted(self.rules.items(), key=lambda entry: entry[1].freedom)]


@dataclass(frozen=True, slots=True)
class PlacementRefusal:
    """All reasons why a job cannot be placed."""

    conflicts: tuple[Conflict, ...]


def plan_job(job: Job, cluster: JobNodes, solve: Solver) -> Plan | PlacementRefusal:
    """Plan a job, or return every conflict that prevents it.

    The result is exact: a plan has a valid placement and a rejected job has none, except that a solver timeout gives
    the conflict `undecided`. `solve` is called only if the greedy search fails.
    """
    users = pes_by_pool(job)
    candidates = {pool.name: pool_candidates(cluster, pool, users.get(pool.name, ())) for pool in job.pools.values()}
    hosts_by_pe, host_conflicts = conflicts.resolve_hosts(job, cluster, candidates)
    problems = [
        *conflicts.operator_conflicts(job),
        *conflicts.pool_conflicts(job, cluster, candidates, users),
        *host_conflicts,
    ]
    units = build_units(job, cluster, hosts_by_pe)
    pod_labels = build_pod_labels(job, units)
    problems += conflicts.restrict_by_other_jobs(job, cluster, units, pod_labels)
    problems += conflicts.restrict_by_size(cluster, units)
    unplaceable = {pe for problem in problems if problem.conflict not in _TOKEN_CONFLICTS for pe in problem.pes}
    for unit in units:
        problems += conflicts.unit_conflicts(job, unit, unplaceable)
    placeable = [unit for unit in units if unit.nodes]
    problems += conflicts.shared_host_conflicts(cluster, placeable)
    problems += conflicts.node_count_conflicts(job, placeable, problems)
    too_large = tuple(conflicts.total_size_conflicts(cluster, placeable))
    if problems:
        return PlacementRefusal((*dict.fromkeys(problems), *too_large))
    chosen = _assign_pools(
        job, cluster, {pool.name: candidates[pool.name] for pool in sized_pools(job)}, units, solve
    )
    if isinstance(chosen, PlacementRefusal):
        return PlacementRefusal((*chosen.conflicts, *too_large))
    if too_large:
        return PlacementRefusal(too_large)
    members = normalize_order(job, chosen)
    current = {
        unit.number: node
        for unit in units
        for pe in unit.pes
        if (node := cluster.current_nodes.get(pod_labels[pe.id][PE_LABEL])) is not None
    }
    steering = steer_units(units, allowed_nodes(units, members, _exclusive_pools(job)), current, solve)
    if steering is None:
        return _undecided(units)
    names = {name: tuple(cluster.names[node] for node in nodes) for name, nodes in members.items()}
    misplaced = frozenset(
        pe.id
        for unit in units
        for pe in unit.pes
        if (node := cluster.current_nodes.get(pod_labels[pe.id][PE_LABEL])) is not None
        and not steering.after[unit.number] >> node & 1
    )
    steering_terms = build_steering_terms(job, cluster, units, pod_labels, steering)
    rules = build_pod_rules(job, cluster, units, pod_labels)
    rules |= {pe: replace(rules[pe], needs=(*rules[pe].needs, term)) for pe, term in steering_terms.items()}
    return Plan(job, names, rules, steering_terms, misplaced)


def _assign_pools(
    job: Job,
    cluster: JobNodes,
    candidates: Mapping[str, int],
    units: Sequence[Unit],
    solve: Solver,
) -> Mapping[str, Sequence[int]] | PlacementRefusal:
    pools = sized_pools(job)
    preferred = choose_members(job, cluster, candidates, members_from_labels(job, cluster), units)
    complete = all(len(preferred[pool.name]) == pool.size for pool in pools)
    if complete and place_greedily(units, allowed_nodes(units, preferred, _exclusive_pools(job))) is not None:
        return preferred
    slots = PoolSlots(tuple(pools), candidates, preferred)
    solution = solve_exactly(units, slots, solve)
    if solution == "undecided":
        return _undecided(hard_units(units, slots))
    if isinstance(solution, str):
        return PlacementRefusal((explain_infeasible(units, slots, solve),))
    return solution


def _undecided(units: Sequence[Unit]) -> PlacementRefusal:
    pes = [pe for unit in units for pe in unit.pes]
    tokens = [token for unit in units for token in unit.exlocations]
    message = "the search for a placement reached its time limit; raise --deadline"
    return PlacementRefusal((make_conflict("undecided", pes, tokens, message),))


def _exclusive_pools(job: Job) -> list[str]:
    return [pool.name for pool in sized_pools(job) if pool.exclusive]


@dataclass(frozen=True, slots=True)
class NodeAction:
    """The desired state of one node for a job.

    Attributes:
        labels: Labels that the node should have, whether or not it already does.
        taints: Taints that the node should have.
        stale_labels: Keys of labels to remove.
        remove_taint: Whether to remove the job's exclusive taint.
    """

    name: str
    labels: Mapping[str, str] = field(default_factory=dict)
    taints: tuple[Json, ...] = ()
    stale_labels: tuple[str, ...] = ()
    remove_taint: bool = False

    @property
    def json(self) -> Json:
        """The action in the format of `-o json`."""
        document: Json = {"name": self.name, "labels": dict(self.labels), "taints": list(self.taints)}
        if self.stale_labels or self.remove_taint:
            document["remove"] = {
                "labels": list(self.stale_labels),
                "taints": [EXCLUSIVE_TAINT] if self.remove_taint else [],
            }
        return document

    def would_change(self, node: Node) -> bool:
        """Return whether the node differs from the desired state."""
        if any(node.labels.get(key) != value for key, value in self.labels.items()):
            return True
        if any(key in node.labels for key in self.stale_labels):
            return True
        current = [taint for taint in node.taints if taint.key == EXCLUSIVE_TAINT]
        desired = [taint["value"] for taint in self.taints]
        return (self.remove_taint and bool(current)) or any(
            value not in [existing.value for existing in current] for value in desired
        )


def node_actions(plan: Plan, nodes: Iterable[Node]) -> list[NodeAction]:
    """Return the node labels and taints that mark a stream job's host pools, and its obsolete ones to remove."""
    job = plan.job
    indices = {(host.pool, host.index) for pe in job.pes for host in pe.hosts if host.index is not None}
    labels: dict[str, dict[str, str]] = {}
    exclusive: set[str] = set()
    for name, members in plan.pools.items():
        for index, node in enumerate(members):
            node_labels = labels.setdefault(node, {})
            node_labels[member_key(job.name, name)] = job.name
            if (name, index) in indices:
                node_labels[member_key(job.name, name, index)] = job.name
            if job.pools[name].exclusive:
                exclusive.add(node)
    actions = []
    for record in sorted(nodes, key=lambda node: node.name):
        desired = labels.get(record.name, {})
        taints = (
            ({"key": EXCLUSIVE_TAINT, "value": job.name, "effect": "NoSchedule"},) if record.name in exclusive else ()
        )
        stale = tuple(key for key in _member_labels(record, job.name) if key not in desired)
        untaint = not taints and _has_exclusive_taint(record, job.name)
        if desired or stale or untaint:
            actions.append(NodeAction(record.name, desired, taints, stale, untaint))
    return actions


def release_actions(job: str, nodes: Iterable[Node]) -> list[NodeAction]:
    """Return the actions that remove all of a job's labels and taints from the nodes."""
    actions = []
    for record in sorted(nodes, key=lambda node: node.name):
        stale = tuple(_member_labels(record, job))
        tainted = _has_exclusive_taint(record, job)
        if stale or tainted:
            actions.append(NodeAction(record.name, stale_labels=stale, remove_taint=tainted))
    return actions


def _member_labels(node: Node, job: str) -> list[str]:
    return [key for key, value in node.labels.items() if key.startswith(MEMBER_PREFIX) and value == job]


def _has_exclusive_taint(node: Node, job: str) -> bool:
    return any(taint.key == EXCLUSIVE_TAINT and taint.value == job for taint in node.taints)
