"""The records of the findings: one for each cause of a slowdown, and `Findings`, which holds those of a cluster.

A *finding* is one victim with one aggressor and kind of resource, or with one other cause. Its incidents are its
*occurrences*. Slowdowns are fractions: 0.25 means 25 % more latency. In JSON, the field
``cause`` tells the records apart.
"""

import hashlib
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Final, NamedTuple, get_args

import msgspec

from featurestore.records.actions import Action, ChosenFix
from featurestore.records.baseline import BaselineCheck
from featurestore.records.breakdown import Breakdown
from featurestore.records.causes import CAUSES, Cause, Crowd, IncidentCause, Scope
from featurestore.records.finding_parts import (
    Acceptance,
    AcceptedAnnotation,
    Account,
    Contention,
    CpuUsage,
    Fact,
    FindingState,
    Harm,
    Latency,
    PodConflict,
    Replicas,
    Severity,
    SlowRevision,
    WorstOccurrence,
    WorstTimes,
)
from featurestore.records.incidents import (
    LASTING,
    Incident,
    IncidentConsumer,
    ResourceKind,
    SharedResource,
    classify_resource,
)
from featurestore.records.problems import Alert, Problem
from featurestore.records.proofs import KnownChange, Proof, Receipt, Reference, Value
from featurestore.records.risks import Risk
from featurestore.records.verdicts import PRESSURES, Reason, Signal, Verdict
from featurestore.schemas import WINDOW_MIN_EFFECT
from pipeline.monitoring.inventory import Inventory

#: Stands for a callee in another namespace whose address the caller has not reported.
UNKNOWN_BACKEND: Final = "backend"


class Subject(NamedTuple):
    """What identifies a finding from one scan to the next. Names that do not apply to its cause are empty.

    `source` tells the shortages of one node apart (see `identify_node_finding`), and the origins of inherited delay.
    """

    cause: Cause
    victim: str = ""
    aggressor: str = ""
    node: str = ""
    kind: ResourceKind = ResourceKind.COMPUTE
    related: str = ""
    source: str = ""

    @property
    def id(self) -> str:
        """The same identity as 16 hexadecimal digits. Findings of different clusters can share it."""
        text = "\n".join(self if self.source else self[:-1])  # Annotations of users contain such IDs.
        return hashlib.sha256(text.encode()).hexdigest()[:16]


def classify_finding(cause: str, resource: str) -> ResourceKind:
    """Return a finding's kind. Without a resource, it is a slowdown that a model found, or mere exits."""
    if not resource and CAUSES[Cause(cause)].party in (IncidentCause.UNKNOWN, IncidentCause.OWN):
        return ResourceKind.UNKNOWN
    return classify_resource(resource)


def identify_node_finding(cause: Cause, victim: str, node: str, resource: str, origin: str) -> Subject:
    """Return the subject of a `NodeFinding`. Only the `origin` of work outside pods is a stable name."""
    parts = []
    if resource == SharedResource.DISK:  # Its kind is that of the CPU.
        parts.append(resource)
    if cause is Cause.OUTSIDE_PODS:
        parts.append(origin)
    return Subject(cause, victim, node=node, kind=classify_finding(cause, resource), source=" ".join(parts))


def identify_row(name: str, victim: str, aggressor: str, node: str, resource: str, origin: str) -> Subject:
    """Return the subject of a row of `featurestore.records.hourly_loss`, given the `name` of its cause."""
    cause = Cause(name)
    if cause is Cause.CROWDING:  # Its rows name the workloads that add to the load, but accuse none.
        return Subject(cause, victim, source=origin)
    if cause is Cause.DEPENDENCY:
        return Subject(cause, victim, source=origin)
    if CAUSES[cause].scope is Scope.RESOURCE:
        return identify_node_finding(cause, victim, node, resource, origin)
    return Subject(cause, victim, aggressor, node, classify_finding(cause, resource))


def identify_slow_callee(callee: str) -> Subject:
    """Return the subject of the problem of a workload or backend that was slow for no known reason."""
    return Subject(Cause.DEPENDENCY, callee)


#: The problem of all harm that comes from the CPU load of many workloads together.
BUSY_CLUSTER: Final = Subject(Cause.OVERCOMMITTED_NODE, related=SharedResource.CPU)
#: The problem of all functions that many neighbours slow down together.
MANY_NEIGHBOURS: Final = Subject(Cause.CROWDING, source=Crowd.NEIGHBOURS.value)


#: The causes that the measurements of a workload can show without an incident or a fit.
MEASURED_CAUSES: Final = (
    *(Cause.UNEXPLAINED, Cause.CROWDING, Cause.CPU_LIMIT, Cause.OWN_LOAD),
    *(Cause.QUEUE, Cause.COLD_STARTS, Cause.OWN_WORK),
)


class _Finding(msgspec.Struct, frozen=True, kw_only=True, tag_field="cause"):
    """The fields of all causes.

    Those from `proof` on are no evidence. Later stages return them as records of their own, and
    `diagnosis.findings.joining` copies them here for the output.

    Attributes:
        id: The ID of its `subject`.
        victim: The workload that was harmed.
        resource: The resource that fits the slowdown best, or else that of the worst occurrence, or "".
        kind: The kind of that resource.
        slowdown: The estimated rise in the mean latency. Each record says under which conditions. None if only
            incidents show the finding.
        incidents: The IDs of its occurrences, in time order.
        disruptions: The kills, evictions and restarts in all of them, plus the number of those that had errors.
        harm: What was lost in the reported period. The slowdown covers the whole history.
        latency_cost_s_per_day: `request_s` divided by the length of the period in days.
        request_s: Extra latency in the reported period, summed over the victims' requests, if it is known.
        callers_cost_s_per_day: The delay that the victim's callers inherited from this finding, if any did.
        origin: A more exact name of its cause, such as "CPU steal of 40 %", or "". It names no workload.
        part_of: The ID of the problem that it has joined because of its times, or "".
        is_consequence: Whether it merely began and ended with that problem.
        has_consent: Whether its victim has accepted this slowdown by joining the pool for batch work.
        proof: The test of the change that has fixed it, or of the last attempt to.
        before: In a scan, its harm as ``scan --baseline`` compares it.
        impact: What its whole problem did to this victim in the worst hour of the period, if that was measured.
            See `featurestore.records.impact`.
        worst_times: The same as a latency and a duration.
        severity: How much that matters.
        is_background: Whether that is too little to be listed. A problem is left out if all its findings are.
        is_uncertain: Whether it has only rises that are too short or too mild for a problem. It is then background.
        stays_listed: Whether it is listed in any period, because it was felt, shown to users or acted on.
        state: What is true of it now.
        since: When that state began. All three times are None for a cause whose loss is not measured.
        first_seen: The first harm in the stored history.
        last_seen: The last one.
        needs_action: Whether it belongs in the plan.
        obstacle: Why its cause needs no action although it may be active, or "".
        may_alert: Whether its victim still runs, and it was active when it was last measured. Once this is false,
            only new harm makes it true again.
        change: The change of its `proof`.
        receipt: That proof in sentences, if it is fixed or the two run apart.
    """

    id: str = ""
    victim: str
    resource: str = ""
    kind: ResourceKind = ResourceKind.COMPUTE
    slowdown: float | None = None
    incidents: list[str] = []
    disruptions: int = 0
    harm: Harm = Harm()
    latency_cost_s_per_day: float | None = None
    request_s: float | None = None
    callers_cost_s_per_day: float | None = None
    origin: str = ""
    part_of: str = ""
    is_consequence: bool = False
    has_consent: bool = False
    proof: Proof | None = None
    before: Reference | None = None
    impact: float | None = None
    worst_times: WorstTimes | None = None
    severity: Severity = Severity.INFO
    is_background: bool = False
    is_uncertain: bool = False
    stays_listed: bool = False
    state: FindingState = FindingState.ACTIVE
    since: datetime | None = None
    first_seen: datetime | None = None
    last_seen: datetime | None = None
    needs_action: bool = True
    obstacle: str = ""
    may_alert: bool = True
    change: KnownChange | None = None
    receipt: Receipt | None = None

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "kind", classify_finding(self.cause, self.resource))
        msgspec.structs.force_setattr(self, "id", self.subject.id)

    @property
    def is_current(self) -> bool:
        """Whether it did harm in the reported period, or is open."""
        return self.harm.has_loss or self.state.is_open

    @property
    def is_solved(self) -> bool:
        """Whether a receipt shows that the harm has ended, and nothing is left to do."""
        return self.state.is_proven and not self.needs_action

    @property
    def is_withdrawn(self) -> bool:
        """Whether the service no longer has evidence for it."""
        return self.state is FindingState.WITHDRAWN

    @property
    def cause(self) -> Cause:
        """The kind of this record."""
        return Cause(str(self.__struct_config__.tag))

    @property
    def root_cause(self) -> Cause:
        """The cause at the place where the harm began. It decides whether the harm is listed and may alert."""
        return self.cause

    @property
    def subject(self) -> Subject:
        """What identifies this finding."""
        return Subject(self.cause, self.victim, kind=self.kind)

    @property
    def problem_subject(self) -> Subject:
        """The subject that it shares with the other findings of the same problem, by the `Scope` of its cause."""
        subject = self.subject
        match CAUSES[self.cause].scope:
            case Scope.CULPRIT:
                return Subject(Cause.NEIGHBOUR, aggressor=subject.aggressor or subject.victim, kind=self.kind)
            case Scope.RESOURCE:
                # The models find only shortages of CPU, and name no resource.
                resource = self.resource or SharedResource.CPU
                source = self.origin if self.cause is Cause.OUTSIDE_PODS else ""
                return Subject(self.cause, kind=self.kind, related=resource, source=source)
            case Scope.PLACE:
                return Subject(self.cause, node=self.origin or subject.node)
            case Scope.CAUSE:
                return Subject(self.cause)
            case Scope.TIME:
                return Subject(Cause.UNEXPLAINED)
        return subject

    @property
    def problem_id(self) -> str:
        """The ID of the problem to which it belongs."""
        return self.part_of or (self.id if self.is_uncertain else self.problem_subject.id)


class NoisyNeighbour(_Finding, frozen=True, kw_only=True, tag=Cause.NEIGHBOUR.value):
    """An aggressor that harms a victim on a shared node, through one kind of resource.

    Attributes:
        rank: Position among the noisy neighbours, from 1.
        aggressor: The workload or function that causes the slowdown.
        slowdown: Slowdown next to one busy pod of the aggressor, or one running activation of a function.
        at_least: Whether the aggressor's bursts are too short for the windows, so that the true slowdown is larger.
        low: Lower end of the 90 % interval.
        high: Upper end of the 90 % interval.
        probability: Probability that the slowdown exceeds the minimum effect. A computed share has none.
        measured_hours: The hours of that period in which the loss of a victim with windows is known, if counted.
        baseline_latency_s: The mean latency of the affected replicas without their noisy neighbours.
        slow_request_increase: Like `slowdown`, for the share of slow requests. None without a histogram.
        slow_request_shares: The measured share of slow requests at quiet times, and next to the busy aggressor.
        affected_share: Share of the victim's requests that ran next to the busy aggressor.
        last_met: When the two last shared a node; for functions, the end of that slice of time. A finding remains
            after they have been separated.
        signal: What was measured on the victim: ``latency``, ``cpu_pressure`` or ``io_pressure``. For pressure, the
            slowdown is the rise in the time that it spends running or waiting. Its clients may see more or less.
        reason: The `Reason` for which the pair was found.
        added_wait: For pressure, the same in seconds of waiting per CPU second.
        wait_s: The waiting that the aggressor caused in the period, if the victim reports pressure.
        wait_s_per_day: The same per day.
        remote_slowdown: Slowdown of the victim's replicas on other nodes, which moving them does not remove.
        contention: How the aggressor slows the victim down, if the windows show it.
        worst: Its worst occurrence, if it has any.
        healthy_memory: For a shortage of memory, the most that a pod of the aggressor used while it was well.
        is_in_crowd: Whether the aggressor only adds its share of the load, and is the culprit of no incident.
        is_of_function: Whether the slowdown was estimated from the victim's activations.
        within_pod: The functions concerned, if a workload harms itself within each pod, and not between replicas.
    """

    rank: int = 0
    aggressor: str
    at_least: bool = False
    low: float | None = None
    high: float | None = None
    probability: float | None = None
    measured_hours: int | None = None
    baseline_latency_s: float | None = None
    slow_request_increase: float | None = None
    slow_request_shares: tuple[float, float] | None = None
    affected_share: float | None = None
    last_met: datetime | None = None
    signal: str = Signal.LATENCY
    reason: str = ""
    added_wait: float | None = None
    wait_s: float | None = None
    wait_s_per_day: float | None = None
    remote_slowdown: float | None = None
    contention: Contention | None = None
    worst: WorstOccurrence | None = None
    healthy_memory: float | None = None
    is_in_crowd: bool = False
    is_of_function: bool = False
    within_pod: PodConflict | None = None

    @property
    def subject(self) -> Subject:
        """What identifies this finding."""
        return Subject(self.cause, self.victim, self.aggressor, kind=self.kind)

    @property
    def problem_subject(self) -> Subject:
        """The subject that it shares with the other findings of the same problem."""
        if self.is_in_crowd:
            return MANY_NEIGHBOURS if self.is_of_function else BUSY_CLUSTER
        return super().problem_subject

    @property
    def is_from_pressure(self) -> bool:
        """Whether the finding describes waiting, and not latency."""
        return self.signal in PRESSURES

    @property
    def is_tail_only(self) -> bool:
        """Whether the aggressor adds slow requests but hardly changes the mean latency."""
        adds_slow_requests = (self.slow_request_increase or 0.0) > 0
        return adds_slow_requests and (self.slowdown or 0.0) < WINDOW_MIN_EFFECT


class CpuLimit(_Finding, frozen=True, kw_only=True, tag=Cause.CPU_LIMIT.value):
    """A workload that its own CPU limit throttles. The slowdown is that of its worst periods.

    Attributes:
        periods: Start and end of the times in which the limit clearly slowed it down.
    """

    periods: list[tuple[datetime, datetime]] = []


class ServiceSlowdown(_Finding, frozen=True, kw_only=True):
    """A slowdown that does not depend on the node.

    Attributes:
        periods: Start and end of the times in which this cause clearly slowed the service down.
    """

    periods: list[tuple[datetime, datetime]] = []


class OwnLoad(ServiceSlowdown, frozen=True, kw_only=True, tag=Cause.OWN_LOAD.value):
    """A workload whose latency rises with its request rate. The slowdown is that of its worst periods.

    Attributes:
        replicas: Those of its longest period, if they were too few.
    """

    replicas: Replicas | None = None


class Queue(ServiceSlowdown, frozen=True, kw_only=True, tag=Cause.QUEUE.value):
    """A function whose runs waited longer than usual before they started."""


class ColdStarts(ServiceSlowdown, frozen=True, kw_only=True, tag=Cause.COLD_STARTS.value):
    """A function that lost more time to cold starts than is usual at that time of day."""


class OwnWork(ServiceSlowdown, frozen=True, kw_only=True, tag=Cause.OWN_WORK.value):
    """A workload whose requests needed more CPU time than is usual at that time of day.

    Attributes:
        fact: The main way in which its last period differed from the usual, if there is any.
    """

    fact: Fact | None = None


class OwnMemory(_Finding, frozen=True, kw_only=True, tag=Cause.OWN_MEMORY.value):
    """A workload that grows beyond its memory request until its node is full, and is then killed or evicted.

    Attributes:
        usage: Its usage and its request in the worst occurrence.
    """

    usage: IncidentConsumer | None = None


class MemoryLimit(_Finding, frozen=True, kw_only=True, tag=Cause.MEMORY_LIMIT.value):
    """A workload whose containers were killed at their own memory limit at least twice.

    Attributes:
        limit: The limit of the container that was killed last, in bytes, if it is known.
        containers: Those that were killed in the last occurrence, if its pods are known to have several.
        grew_steadily: Whether a pod's memory grew steadily until one of the kills, as it does with a leak.
        healthy_memory: The most that the container can have used under an earlier limit, if it had another one.
    """

    limit: float | None = None
    containers: list[str] = []
    grew_steadily: bool = False
    healthy_memory: float | None = None


class Exits(_Finding, frozen=True, kw_only=True):
    """A workload whose pods ended without any fault of a neighbour or of the node. Its incidents have the details."""


class StorageLimit(Exits, frozen=True, kw_only=True, tag=Cause.STORAGE_LIMIT.value):
    """A workload that was evicted at its own storage limit. The `origin` names the limit of a volume."""


class OwnUsage(Exits, frozen=True, kw_only=True, tag=Cause.OWN_USAGE.value):
    """A workload that used up a resource of its node, and lost only its own pods."""


class Preemption(Exits, frozen=True, kw_only=True, tag=Cause.PREEMPTION.value):
    """A service that had to give way to pods with a higher priority."""


class Restarts(Exits, frozen=True, kw_only=True):
    """A workload that has failed repeatedly, although it had all that it needed.

    Attributes:
        serves_requests: Whether it has a latency metric. Otherwise nobody is known to have felt its restarts.
    """

    serves_requests: bool = False


class Crash(Restarts, frozen=True, kw_only=True, tag=Cause.CRASH.value):
    """A service that has crashed repeatedly."""


class FailedProbe(Restarts, frozen=True, kw_only=True, tag=Cause.FAILED_PROBE.value):
    """A service that was restarted repeatedly after failed liveness probes."""


class UnexplainedExit(Restarts, frozen=True, kw_only=True, tag=Cause.UNEXPLAINED_EXIT.value):
    """A service that has exited repeatedly for no known reason."""


class Unexplained(ServiceSlowdown, frozen=True, kw_only=True, tag=Cause.UNEXPLAINED.value):
    """A service with a large slowdown or with failed requests, most of which no other cause explains.

    Attributes:
        fact: The main way in which its last period differed from the usual, if there is any.
        suspects: The batch workloads whose runs began and ended with its periods, wherever they ran.
    """

    fact: Fact | None = None
    suspects: list[str] = []


class Crowding(ServiceSlowdown, frozen=True, kw_only=True, tag=Cause.CROWDING.value):
    """A workload that all its neighbours together slow down, besides those that have a finding.

    Attributes:
        source: For a function, a `Crowd`. For a service it is "", and the cause is the neighbours' CPU load.
        members: The neighbours of a function that are estimated to cause most of its delay, the largest first.
        full_at: The number of typical activations that fill the smallest and the largest nodes.
    """

    source: str = ""
    members: list[str] = []
    full_at: tuple[int, int] | None = None

    @property
    def subject(self) -> Subject:
        """What identifies this finding."""
        return Subject(self.cause, self.victim, source=self.source)

    @property
    def problem_subject(self) -> Subject:
        """The subject that it shares with the other findings of the same problem."""
        return Subject(self.cause, source=self.source) if self.source else BUSY_CLUSTER


class Dependency(ServiceSlowdown, frozen=True, kw_only=True, tag=Cause.DEPENDENCY.value):
    """Delay that a service inherited through its calls from the *origin*, the workload or backend in which it began.

    If a finding of the origin explains the delay, the two are *linked*: they share their problem and their state.

    Attributes:
        path: The victim, the workloads through which it waited, and the origin. An external backend is a host.
        origin_id: The ID of the subject of the origin's loss or, without a known cause, of `identify_slow_callee`.
        address: What the caller reported for the first call that leaves the victim's namespace, or "".
        is_confirmed: Whether each call between two namespaces was reported by both.
        linked_id: The ID of the linked finding, or "". The `resource`, `origin` and `incidents` are also its.
        origin_cause: The cause of that finding, or None.
        culprit: Its aggressor, or "".
        fact: Without such a finding, the main way in which the origin differed from the usual in the last period.
    """

    path: list[str]
    origin_id: str
    address: str = ""
    is_confirmed: bool = True
    linked_id: str = ""
    origin_cause: Cause | None = None
    culprit: str = ""
    fact: Fact | None = None

    @property
    def root_cause(self) -> Cause:
        """The cause at the place where the harm began. It decides whether the harm is listed and may alert."""
        return self.origin_cause or self.cause

    @property
    def subject(self) -> Subject:
        """What identifies this finding."""
        return Subject(self.cause, self.victim, source=self.origin_id)

    @property
    def problem_subject(self) -> Subject:
        """The subject that it shares with the other callers of the same origin."""
        return identify_slow_callee(self.path[-1])


def show_path(path: Sequence[str], address: str, is_own: Callable[[str], bool]) -> list[str]:
    """Return a `Dependency.path` as the victim's team sees it: up to the `address` of the first foreign callee."""
    for position, name in enumerate(path):
        if "/" not in name or not is_own(name):
            return [*path[:position], address or UNKNOWN_BACKEND]
    return list(path)


class SlowRollout(_Finding, frozen=True, kw_only=True, tag=Cause.ROLLOUT.value):
    """A workload that a rollout made slower. The slowdown is that of the last of its slow `revisions`."""

    revisions: list[SlowRevision] = []

    @property
    def periods(self) -> list[tuple[datetime, datetime]]:
        """The times for which the revisions are blamed."""
        return [(each.start, each.end) for each in self.revisions]


class NodeFinding(_Finding, frozen=True, kw_only=True):
    """Harm on one node for which no single neighbour is to blame.

    The slowdown is the mean of all victims of the node in the `periods`.

    Attributes:
        node: The node's name.
        periods: Start and end of each time in which the victim was harmed on it.
        detail: What is different about the node, as a phrase.
        suspects: The workloads that may have a part in it, if incidents name any.
    """

    node: str
    periods: list[tuple[datetime, datetime]] = []
    detail: str = ""
    suspects: list[str] = []

    @property
    def subject(self) -> Subject:
        """What identifies this finding."""
        return identify_node_finding(self.cause, self.victim, self.node, self.resource, self.origin)


class SlowNode(NodeFinding, frozen=True, kw_only=True, tag=Cause.SLOW_NODE.value):
    """A node on which workloads are slow although its pods do not fill it.

    Attributes:
        steal: The share of the CPU time that the hypervisor took in its worst incident, if that was the reason.
    """

    steal: float | None = None


class WorkOutsidePods(NodeFinding, frozen=True, kw_only=True, tag=Cause.OUTSIDE_PODS.value):
    """A node that something other than its pods fills, such as a system service or an image pull."""


class UnknownCause(NodeFinding, frozen=True, kw_only=True, tag=Cause.UNKNOWN.value):
    """A node on which pods suffered for a reason that the data does not show. `detail` says what is missing."""


class LostNode(NodeFinding, frozen=True, kw_only=True, tag=Cause.LOST_NODE.value):
    """A node that stopped reporting while it ran pods, for a reason that its last samples do not show."""


class OvercommittedNode(NodeFinding, frozen=True, kw_only=True, tag=Cause.OVERCOMMITTED_NODE.value):
    """A node that many pods fill together.

    Attributes:
        underrequested: The workloads that exceeded their CPU requests most.
        crowd: Those that filled it in its worst incident, if only incidents show it.
    """

    underrequested: list[str] = []
    crowd: list[IncidentConsumer] = []

    @property
    def is_joint_start(self) -> bool:
        """Whether it was filled only briefly, by workloads that started together."""
        is_brief = all(end - start < LASTING for start, end in self.periods)
        return is_brief and bool(self.crowd) and all(member.is_new for member in self.crowd)


class SlowReplica(NodeFinding, frozen=True, kw_only=True, tag=Cause.SLOW_REPLICA.value):
    """A replica that is always slower than the others."""


#: A slowdown that a workload causes itself.
OwnCause = CpuLimit | OwnLoad
#: A slowdown for which no neighbour is to blame.
OtherCause = (
    OwnCause
    | Queue
    | ColdStarts
    | OwnWork
    | OwnMemory
    | MemoryLimit
    | StorageLimit
    | OwnUsage
    | Preemption
    | Crash
    | FailedProbe
    | UnexplainedExit
    | LostNode
    | SlowRollout
    | Unexplained
    | Dependency
    | Crowding
    | SlowNode
    | OvercommittedNode
    | SlowReplica
    | WorkOutsidePods
    | UnknownCause
)
#: One reason why a workload is slow.
Finding = NoisyNeighbour | OtherCause
#: The record of each listed cause.
RECORDS: Final = {Cause(record.__struct_config__.tag): record for record in get_args(Finding)}


class Neighbours(msgspec.Struct, frozen=True):
    """The neighbours of a victim that are not findings and have the same verdict for the same reason.

    `explanation` is the meaning of `reason`.
    """

    victim: str
    verdict: Verdict
    reason: Reason
    explanation: str
    workloads: list[str]


class NotAssessed(msgspec.Struct, frozen=True):
    """A workload that could not be assessed as a victim. It can still be named as an aggressor.

    `candidates` are timers that it exposes, but that were not recognised as the latency of its requests.
    """

    workload: str
    reason: str
    explanation: str
    candidates: list[str] = []


class Coverage(msgspec.Struct, frozen=True):
    """How much of a cluster was assessed.

    Attributes:
        services: Number of workloads that have a latency metric or keep running.
        assessed_services: Number of those that were assessed by their latency.
        request_share: Their share of the requests that any metric counted, or None if there were none.
        next_step: What would raise the number of assessed services most, or "". If nothing was found in a history
            that is too short, it says that first.
    """

    services: int
    assessed_services: int
    request_share: float | None
    next_step: str


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a model says about one cluster.

    Attributes:
        since: Start of the reported period, or None without data.
        until: End of that period.
        is_past: Whether the states are those at the end of a past period, and not the present ones.
        plan_as_of: The end of the data behind the plan, if that may not be the present.
        workloads: Number of workloads and functions.
        assessed: Number of those that were assessed as victims.
        coverage: The same for services and requests. Only a scan has it.
        problems: Each cause with all its victims, in the order of the first screen.
        risks: The workloads that use far more memory than they request, the largest excess first.
        alerts: What the service has alerted on, including the alerts that have ended. A scan has none.
        plan: What to do, in the order of the problems.
        team_plans: By harmed namespace, the plan that changes and names only its own workloads. A scan has none.
        chosen_fixes: The fixes of `plan` and of `team_plans`, for the service's memory. No report has any.
        changes: The changes to victims and culprits, and the added nodes. The service keeps them in its memory.
        settings: The last known settings of those workloads, which it keeps there too.
        baseline: The answer to ``scan --baseline``.
        findings: The noisy neighbours, the most harmful in the period first. It includes fixed and quiet ones.
        gaps: The times of an hour or more in the period that have no data.
        lost_time: The request time that sharing nodes costs, if any is known.
        waiting: The waiting that it causes. This overlaps with `lost_time`, so the two must not be added.
        other_causes: Slowdowns that are no neighbour's fault: those of nodes by their cost, then the largest first.
        incidents: Each occurrence of harm on one node in the period, in time order.
        cpu_usage: Usage, request and limit of the workloads that are involved in any of these.
        latencies: The latency of each service, with which ``scan --baseline`` compares.
        neighbours: The verdicts on all other pairs that shared a node.
        not_assessed: The workloads that could not be assessed, services first.
        latency_metrics: The metric that was used for each workload.
        inventory: What the series in Prometheus cannot show, or None if the data has another source.
        notes: Missing data and limitations, in sentences.
        breakdown: The answer to ``--workload``.
        workload: The workload that ``--workload`` names, or "".
        source: The Prometheus server that a scan read, without credentials.
        nodes: The nodes at the end of the period, if they are known.
        acceptances: The ID with which each noisy neighbour or kind of incident can be accepted, and until when it is.
        accepted_annotations: The annotation of each victim that has one.
    """

    since: datetime | None = None
    until: datetime | None = None
    is_past: bool = False
    plan_as_of: datetime | None = None
    workloads: int = 0
    assessed: int = 0
    coverage: Coverage | None = None
    problems: list[Problem] = []
    risks: list[Risk] = []
    alerts: list[Alert] = []
    plan: list[Action] = []
    team_plans: dict[str, list[Action]] = {}
    chosen_fixes: list[ChosenFix] = []
    changes: list[KnownChange] = []
    settings: dict[str, dict[str, Value]] = {}
    baseline: BaselineCheck | None = None
    findings: list[NoisyNeighbour] = []
    gaps: list[tuple[datetime, datetime]] = []
    lost_time: Account | None = None
    waiting: Account | None = None
    other_causes: list[OtherCause] = []
    incidents: list[Incident] = []
    cpu_usage: list[CpuUsage] = []
    latencies: dict[str, Latency] = {}
    neighbours: list[Neighbours] = []
    not_assessed: list[NotAssessed] = []
    latency_metrics: dict[str, str] = {}
    inventory: Inventory | None = None
    notes: list[str] = []
    breakdown: Breakdown | None = None
    workload: str = ""
    source: str = ""
    nodes: list[str] = []
    acceptances: list[Acceptance] = []
    accepted_annotations: dict[str, AcceptedAnnotation] = {}

    @property
    def days(self) -> float:
        """The length of the period, which converts a loss per day to its total."""
        if self.since is None or self.until is None:
            return 1.0
        return max((self.until - self.since).total_seconds(), 1.0) / 86_400

    @property
    def all_causes(self) -> list[Finding]:
        """The noisy neighbours, followed by the other causes."""
        return [*self.findings, *self.other_causes]

    @property
    def supported(self) -> list[NoisyNeighbour]:
        """The noisy neighbours that are not withdrawn."""
        return [finding for finding in self.findings if not finding.is_withdrawn]

    @property
    def slowdowns(self) -> list[NoisyNeighbour]:
        """The noisy neighbours for which a model has estimated a slowdown."""
        return [finding for finding in self.findings if finding.slowdown is not None]

    @property
    def current(self) -> list[NoisyNeighbour]:
        """The noisy neighbours that did harm in the period or are open."""
        return [finding for finding in self.findings if finding.is_current]

    @property
    def background(self) -> list[Finding]:
        """The findings that belong to no problem."""
        listed = {problem.id for problem in self.problems}
        return [finding for finding in self.all_causes if finding.problem_id not in listed]

    def with_causes(self, causes: Sequence[Finding]) -> Findings:
        """Return a copy whose `all_causes` are the given ones."""
        pairs = [cause for cause in causes if isinstance(cause, NoisyNeighbour)]
        others = [cause for cause in causes if not isinstance(cause, NoisyNeighbour)]
        return msgspec.structs.replace(self, findings=pairs, other_causes=others)

    def count_pairs(self, verdict: str) -> int:
        """Return the number of pairs that have a verdict of `Neighbours`."""
        return sum(len(group.workloads) for group in self.neighbours if group.verdict == verdict)


def is_unfelt_restart(finding: Finding) -> bool:
    """Return whether a finding is the repeated failure of a workload that serves no measured request."""
    return isinstance(finding, Restarts) and not finding.serves_requests
