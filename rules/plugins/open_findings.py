"""Rule ``findings``: ranks the nodes with a risk last, and breaks ties in favour of nodes without an open finding.

The risks are those that the check of a release reports for a node: too little memory, and an open problem that
concerns the pod or kills pods. Unlike the rule ``interference``, this one needs no estimated slowdown, so it also
knows of a single kill. That is too little evidence for anti-affinity, so the rule proposes no term of its own.
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

import numpy as np

from featurestore.array_types import Floats
from featurestore.records.causes import Cause
from featurestore.records.finding_parts import Severity
from pipeline.objects.workloads import identify_workload
from rules.framework.advice import Advice, NodeMetric, RiskLevel, RuleReason
from rules.framework.request import Request
from rules.framework.result_combination import Indices
from rules.framework.score_scaling import RISK_STEP, grades_to_scores
from rules.view.memory_usage import AbsentRuns, is_daemon_set
from rules.view.open_findings import OpenFinding
from rules.view.policy_settings import Policy
from rules.view.view import View

NAME: Final = "findings"

#: The grade of a node by its worst finding. A node without one gets 1.
_GRADES: Final[Mapping[Severity, float]] = {Severity.CRITICAL: 0.0, Severity.WARNING: 0.4, Severity.INFO: 0.8}
_NODE_PROBLEMS: Final[Mapping[Cause, str]] = {
    Cause.SLOW_NODE: "pods are slow on this node",
    Cause.OVERCOMMITTED_NODE: "the pods on this node use more than it has",
    Cause.OUTSIDE_PODS: "work outside pods fills this node",
}
_EXPLANATION: Final = "if two nodes are otherwise equal, the one with an open finding ranks lower"
_RISK_EXPLANATION: Final = "nodes with a risk rank below all others, and last if pods could be killed there"


class NodeRisk(NamedTuple):
    """A risk on one node, and a clause that describes it."""

    level: RiskLevel
    text: str


class ReleaseRisks(NamedTuple):
    """In `Request.inputs`, the risks by node name that the check of a release has found for all its replicas."""

    by_node: Mapping[str, NodeRisk]


def score_open_findings(request: Request, view: View, policy: Policy) -> Advice:
    """Score each node by its worst risk, and then by the worst open finding that the pod would meet there."""
    pod = request.pod
    # A workload that only an incident has involved may be unknown to the model.
    workload = identify_workload(pod.namespace, pod.name, pod.labels, pod.owner_kind, pod.owner_name).key
    name = request.identity.name or workload
    subject = name if name in view.snapshot.findings.subjects else ""
    grades, worst, risks = view.memo.get_or_compute((NAME, subject), lambda: _survey(subject, view))

    release = request.inputs.get(ReleaseRisks) or ReleaseRisks({})
    of_release = ((view.nodes.index[node], risk) for node, risk in release.by_node.items())
    risks = dict(risks)
    for node, risk in (*_find_memory_risks(request, workload, view), *of_release):
        if node not in risks or risk.level > risks[node].level:
            risks[node] = risk
    if not worst and not risks:
        return Advice(NAME)
    levels = np.zeros(len(view.nodes), np.int64)
    levels[list(risks)] = [risk.level for risk in risks.values()]

    def describe_nodes(nodes: Indices) -> Iterator[NodeMetric]:
        texts = [f": {risks[node].text}" if node in risks else "" for node in nodes.tolist()]
        yield NodeMetric(lambda _: "risk", np.where(np.array(texts) != "", 1.0, np.nan), texts)
        notes = [_describe(worst[node], subject) if node in worst else "" for node in nodes.tolist()]
        yield NodeMetric(lambda _: "open finding", np.where(grades[nodes] < 1.0, grades[nodes], np.nan), notes)

    def explain(nodes: Indices, _: object) -> Iterator[RuleReason]:
        if (levels[nodes] > levels.min()).any():
            yield RuleReason(NAME, _RISK_EXPLANATION)
        elif not worst.keys().isdisjoint(nodes.tolist()):
            yield RuleReason(NAME, _EXPLANATION)

    return Advice(
        NAME,
        scores=grades_to_scores("findings", grades) - RISK_STEP * (levels - levels.min()),
        node_metrics=describe_nodes,
        comparisons=explain,
        risk_levels=levels,
        knows_workload=bool(subject or request.identity.name),
    )


class _Survey(NamedTuple):
    """Each node's grade, worst finding and worst open problem, for a new pod of one workload."""

    grades: Floats
    worst: Mapping[int, OpenFinding]
    risks: Mapping[int, NodeRisk]


def _survey(subject: str, view: View) -> _Survey:
    grades = np.ones(len(view.nodes))
    worst: dict[int, OpenFinding] = {}
    located = list(_locate_problems(subject, view))
    for name, finding in view.snapshot.findings.locate(subject):
        node = view.nodes.index.get(name)
        if node is None:
            continue
        is_own = bool(subject) and subject in (finding.victim, finding.aggressor)
        if is_own and finding.kills_pods and finding.severity is not Severity.INFO:
            located.append((name, NodeRisk(RiskLevel.KILL, "the pod would meet the other side of an open kill")))
        if _GRADES[finding.severity] < grades[node]:
            grades[node] = _GRADES[finding.severity]
            worst[node] = finding
    located.sort(key=lambda entry: entry[1].level)
    return _Survey(
        grades, worst, {view.nodes.index[name]: risk for name, risk in located if name in view.nodes.index}
    )


def _locate_problems(subject: str, view: View) -> Iterator[tuple[str, NodeRisk]]:
    """Yield the nodes of the open problems that are a risk for a workload. The texts name no other workload."""
    findings = view.snapshot.findings
    for problem in findings.problems:
        if not problem.kills_pods and not problem.concerns(subject):
            continue
        level = RiskLevel.KILL if problem.kills_pods else RiskLevel.HARM
        effect = "kills pods" if problem.kills_pods else "harms this workload"
        if problem.is_of_node:
            yield from ((node, NodeRisk(level, f"the node has a problem that {effect}")) for node in problem.nodes)
        for culprit in problem.culprits:
            if culprit == subject:  # It takes that risk to any node.
                continue
            nodes = set(findings.culprit_nodes.get(culprit, ()))
            if culprit in view.functions.index:  # It may have moved since the snapshot.
                running = view.pods.running.for_function(view.functions.index[culprit])
                nodes.update(view.nodes.names[node] for node in running.node.tolist())
            if is_daemon_set(culprit):
                nodes.intersection_update(problem.nodes)
            yield from ((node, NodeRisk(level, f"a culprit that {effect} runs here")) for node in nodes)


def _find_memory_risks(request: Request, workload: str, view: View) -> Iterator[tuple[int, NodeRisk]]:
    """Yield the nodes on which the pod's request fits, but its demand does not."""
    nodes = view.nodes
    memory = view.snapshot.memory
    if "memory" not in nodes.free:
        return
    requested = request.pod.requests.get("memory", 0.0)
    hidden = nodes.memo.get_or_compute(  # The nodes are built again for each snapshot.
        "hidden memory", lambda: np.array([memory.hidden.get(name, 0.0) for name in nodes.names])
    )
    runs = nodes.memo.get_or_compute(
        "absent runs", lambda: AbsentRuns(memory.recurring, view.snapshot.tables["placements"], nodes.index)
    )
    unrequested = nodes.free["memory"] - requested
    room = nodes.free["memory"] - hidden - runs.find_next(workload, unrequested)[1]
    needs = memory.estimate_needs(workload, nodes.names, requested, request.pod.memory_limit)
    risk = NodeRisk(RiskLevel.KILL, "at its peak usage, the node has too little memory left")
    yield from ((node, risk) for node in np.flatnonzero((needs > room) & (unrequested >= 0)).tolist())


def _describe(finding: OpenFinding, workload: str) -> str:
    """Return the words that follow "open finding"."""
    if finding.cause != Cause.NEIGHBOUR:
        return f" ({finding.severity}): {_NODE_PROBLEMS.get(finding.cause, 'pods on this node were harmed')}"
    if finding.harm.kills:
        harm = f"{finding.aggressor} got {finding.victim} killed"
    elif finding.harm.evictions:
        harm = f"{finding.aggressor} got {finding.victim} evicted"
    else:
        harm = f"{finding.aggressor} harms {finding.victim}"
    neighbours = [name for name in (finding.aggressor, finding.victim) if name != workload]
    place = f"{neighbours[0]} runs here" if len(neighbours) == 1 else "both run here"
    return f" ({finding.severity}, by its actual harm): {harm}, and {place}"
