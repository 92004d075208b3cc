"""The open findings of a snapshot, indexed by the nodes on which they could harm a new pod."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec
import pyarrow as pa

from featurestore.records.causes import CAUSES, Cause, Scope
from featurestore.records.finding_parts import Action, FindingState, Harm, Severity
from featurestore.records.incidents import SharedResource
from featurestore.records.risks import Risk
from featurestore.snapshot import iter_rows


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

    @property
    def kills_pods(self) -> bool:
        """Whether pods were killed, evicted or restarted. For memory, the time before the reported period counts."""
        ran_out_of_memory = self.resource == SharedResource.MEMORY and self.disruptions > 0
        return ran_out_of_memory or any((self.harm.kills, self.harm.evictions, self.harm.restarts))


class OpenProblem(msgspec.Struct, frozen=True):
    """The fields of a `featurestore.records.problems.Problem` that the outlook needs, and whether it kills pods."""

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
        nodes_of: The nodes on which each victim and aggressor ran when the snapshot was published.
        problems: The open problems above ``info``, the worst first.
        plan: The actions to which the problems refer.
        risk_actions: The action for each workload that has a listed risk.
    """

    by_workload: Mapping[str, Sequence[OpenFinding]] = field(default_factory=dict)
    shared: Sequence[tuple[str, OpenFinding]] = ()
    nodes_of: Mapping[str, set[str]] = field(default_factory=dict)
    problems: Sequence[OpenProblem] = ()
    plan: Sequence[Action] = ()
    risk_actions: Mapping[str, Action | None] = field(default_factory=dict)

    def locate(self, workload: str) -> Iterator[tuple[str, OpenFinding]]:
        """Yield the nodes and findings that concern a new pod of a workload, beginning with its own."""
        for finding in self.by_workload.get(workload, ()):
            other = finding.aggressor if finding.victim == workload else finding.victim
            for node in self.nodes_of[other]:
                yield node, finding
        yield from self.shared


def read_open_findings(tables: Mapping[str, pa.Table]) -> OpenFindings:
    """Index the findings in one cluster's tables. A document that this version cannot read has none."""
    try:
        documents = [msgspec.json.decode(text, type=_Document) for text in tables["plans"]["document"].to_pylist()]
    except msgspec.ValidationError:
        return OpenFindings()
    findings = [finding for document in documents for finding in (*document.findings, *document.other_causes)]
    killing = {finding.id for finding in findings if finding.kills_pods}
    findings = [finding for finding in findings if finding.state.is_open]
    risk_actions = {risk.workload: risk.action for document in documents for risk in document.risks}
    problems = [problem for document in documents for problem in document.problems]
    problems = [problem for problem in problems if problem.state.is_open and problem.severity != Severity.INFO]
    problems = [_mark_kills(problem, killing) for problem in problems]
    problems += _list_crowd_members(problems, findings)
    plan = [action for document in documents for action in document.plan]
    if not findings:
        return OpenFindings(problems=problems, plan=plan, risk_actions=risk_actions)

    pairs = [finding for finding in findings if finding.cause == Cause.NEIGHBOUR]
    by_workload = defaultdict(list)
    for pair in pairs:
        for workload in {pair.victim, pair.aggressor}:
            by_workload[workload].append(pair)
    nodes_of: dict[str, set[str]] = {workload: set() for workload in by_workload}
    for pod in iter_rows(tables["placements"], ("function", "workload", "node")):
        if (workload := pod["function"] or pod["workload"]) in nodes_of:
            nodes_of[workload].add(pod["node"])

    shared = [
        (finding.node, finding)
        for finding in findings
        if CAUSES[finding.cause].scope is Scope.RESOURCE and finding.node
    ]
    for pair in pairs:
        if pair.severity == Severity.CRITICAL:
            shared += [(node, pair) for node in nodes_of[pair.victim] & nodes_of[pair.aggressor]]
    return OpenFindings(dict(by_workload), shared, nodes_of, problems, plan, risk_actions)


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
