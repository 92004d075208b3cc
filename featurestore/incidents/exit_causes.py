"""Decides the cause of an exit that belongs to no shortage's incident.

As in `blame`, each rule needs its own evidence. An exit is not a pod's own merely because nothing else explains it.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from featurestore.incidents.exits import STOP_CODES, Casualty, ExitKind
from featurestore.records.incidents import IncidentCause, SharedResource
from pipeline.formats import format_bytes
from pipeline.node_timeline import SIGKILL_CODE


@dataclass(frozen=True, slots=True, kw_only=True)
class ExitEvidence:
    """What is known about one exit.

    Attributes:
        casualty: The exit.
        shortage: What its node was short of then, if anything.
        companions: The number of other workloads that began to fail then, on any node.
        is_joint: Whether those are enough to be a problem.
        was_at_limit: Whether the container was seen at its memory limit.
        had_memory_left: Whether the node's memory was measured, and was not full.
        has_conditions: Whether the node's conditions are known.
    """

    casualty: Casualty
    shortage: SharedResource | None
    companions: int
    is_joint: bool
    was_at_limit: bool
    had_memory_left: bool
    has_conditions: bool


class ExitCause(NamedTuple):
    """The fields of an `Incident` that explain an exit."""

    cause: IncidentCause
    reason: str
    resource: SharedResource | None = None
    is_lone_exit: bool = False


_REMOVALS: Final = {
    ExitKind.PREEMPTION: "It was preempted for a pod with a higher priority.",
    ExitKind.DRAIN: "The Eviction API removed it, as in a drain.",
    ExitKind.OTHER_STOP: "Kubernetes stopped it for another reason, such as a taint or a node's shutdown.",
}


def _blame_removal(evidence: ExitEvidence) -> ExitCause | None:
    """The API says that Kubernetes ended a pod that had not failed."""
    reason = _REMOVALS.get(evidence.casualty.kind)
    return ExitCause(IncidentCause.OWN, reason) if reason else None


def _blame_memory_limit(evidence: ExitEvidence) -> ExitCause | None:
    """The kernel killed a container that has a limit, and it was at that limit or the node had memory left."""
    casualty = evidence.casualty
    if casualty.kind is ExitKind.CHILD_KILL:
        reason = "It reached its own memory limit, which probably killed a process in it."
        return ExitCause(IncidentCause.OWN, reason, SharedResource.MEMORY)
    if casualty.kind is not ExitKind.KILL or not np.isfinite(casualty.memory_limit):
        return None
    if not evidence.was_at_limit and not evidence.had_memory_left:
        return None
    reason = f"It probably reached its own limit of {format_bytes(casualty.memory_limit)}."
    return ExitCause(IncidentCause.OWN, reason, SharedResource.MEMORY)


def _blame_storage_limit(evidence: ExitEvidence) -> ExitCause | None:
    """The kubelet names a storage limit, or evicted the pod while the node had no pressure."""
    casualty = evidence.casualty
    if casualty.kind is ExitKind.STORAGE_LIMIT and casualty.volume:
        reason = f"Its emptyDir {casualty.volume} exceeded its sizeLimit."
    elif casualty.kind is ExitKind.STORAGE_LIMIT:
        reason = "It exceeded its own limit of ephemeral storage."
    elif casualty.kind is ExitKind.UNEXPLAINED_EVICTION and evidence.has_conditions:
        reason = "The node had no pressure, so it exceeded its own storage limit."
    else:
        return None
    return ExitCause(IncidentCause.OWN, reason, SharedResource.DISK_SPACE)


def _blame_own_crash(evidence: ExitEvidence) -> ExitCause | None:
    """A program ended itself with an error, while its node lacked nothing and no other workload failed."""
    casualty = evidence.casualty
    if casualty.kind not in (ExitKind.CRASH, ExitKind.FAILED_RUN, ExitKind.FAILED_PROBE):
        return None
    if casualty.code is None or casualty.code in STOP_CODES or evidence.shortage or evidence.companions:
        return None
    return ExitCause(IncidentCause.OWN, f"It crashed with exit code {casualty.code}.")


def _blame_lost_node(evidence: ExitEvidence) -> ExitCause | None:
    """The node stopped reporting."""
    if evidence.casualty.kind is not ExitKind.LOST_NODE:
        return None
    return ExitCause(IncidentCause.NODE, "The node stopped reporting, and its last samples do not show why.")


#: The first rule that returns a result applies. ``docs/explanation/incidents.md`` has an example for each.
RULES: Final[dict[str, Callable[[ExitEvidence], ExitCause | None]]] = {
    "removal": _blame_removal,
    "memory limit": _blame_memory_limit,
    "storage limit": _blame_storage_limit,
    "own crash": _blame_own_crash,
    "lost node": _blame_lost_node,
}


def decide_exit_cause(evidence: ExitEvidence) -> ExitCause:
    """Apply the first of `RULES` that has its evidence, or else say why the cause is unknown."""
    for rule in RULES.values():
        if cause := rule(evidence):
            return cause
    return _describe_unknown(evidence)


def _describe_unknown(evidence: ExitEvidence) -> ExitCause:
    unknown = IncidentCause.UNKNOWN
    casualty = evidence.casualty
    unread = "It keeps failing, or the usage at that time was not read."
    match casualty.kind:
        case ExitKind.KILL if np.isnan(casualty.memory_limit):
            reason = "It was killed for memory, but no source gives its limit."
            return ExitCause(unknown, reason, SharedResource.MEMORY, is_lone_exit=True)
        case ExitKind.KILL if np.isfinite(casualty.memory_limit):
            reason = "It was killed, and no sample shows it at its own limit, or the node with memory left."
            return ExitCause(unknown, reason, SharedResource.MEMORY, is_lone_exit=True)
        case ExitKind.KILL | ExitKind.MEMORY_EVICTION:
            return ExitCause(unknown, unread, SharedResource.MEMORY)
        case ExitKind.SPACE_EVICTION:
            return ExitCause(unknown, unread, SharedResource.DISK_SPACE)
        case ExitKind.OTHER_EVICTION:
            return ExitCause(unknown, "The node ran out of inodes or process IDs, but no series shows who took them.")
    reason = _describe_status(casualty)
    if evidence.companions:
        others = "Another workload" if evidence.companions == 1 else f"{evidence.companions} other workloads"
        reason += f" {others} exited at the same time."
    if evidence.shortage:
        reason += f" The node was short of {evidence.shortage.label}, but nothing shows that this pod lacked any."
    return ExitCause(unknown, reason, is_lone_exit=not evidence.is_joint)


def _describe_status(casualty: Casualty) -> str:
    if casualty.kind is ExitKind.UNEXPLAINED_EVICTION:
        return "Neither kubelet_evictions nor kube_node_status_condition says why it was evicted."
    if casualty.kind is ExitKind.UNCOUNTED_KILL:
        return "Its status says OOMKilled, but the node counted no kill."
    if casualty.code is None:
        return "No source gives its exit code."
    if casualty.kind is ExitKind.FAILED_PROBE:
        return f"Its exit code was {casualty.code}, as after failed probes."
    if casualty.code == SIGKILL_CODE:
        return "Its exit code was 137, as after a kill, but no source says why. Check the node's kernel log."
    return f"Its exit code was {casualty.code}."
