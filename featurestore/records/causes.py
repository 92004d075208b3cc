"""The table of causes, which the incidents and the models share.

The rules for incidents and the models name a `Cause`. Its row in `CAUSES` decides whether it is listed, which of its
findings are one problem, whether that alerts, and how it is worded.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import Final


class Cause(StrEnum):
    """Why a workload was slow or failed. `featurestore.records.findings` has a record for each listed cause."""

    NEIGHBOUR = auto()
    SLOW_NODE = auto()
    OVERCOMMITTED_NODE = auto()
    SLOW_REPLICA = auto()
    CPU_LIMIT = auto()
    OWN_LOAD = auto()
    ROLLOUT = auto()
    OUTSIDE_PODS = auto()
    OWN_MEMORY = auto()
    MEMORY_LIMIT = auto()
    UNKNOWN = auto()
    #: The load of all pods together, on any node.
    CROWDING = auto()
    #: A service was slow or failed requests, and no other cause explains most of that.
    UNEXPLAINED = auto()
    #: A service waited for a workload or a backend that it calls.
    DEPENDENCY = auto()
    #: A pod was evicted at its own limit of ephemeral storage, or at the size limit of a volume.
    STORAGE_LIMIT = auto()
    #: A pod ended because it had used up a resource of its node, which hurt nobody else.
    OWN_USAGE = auto()
    #: The scheduler or the kubelet ended a service's pod for one with a higher priority.
    PREEMPTION = auto()
    #: A service's program ended itself with an error.
    CRASH = auto()
    #: The kubelet restarted a service after failed liveness probes, while its node lacked nothing.
    FAILED_PROBE = auto()
    #: A service exited, and nothing links that to a shortage or to other workloads.
    UNEXPLAINED_EXIT = auto()
    LOST_NODE = auto()
    #: A run of batch work failed, or a workload suffered from its own usage in a way that another cause lists.
    OWN_FAILURE = auto()
    #: Kubernetes ended a pod as it was meant to, as in a drain.
    REMOVAL = auto()
    #: Like `UNEXPLAINED_EXIT`, for batch work.
    LONE_EXIT = auto()
    #: Runs waited longer for a free slot or pod.
    QUEUE = auto()
    COLD_STARTS = auto()
    #: Each request needed more CPU time, and neither the node nor a rollout explains that.
    OWN_WORK = auto()


class Crowd(StrEnum):
    """The ``origin`` of a function's crowding. That of a service is empty."""

    NEIGHBOURS = "many neighbours"
    FULL_NODES = "full nodes"


class IncidentCause(StrEnum):
    """The party that is responsible for an incident."""

    NEIGHBOUR = auto()
    #: The victim's own limit, crash or usage, or a removal such as a drain.
    OWN = auto()
    #: Less capacity, or work outside pods.
    NODE = auto()
    #: Many workloads grew together.
    CROWDING = auto()
    UNKNOWN = auto()


class Scope(Enum):
    """The attribute that the findings of one problem share, besides their cause."""

    #: The workload that took a kind of resource.
    CULPRIT = auto()
    VICTIM = auto()
    #: Nothing but the cause.
    CAUSE = auto()
    #: The resource that any number of nodes lacked, and the source that took it, if that has a stable name.
    RESOURCE = auto()
    #: The node, or the node type, on which replicas are slow.
    PLACE = auto()
    #: The times at which services are slow on all nodes.
    TIME = auto()
    #: The workload or backend in which the delay began. If its cause is known, the callers join that problem.
    ORIGIN = auto()


@dataclass(frozen=True, slots=True)
class CauseRow:
    """The properties of a cause.

    Attributes:
        name: Its name in a sentence.
        party: The ``cause`` of its incidents in JSON, or None if only the models find it.
        scope: Which findings are one problem, or None if the cause is not listed.
        alerts: Whether its harm may raise an alert.
        sentence: The title of a problem without its figures. `diagnosis.problems.titles` fills it in.
        is_internal: Whether it lies within the service or behind it. It then needs more harm to be listed.
        min_exits: The number of a workload's exits from which it is listed. Fewer may be an accident.
        exemption: Why it is no problem, if it has no `scope`.
    """

    name: str
    party: IncidentCause | None = None
    scope: Scope | None = None
    alerts: bool = False
    sentence: str = "{victims} {were} {harmed} by {cause}"
    is_internal: bool = False
    min_exits: int = 0
    exemption: str = ""

    @property
    def is_listed(self) -> bool:
        """Whether it has findings and problems."""
        return self.scope is not None


_ON_NODES: Final = "{victims} {were} {harmed} on {nodes} by {cause}"
_AT_LIMIT: Final = "{victims} reached {cause}"

CAUSES: Final[Mapping[Cause, CauseRow]] = {
    Cause.NEIGHBOUR: CauseRow(
        "a neighbour", IncidentCause.NEIGHBOUR, Scope.CULPRIT, alerts=True, sentence="{cause} {harmed} {victims}"
    ),
    Cause.SLOW_NODE: CauseRow("a slow node", IncidentCause.NODE, Scope.RESOURCE, alerts=True, sentence=_ON_NODES),
    Cause.OVERCOMMITTED_NODE: CauseRow(
        "an overcommitted node", IncidentCause.CROWDING, Scope.RESOURCE, alerts=True, sentence=_ON_NODES
    ),
    Cause.CROWDING: CauseRow("a busy cluster", scope=Scope.RESOURCE, alerts=True),
    Cause.OUTSIDE_PODS: CauseRow(
        "work outside pods",
        IncidentCause.NODE,
        Scope.RESOURCE,
        alerts=True,
        sentence="{victims} {were} {harmed} by {cause}, which took the {resource} of {nodes}",
    ),
    Cause.UNKNOWN: CauseRow(
        "an unknown cause",
        IncidentCause.UNKNOWN,
        Scope.RESOURCE,
        alerts=True,
        sentence="{victims} {were} {harmed} {circumstances}, and the cause is unknown",
    ),
    Cause.OWN_FAILURE: CauseRow(
        "its own failure",
        IncidentCause.OWN,
        exemption="A failed run is a result of its Job. A workload's delay by its own usage is listed as its own"
        " load, and a culprit's own exit has the fix of the problem that it caused.",
    ),
    Cause.OWN_MEMORY: CauseRow(
        "its own memory usage",
        IncidentCause.OWN,
        Scope.CULPRIT,
        sentence="{victims} outgrew its memory request until its node was full",
    ),
    Cause.MEMORY_LIMIT: CauseRow(
        "its own memory limit", IncidentCause.OWN, Scope.VICTIM, sentence=_AT_LIMIT, min_exits=2
    ),
    Cause.STORAGE_LIMIT: CauseRow("its own storage limit", IncidentCause.OWN, Scope.VICTIM, sentence=_AT_LIMIT),
    Cause.OWN_USAGE: CauseRow(
        "its own usage", IncidentCause.OWN, Scope.VICTIM, sentence="{victims} used up the {resource} of its own node"
    ),
    Cause.PREEMPTION: CauseRow(
        "a preemption",
        IncidentCause.OWN,
        Scope.CAUSE,
        sentence="{victims} {were} preempted by pods of a higher priority",
    ),
    Cause.CRASH: CauseRow(
        "its own crash", IncidentCause.OWN, Scope.VICTIM, sentence="{victims} crashed", min_exits=3
    ),
    Cause.FAILED_PROBE: CauseRow(
        "failed liveness probes",
        IncidentCause.UNKNOWN,
        Scope.VICTIM,
        sentence="{victims} failed its liveness probe",
        min_exits=3,
    ),
    Cause.UNEXPLAINED_EXIT: CauseRow(
        "an unknown cause",
        IncidentCause.UNKNOWN,
        Scope.VICTIM,
        sentence="{victims} exited for an unknown reason",
        min_exits=3,
    ),
    Cause.LOST_NODE: CauseRow(
        "the loss of the node",
        IncidentCause.NODE,
        Scope.CAUSE,
        sentence="{victims} lost pods when {nodes} stopped reporting",
    ),
    Cause.REMOVAL: CauseRow(
        "a removal by Kubernetes",
        IncidentCause.OWN,
        exemption="Somebody asked for it, or the pod was meant to give way. Requests that fail then are listed.",
    ),
    Cause.LONE_EXIT: CauseRow(
        "an unknown cause", IncidentCause.UNKNOWN, exemption="A Job repeats a run that ends, or reports its failure."
    ),
    Cause.SLOW_REPLICA: CauseRow(
        "a slow replica", scope=Scope.PLACE, sentence="{victims} {were} slower on {nodes}{origin} than elsewhere"
    ),
    Cause.CPU_LIMIT: CauseRow("its own CPU limit", scope=Scope.VICTIM),
    Cause.OWN_LOAD: CauseRow("its own load", scope=Scope.VICTIM, is_internal=True),
    Cause.QUEUE: CauseRow(
        "a lack of free slots or pods",
        scope=Scope.VICTIM,
        sentence="Runs of {victims} waited to start",
        is_internal=True,
    ),
    Cause.COLD_STARTS: CauseRow("cold starts", scope=Scope.VICTIM, is_internal=True),
    Cause.OWN_WORK: CauseRow(
        "more CPU time", scope=Scope.VICTIM, sentence="{victims} needed {cause} for each request"
    ),
    Cause.UNEXPLAINED: CauseRow("an unknown reason", scope=Scope.TIME, sentence="{victims} {were} slow for {cause}"),
    Cause.ROLLOUT: CauseRow(
        "a rollout", scope=Scope.VICTIM, sentence="{victims} {were} slower since {cause}", is_internal=True
    ),
    Cause.DEPENDENCY: CauseRow("a slow dependency", scope=Scope.ORIGIN, is_internal=True),
}

#: The causes of one workload's exits that have neither a culprit nor any sign of a fault of the node.
LONE_EXITS: Final = (Cause.FAILED_PROBE, Cause.UNEXPLAINED_EXIT, Cause.LONE_EXIT)


def find_general_cause(party: IncidentCause) -> Cause:
    """Return the first cause of a party, which applies to an incident that names no other."""
    return next(cause for cause, row in CAUSES.items() if row.party is party)
