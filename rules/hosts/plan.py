"""Plan a stream job: choose pool members, derive each pod's rules, and compute the changes to nodes."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from pipeline.records import Node
from rules.framework.advice import Json
from rules.hosts import conflicts
from rules.hosts.assignment_search import PoolSlots, Solver, place_greedily, solve_exactly
from rules.hosts.label_keys import EXCLUSIVE_TAINT, MEMBER_PREFIX, member_key
from rules.hosts.model import Conflict, Job, Pe, PeId, describe_pes, make_conflict
from rules.hosts.node_bitsets import Cluster
from rules.hosts.placement_units import Unit, build_units, pes_by_pool, sized_pools
from rules.hosts.pod_manifests import build_pod_labels, build_pod_rules
from rules.hosts.pod_rules import PodRules
from rules.hosts.pools import PoolMembers, choose_members, members_from_labels, normalize_order, pool_candidates

#: Above this many tokens and isolated operators, all are reported instead of a minimal conflicting set.
_MAX_CAUSES_TO_MINIMIZE = 40
#: Conflict kinds that do not imply that a PE has no eligible node.
_TOKEN_CONFLICTS = ("illegal-token", "colocated-and-exlocated", "isolation-and-colocation")


@dataclass(frozen=True, slots=True)
class Plan:
    """The placement of a stream job: the nodes chosen for each host pool, and the rules of each PE's pod."""

    job: Job
    pools: Mapping[str, tuple[str, ...]]
    rules: Mapping[PeId, PodRules]

    @property
    def creation_order(self) -> list[PeId]:
        """The IDs of the job's processing elements in the order for creating their pods, most constrained first."""
        return [pe for pe, _ in sorted(self.rules.items(), key=lambda entry: entry[1].freedom)]


@dataclass(frozen=True, slots=True)
class Rejection:
    """All reasons why a job cannot be placed."""

    conflicts: tuple[Conflict, ...]


def plan_job(job: Job, cluster: Cluster, solve: Solver, previous: PoolMembers | None = None) -> Plan | Rejection:
    """Plan a job, or return every conflict that prevents it.

    The result is exact: a plan has a valid placement and a rejected job has none, except that a solver timeout gives
    the conflict `undecided`.

    Args:
        job: The job.
        cluster: The nodes and the pods of other jobs.
        solve: Exact solver, called only if the greedy search fails.
        previous: Pool members from the last submission. Defaults to what the node labels record.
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
    unplaceable = {pe for problem in problems if problem.conflict not in _TOKEN_CONFLICTS for pe in problem.pes}
    for unit in units:
        problems += conflicts.unit_conflicts(job, unit, unplaceable)
    placeable = [unit for unit in units if unit.nodes]
    problems += conflicts.shared_host_conflicts(cluster, placeable)
    problems += conflicts.node_count_conflicts(job, placeable, problems)
    if problems:
        return Rejection(tuple(dict.fromkeys(problems)))
    chosen = _assign_pools(
        job, cluster, {pool.name: candidates[pool.name] for pool in sized_pools(job)}, previous, units, solve
    )
    if isinstance(chosen, Rejection):
        return chosen
    members = normalize_order(job, chosen).items()
    names = {name: tuple(cluster.names[node] for node in nodes) for name, nodes in members}
    return Plan(job, names, build_pod_rules(job, cluster, units, pod_labels))


def _assign_pools(
    job: Job,
    cluster: Cluster,
    candidates: Mapping[str, int],
    previous: PoolMembers | None,
    units: Sequence[Unit],
    solve: Solver,
) -> Mapping[str, Sequence[int]] | Rejection:
    pools = sized_pools(job)
    preferred = choose_members(
        job, cluster, candidates, previous if previous is not None else members_from_labels(job, cluster), units
    )
    complete = all(len(preferred[pool.name]) == pool.size for pool in pools)
    if complete and place_greedily(units, preferred, [pool.name for pool in pools if pool.exclusive]):
        return preferred
    slots = PoolSlots(tuple(pools), candidates, preferred)
    solution = solve_exactly(units, slots, solve)
    if solution == "undecided":
        message = "the search for a placement reached its time limit"
        return Rejection((make_conflict("undecided", job.pes, _exlocation_tokens(units), message),))
    if isinstance(solution, str):
        return Rejection((_explain_infeasible(job, units, slots, solve),))
    return solution


def _explain_infeasible(job: Job, units: Sequence[Unit], slots: PoolSlots, solve: Solver) -> Conflict:
    """Narrow an unplaceable job down to the separation constraints that cause it, and report those."""
    tokens = _exlocation_tokens(units)
    isolated = tuple(dict.fromkeys(name for unit in units for name in unit.isolated))
    for candidate in (*tokens, *isolated) if len(tokens) + len(isolated) <= _MAX_CAUSES_TO_MINIMIZE else ():
        fewer = (
            tuple(token for token in tokens if token != candidate),
            tuple(name for name in isolated if name != candidate),
        )
        if solve_exactly(_restrict_constraints(units, *fewer), slots, solve) == "impossible":
            tokens, isolated = fewer
    pes: Sequence[Pe] = conflicts.involved_pes(units, tokens, isolated) or job.pes
    causes = [f'hostExlocation("{token}")' for token in tokens] + [f"hostIsolation of {name}" for name in isolated]
    causes += [f"pool {pool.name}" for pool in slots.pools]
    message = f"no placement satisfies all of {', '.join(causes) or 'the hosts'} for {describe_pes(pes)}"
    return make_conflict("infeasible", pes, tokens, message)


def _restrict_constraints(units: Sequence[Unit], tokens: Sequence[str], isolated: Sequence[str]) -> list[Unit]:
    return [
        replace(
            unit,
            exlocations=tuple(name for name in unit.exlocations if name in tokens),
            isolated=tuple(name for name in unit.isolated if name in isolated),
        )
        for unit in units
    ]


def _exlocation_tokens(units: Sequence[Unit]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(token for unit in units for token in unit.exlocations))


@dataclass(frozen=True, slots=True)
class NodeAction:
    """The desired state of one node for a job.

    Attributes:
        name: Node name.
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

    def inverse(self, node: Node) -> "NodeAction":
        """Return the action that undoes this one. `node` is the state before the change."""
        touched = (*self.labels, *self.stale_labels)
        taints = tuple(
            {"key": taint.key, "value": taint.value, "effect": taint.effect}
            for taint in node.taints
            if taint.key == EXCLUSIVE_TAINT
        )
        return NodeAction(
            self.name,
            labels={key: node.labels[key] for key in touched if key in node.labels},
            taints=taints if self.remove_taint or self.taints else (),
            stale_labels=tuple(key for key in touched if key not in node.labels),
            remove_taint=bool(self.taints) and not taints,
        )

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
        stale, tainted = tuple(_member_labels(record, job)), _has_exclusive_taint(record, job)
        if stale or tainted:
            actions.append(NodeAction(record.name, stale_labels=stale, remove_taint=tainted))
    return actions


def _member_labels(node: Node, job: str) -> list[str]:
    return [key for key, value in node.labels.items() if key.startswith(MEMBER_PREFIX) and value == job]


def _has_exclusive_taint(node: Node, job: str) -> bool:
    return any(taint.key == EXCLUSIVE_TAINT and taint.value == job for taint in node.taints)
