"""The records of a problem and of its alerts. `diagnosis.problems` makes both."""

from datetime import datetime
from enum import StrEnum

import msgspec

from featurestore.records.causes import Cause
from featurestore.records.finding_parts import FindingState, Severity
from featurestore.records.incidents import ResourceKind


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """One cause with all its victims.

    Attributes:
        id: Follows from the cause, its subject and the kind of resource. A new victim or node does not change it.
        title: Who did what to whom, in one sentence without brackets.
        details: Further sentences, such as the reason for its severity or what changed at the time, or "".
        cause: The cause, which is ``neighbour`` if there is a culprit.
        resource: What ran short, or "".
        kind: The kind of that resource.
        nodes: The nodes on which harm was seen.
        culprits: The workload that is to blame, if any.
        suspects: The workloads that may be to blame.
        crowd: In a busy cluster or among many neighbours, the workloads whose share cost most, the largest first.
        victims: The workloads that were harmed in the period, the worst first. They include the callers that waited.
        impact: That of its worst victim, or None without a measured slowdown. See `featurestore.records.impact`.
        severity: The highest severity of its unsolved findings or, if all are solved, of those.
        is_background: Whether all its findings are. Only the answers about one workload or finding show it then.
        state: The state of its first finding. It is ``changed`` only if the changes concern most of its harm.
        needs_action: Whether any of its own findings belongs in the plan.
        is_current: Whether the first screen shows it: it is open, did harm in the period, or was just withdrawn.
            In a chosen range, its cause must have done harm.
        findings: The IDs of its findings, the most urgent first. The consequences come last.
        consequences: The IDs of those that merely began and ended with it. Their loss is not the culprit's.
        incidents: The IDs of its occurrences.
        action: The position of its first action in the plan, from 0, or None.
    """

    id: str
    title: str
    details: str = ""
    cause: Cause
    resource: str
    kind: ResourceKind
    nodes: list[str]
    culprits: list[str]
    suspects: list[str]
    crowd: list[str] = []
    victims: list[str]
    impact: float | None = None
    severity: Severity
    is_background: bool = False
    state: FindingState
    needs_action: bool
    is_current: bool
    findings: list[str]
    consequences: list[str]
    incidents: list[str]
    action: int | None = None


class AlertName(StrEnum):
    """The Prometheus alert that delivers an `Alert`."""

    INCIDENT = "ColocationIncident"
    NOISY_NEIGHBOUR = "ColocationNoisyNeighbour"


class Alert(msgspec.Struct, frozen=True, kw_only=True):
    """The alert of one namespace about one problem.

    Attributes:
        problem: The problem's ID.
        namespace: The harmed namespace, or the advisor's own for a slowdown that it caused.
        name: The alert, which stays the same while it fires.
        aggressor: The problem's culprit, or "".
        kind: The problem's kind of resource.
        severity: The highest severity since it began to fire.
        starts_at: When it began to fire.
        ends_at: When it ends, or None if it lasts until an assessment ends it.
        last_harm: The end of the last harm that it has covered, if that is known.
        is_repeat: Whether its slowdown returned soon after an earlier alert, so that it lasts longer.
        summary: What happened to the namespace's worst victim. It names no other workload.
        cause: The cause in a sentence that names no workload.
        named_cause: The same with the names of the culprit or the suspects.
        finding: The ID of that victim's finding, to which the alert links.
        rated_by: The ID of the finding that gave it its severity.
        linked: The IDs of all findings to which it or its predecessors have linked.
    """

    problem: str
    namespace: str
    name: AlertName
    aggressor: str
    kind: ResourceKind
    severity: Severity
    starts_at: datetime
    ends_at: datetime | None
    last_harm: datetime | None
    is_repeat: bool = False
    summary: str
    cause: str
    named_cause: str
    finding: str
    rated_by: str
    linked: list[str]

    def has_ended(self, at: datetime) -> bool:
        """Return whether it is over at a time."""
        return self.ends_at is not None and self.ends_at <= at

    def is_firing(self, at: datetime) -> bool:
        """Return whether it has begun, and is not over, at a time."""
        return self.starts_at <= at and not self.has_ended(at)
