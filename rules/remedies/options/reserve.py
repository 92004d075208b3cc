"""After a kill or an eviction, let both sides request the memory or disk space that they use.

The scheduler then no longer puts more on a node than fits. A request for the victim alone may only change who dies.
A request protects no page cache, so that harm is left to separation.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from featurestore.records.finding_parts import ActionKind
from featurestore.records.findings import NoisyNeighbour, Subject
from featurestore.records.incidents import HarmKind, IncidentConsumer, IncidentVictim, SharedResource
from pipeline.formats import format_duration
from rules.remedies.edits import require_order, reserve_bytes
from rules.remedies.model.pod_cpu import read_total
from rules.remedies.model.reservations import MEMORY, STORAGE, format_quantity, list_overfull_nodes, round_up_bytes
from rules.remedies.state import Blocked, Draft, Option, PlanState, join_names

#: The samples miss the peak, so a request is this multiple of the highest one.
_MARGIN: Final = 1.1
#: The kubelet also counts a container's logs, of which it keeps up to 50 MiB by default.
_LOG_BYTES: Final = 50 * 2**20
#: Memory that grew for this long until the node was full is taken for a leak.
_LEAK_S: Final = 1800


class _Kill(NamedTuple):
    """A finding, and the parts of its two sides in its worst occurrence."""

    subject: Subject
    victim: str
    aggressor: str
    culprit: IncidentConsumer
    injury: IncidentVictim


def propose(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option | None:
    """Propose memory requests or, for a leak, leave the choice to its owner."""
    pairs = _select(findings, SharedResource.MEMORY)
    if not pairs:
        return None
    if (pairs[0].culprit.growth_s or 0.0) >= _LEAK_S:
        return _describe_leak(state, pairs)
    needs = _list_needs(state, pairs, MEMORY)
    option = _reserve(state, pairs, needs, MEMORY)
    for workload in needs:
        for node in sorted(
            list_overfull_nodes(
                option.draft.state.cluster, workload, {**state.list_relevant_peaks(workload), **needs}
            )
        ):
            raise Blocked(f"{node} could still run out of memory, because other pods there request too little")
    return option


def propose_storage(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option | None:
    """Propose requests for ephemeral storage."""
    pairs = _select(findings, SharedResource.DISK_SPACE)
    if not pairs:
        return None
    option = _reserve(state, pairs, _list_needs(state, pairs, STORAGE), STORAGE)
    victims = [pair.victim for pair in pairs]
    for node in option.draft.state.cluster.find_shared_nodes(pairs[0].aggressor, victims):
        raise Blocked(f"both would fit on {node}, because the scheduler does not count the images on its disk")
    return option


def protect_victims(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option | None:
    """Let the victims request the memory that they use, if their team cannot change the culprit.

    The kubelet evicts, and the kernel kills, the pods that exceed their requests most.
    """
    pairs = [
        pair for pair in _select(findings, SharedResource.MEMORY) if pair.injury.harm[0] is not HarmKind.UNAVAILABLE
    ]
    if not pairs or not state.is_foreign(pairs[0].aggressor):
        return None
    needs = _list_needs(state, pairs, MEMORY)
    pairs = [
        pair
        for pair in pairs
        if _MARGIN * read_total(state.next_pod(pair.victim)["spec"], MEMORY).request < needs[pair.victim]
    ]
    if not pairs:
        raise Blocked("it already requests the memory that it uses")
    option = _reserve(state, pairs, {**needs, pairs[0].aggressor: 0.0}, MEMORY)
    note = (
        "A pod within its request is among the last to be killed or evicted. The node can still run out of memory and"
        " lose another pod, so send this page to the platform team too."
    )
    return replace(option, draft=replace(option.draft, notes=(*option.draft.notes, note)))


def _select(findings: Sequence[NoisyNeighbour], resource: SharedResource) -> list[_Kill]:
    pairs = [
        _Kill(each.subject, each.victim, each.aggressor, each.worst.culprit, each.worst.injury)
        for each in findings
        if each.worst and each.resource == resource
    ]
    return [
        pair for pair in pairs if pair.injury.harm[0] in (HarmKind.OOM_KILL, HarmKind.EVICTION, HarmKind.UNAVAILABLE)
    ]


def _list_peaks(state: PlanState, pairs: Sequence[_Kill], resource: str) -> dict[str, float]:
    """Return the highest usage of one pod of each side. The culprit comes first."""
    peaks = {pairs[0].aggressor: max((pair.culprit.after or 0.0) / pair.culprit.pods for pair in pairs)}
    peaks |= {pair.victim: pair.injury.usage or 0.0 for pair in pairs}
    if resource == STORAGE:
        return {name: peak + _LOG_BYTES for name, peak in peaks.items()}
    return {name: max(peak, state.memory_peaks.get(name, 0.0)) for name, peak in peaks.items()}


def _list_needs(state: PlanState, pairs: Sequence[_Kill], resource: str) -> dict[str, float]:
    return {name: _MARGIN * peak for name, peak in _list_peaks(state, pairs, resource).items()}


def _reserve(state: PlanState, pairs: Sequence[_Kill], needs: Mapping[str, float], resource: str) -> Option:
    """Raise the victims first, so that they are protected while the culprit restarts."""
    measured = {pair.victim: pair.injury.request for pair in pairs}
    measured[pairs[0].aggressor] = (pairs[0].culprit.request or 0.0) / pairs[0].culprit.pods
    draft = Draft(state)
    raised = []
    reserved = 0.0
    for workload, request_then in measured.items():
        request, limit = read_total(draft.state.next_pod(workload)["spec"], resource)
        if not state.cluster.has_manifest(workload):
            request = max(request, request_then or 0.0)  # An earlier action may have raised it.
        amount = min(round_up_bytes(needs[workload]), limit or float("inf"))
        if _MARGIN * request < needs[workload] and request < amount:
            draft = reserve_bytes(draft, workload, resource, amount)
            raised.append(f"{format_quantity(amount)} for {workload}")
            reserved += (amount - request) * state.count_pods(workload)
    if not raised:
        raise Blocked("both sides already request what they use")
    title = f"Request {resource}: {join_names(raised)}."
    cost = f"Reserves {format_quantity(reserved)} more {resource}. A node autoscaler may add nodes for that."
    shares = {pair.subject: 1.0 for pair in pairs}
    return Option(ActionKind.CORRECT_REQUESTS, title, require_order(draft), shares, is_predicted=False, cost=cost)


def _describe_leak(state: PlanState, pairs: Sequence[_Kill]) -> Option:
    culprit = pairs[0].culprit
    title = f"Ask the owner of {culprit.workload} to stop its growth, or to choose a memory request and limit."
    reason = (
        f"It grew for {format_duration(culprit.growth_s or 0.0)} until the node was full. If that is a leak, no"
        " request is enough, and moving it only changes the victims."
    )
    shares = {pair.subject: 1.0 for pair in pairs}
    return Option(ActionKind.REDUCE_USAGE, title, Draft(state), shares, is_predicted=False, reason=reason)
