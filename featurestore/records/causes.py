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
    #: A pod crashed, or reached its own limit of storage.
    OWN_FAILURE = auto()
    #: Kubernetes ended a pod that had not failed, as in a drain or a preemption.
    REMOVAL = auto()
    #: One workload exited, and nothing links that to a shortage or to other workloads.
    LONE_EXIT = auto()
    LOST_NODE = auto()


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
    """

    name: str
    party: IncidentCause | None = None
    scope: Scope | None = None
    alerts: bool = False
    sentence: str = "{victims} {were} {harmed} by {cause}"
    is_internal: bool = False

    @property
    def is_listed(self) -> bool:
        """Whether it has findings and problems."""
        return self.scope is not None


_ON_NODES: Final = "{victims} {were} {harmed} by {cause} ({nodes})"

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
    Cause.OWN_FAILURE: CauseRow("its own failure", IncidentCause.OWN),
    Cause.OWN_MEMORY: CauseRow(
        "its own memory usage",
        IncidentCause.OWN,
        Scope.CULPRIT,
        sentence="{victims} outgrew its memory request until its node was full",
    ),
    Cause.MEMORY_LIMIT: CauseRow(
        "its own memory limit", IncidentCause.OWN, Scope.VICTIM, sentence="{victims} reached {cause}"
    ),
    Cause.REMOVAL: CauseRow("a removal by Kubernetes", IncidentCause.OWN),
    Cause.LONE_EXIT: CauseRow("an unknown cause", IncidentCause.UNKNOWN),
    Cause.LOST_NODE: CauseRow("the loss of the node", IncidentCause.NODE),
    Cause.SLOW_REPLICA: CauseRow(
        "a slow replica", scope=Scope.PLACE, sentence="{victims} {were} slower on {nodes}{origin} than elsewhere"
    ),
    Cause.CPU_LIMIT: CauseRow("its own CPU limit", scope=Scope.VICTIM),
    Cause.OWN_LOAD: CauseRow("its own load", scope=Scope.VICTIM, is_internal=True),
    Cause.UNEXPLAINED: CauseRow("an unknown reason", scope=Scope.TIME, sentence="{victims} {were} slow for {cause}"),
    Cause.ROLLOUT: CauseRow(
        "a rollout", scope=Scope.VICTIM, sentence="{victims} {were} slower since {cause}", is_internal=True
    ),
    Cause.DEPENDENCY: CauseRow("a slow dependency", scope=Scope.ORIGIN, is_internal=True),
}


def find_general_cause(party: IncidentCause) -> Cause:
    """Return the first cause of a party, which applies to an incident that names no other."""
    return next(cause for cause, row in CAUSES.items() if row.party is party)
