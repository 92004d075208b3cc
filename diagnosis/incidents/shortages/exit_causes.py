"""Decides the cause of every exit: the pod itself, Kubernetes, or a resource that its node lacked.

An exit for lack of a resource becomes a part of that shortage, whose cause `blame` decides. A pod that a shortage
made fail its probes is a victim by its symptoms (`victims`), and its restart follows from those.

As in `blame`, each rule needs its own evidence. An exit is not a pod's own merely because nothing else explains it.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final, NamedTuple

import numpy as np

from diagnosis.incidents.lifecycle.exits import EXHAUSTED, SKEW_S, STOP_CODES, Casualty, ExitKind
from diagnosis.incidents.lifecycle.joint_failures import count_companions, is_joint_failure
from diagnosis.incidents.shortages import memory
from diagnosis.incidents.shortages.detection import Shortage, is_space_full, mark_casualties
from diagnosis.incidents.shortages.memory import FULL, NEARLY_FULL, MemoryEvidence
from diagnosis.incidents.steps import highest
from featurestore.records.causes import Cause
from featurestore.records.incidents import SharedResource
from pipeline.formats import format_bytes
from pipeline.monitoring.counted_resources import COUNTED_RESOURCES
from pipeline.node_timeline import SIGKILL_CODE, NodeSeries, NodeTimeline, PodSeries
from pipeline.objects.workloads import is_batch


@dataclass(frozen=True, slots=True, kw_only=True)
class ExitEvidence:
    """What is known about one exit.

    Attributes:
        casualty: The exit.
        shortage: What its node was short of then, if anything.
        companions: The number of other workloads that began to fail then, on any node.
        is_joint: Whether those are enough to be a problem.
        memory: What the memory of the pod and of the node says.
        continues_own_loop: Whether the pod had just been killed, while its node had plenty of memory.
        continues_doubtful_loop: Whether it had just been killed, perhaps at its own limit.
        exhausted: The resource that the pod lacked then, if its lack ends processes.
        is_space_full: Whether a file system was full enough for an eviction.
        has_conditions: Whether the node's conditions are known.
        is_batch: Whether the pod is a run of batch work, which is expected to fail or to give way at times.
        is_placeholder: Whether the pod only holds room for others, and runs no real program.
    """

    casualty: Casualty
    shortage: SharedResource | None
    companions: int
    is_joint: bool
    memory: MemoryEvidence
    continues_own_loop: bool
    continues_doubtful_loop: bool
    exhausted: SharedResource | None
    is_space_full: bool
    has_conditions: bool
    is_batch: bool
    is_placeholder: bool


class Link(Enum):
    """Whether an exit was due to its node's lack of a resource."""

    CERTAIN = auto()
    POSSIBLE = auto()
    NONE = auto()


class ExitCause(NamedTuple):
    """The decision on an exit. With a `link`, the cause and the reason apply only if no culprit can be sought."""

    cause: Cause
    reason: str
    resource: SharedResource | None = None
    link: Link = Link.NONE
    origin: str = ""


_UNREAD: Final = "It keeps failing, or the usage at that time was not read."
#: A pause container holds less than a tenth of this.
_MAX_PLACEHOLDER_BYTES: Final = 4 * 2**20

_REMOVALS: Final = {
    ExitKind.PREEMPTION: "It was preempted for a pod with a higher priority.",
    ExitKind.DRAIN: "The Eviction API removed it, as in a drain.",
    ExitKind.OTHER_STOP: "Kubernetes stopped it for another reason, such as a taint or a node's shutdown.",
}


def _blame_removal(evidence: ExitEvidence) -> ExitCause | None:
    """The API says that Kubernetes ended a pod that had not failed."""
    reason = _REMOVALS.get(evidence.casualty.kind)
    if reason is None:
        return None
    is_meant_to_give_way = evidence.is_batch or evidence.is_placeholder
    is_harm = evidence.casualty.kind is ExitKind.PREEMPTION and not is_meant_to_give_way
    return ExitCause(Cause.PREEMPTION if is_harm else Cause.REMOVAL, reason)


def _blame_lack_of_memory(evidence: ExitEvidence) -> ExitCause | None:
    """The kubelet, the node's memory or the other pods show that the node ran out."""
    casualty = evidence.casualty
    seen = evidence.memory
    is_nearly_full = seen.fullness >= NEARLY_FULL
    may_be_own_limit = casualty.kind is ExitKind.KILL and not seen.was_below_limit
    is_eviction = casualty.kind is ExitKind.MEMORY_EVICTION
    signs = {
        "the kubelet says so, but the samples miss most of it": (
            is_eviction and seen.fullness < 1 / 2,
            Link.POSSIBLE,
        ),
        "the kubelet says so": (is_eviction, Link.CERTAIN),
        "seen at its own limit": (seen.is_at_limit, Link.NONE),
        "already being killed while memory was left": (evidence.continues_own_loop and may_be_own_limit, Link.NONE),
        "the shortage had ended": (seen.follows_release and may_be_own_limit, Link.NONE),
        "others lacked memory too": (seen.has_witness, Link.CERTAIN),
        "already being killed": (
            evidence.continues_doubtful_loop and may_be_own_limit and seen.fullness >= FULL,
            Link.POSSIBLE,
        ),
        "about to be exhausted": (is_nearly_full and seen.next_held_share >= EXHAUSTED, Link.CERTAIN),
        "known to reach its limit, and memory was left": (seen.has_been_at_limit, Link.NONE),
        "only its exit code says so": (seen.was_below_limit and casualty.is_disputed, Link.POSSIBLE),
        "below its limit on a nearly full node": (seen.was_below_limit and is_nearly_full, Link.CERTAIN),
        "a spike that no sample shows": (seen.was_below_limit, Link.POSSIBLE),
        "a full node or its own spike": (seen.fullness >= FULL, Link.POSSIBLE),
        "too early to tell": (seen.is_fresh and (seen.reports_peak or is_nearly_full), Link.POSSIBLE),
        "the node had memory left": (True, Link.NONE),
    }
    link = next(link for applies, link in signs.values() if applies)
    return None if link is Link.NONE else ExitCause(Cause.UNKNOWN, _UNREAD, SharedResource.MEMORY, link)


def _blame_lack_of_space(evidence: ExitEvidence) -> ExitCause | None:
    """The kubelet evicted the pod for disk space, or for no known reason while a file system was full."""
    kind = evidence.casualty.kind
    if kind is ExitKind.SPACE_EVICTION:
        return ExitCause(Cause.UNKNOWN, _UNREAD, SharedResource.DISK_SPACE, Link.CERTAIN)
    if kind is ExitKind.UNEXPLAINED_EVICTION and evidence.is_space_full:
        return ExitCause(Cause.UNKNOWN, _UNREAD, SharedResource.DISK_SPACE, Link.POSSIBLE)
    return None


def _blame_exhausted_resource(evidence: ExitEvidence) -> ExitCause | None:
    """The pod crashed or was evicted while a resource such as process IDs was used up."""
    kinds = (ExitKind.CRASH, ExitKind.OTHER_EVICTION, ExitKind.UNEXPLAINED_EVICTION)
    if evidence.exhausted is None or evidence.casualty.kind not in kinds:
        return None
    reason = f"{_describe_status(evidence.casualty)} The node was short of {evidence.exhausted.label}."
    return ExitCause(_name_lone_exit(evidence), reason, evidence.exhausted, Link.CERTAIN)


def _blame_memory_limit(evidence: ExitEvidence) -> ExitCause | None:
    """The kernel killed a container that has a limit, and it was at that limit or the node had memory left."""
    casualty = evidence.casualty
    if casualty.kind is ExitKind.CHILD_KILL:
        reason = "It reached its own memory limit, which probably killed a process in it."
        return ExitCause(Cause.MEMORY_LIMIT, reason, SharedResource.MEMORY)
    if casualty.kind is not ExitKind.KILL or not np.isfinite(casualty.memory_limit):
        return None
    seen = evidence.memory
    had_memory_left = 0 < seen.held_share < FULL
    if not (seen.is_at_limit or seen.has_been_at_limit or had_memory_left):
        return None
    reason = f"It probably reached its own limit of {format_bytes(casualty.memory_limit)}."
    return ExitCause(Cause.MEMORY_LIMIT, reason, SharedResource.MEMORY)


def _blame_storage_limit(evidence: ExitEvidence) -> ExitCause | None:
    """The kubelet names a storage limit."""
    casualty = evidence.casualty
    if casualty.kind is not ExitKind.STORAGE_LIMIT:
        return None
    if not casualty.volume:
        reason = "It exceeded its own limit of ephemeral storage."
        return ExitCause(Cause.STORAGE_LIMIT, reason, SharedResource.DISK_SPACE)
    reason = f"Its emptyDir {casualty.volume} exceeded its sizeLimit."
    origin = f"the size limit of its emptyDir {casualty.volume}"
    return ExitCause(Cause.STORAGE_LIMIT, reason, SharedResource.DISK_SPACE, origin=origin)


def _blame_own_crash(evidence: ExitEvidence) -> ExitCause | None:
    """A program ended itself with an error, while its node lacked nothing and no other workload failed."""
    casualty = evidence.casualty
    if casualty.kind not in (ExitKind.CRASH, ExitKind.FAILED_RUN, ExitKind.FAILED_PROBE):
        return None
    if casualty.failed_liveness:  # Many programs answer the kubelet's signal with a code of their own.
        return None
    if casualty.code is None or casualty.code in STOP_CODES or evidence.shortage or evidence.companions:
        return None
    cause = Cause.OWN_FAILURE if evidence.is_batch or casualty.kind is ExitKind.FAILED_RUN else Cause.CRASH
    return ExitCause(cause, f"It crashed with exit code {casualty.code}.")


def _blame_lost_node(evidence: ExitEvidence) -> ExitCause | None:
    """The node stopped reporting."""
    if evidence.casualty.kind is not ExitKind.LOST_NODE:
        return None
    return ExitCause(Cause.LOST_NODE, "The node stopped reporting, and its last samples do not show why.")


#: The first rule that returns a result applies.
RULES: Final[dict[str, Callable[[ExitEvidence], ExitCause | None]]] = {
    "removal": _blame_removal,
    "lack of memory": _blame_lack_of_memory,
    "lack of disk space": _blame_lack_of_space,
    "exhausted resource": _blame_exhausted_resource,
    "memory limit": _blame_memory_limit,
    "storage limit": _blame_storage_limit,
    "own crash": _blame_own_crash,
    "lost node": _blame_lost_node,
}


def decide_exits(
    timeline: NodeTimeline, casualties: Sequence[Casualty], shortages: Mapping[SharedResource, Shortage]
) -> dict[Casualty, ExitCause]:
    """Apply the first of `RULES` that has its evidence to each of a node's exits, which must be in time order."""
    of_memory = memory.gather_evidence(timeline, casualties, shortages[SharedResource.MEMORY].exposed)
    own_kills: dict[int, float] = {}
    doubtful_kills: dict[int, float] = {}
    causes = {}
    for casualty in casualties:
        just_before = timeline.around(casualty.at, SKEW_S / 2, 0)
        evidence = ExitEvidence(
            casualty=casualty,
            shortage=find_shortage_before(timeline, shortages, casualty.at),
            companions=count_companions(timeline, casualty),
            is_joint=is_joint_failure(timeline, casualty),
            memory=of_memory.get(casualty, MemoryEvidence()),
            continues_own_loop=casualty.at - own_kills.get(casualty.row, -np.inf) <= memory.LOOP_S,
            continues_doubtful_loop=casualty.at - doubtful_kills.pop(casualty.row, -np.inf) <= memory.LOOP_S,
            exhausted=_find_exhausted(shortages, casualty.row, just_before),
            is_space_full=is_space_full(timeline, casualty.at),
            has_conditions=timeline.has(NodeSeries.READY),
            is_batch=is_batch(timeline.pods[casualty.row].workload),
            is_placeholder=bool(highest(timeline[PodSeries.WORKING_SET][casualty.row]) < _MAX_PLACEHOLDER_BYTES),
        )
        results = (rule(evidence) for rule in RULES.values())
        causes[casualty] = next(filter(None, results), None) or _describe_unknown(evidence)
        link = causes[casualty].link
        if casualty.kind is ExitKind.KILL and link is not Link.CERTAIN:
            doubtful_kills[casualty.row] = casualty.at
            if link is Link.NONE and (evidence.continues_own_loop or evidence.memory.fullness < NEARLY_FULL):
                own_kills[casualty.row] = casualty.at
    return causes


def add_exits(
    timeline: NodeTimeline, resource: SharedResource, shortage: Shortage, causes: Mapping[Casualty, ExitCause]
) -> Shortage:
    """Return a shortage with the exits that were linked to its resource."""
    linked = [each for each, cause in causes.items() if cause.resource is resource and cause.link is not Link.NONE]
    doubtful = [each for each in linked if causes[each].link is Link.POSSIBLE]
    return replace(
        shortage, steps=shortage.steps | mark_casualties(timeline, linked), casualties=linked, doubtful=doubtful
    )


def describe_consumers_exit(resource: SharedResource, *, has_taken_most: bool) -> ExitCause:
    """Explain the exit of a pod that is no victim of its shortage, because it had taken the resource itself."""
    shortage = f"The node ran short of {resource.label}"
    if has_taken_most:
        return ExitCause(Cause.OWN_FAILURE, f"{shortage}, and its own usage had grown most.", resource)
    return ExitCause(Cause.UNKNOWN, f"{shortage}, and its own usage was a part of that.", resource)


def find_shortage_before(
    timeline: NodeTimeline, shortages: Mapping[SharedResource, Shortage], at: float
) -> SharedResource | None:
    """Return what the node was short of just before a time."""
    steps = timeline.around(at, SKEW_S / 2, 0)
    return next((resource for resource, shortage in shortages.items() if shortage.steps[steps].any()), None)


def _find_exhausted(shortages: Mapping[SharedResource, Shortage], row: int, steps: slice) -> SharedResource | None:
    for name, resource in COUNTED_RESOURCES.items():
        exposed = shortages[SharedResource(name)].exposed
        # The first crash comes before the first sample that shows the shortage.
        if resource.ends_processes and exposed is not None and exposed[row, steps.start : steps.stop + 1].any():
            return SharedResource(name)
    return None


def _describe_unknown(evidence: ExitEvidence) -> ExitCause:
    casualty = evidence.casualty
    match casualty.kind:
        case ExitKind.KILL:
            reason = "It was killed, and no sample shows it at its own limit, or the node with memory left."
            if np.isnan(casualty.memory_limit):
                reason = "It was killed for memory, but no source gives its limit."
            # Unless the node was seen to have memory left, a neighbour may be the cause, so the kill is listed.
            seen = evidence.memory
            is_lone = evidence.continues_own_loop or seen.follows_release or 0 < seen.held_share < NEARLY_FULL
            return ExitCause(_name_lone_exit(evidence) if is_lone else Cause.UNKNOWN, reason, SharedResource.MEMORY)
        case ExitKind.UNEXPLAINED_EVICTION if evidence.has_conditions:
            reason = "The node reported no lack of memory or disk space. Check the pod's own storage limits."
            return ExitCause(_name_lone_exit(evidence), reason)
        case ExitKind.OTHER_EVICTION:
            return ExitCause(
                Cause.UNKNOWN, "The node ran out of inodes or process IDs, but no series shows who took them."
            )
    reason = _describe_status(casualty)
    if evidence.companions:
        others = "Another workload" if evidence.companions == 1 else f"{evidence.companions} other workloads"
        reason += f" {others} exited at the same time."
    if evidence.shortage:
        reason += f" The node was short of {evidence.shortage.label}, but nothing shows that this pod lacked any."
    return ExitCause(Cause.UNKNOWN if evidence.is_joint else _name_lone_exit(evidence), reason)


def _name_lone_exit(evidence: ExitEvidence) -> Cause:
    """Return the cause of an exit that nothing links to other workloads."""
    if evidence.is_batch or evidence.casualty.kind is ExitKind.FAILED_RUN:
        return Cause.LONE_EXIT
    return Cause.FAILED_PROBE if evidence.casualty.failed_liveness else Cause.UNEXPLAINED_EXIT


def _describe_status(casualty: Casualty) -> str:
    if casualty.kind is ExitKind.UNEXPLAINED_EVICTION:
        return "Neither kubelet_evictions nor kube_node_status_condition says why it was evicted."
    if casualty.kind is ExitKind.UNCOUNTED_KILL:
        return "Its status says OOMKilled, but the node counted no kill."
    if casualty.failed_liveness:
        return "The kubelet restarted it after failed liveness probes."
    if casualty.code is None:
        return "No source gives its exit code."
    if casualty.kind is ExitKind.FAILED_PROBE:
        return f"Its exit code was {casualty.code}, as after failed probes."
    if casualty.code == SIGKILL_CODE:
        return "Its exit code was 137, as after a kill, but no source says why. Check the node's kernel log."
    return f"Its exit code was {casualty.code}."
