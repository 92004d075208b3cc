"""The open findings of a snapshot, indexed by the nodes on which they could harm a new pod."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.records.actions import Action
from featurestore.records.causes import CAUSES, Cause, Scope
from featurestore.records.finding_parts import FindingState, Harm, PodConflict, Severity
from featurestore.records.incidents import SharedResource
from featurestore.records.risks import Risk
from featurestore.snapshot import iter_rows

#: The causes of harm that come from the load of many workloads together.
CROWDED: Final = (Cause.CROWDING, Cause.OVERCOMMITTED_NODE)
_NODE_CAUSES: Final = (Cause.SLOW_NODE, Cause.OUTSIDE_PODS, Cause.UNKNOWN)


class OpenFinding(msgspec.Struct, frozen=True):
    """The fields of a `featurestore.records.findings.Finding` that placement needs. Missing names are empty."""

    cause: Cause
    severity: Severity
    state: FindingState
    harm: Harm
    victim: str = ""
    aggressor: str = ""
    node: str = ""
    id: str = ""
    resource: str = ""
    disruptions: int = 0
    is_of_function: bool = False
    within_pod: PodConflict | None = None

    @property
    def kills_pods(self) -> bool:
        """Whether pods were killed, evicted or restarted. For memory, the time before the reported period counts."""
        ran_out_of_memory = self.resource == SharedResource.MEMORY and self.disruptions > 0
        return ran_out_of_memory or any((self.harm.kills, self.harm.evictions, self.harm.restarts))


class OpenProblem(msgspec.Struct, frozen=True):
    """The fields of a `featurestore.records.problems.Problem` that placement needs, and whether it kills pods."""

    severity: Severity
    state: FindingState
    cause: Cause = Cause.NEIGHBOUR
    resource: str = ""
    nodes: list[str] = []
    culprits: list[str] = []
    victims: list[str] = []
    findings: list[str] = []
    consequences: list[str] = []
    action: int | None = None
    kills_pods: bool = False

    @property
    def is_of_node(self) -> bool:
        """Whether it belongs to its nodes. The victims of a busy cluster have no better node, unless pods die."""
        return self.cause in _NODE_CAUSES or (self.cause in CROWDED and self.kills_pods)

    def concerns(self, workload: str) -> bool:
        """Return whether a workload is one of its culprits or victims."""
        return workload in self.culprits or workload in self.victims


class _Document(msgspec.Struct):
    problems: list[OpenProblem] = []
    plan: list[Action] = []
    risks: list[Risk] = []
    findings: list[OpenFinding] = []
    other_causes: list[OpenFinding] = []


@dataclass(frozen=True, slots=True)
class OpenFindings:
    """Where a new pod would meet an open finding.

    Attributes:
        by_workload: The findings in which each workload is the victim or the aggressor.
        shared: With their nodes, the findings that concern every pod there: those about the node itself, and the
            critical ones whose victim and aggressor both run on it.
        nodes_of: The nodes of each victim and aggressor, as in `culprit_nodes`.
        problems: The open problems above ``info``, the worst first.
        plan: The actions to which the problems refer.
        risk_actions: The action for each workload that has a listed risk.
        within_pods: The workloads that harm themselves within each pod, which is no matter of placement.
        culprit_nodes: The nodes on which each culprit of the problems ran when the snapshot was published, or will
            run again.
        subjects: The culprits and victims of the findings and problems.
    """

    by_workload: Mapping[str, Sequence[OpenFinding]] = field(default_factory=dict)
    shared: Sequence[tuple[str, OpenFinding]] = ()
    nodes_of: Mapping[str, set[str]] = field(default_factory=dict)
    problems: Sequence[OpenProblem] = ()
    plan: Sequence[Action] = ()
    risk_actions: Mapping[str, Action | None] = field(default_factory=dict)
    within_pods: frozenset[str] = frozenset()
    culprit_nodes: Mapping[str, set[str]] = field(default_factory=dict)
    subjects: frozenset[str] = frozenset()

    def locate(self, workload: str) -> Iterator[tuple[str, OpenFinding]]:
        """Yield the nodes and findings that concern a new pod of a workload, beginning with its own."""
        for finding in self.by_workload.get(workload, ()):
            other = finding.aggressor if finding.victim == workload else finding.victim
            for node in self.nodes_of[other]:
                yield node, finding
        yield from self.shared


def read_open_findings(tables: Mapping[str, pa.Table], recurring: Sequence[Mapping[str, Any]]) -> OpenFindings:
    """Index the findings in one cluster's tables. A document that this version cannot read has none.

    `recurring` has the workload and the node of each batch run that will come again.
    """
    try:
        documents = [msgspec.json.decode(text, type=_Document) for text in tables["plans"]["document"].to_pylist()]
    except msgspec.ValidationError:
        return OpenFindings()
    findings = [finding for document in documents for finding in (*document.findings, *document.other_causes)]
    killing = {finding.id for finding in findings if finding.kills_pods}
    within_pods = frozenset(finding.victim for finding in findings if finding.within_pod)
    findings = [finding for finding in findings if finding.state.is_open and not finding.within_pod]
    risk_actions = {risk.workload: risk.action for document in documents for risk in document.risks}
    problems = [problem for document in documents for problem in document.problems]
    problems = [problem for problem in problems if problem.state.is_open and problem.severity != Severity.INFO]
    problems = [_mark_kills(problem, killing) for problem in problems]
    problems += _list_crowd_members(problems, findings)
    plan = [action for document in documents for action in document.plan]
    culprits = {culprit for problem in problems for culprit in problem.culprits}
    of_problems = OpenFindings(
        problems=problems,
        plan=plan,
        risk_actions=risk_actions,
        within_pods=within_pods,
        culprit_nodes=locate_workloads(culprits, tables["placements"], recurring),
        subjects=frozenset(culprits.union(*(problem.victims for problem in problems))),
    )
    if not findings:
        return of_problems

    pairs = [finding for finding in findings if finding.cause == Cause.NEIGHBOUR]
    by_workload = defaultdict(list)
    for pair in pairs:
        for workload in {pair.victim, pair.aggressor}:
            by_workload[workload].append(pair)
    nodes_of = locate_workloads(by_workload, tables["placements"], recurring)

    shared = [
        (finding.node, finding)
        for finding in findings
        if CAUSES[finding.cause].scope is Scope.RESOURCE and finding.node
    ]
    for pair in pairs:
        if pair.severity == Severity.CRITICAL:
            shared += [(node, pair) for node in nodes_of[pair.victim] & nodes_of[pair.aggressor]]
    subjects = of_problems.subjects.union(by_workload)
    return replace(of_problems, by_workload=dict(by_workload), shared=shared, nodes_of=nodes_of, subjects=subjects)


def locate_workloads(
    names: Collection[str], pods: pa.Table, recurring: Sequence[Mapping[str, Any]]
) -> dict[str, set[str]]:
    """Return the nodes on which each function or workload has one of the `pods`, or will run again."""
    nodes: dict[str, set[str]] = {name: set() for name in names}
    for column in ("function", "workload") if names else ():
        selected = pods.filter(pc.field(column).isin(pa.array(list(names), pa.string())))
        for pod in iter_rows(selected, (column, "node")):
            nodes[pod[column]].add(pod["node"])
    for run in recurring:
        if run["workload"] in nodes:
            nodes[run["workload"]].add(run["node"])
    return nodes


def _list_crowd_members(problems: Sequence[OpenProblem], findings: Sequence[OpenFinding]) -> list[OpenProblem]:
    """Return a problem for each found pair of a function in a crowd. It is small in all, but a risk for a new pod."""
    crowds = {name: problem for problem in problems if not problem.culprits for name in problem.findings}
    return [
        msgspec.structs.replace(crowds[each.id], cause=each.cause, culprits=[each.aggressor], victims=[each.victim])
        for each in findings
        if each.is_of_function and each.id in crowds
    ]


def _mark_kills(problem: OpenProblem, killing: set[str]) -> OpenProblem:
    """Set `kills_pods`, given the IDs of the findings that kill. A consequence is not known to be the problem's."""
    own_findings = set(problem.findings).difference(problem.consequences)
    return msgspec.structs.replace(problem, kills_pods=not killing.isdisjoint(own_findings))
