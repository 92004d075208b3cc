"""Raise the memory limit at which a container is killed or rereads its files, together with its request."""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from featurestore.records.actions import ActionKind
from featurestore.records.finding_parts import WorstOccurrence
from featurestore.records.findings import Finding, MemoryLimit, NoisyNeighbour, Subject
from featurestore.records.incidents import SharedResource
from pipeline.formats import format_bytes
from remedies import edits
from remedies.drafts import Draft, Option
from remedies.model.pod_cpu import Amounts, list_containers, read_amounts, read_running
from remedies.model.reservations import MEMORY, format_quantity, round_up_bytes
from remedies.options.resources.own_limit import change_or_propose
from remedies.preceding_changes import find_preceding_change, name_change
from remedies.state import Blocked, PlanState, importance

#: A killed container has not shown how much it needs, so its limit is multiplied by this.
_FACTOR: Final = 1.5
#: The kernel rounds a limit down to whole pages.
_PAGE_TOLERANCE: Final = 0.01
_MECHANISM: Final = (
    "The kernel kills a container at its memory limit, even if the node has memory left. The higher request makes"
    " the scheduler reserve what the container has used."
)
_UNKNOWN_NEED: Final = (
    "The container was killed before it showed how much it needs, so this limit may still be too low."
)
REREADING_REASON: Final = "At its limit, the kernel drops its cached files, and it reads them from the disk again."
REREADING_RISK: Final = "The metrics do not show how much memory it needs, so this limit may still be too low."


class Rereading(NamedTuple):
    """The worst `occurrence` in which a culprit reread its files, and the `shares` that end with that."""

    occurrence: WorstOccurrence
    shares: dict[Subject, float]


class Doubling(NamedTuple):
    """The `old` and the `new` memory of a `container`. Its request rises as much as its limit."""

    container: str
    old: Amounts
    new: Amounts


def propose(state: PlanState, findings: Sequence[MemoryLimit]) -> Option:
    """Restore a limit that was just lowered, or else raise it by half. Request what the container has used.

    Neither value is below the usage under an earlier limit. A request that equals the limit continues to do so.
    """
    [finding] = findings
    workload = finding.victim
    if finding.limit is None or not state.cluster.has_manifest(workload):
        raise Blocked(f"the limits of the containers of {workload} are not known")
    killed = [(name, memory) for name, memory in _read_memory(state, finding).items() if _has_limit(memory, finding)]
    if len(killed) != 1:
        raise Blocked(f"the metrics do not show which of the present containers of {workload} was killed")
    [(container, old)] = killed
    healthy = max(finding.healthy_memory or 0.0, _read_container_peak(state, workload))
    has_needed_more = healthy > (1 + _PAGE_TOLERANCE) * old.limit
    limit: float = round_up_bytes(_FACTOR * (healthy if has_needed_more else old.limit))
    cause, earlier_limit = _find_lowering(state, finding, container, old)
    is_restored = earlier_limit > max(old.limit, healthy)
    if is_restored:
        limit = earlier_limit
    request = min(round_up_bytes(healthy), limit) if has_needed_more else old.limit
    new = Amounts(limit if old.request == old.limit else request, limit)
    build = partial(_build_option, workload, container, old, new, lowered_by=cause if is_restored else "")
    option = change_or_propose(state, workload, build)
    reason = explain(finding)
    if has_needed_more:
        reason += f" Under an earlier limit, it used up to {format_bytes(healthy)}."
    risks = [] if is_restored or has_needed_more else [_UNKNOWN_NEED]
    return replace(option, shares={finding.subject: 1.0}, reason=reason, mechanism=_MECHANISM, risks=risks)


def _read_container_peak(state: PlanState, workload: str) -> float:
    """Return the peak of a workload's only container, or 0. The peak of a pod does not tell several apart."""
    is_alone = len(read_running(state.next_pod(workload)["spec"])) == 1
    return state.memory_peaks.get(workload, 0.0) if is_alone else 0.0


def _find_lowering(state: PlanState, finding: MemoryLimit, container: str, present: Amounts) -> tuple[str, float]:
    """Return what has lowered a container's limit just before the kills, and the earlier limit, or "" and 0."""
    # Pods that keep being killed never become ready, so those of the earlier revision may still run.
    running = [
        each for pod in state.cluster.pods_of(finding.victim) for each in list_containers(pod.manifest["spec"])
    ]
    highest = max((read_amounts(each, MEMORY).limit for each in running if each["name"] == container), default=0.0)
    if highest > present.limit:
        return "its unfinished rollout", highest
    change = find_preceding_change(state, finding, finding.victim)
    if change is None or "memory_limit" not in change.values:
        return "", 0.0
    old, new = map(float, change.values["memory_limit"])  # These are the sums over the pod.
    return name_change(change), present.limit + old - new


def propose_for_rereading(state: PlanState, findings: Sequence[Finding]) -> Option | None:
    """Double the limit of a culprit that loads the disk because it has no room for its page cache."""
    rereading = find_rereading(findings)
    if rereading is None:
        return None
    option = _build_option(
        rereading.occurrence.culprit.workload, *double_limit(state, rereading.occurrence), Draft(state)
    )
    mechanism = "The higher request makes the scheduler reserve the additional memory."
    return replace(
        option, shares=rereading.shares, reason=REREADING_REASON, mechanism=mechanism, risks=[REREADING_RISK]
    )


def find_rereading(findings: Sequence[Finding]) -> Rereading | None:
    """Return how a culprit reread its files at its own memory limit, if most of its harm came that way."""
    pairs = [each for each in findings if isinstance(each, NoisyNeighbour)]
    rereading = [each for each in pairs if each.worst and each.worst.culprit.rereading_limit]
    if 2 * sum(map(importance, rereading)) <= sum(map(importance, findings)):
        return None
    assert rereading[0].worst is not None
    shares = {each.subject: 1.0 for each in pairs if each.resource == SharedResource.DISK}
    return Rereading(rereading[0].worst, shares)


def double_limit(state: PlanState, occurrence: WorstOccurrence) -> Doubling:
    """Choose the container with the largest limit, because only the memory of the whole pod was measured."""
    culprit = occurrence.culprit.workload
    if not state.cluster.has_manifest(culprit):
        raise Blocked(f"the limits of the containers of {culprit} are not known")
    if has_room_for_cache(state, occurrence):
        raise Blocked(f"the memory limit of {culprit} has been raised or removed since")
    containers = state.next_pod(culprit)["spec"]["containers"]
    memory = {container["name"]: read_amounts(container, MEMORY) for container in containers}
    container = max(memory, key=lambda name: memory[name].limit)
    old = memory[container]
    if not old.limit:
        raise Blocked(f"the memory limit of {culprit} is not that of one of its main containers")
    peak = round_up_bytes(_read_container_peak(state, culprit))
    request = max(old.request + old.limit, peak)
    return Doubling(container, old, Amounts(request, max(2 * old.limit, request)))


def has_room_for_cache(state: PlanState, occurrence: WorstOccurrence) -> bool:
    """Return whether the limit at which a culprit reread its files has since been raised or removed."""
    culprit = occurrence.culprit
    if not culprit.rereading_limit or not state.cluster.has_manifest(culprit.workload):
        return False
    spec = state.next_pod(culprit.workload)["spec"]
    # As in the measurement, a container without a limit does not remove that of the others.
    running = [each for each in list_containers(spec) if each["name"] in read_running(spec)]
    limit = read_amounts(spec, MEMORY).limit or sum(read_amounts(each, MEMORY).limit for each in running)
    return not limit or limit > (1 + _PAGE_TOLERANCE) * culprit.rereading_limit


def _build_option(
    workload: str, container: str, old: Amounts, new: Amounts, draft: Draft, lowered_by: str = ""
) -> Option:
    """Return the change with its title and cost. The caller says what it resolves, and why."""
    state = draft.state
    draft = edits.raise_memory_limit(draft, workload, container, new)
    has_several = len(list_containers(state.next_pod(workload)["spec"])) > 1
    subject = f"the container {container} of {workload}" if has_several else workload
    step = f"{format_quantity(old.limit)} → {format_quantity(new.limit)}"
    reserved = format_quantity((new.request - old.request) * state.count_pods(workload))
    task = f"Raise the memory limit of {subject}"
    if lowered_by:
        task = f"Restore the memory limit of {subject}, which {lowered_by} lowered"
    return Option(
        ActionKind.RAISE_LIMIT,
        f"{task}: {step}, with a request of {format_quantity(new.request)}.",
        draft,
        shares={},
        is_predicted=False,
        cost=f"Reserves {reserved} more memory. If other pods then no longer fit, a node autoscaler may add nodes.",
    )


def explain(finding: MemoryLimit) -> str:
    """Say why the limit should rise, and whether that is likely to last."""
    reason = "It is killed repeatedly at its own memory limit."
    if finding.grew_steadily:
        reason += " Its memory grew steadily, so a higher limit may only delay the next kill. Look for a leak."
    return reason


def has_been_raised(state: PlanState, finding: MemoryLimit) -> bool:
    """Return whether the limit of the killed container has since been raised or removed."""
    if finding.limit is None or not state.cluster.has_manifest(finding.victim):
        return False
    settings = _read_memory(state, finding).values()
    is_higher = any(not memory.limit or memory.limit > finding.limit for memory in settings)
    return is_higher and not any(_has_limit(memory, finding) for memory in settings)


def _read_memory(state: PlanState, finding: MemoryLimit) -> dict[str, Amounts]:
    """Return the present settings of the containers that may have been killed, by name."""
    containers = list_containers(state.next_pod(finding.victim)["spec"])
    memory = {container["name"]: read_amounts(container, MEMORY) for container in containers}
    return {name: memory[name] for name in finding.containers or memory if name in memory}


def _has_limit(memory: Amounts, finding: MemoryLimit) -> bool:
    return math.isclose(memory.limit, finding.limit or 0.0, rel_tol=_PAGE_TOLERANCE)
