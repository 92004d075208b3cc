"""After a shortage, let both sides request the memory or disk space that they use.

The scheduler then no longer puts more on a node than fits. A request for the victim alone may only change who dies.
A request protects no page cache, so it ends that harm only if the two no longer fit on one node.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from featurestore.records.actions import ActionKind
from featurestore.records.finding_parts import WorstOccurrence
from featurestore.records.findings import Finding, NoisyNeighbour, OvercommittedNode, OwnMemory, Subject
from featurestore.records.incidents import (
    PILED_UP_RUNS,
    HarmKind,
    IncidentConsumer,
    IncidentVictim,
    ResourceKind,
    SharedResource,
)
from pipeline.objects.workloads import is_batch
from remedies.drafts import Draft, Option
from remedies.edits import require_order, reserve_bytes
from remedies.model.errors import ErrorBoundary
from remedies.model.pod_cpu import read_total
from remedies.model.reservations import MEMORY, STORAGE, format_quantity, list_overfull_nodes, round_up_bytes
from remedies.model.rollout import roll_out
from remedies.state import Blocked, PlanState, join_names

#: The samples miss the peak, so a request is this multiple of the highest one.
MARGIN: Final = 1.1
#: The kubelet also counts a container's logs, of which it keeps up to 50 MiB by default.
_LOG_BYTES: Final = 50 * 2**20
#: Memory that grew for this long until the node was full, without levelling off, is taken for a leak.
_LEAK_S: Final = 1800


class _Pair(NamedTuple):
    """A finding, and the parts of its two sides in its worst occurrence."""

    subject: Subject
    victim: str
    aggressor: str
    culprit: IncidentConsumer
    injury: IncidentVictim
    worst: WorstOccurrence

    @property
    def is_fatal(self) -> bool:
        return self.injury.harm[0] in (HarmKind.OOM_KILL, HarmKind.EVICTION, HarmKind.UNAVAILABLE)


class _Loss(NamedTuple):
    """A pod that was killed or evicted: its usage and its request then, and who used the memory."""

    workload: str
    usage: float
    request: float | None
    consumers: Sequence[IncidentConsumer]


def propose(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option | None:
    """Propose memory requests for the culprit and for those that it killed or, without any, that it slowed down."""
    harmed = _select(findings, SharedResource.MEMORY)
    pairs = [pair for pair in harmed if pair.is_fatal] or harmed
    if not pairs:
        return None
    needs = _list_needs(state, pairs, MEMORY)
    option = _reserve(state, pairs, needs, MEMORY)
    if node := _find_node_at_risk(option, pairs, needs):
        raise Blocked(
            f"{node} could still run out of memory, because its other pods or the system reserve too little"
        )
    note = "With these requests, the scheduler puts the two together only on a node that holds both peaks."
    shares = {pair.subject: 1.0 for pair in harmed if not _still_loses_cache(option.draft.state, pair)}
    if not shares:
        raise Blocked("a request does not protect the page cache of a pod on the same node")
    return replace(option, shares=shares).with_note(note)


def _still_loses_cache(state: PlanState, pair: _Pair) -> bool:
    if pair.is_fatal or not pair.injury.lost_cache:
        return False
    cluster = state.cluster
    return not cluster.pods_of(pair.aggressor) or bool(cluster.find_shared_nodes(pair.aggressor, [pair.victim]))


def is_leak(finding: Finding) -> bool:
    """Return whether a workload's memory kept growing for a long time, until its node was full."""
    if isinstance(finding, OwnMemory):
        return finding.usage is not None and _leaks(finding.usage)
    if not isinstance(finding, NoisyNeighbour) or finding.worst is None:
        return False
    culprit = finding.worst.culprit
    # Each run of batch work may grow until it ends.
    earlier_peak = MARGIN * (finding.healthy_memory or 0.0) * culprit.pods
    is_usual = is_batch(finding.aggressor) and earlier_peak > (culprit.after or 0.0)
    return finding.kind is ResourceKind.MEMORY and _leaks(culprit) and not is_usual


def propose_for_crowd(state: PlanState, findings: Sequence[OvercommittedNode]) -> Option | None:
    """Let the workloads that filled a node's memory together request what they used."""
    findings = [each for each in findings if each.resource == SharedResource.MEMORY]
    needs: dict[str, float] = {}
    requests = {}
    for member in (member for finding in findings for member in finding.crowd):
        name = member.workload
        if not state.is_foreign(name):
            peak = max((member.after or 0.0) / member.pods, state.memory_peaks.get(name, 0.0))
            needs[name] = max(needs.get(name, 0.0), MARGIN * peak)
            requests[name] = member.request and member.request / member.pods
    if not needs:
        return None
    option = _raise_requests(state, [each.subject for each in findings if each.crowd], requests, needs, MEMORY)
    if node := _find_node_at_risk(option, (), needs):
        raise Blocked(f"{node} could still run out of memory, because other pods there request too little")
    nodes = join_names(finding.node for finding in findings)
    return replace(option, reason=f"{nodes} ran out of memory, because the scheduler counts only requests.")


def request_peak(state: PlanState, workload: str, request: float, peak: float, rivals: Collection[str]) -> Option:
    """Let a workload request its peak of memory, before any pod has died.

    Its restart must not overfill a node of the `rivals`, which also exceed their requests, even after a near tie.
    """
    option = _raise_requests(state, (), {workload: request}, {workload: MARGIN * peak}, MEMORY)
    if not state.cluster.has_manifest(workload):
        return option
    peaks = {**state.memory_peaks, workload: peak}
    for result in roll_out(state.cluster, workload, option.draft.state.next_pod(workload), rivals):
        overfull = list_overfull_nodes(result, workload, peaks, state.usable_memory)
        for node in sorted(overfull.difference(state.cluster.nodes_of(workload))):
            raise Blocked(f"{workload} could move to {node}, whose memory cannot hold the peaks of its pods")
    return option


def list_memory_notes(state: PlanState, finding: NoisyNeighbour) -> Iterator[str]:
    """Yield what to know about a shortage of memory, whichever remedy is chosen."""
    worst = finding.worst
    if worst is None or finding.resource != SharedResource.MEMORY:
        return
    if worst.usable_memory and worst.capacity and not state.team:
        missing = format_quantity(round_up_bytes(worst.capacity - worst.usable_memory))
        yield (
            f"The system left the pods of {worst.node} only {format_quantity(worst.usable_memory)} of"
            f" {format_quantity(worst.capacity)}. Reserve the difference of {missing} with the kubelet's"
            " systemReserved."
        )
    if state.is_foreign(finding.aggressor):
        return
    if worst.culprit.was_rising:
        yield f"{finding.aggressor} grew until a pod died, so moving one victim may only expose the next."
    if worst.culprit.process_memory:
        for volume in state.next_pod(finding.aggressor)["spec"].get("volumes") or ():
            empty_dir = volume.get("emptyDir") or {}
            if empty_dir.get("medium") == "Memory":
                limit = f"a sizeLimit of {empty_dir['sizeLimit']}" if "sizeLimit" in empty_dir else "no sizeLimit"
                yield f"Check the emptyDir {volume['name']} of {finding.aggressor}: it is in memory, and has {limit}."


def _find_node_at_risk(option: Option, pairs: Sequence[_Pair], needs: Mapping[str, float]) -> str:
    """Return a node that could run out of memory despite the new requests, or ""."""
    state = option.draft.state
    for pair in pairs:
        # The scheduler trusts the allocatable memory, so it may put the same pods together again.
        together = needs[pair.victim] + pair.culprit.pods * needs[pair.aggressor]
        if pair.worst.usable_memory and together <= (pair.worst.capacity or 0.0):
            return pair.worst.node
    nodes: set[str] = set()
    for workload in needs:
        peaks = {**state.list_relevant_peaks(workload), **needs}
        nodes |= list_overfull_nodes(state.cluster, workload, peaks, state.usable_memory)
    return min(nodes, default="")


def propose_storage(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option | None:
    """Propose requests for ephemeral storage."""
    pairs = [pair for pair in _select(findings, SharedResource.DISK_SPACE) if pair.is_fatal]
    if not pairs:
        return None
    option = _reserve(state, pairs, _list_needs(state, pairs, STORAGE), STORAGE)
    victims = [pair.victim for pair in pairs]
    for node in option.draft.state.cluster.find_shared_nodes(pairs[0].aggressor, victims):
        raise Blocked(f"both would fit on {node}, because the scheduler does not count the images on its disk")
    return option


def list_unprotected(state: PlanState, findings: Sequence[Finding]) -> dict[str, _Loss]:
    """Return the workloads that a shortage killed above the memory request that they still have, except leaks."""
    losses: dict[str, _Loss] = {}
    for loss in (loss for finding in findings for loss in _list_losses(state, finding)):
        if state.is_foreign(loss.workload) or state.cluster.is_deleted(loss.workload):
            continue
        with ErrorBoundary():
            request = read_total(state.next_pod(loss.workload)["spec"], MEMORY).request
            if not state.cluster.has_manifest(loss.workload):
                request = max(request, loss.request or 0.0)
            own_usage = [each for each in loss.consumers if each.workload == loss.workload]
            if request < loss.usage and not any(map(_leaks, own_usage)):
                losses[loss.workload] = max(loss, losses.get(loss.workload, loss), key=lambda each: each.usage)
    return losses


def _list_losses(state: PlanState, finding: Finding) -> Iterator[_Loss]:
    if finding.kind is not ResourceKind.MEMORY:
        return
    injuries: list[tuple[IncidentVictim, list[IncidentConsumer]]] = []
    if isinstance(finding, OwnMemory) and (own := finding.usage):
        request = own.request and own.request / own.pods
        yield _Loss(finding.victim, (own.after or 0.0) / own.pods, request, [own])
    elif isinstance(finding, NoisyNeighbour) and (worst := finding.worst):
        injuries.append((worst.injury, [worst.culprit, *worst.above_request]))
    else:
        for incident in state.findings.incidents:
            if incident.id in finding.incidents:
                injuries += [(victim, incident.crowd + incident.above_request) for victim in incident.victims]
    for injury, consumers in injuries:
        if injury.harm[0] in (HarmKind.OOM_KILL, HarmKind.EVICTION):
            yield _Loss(injury.workload, injury.usage or 0.0, injury.request, consumers)


def _leaks(consumer: IncidentConsumer) -> bool:
    has_kept_growing = (consumer.growth_s or 0.0) >= _LEAK_S and not consumer.has_levelled_off
    return has_kept_growing and consumer.runs < PILED_UP_RUNS


def protect_victims(state: PlanState, findings: Sequence[Finding]) -> Option | None:
    """Let the pods that were killed above their memory requests request what they use.

    The kubelet evicts, and the kernel kills, the pods that exceed their requests most.
    """
    losses = list_unprotected(state, findings)
    if not losses:
        return None
    needs = {name: MARGIN * max(loss.usage, state.memory_peaks.get(name, 0.0)) for name, loss in losses.items()}
    requests = {name: loss.request for name, loss in losses.items()}
    option = _raise_requests(state, (), requests, needs, MEMORY, optional=losses)
    raised = option.draft.changed_workloads
    shares = {finding.subject: 1.0 for finding in findings if finding.victim in raised}
    reason = f"A node ran out of memory, and {join_names(losses)} used more than requested."
    risk = "A node can still run out of memory, and then loses another pod that exceeds its request."
    if isinstance(findings[0], OwnMemory):
        risk = "The pod died before it showed how much it needs, so this request may still be too low."
    elif state.team:
        risk += " Send this page to the platform team too."
    mechanism = "A pod within its memory request is among the last to be killed or evicted."
    return replace(
        option,
        shares=shares,
        reason=reason,
        mechanism=mechanism,
        risks=[risk],
        losers="The next pod above its request: killed instead",
    )


def _select(findings: Sequence[NoisyNeighbour], resource: SharedResource) -> list[_Pair]:
    return [
        _Pair(each.subject, each.victim, each.aggressor, each.worst.culprit, each.worst.injury, each.worst)
        for each in findings
        if each.worst and each.resource == resource
    ]


def _list_peaks(state: PlanState, pairs: Sequence[_Pair], resource: str) -> dict[str, float]:
    """Return the highest usage of one pod of each side. The culprit comes first."""
    peaks = {pairs[0].aggressor: max((pair.culprit.after or 0.0) / pair.culprit.pods for pair in pairs)}
    peaks |= {pair.victim: pair.injury.usage or 0.0 for pair in pairs}
    if resource == STORAGE:
        return {name: peak + _LOG_BYTES for name, peak in peaks.items()}
    return {name: max(peak, state.memory_peaks.get(name, 0.0)) for name, peak in peaks.items()}


def _list_needs(state: PlanState, pairs: Sequence[_Pair], resource: str) -> dict[str, float]:
    return {name: MARGIN * peak for name, peak in _list_peaks(state, pairs, resource).items()}


def _reserve(state: PlanState, pairs: Sequence[_Pair], needs: Mapping[str, float], resource: str) -> Option:
    """Raise the victims first, so that they are protected while the culprit restarts."""
    measured = {pair.victim: pair.injury.request for pair in pairs}
    measured[pairs[0].aggressor] = pairs[0].culprit.request and pairs[0].culprit.request / pairs[0].culprit.pods
    victims = measured.keys() - {pairs[0].aggressor}
    return _raise_requests(state, [pair.subject for pair in pairs], measured, needs, resource, optional=victims)


def _raise_requests(
    state: PlanState,
    subjects: Sequence[Subject],
    measured: Mapping[str, float | None],
    needs: Mapping[str, float],
    resource: str,
    optional: Collection[str] = (),
) -> Option:
    """Raise each workload to its need, in the order of the requests that were `measured` in the incident.

    An `optional` workload that cannot be raised does not block the others.
    """
    rejected = []
    is_exact = True
    draft = Draft(state)
    raised = []
    reserved = 0.0
    for workload, request_then in measured.items():
        request, limit = read_total(draft.state.next_pod(workload)["spec"], resource)
        if not state.cluster.has_manifest(workload):
            request = max(request, request_then or 0.0)  # An earlier action may have raised it.
        followed = state.find_followed_request(workload, resource, needs[workload])
        amount = min(followed or round_up_bytes(needs[workload]), limit or float("inf"))
        if MARGIN * request < needs[workload] and request < amount:
            try:
                if MARGIN * amount < needs[workload]:
                    raise Blocked(f"the {resource} limit of {workload} is below its peak")
                draft = reserve_bytes(draft, workload, resource, amount)
            except Blocked as reason:
                if workload not in optional:
                    raise
                rejected.append(str(reason))
                note = f"{workload} stays above its request, and so among the first to be evicted: {reason}."
                draft = replace(draft, notes=(*draft.notes, note))
                continue
            is_known = state.cluster.has_manifest(workload) or request_then is not None
            is_exact &= is_known
            raised.append(f"{'' if is_known else 'at least '}{format_quantity(amount)} for {workload}")
            reserved += (amount - request) * state.count_pods(workload)
    if not raised:
        raise Blocked(rejected[0] if rejected else "they already request what they use")
    title = f"Request {resource}: {join_names(raised)}."
    added = format_quantity(reserved) if is_exact else f"up to {format_quantity(reserved)}"
    cost = f"Reserves {added} more {resource}. If other pods then no longer fit, a node autoscaler may add nodes."
    shares = dict.fromkeys(subjects, 1.0)
    losers = "Pods that no longer fit, or that outgrow their requests"
    return Option(
        ActionKind.CORRECT_REQUESTS, title, require_order(draft), shares, is_predicted=False, cost=cost, losers=losers
    )
