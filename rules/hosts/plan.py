"""One answer for one job: the nodes of its pools and what each pod gets, or every reason why it cannot be placed.

What pools ask of nodes: labels of members and indices, taints of exclusive ones; and what is left of a job's.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from pipeline.records import Node
from rules.framework.advice import Json
from rules.hosts import conflicts
from rules.hosts import labels as hosts_labels
from rules.hosts.model import Conflict, Job, Pe, PeId, describe_pes, make_conflict
from rules.hosts.nodes import Cluster
from rules.hosts.pod_rules import PodRules
from rules.hosts.pods import build_pod_labels, build_pod_rules
from rules.hosts.pools import PoolMembers, choose_members, members_from_labels, normalize_order, pool_candidates
from rules.hosts.search import PoolSlots, Solver, place_greedily, solve_exactly
from rules.hosts.units import Unit, build_units, pes_by_pool, sized_pools

#: So many tokens are left out in turn to find which are to blame; with more all are told.
_MAX_CAUSES_TO_MINIMIZE = 40
#: Kinds of conflicts that say nothing of where a PE could be.
_TOKEN_CONFLICTS = ("illegal-token", "colocated-and-exlocated", "isolation-and-colocation")


@dataclass(frozen=True, slots=True)
class Plan:
    """*pools* are the nodes chosen for each, in order; *rules* is what each pod gets, in the order of the PEs."""

    job: Job
    pools: Mapping[str, tuple[str, ...]]
    rules: Mapping[PeId, PodRules]

    @property
    def creation_order(self) -> list[PeId]:
        """The order in which to create the pods: those with the fewest nodes to go to first."""
        return [pe for pe, _ in sorted(self.rules.items(), key=lambda each: each[1].freedom)]


@dataclass(frozen=True, slots=True)
class Rejection:
    """Why the job cannot be placed."""

    conflicts: tuple[Conflict, ...]


def plan_job(job: Job, cluster: Cluster, solve: Solver, previous: PoolMembers | None = None) -> Plan | Rejection:
    """Place *job* on *cluster*.

    *before* are the nodes that pools had when the job was submitted last; without it the nodes' labels tell. Exact:
    what is planned has a placement, what is refused has none, but for ``undecided``, where *solve* ran out of time.
    """
    users = pes_by_pool(job)
    open_to = {pool.name: pool_candidates(cluster, pool, users.get(pool.name, ())) for pool in job.pools.values()}
    spots, wrong = conflicts.resolve_hosts(job, cluster, open_to)
    found = [*conflicts.operator_conflicts(job), *conflicts.pool_conflicts(job, cluster, open_to, users), *wrong]
    placed = build_units(job, cluster, spots)
    marks = build_pod_labels(job, placed)
    found += conflicts.restrict_by_other_jobs(job, cluster, placed, marks)
    homeless = {pe for each in found if each.conflict not in _TOKEN_CONFLICTS for pe in each.pes}
    for unit in placed:
        found += conflicts.unit_conflicts(job, unit, homeless)
    sound = [unit for unit in placed if unit.nodes]
    found += conflicts.shared_host_conflicts(cluster, sound)
    found += conflicts.node_count_conflicts(job, sound, found)
    if found:
        return Rejection(tuple(dict.fromkeys(found)))
    chosen = _assign_pools(
        job, cluster, {pool.name: open_to[pool.name] for pool in sized_pools(job)}, previous, placed, solve
    )
    if isinstance(chosen, Rejection):
        return chosen
    places = normalize_order(job, chosen).items()
    names = {name: tuple(cluster.names[node] for node in nodes) for name, nodes in places}
    return Plan(job, names, build_pod_rules(job, cluster, placed, marks))


def _assign_pools(
    job: Job,
    cluster: Cluster,
    open_to: Mapping[str, int],
    before: PoolMembers | None,
    placed: Sequence[Unit],
    solve: Solver,
) -> Mapping[str, Sequence[int]] | Rejection:
    pools = sized_pools(job)
    wanted = choose_members(
        job, cluster, open_to, before if before is not None else members_from_labels(job, cluster), placed
    )
    whole = all(len(wanted[pool.name]) == pool.size for pool in pools)
    if whole and place_greedily(placed, wanted, [pool.name for pool in pools if pool.exclusive]):
        return wanted
    places = PoolSlots(tuple(pools), open_to, wanted)
    answer = solve_exactly(placed, places, solve)
    if answer == "undecided":
        message = "whether there is a placement could not be decided in time"
        return Rejection((make_conflict("undecided", job.pes, _exlocation_tokens(placed), message),))
    if isinstance(answer, str):
        return Rejection((_explain_infeasible(job, placed, places, solve),))
    return answer


def _explain_infeasible(job: Job, placed: Sequence[Unit], places: PoolSlots, solve: Solver) -> Conflict:
    """Leave out each token and each isolation without which there is still no placement; the rest are to blame."""
    tokens = _exlocation_tokens(placed)
    isolated = tuple(dict.fromkeys(name for unit in placed for name in unit.isolated))
    for each in (*tokens, *isolated) if len(tokens) + len(isolated) <= _MAX_CAUSES_TO_MINIMIZE else ():
        fewer = tuple(token for token in tokens if token != each), tuple(name for name in isolated if name != each)
        if solve_exactly(_restrict_constraints(placed, *fewer), places, solve) == "impossible":
            tokens, isolated = fewer
    pes: Sequence[Pe] = conflicts.involved_pes(placed, tokens, isolated) or job.pes
    causes = [f'hostExlocation("{token}")' for token in tokens] + [f"hostIsolation of {name}" for name in isolated]
    causes += [f"pool {pool.name}" for pool in places.pools]
    message = f"no placement meets all of {', '.join(causes) or 'the hosts'} for {describe_pes(pes)}"
    return make_conflict("infeasible", pes, tokens, message)


def _restrict_constraints(placed: Sequence[Unit], tokens: Sequence[str], isolated: Sequence[str]) -> list[Unit]:
    return [
        replace(
            unit,
            exlocations=tuple(each for each in unit.exlocations if each in tokens),
            isolated=tuple(each for each in unit.isolated if each in isolated),
        )
        for unit in placed
    ]


def _exlocation_tokens(placed: Sequence[Unit]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(token for unit in placed for token in unit.exlocations))


@dataclass(frozen=True, slots=True)
class NodeAction:
    """What node *name* is to carry, whether it does already or not, and the *stale* keys of labels that are to go.

    *untaint* says that the job's exclusive taint is to go.
    """

    name: str
    labels: Mapping[str, str] = field(default_factory=dict)
    taints: tuple[Json, ...] = ()
    stale_labels: tuple[str, ...] = ()
    remove_taint: bool = False

    @property
    def json(self) -> Json:
        """The action as it is printed."""
        shown: Json = {"name": self.name, "labels": dict(self.labels), "taints": list(self.taints)}
        if self.stale_labels or self.remove_taint:
            shown["remove"] = {
                "labels": list(self.stale_labels),
                "taints": [hosts_labels.EXCLUSIVE_TAINT] if self.remove_taint else [],
            }
        return shown

    def inverse(self, node: Node) -> "NodeAction":
        """Return what makes *node* again of what the action made of it."""
        touched = (*self.labels, *self.stale_labels)
        taints = tuple(
            {"key": each.key, "value": each.value, "effect": each.effect}
            for each in node.taints
            if each.key == hosts_labels.EXCLUSIVE_TAINT
        )
        return NodeAction(
            self.name,
            labels={key: node.labels[key] for key in touched if key in node.labels},
            taints=taints if self.remove_taint or self.taints else (),
            stale_labels=tuple(key for key in touched if key not in node.labels),
            remove_taint=bool(self.taints) and not taints,
        )

    def would_change(self, node: Node) -> bool:
        """Whether *node* is not yet as it is to be."""
        if any(node.labels.get(key) != value for key, value in self.labels.items()):
            return True
        if any(key in node.labels for key in self.stale_labels):
            return True
        mine = [taint for taint in node.taints if taint.key == hosts_labels.EXCLUSIVE_TAINT]
        wanted = [taint["value"] for taint in self.taints]
        return (self.remove_taint and bool(mine)) or any(
            value not in [each.value for each in mine] for value in wanted
        )


def node_actions(plan: Plan, nodes: Iterable[Node]) -> list[NodeAction]:
    """Return what the pools of *plan* ask of *nodes*; labels of the job that nobody asks for any more are stale."""
    job = plan.job
    indices = {(host.pool, host.index) for pe in job.pes for host in pe.hosts if host.index is not None}
    labels: dict[str, dict[str, str]] = {}
    exclusive: set[str] = set()
    for name, members in plan.pools.items():
        for index, node in enumerate(members):
            mine = labels.setdefault(node, {})
            mine[hosts_labels.member_key(job.name, name)] = job.name
            if (name, index) in indices:
                mine[hosts_labels.member_key(job.name, name, index)] = job.name
            if job.pools[name].exclusive:
                exclusive.add(node)
    found = []
    for each in sorted(nodes, key=lambda node: node.name):
        ours = labels.get(each.name, {})
        taints = (
            ({"key": hosts_labels.EXCLUSIVE_TAINT, "value": job.name, "effect": "NoSchedule"},)
            if each.name in exclusive
            else ()
        )
        stale = tuple(key for key in _member_labels(each, job.name) if key not in ours)
        untaint = not taints and _has_exclusive_taint(each, job.name)
        if ours or stale or untaint:
            found.append(NodeAction(each.name, ours, taints, stale, untaint))
    return found


def release_actions(job: str, nodes: Iterable[Node]) -> list[NodeAction]:
    """Return what is to go from *nodes* when *job* goes."""
    found = []
    for each in sorted(nodes, key=lambda node: node.name):
        stale, tainted = tuple(_member_labels(each, job)), _has_exclusive_taint(each, job)
        if stale or tainted:
            found.append(NodeAction(each.name, stale_labels=stale, remove_taint=tainted))
    return found


def _member_labels(node: Node, job: str) -> list[str]:
    return [key for key, value in node.labels.items() if key.startswith(hosts_labels.MEMBER_PREFIX) and value == job]


def _has_exclusive_taint(node: Node, job: str) -> bool:
    return any(taint.key == hosts_labels.EXCLUSIVE_TAINT and taint.value == job for taint in node.taints)
