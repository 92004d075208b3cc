"""Read which pods shared the worst nodes of a period, and what they used.

A node is shown at one time for each resource, so that its pods really ran together. For an unsolved shortage of
memory, that is the peak of its incident. Otherwise it is the window in which the node's aggressors and victims used
most or, if it has none, its busiest one. Without an unsolved finding, windows after the fix are preferred.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Final, Literal, NamedTuple

from duckdb import DuckDBPyConnection

from diagnosis.findings.harm import rank_urgency
from diagnosis.incidents.history.occurrences import group_repeats
from featurestore.records.findings import Crowding, Dependency, Finding, Findings, NoisyNeighbour
from featurestore.records.incidents import NO_POD, Incident, SharedResource, classify_resource
from featurestore.snapshot import Snapshot, iter_rows
from featurestore.store.reads.timelines import IS_VISIBLE, OTHERS, USAGE_COLUMNS, Usage
from pipeline.records import Period
from pipeline.workload_names import FOREIGN_WORKLOAD

Role = Literal["culprit", "culprit and victim", "victim", ""]

_WINDOWS: Final = f'windows WHERE cluster = $cluster AND "time" >= $since AND "time" < $until AND {IS_VISIBLE}'
_RESIDENTS: Final = f"SELECT workload, list(node) FROM (SELECT DISTINCT workload, node FROM {_WINDOWS}) GROUP BY ALL"
_PODS: Final = f"""
WITH pods AS (
    SELECT node, "time", workload, pod, {{usage}} AS amount, {{capacity}} AS capacity,
        node || ' ' || workload IN (SELECT unnest($marked::VARCHAR[])) AS is_marked,
        "time" < ($fix_times::TIMESTAMPTZ[])[list_position($nodes::VARCHAR[], node)] AS is_outdated
    FROM {_WINDOWS} AND node IN (SELECT unnest($nodes::VARCHAR[])) AND isfinite({{usage}})
), peaks AS (
    SELECT DISTINCT ON (node) node, "time" FROM pods GROUP BY node, "time"
    ORDER BY bool_or(is_outdated), sum(amount) FILTER (is_marked) DESC NULLS LAST, sum(amount) DESC, "time" DESC
)
SELECT node, "time", capacity, workload, pod, amount FROM pods SEMI JOIN peaks USING (node, "time")
ORDER BY is_marked DESC, amount DESC, pod
"""


class MappedPod(NamedTuple):
    """A pod, its usage in cores or bytes, and its workload's role on this node. An incident has whole workloads."""

    workload: str
    name: str
    usage: float
    role: Role


class NodeLoad(NamedTuple):
    """The usage of one resource at one time. Aggressors and victims come first, and then the largest pods."""

    at: datetime
    capacity: float | None
    pods: list[MappedPod]
    is_shortage: bool = False

    @property
    def usage(self) -> float:
        """The usage of all pods."""
        return sum(pod.usage for pod in self.pods)


@dataclass(frozen=True)
class NodeMap:
    """The measured resources of some `nodes`, the worst first, and the `total` number of nodes."""

    nodes: dict[str, dict[SharedResource, NodeLoad]] = field(default_factory=dict)
    total: int = 0


def read_node_map(
    con: DuckDBPyConnection,
    cluster: str,
    findings: Findings,
    *,
    whole: Findings | None = None,
    period: Period | None = None,
    limit: int = 6,
    search: str = "",
    visible: Sequence[str] | None = None,
    memory_bytes: Mapping[str, float | None] | None = None,
) -> NodeMap:
    """Read the map from the stored windows.

    Args:
        con: A connection to the store.
        cluster: The cluster's name.
        findings: They mark the pods and rank the nodes.
        whole: Those from which they were selected, if any. They decide which time of each node is shown.
        period: By default, that of the findings.
        limit: The largest number of nodes.
        search: A text that the names of the nodes must contain.
        visible: The only workloads whose windows may be read, if not all may.
        memory_bytes: The memory of each node, which the windows do not hold. Incidents fill its gaps.
    """
    scope = _build_scope(cluster, period or findings, visible)
    nodes_of = read_residents(con, cluster, findings, period=period, visible=visible)
    names = {node for nodes in nodes_of.values() for node in nodes if search.casefold() in node.casefold()}
    located = locate_findings(findings, nodes_of)
    ranked = [node for node in located if node in names] + sorted(names.difference(located))
    roles = {node: _assign_roles(located[node]) for node in ranked[:limit]}
    if whole is not None and whole is not findings:
        findings = whole
        located = locate_findings(whole, nodes_of)
    marked = [f"{node} {workload}" for node in roles for workload in _assign_roles(located[node])]
    result = NodeMap({node: {} for node in roles}, len(names))
    scope |= {"nodes": list(roles), "marked": marked}
    latest_fix = _find_fix_time([finding for finding in findings.all_causes if finding.is_solved])
    shortages = [each for each in findings.incidents if each.resource is SharedResource.MEMORY]
    memory = {each.node: each.plot.capacity for each in shortages if each.plot}
    memory.update(memory_bytes or {})
    for resource, columns in USAGE_COLUMNS.items():
        kind = classify_resource(resource)
        of_kind = {node: [finding for finding in located[node] if finding.kind is kind] for node in roles}
        fix_times = [_find_fix_time(of_kind[node]) if of_kind[node] else latest_fix for node in roles]
        rows = con.execute(_PODS.format(**columns), scope | {"fix_times": fix_times}).fetchall()
        for node, at, capacity, workload, pod, amount in rows:
            if resource is SharedResource.MEMORY:
                capacity = memory.get(node)
            load = result.nodes[node].setdefault(resource, NodeLoad(at, capacity, []))
            load.pods.append(MappedPod(workload, pod, amount, roles[node].get(workload, "")))
        if resource is not SharedResource.MEMORY:
            continue
        for node in roles:
            unsolved = [finding for finding in of_kind[node] if not finding.is_solved]
            on_node = [incident for incident in findings.incidents if incident.node == node]
            if incident := find_worst_incident(unsolved, on_node):
                result.nodes[node][resource] = _read_peak(incident, roles[node], visible)
    return result


def read_node_memory(snapshot: Snapshot, cluster: str) -> dict[str, float | None]:
    """Return the allocatable memory of each of a cluster's nodes, in bytes."""
    nodes = iter_rows(snapshot["nodes"], ("cluster", "node", "memory_bytes"))
    return {row["node"]: row["memory_bytes"] for row in nodes if row["cluster"] == cluster}


def _find_fix_time(findings: Sequence[Finding]) -> datetime | None:
    """Return when the last of some findings was solved, or None if any is not."""
    if not all(finding.is_solved for finding in findings):
        return None
    return max((finding.since for finding in findings if finding.since), default=None)


def find_worst_incident(findings: Sequence[Finding], incidents: Sequence[Incident]) -> Incident | None:
    """Return the latest of the worst incidents that belong to some findings and have a plot, or None."""
    ids = {name for finding in findings for name in finding.incidents}
    groups = group_repeats(each for each in incidents if each.id in ids and each.plot)
    return groups[0][0] if groups else None


def _read_peak(incident: Incident, roles: Mapping[str, Role], visible: Sequence[str] | None) -> NodeLoad:
    plot = incident.plot
    assert plot is not None
    peak = plot.find_peak() or 0
    pods = []
    for name, values in plot.usage.items():
        if values[peak] and name != NO_POD and (visible is None or name in visible):
            pods.append(MappedPod(name, name, values[peak], roles.get(name, "")))
    pods.sort(key=lambda pod: (not pod.role, -pod.usage))
    return NodeLoad(datetime.fromtimestamp(plot.times[peak], UTC), plot.capacity, pods, is_shortage=True)


def insert_peaks(usage: Usage, incidents: Sequence[Incident], *, shows_others: bool) -> Usage:
    """Replace the steps of a node's chart that some incidents' plots cover with the peaks of those plots."""
    layers = {name: list(values) for name, values in usage.layers.items()}
    step_s = usage.times[1] - usage.times[0]
    replaced: dict[int, float] = {}
    for plot in (incident.plot for incident in incidents if incident.plot):
        for step, start in enumerate(usage.times):
            point = plot.find_peak(start, start + step_s)
            if point is None or plot.sum_pods(point) < replaced.get(step, 0.0):
                continue
            replaced[step] = plot.sum_pods(point)
            named = {name: plot.usage[name][point] for name in layers.keys() & plot.usage.keys()}
            if shows_others:
                layers.setdefault(OTHERS, [None for _ in usage.times])
                named[OTHERS] = replaced[step] - sum(named.values())
            for name, values in layers.items():
                values[step] = named.get(name, None if shows_others else values[step])
    return replace(usage, layers=layers)


def read_residents(
    con: DuckDBPyConnection, cluster: str, findings: Findings, *, period: Period | None, visible: Sequence[str] | None
) -> dict[str, set[str]]:
    """Return the nodes on which each workload ran. The arguments are those of `read_node_map`."""
    rows = con.execute(_RESIDENTS, _build_scope(cluster, period or findings, visible)).fetchall()
    return {workload: set(nodes) for workload, nodes in rows}


def _build_scope(cluster: str, span: Period | Findings, visible: Sequence[str] | None) -> dict[str, object]:
    return {"cluster": cluster, "since": span.since, "until": span.until, "visible": visible}


def locate_findings(findings: Findings, nodes_of: Mapping[str, Collection[str]]) -> defaultdict[str, list[Finding]]:
    """Return the current findings of each node, the worst node first, given the nodes of each workload.

    A finding is where it was measured. If it does not say, it is where both workloads run or, for a team,
    where its own runs. Delay from a crowd or from a callee is where its victim runs.
    """
    incident_nodes = {incident.id: incident.node for incident in findings.incidents}
    victims = {(problem.id, victim) for problem in findings.problems for victim in problem.victims}
    located = defaultdict[str, list[Finding]](list)
    for finding in sorted(findings.all_causes, key=rank_urgency, reverse=True):
        is_named_victim = finding.harm.has_loss and (finding.problem_id, finding.victim) in victims
        if not finding.is_current or (finding.is_background and not is_named_victim):
            continue
        nodes = {incident_nodes[name] for name in finding.incidents if name in incident_nodes}
        if isinstance(finding, Dependency) or (isinstance(finding, Crowding) and not nodes):
            nodes = set(nodes_of.get(finding.victim, ()))
        nodes.update(filter(None, [finding.subject.node]))
        if isinstance(finding, NoisyNeighbour):
            nodes.update(finding.contention.nodes if finding.contention else ())
            sides = [name for name in (finding.victim, finding.aggressor) if not name.startswith(FOREIGN_WORKLOAD)]
            nodes = nodes or set.intersection(*(set(nodes_of.get(name, ())) for name in sides))
        for node in sorted(nodes):
            located[node].append(finding)
    return located


def _assign_roles(findings: Sequence[Finding]) -> dict[str, Role]:
    """Give each workload its role in some findings. Background accuses nobody."""
    pairs = [each for each in findings if isinstance(each, NoisyNeighbour) and not each.is_background]
    culprits = {each.aggressor for each in pairs}
    roles: dict[str, Role] = dict.fromkeys(culprits, "culprit")
    for finding in findings:
        roles[finding.victim] = "culprit and victim" if finding.victim in culprits else "victim"
    return roles
