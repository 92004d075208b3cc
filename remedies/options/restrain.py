"""Advise the culprit's owner to let it take less: fewer parallel pods or threads, a lower rate, or a limit.

`restraint_table` has the advice for each resource. It takes something from the owner, so the option has no changes,
and the rest of the plan does not count on it. If the field to set is known, the option proposes a patch to review.
Each number follows from the room that the other pods leave on the node.
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from diagnosis.incidents.shortage_wording import SHORTAGE_WORDING
from featurestore.records.actions import NO_PATCH, ActionKind
from featurestore.records.finding_parts import WorstOccurrence, count_spare_cpus
from featurestore.records.findings import Finding, NoisyNeighbour, Subject
from featurestore.records.incidents import CRASH_LOOP, STARTING, IncidentConsumer, ResourceKind, SharedResource
from pipeline.formats import count_noun, format_bytes, format_cores, format_duration, format_share, format_two_digits
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import WorkloadName
from remedies import edits
from remedies.delivery.managers import find_manager
from remedies.drafts import Draft, Option, list_exposed
from remedies.model import autoscalers
from remedies.model.cluster import kind_of
from remedies.model.errors import ErrorBoundary
from remedies.model.patches import read_mapping
from remedies.model.pod_cpu import (
    ROUND_VALUES,
    Amounts,
    listens,
    read_amounts,
    read_running,
    read_total,
)
from remedies.model.reservations import MEMORY, STORAGE, format_quantity, round_down_bytes, round_up_bytes
from remedies.model.schedules import read_interval, read_job_spec
from remedies.options import overlapping_runs
from remedies.options.resources import raise_memory_limit
from remedies.options.resources.reserve import MARGIN, is_leak
from remedies.options.restraint_table import AUTOSCALED_START_FIELDS, NETWORK, RESTRAINTS, START_FIELDS
from remedies.options.spread_culprit import SpreadProposal, propose_spreading
from remedies.state import MIN_SHARE, Blocked, PlanState, is_cpu_wait, join_names
from rules.framework.advice import Json

#: Even with spare CPUs, a task sometimes waits.
_MAX_RELIEF: Final = 0.9
#: A busy thread is measured at up to this many cores, with the program's housekeeping.
_THREAD_CORES: Final = 1.05
#: A disk's queue is short up to this share of the load that saturates it.
_DISK_TARGET: Final = 0.6
#: A memory limit leaves this share of the node for the page cache and for the peaks of other pods.
_SPARE_MEMORY: Final = 0.1
#: The limit for a leak is this multiple of the healthy peak.
_LEAK_ROOM: Final = 2.0
#: The kubelet restarts a container without a growing delay only if it has run for this long.
_BACKOFF_RESET_S: Final = 600
#: If the room for a culprit is unknown, its first limit is this share of what it used.
_HALF: Final = 0.5
_BANDWIDTH_ANNOTATIONS: Final = ("kubernetes.io/egress-bandwidth", "kubernetes.io/ingress-bandwidth")
_THREAD_VARIABLES: Final = ("GOMAXPROCS", "OMP_NUM_THREADS", "RAYON_NUM_THREADS", "TOKIO_WORKER_THREADS")
_COUNT: Final = re.compile("[1-9][0-9]{0,3}")
_ADVISOR: Final = "colocation-advisor"


class _CpuLoad(NamedTuple):
    """The culprit's `pods` on one node, the `cores` that they use together, and the cores that it has `room` for."""

    node: str
    pods: int
    cores: float
    room: float


class _Reduction(NamedTuple):
    """The owner's `task`, the `cores` that the culprit then uses, and how to `propose` it if the field is known."""

    task: str
    cores: float
    propose: Callable[[], edits.Proposal] | None = None


def propose(state: PlanState, findings: Sequence[Finding]) -> Option | None:
    """Propose the restraint for the resource through which the culprit does most harm."""
    worst = findings[0]
    if not worst.obstacle and (runs := overlapping_runs.count_runs(state, worst)):
        return _forbid_overlap(state, findings, runs)
    if not isinstance(worst, NoisyNeighbour) or worst.obstacle or state.is_foreign(worst.aggressor):
        return None
    pairs = [each for each in findings if isinstance(each, NoisyNeighbour) and each.victim != each.aggressor]
    same_resource = [each for each in pairs if each.resource == worst.resource]
    shares = {each.subject: 1.0 for each in same_resource}
    option = None
    if is_advisor(state, worst):
        option = _name_own_settings(state, findings)
    elif rereading := raise_memory_limit.find_rereading(findings):
        option = _end_rereading(state, *rereading)
    elif starting := _find_starts(findings):
        option = _limit_starts(state, starting, findings)
    elif worst.resource in ("", SharedResource.CPU):
        waiting = list(filter(is_cpu_wait, pairs))
        if pairs and not waiting:
            raise Blocked(
                "its victims are not known to wait for a CPU, and no field limits caches or memory bandwidth"
            )
        option = _restrain_cpu(state, waiting) if waiting else None
    elif same_resource:
        finding = next((each for each in same_resource if each.worst), same_resource[0])
        restrain = _SIZED_RESTRAINTS.get(worst.resource, _advise_from_table)
        option = _spread_usage(state, finding, shares) or restrain(state, finding, shares)
    if option is None or not option.list_resolved(findings):
        return None
    if manager := find_manager(state.cluster.controller(worst.aggressor)):
        option = option.with_note(f"Make the change in {manager.name}, which would revert a direct edit.")
    if exposed := list_exposed(findings, [option]):
        return option.with_note(f"It is not known to help {join_names(exposed)}.")
    return option


def is_defect(state: PlanState, findings: Sequence[Finding]) -> bool:
    """Return whether the culprit's usage is a fault, a start or our own, so that nobody should make way for it."""
    worst = findings[0]
    if state.is_foreign(worst.subject.aggressor):
        return False
    is_rereading = raise_memory_limit.find_rereading(findings) is not None
    has_piled_up = overlapping_runs.count_runs(state, worst) > 0
    is_starting = _find_starts(findings) is not None
    return is_leak(worst) or has_piled_up or is_rereading or is_starting or is_advisor(state, worst)


def harms_any_neighbour(findings: Sequence[Finding]) -> bool:
    """Return whether a culprit has used up a resource of its node, or loads a link that all its pods share."""
    return any(each.incidents or each.resource == NETWORK for each in findings)


def keeps_filling_disk(finding: Finding) -> bool:
    """Return whether a culprit's files were still piling up when the disk was full, so that no request is enough."""
    if not isinstance(finding, NoisyNeighbour) or finding.worst is None:
        return False
    return finding.resource == SharedResource.DISK_SPACE and not finding.worst.culprit.has_levelled_off


def is_advisor(state: PlanState, finding: Finding) -> bool:
    """Return whether the culprit of a slowdown has the advisor's name or label, which any tenant can imitate."""
    culprit = finding.subject.aggressor
    if not culprit or finding.kind is not ResourceKind.COMPUTE:
        return False
    labels = read_mapping(state.next_pod(culprit), "metadata", "labels")
    return labels.get("app.kubernetes.io/name") == _ADVISOR or WorkloadName.parse(culprit).name == _ADVISOR


def _advise(state: PlanState, title: str, shares: Mapping[Subject, float], reason: str) -> Option:
    return Option(ActionKind.RESTRAIN, title, Draft(state), shares, is_predicted=False, reason=reason)


def _advise_from_table(state: PlanState, finding: NoisyNeighbour, shares: Mapping[Subject, float]) -> Option:
    """Advise the restraint of a finding's resource without a number."""
    culprit = finding.aggressor
    restraint = RESTRAINTS[finding.resource]
    reason = f"The slowdown of {finding.victim} follows its {finding.resource} traffic."
    if finding.worst:
        shortage = f"{finding.worst.node} {SHORTAGE_WORDING[finding.resource].shortage}"
        reason = f"{shortage} as {culprit} used more {SharedResource(finding.resource).label}."
    option = _advise(state, f"Ask the owner of {culprit} to {restraint.task}.", shares, reason)
    return replace(option, cost=restraint.cost, mechanism=restraint.condition)


def _forbid_overlap(state: PlanState, findings: Sequence[Finding], runs: int) -> Option:
    culprit = overlapping_runs.find_workload(findings[0])
    title = f"Ask the owner of {culprit} to {overlapping_runs.TASK}."
    reason = f"{runs} of its runs had piled up on one node, because each outlasted the interval of its schedule."
    option = _advise(state, title, {each.subject: 1 - 1 / runs for each in findings}, reason)
    option = replace(option, cost=overlapping_runs.COST, risks=[overlapping_runs.RISK])
    return add_proposal(option, partial(edits.propose_one_run, state, culprit))


def _find_starts(findings: Sequence[Finding]) -> NoisyNeighbour | None:
    """Return the most urgent finding that has incidents, if these were due to the starts of its culprit's pods."""
    first = next((each for each in findings if isinstance(each, NoisyNeighbour) and each.worst), None)
    return first if first and first.origin in (STARTING, CRASH_LOOP) else None


def _limit_starts(state: PlanState, finding: NoisyNeighbour, findings: Sequence[Finding]) -> Option:
    """Ask to end a crash loop, or else to start fewer pods at once. A limit would make each start last longer."""
    assert finding.worst is not None
    culprit = finding.aggressor
    pods = finding.worst.culprit.pods
    shortage = f"{finding.worst.node} ran short of {SharedResource(finding.resource).label}"
    if finding.origin == CRASH_LOOP:
        task = "end its crash loop: read the log of its last container with kubectl logs --previous"
        reason = f"{shortage} when {culprit} started again after an exit."
        cost = "Nothing but the repair."
    elif pods > 1:
        task = f"start fewer pods at once: {_name_start_fields(state, culprit)}"
        reason = f"{shortage} while {count_noun(pods, 'pod')} of {culprit} ran there. They needed less once started."
        cost = "Its rollouts or its scaling take longer."
    else:
        task = "make the start of its pods lighter, or to request what a start needs"
        reason = f"{shortage} while a pod of {culprit} started. It needed less afterwards."
        cost = "A higher request stays reserved after the start."
    shares = {each.subject: 1.0 for each in findings if each.subject.aggressor == culprit}
    return replace(_advise(state, f"Ask the owner of {culprit} to {task}.", shares, reason), cost=cost)


def _name_start_fields(state: PlanState, culprit: str) -> str:
    if autoscalers.list_horizontal(state.cluster, culprit):
        return AUTOSCALED_START_FIELDS
    return START_FIELDS.get(kind_of(culprit), "roll it out and scale it in smaller steps")


def _spread_usage(state: PlanState, finding: NoisyNeighbour, shares: Mapping[Subject, float]) -> Option | None:
    """Spread a culprit if that at least halves its pods on the node. That only delays what keeps piling up."""
    if finding.resource == SharedResource.DISK_SPACE or is_leak(finding):
        return None
    if finding.worst:
        node, pods = finding.worst.node, finding.worst.culprit.pods
    else:
        counts = Counter(state.cluster.nodes_of(finding.aggressor))
        node = max(finding.contention.nodes if finding.contention else (), key=counts.__getitem__, default="")
        pods = counts[node]
    spreading = propose_spreading(state, finding.aggressor, pods, pods // 2)
    if spreading is None:
        return None
    option = _advise(
        state, _name_spreading(finding.aggressor, spreading, pods), shares, f"{pods} of its pods ran on {node}."
    )
    return _add_spreading(option, spreading)


def _name_spreading(culprit: str, spreading: SpreadProposal, clumped: int) -> str:
    return f"Ask the owner of {culprit} to spread its pods: {spreading.pods} on a node, instead of {clumped}."


def _add_spreading(option: Option, spreading: SpreadProposal) -> Option:
    option = replace(option, cost="Its pods get new neighbours. Karpenter may add or keep nodes to honour the rule.")
    return add_proposal(option, lambda: spreading.proposal)


def _name_own_settings(state: PlanState, findings: Sequence[Finding]) -> Option:
    culprit = findings[0].subject.aggressor
    reason = f"{culprit} is the advisor itself."
    title = "Let the advisor collect and train less often (settings.schedule.collect and settings.schedule.learn)"
    if limit := read_total(state.next_pod(culprit)["spec"]).limit:
        reason += f" The settings are values of its chart. Its CPU is already limited to {format_cores(limit)}."
    else:
        title += ", or limit its CPU (resources.limits.cpu)"
        reason += " The settings are values of its chart; see also its values-small-nodes.yaml."
    option = _advise(state, f"{title}.", {each.subject: 1.0 for each in findings}, reason)
    return replace(option, cost="New slowdowns are found later.", losers="The advisor")


def add_proposal(option: Option, propose: Callable[[], edits.Proposal]) -> Option:
    """Add a patch to the advice, or say why there is none. The advice holds either way."""
    try:
        with ErrorBoundary() as failure:
            change, notes, risks = propose()
    except Blocked as obstacle:
        return option.with_note(f"{NO_PATCH}, because {obstacle}.")
    if failure.reason:
        return option.with_note(f"{NO_PATCH}, because {failure.reason}.")
    draft = replace(option.draft, notes=(*option.draft.notes, *notes))
    option = replace(option, draft=draft, risks=[*option.risks, *risks], proposals=[change])
    if change.patch is None or is_batch(change.target):
        return option
    pods = draft.state.count_pods(change.edits[0].workload)
    return replace(option, cost=f"{option.cost} The patch restarts its pods.", proposed_restarts=pods)


def _find_main_container(state: PlanState, culprit: str, resource: str = "cpu") -> Json:
    """Return the container of the workload's own template that requests most."""
    pod = state.cluster.template(culprit) or state.next_pod(culprit)
    containers: list[Json] = pod["spec"]["containers"]
    return max(containers, key=lambda container: read_amounts(container, resource).request)


def _propose_limit(state: PlanState, culprit: str, resource: str, limit: float) -> edits.Proposal:
    """Give the main container the limit of the whole pod. A smaller part of it could be below its usual usage."""
    name = _find_main_container(state, culprit, resource)["name"]
    spec = state.next_pod(culprit)["spec"]
    present = {container["name"]: read_amounts(container, resource) for container in spec["containers"]}
    if name not in present:
        raise Blocked(f"the pods of {culprit} differ from its template")
    if 0 < present[name].limit <= limit:
        raise Blocked(f"its main container, {name}, already has such a limit")
    propose = {MEMORY: edits.propose_memory, STORAGE: edits.propose_storage}.get(resource, edits.propose_cpu)
    proposal = propose(state, culprit, name, Amounts(present[name].request, limit))
    if len(read_running(spec)) == 1:
        return proposal
    risk = f"The change limits only the container {name}, which requests most. Check that it is the one at fault."
    return proposal._replace(risks=[*proposal.risks, risk])


def _end_rereading(state: PlanState, occurrence: WorstOccurrence, shares: Mapping[Subject, float]) -> Option:
    """Leave the higher limit to the owner, for the case that it is not safe enough as a change of the plan."""
    culprit = occurrence.culprit.workload
    title = f"Ask the owner of {culprit} to raise its memory limit"
    option = _advise(state, f"{title}.", shares, raise_memory_limit.REREADING_REASON)
    option = replace(option, cost="It uses more memory, so its request has to rise as much.")
    try:
        container, old, new = raise_memory_limit.double_limit(state, occurrence)
        _check_node_has_room(state, occurrence, old.limit)
    except Blocked as obstacle:
        return option.with_note(f"No value is advised, because {obstacle}.")
    proposed = add_proposal(option, partial(edits.propose_memory, state, culprit, container, new))
    if not proposed.proposals:
        return proposed
    title += f" from {format_quantity(old.limit)}, at first to {format_quantity(new.limit)}."
    return replace(proposed, title=title, risks=[*proposed.risks, raise_memory_limit.REREADING_RISK])


def _check_node_has_room(state: PlanState, occurrence: WorstOccurrence, added_bytes: float) -> None:
    """The culprit's pods may be tied to their node."""
    nodes = state.cluster.view.nodes
    free = nodes.free[MEMORY][nodes.index[occurrence.node]] if occurrence.node in nodes.index else 0.0
    if occurrence.culprit.pods * added_bytes > free:
        raise Blocked(f"{occurrence.node} has too little unrequested memory for twice the limit")


def _limit_memory(state: PlanState, finding: NoisyNeighbour, shares: Mapping[Subject, float]) -> Option:
    occurrence = finding.worst
    if occurrence is None:
        return _advise_from_table(state, finding, shares)
    usage = occurrence.culprit
    culprit = usage.workload
    leaks = is_leak(finding)
    task = "let it use less memory, and"
    reason = f"{occurrence.node} ran out of memory."
    if leaks:
        task = "fix its memory leak, and until then"
        reason = (
            f"It kept growing for {format_duration(usage.growth_s or 0.0)} until the node was full. That is a defect:"
            " no request is enough, and moving it only changes the victims."
        )
    try:
        limit_bytes = _choose_memory_limit(state, finding, occurrence)
    except Blocked as obstacle:
        if not leaks:
            raise
        option = _advise(state, f"Ask the owner of {culprit} to fix its memory leak.", shares, reason)
        return option.with_note(f"No limit is advised, because {obstacle}.")
    limit = format_quantity(limit_bytes)
    title = f"Ask the owner of {culprit} to {task} to set a memory limit of {limit}{_name_scope(state, culprit)}."
    reason += f" One of its pods reached {format_bytes((usage.after or 0.0) / usage.pods)}."
    if leaks and (rate := _measure_growth_rate(usage)):
        lifetime_s = (limit_bytes - (usage.before or 0.0) / usage.pods) / rate
        title += f" It would then restart about every {format_duration(lifetime_s)}."
    cost = f"Whenever it needs more than {limit}, {culprit} is killed instead of its neighbours."
    option = replace(_advise(state, title, shares, reason), cost=cost, losers=f"{culprit}: killed at its limit")
    option = add_proposal(option, partial(_propose_limit, state, culprit, MEMORY, limit_bytes))
    if not usage.request:
        return option.with_note("Set a memory request too, even one of 0, or Kubernetes requests the whole limit.")
    return option


def _measure_growth_rate(usage: IncidentConsumer) -> float:
    """Return the bytes that one pod added in a second."""
    return ((usage.after or 0.0) - (usage.before or 0.0)) / usage.pods / (usage.growth_s or math.inf)


def _choose_memory_limit(state: PlanState, finding: NoisyNeighbour, occurrence: WorstOccurrence) -> float:
    """Return the limit for one pod. The node was full at the culprit's usage, so the room is a little less.

    A leak would fill any room, so its limit follows from its healthy peak instead.
    """
    usage = occurrence.culprit
    culprit = usage.workload
    _check_not_critical(state, culprit)
    _check_limit_stays(state, culprit, MEMORY)
    if usage.after is None or occurrence.capacity is None:
        raise Blocked(f"the metrics do not show how much memory is left for {culprit}")
    request, present_limit = read_total(state.next_pod(culprit)["spec"], MEMORY)
    growth = usage.after - (usage.before or 0.0)
    limit: float = round_down_bytes((usage.after - min(_SPARE_MEMORY * occurrence.capacity, growth / 2)) / usage.pods)
    healthy = max(finding.healthy_memory or 0.0, (usage.before or 0.0) / usage.pods)
    if is_leak(finding):
        lasting = healthy + _BACKOFF_RESET_S * _measure_growth_rate(usage)
        limit = min(limit, round_up_bytes(max(_LEAK_ROOM * healthy, lasting)))
    needed = max((usage.request or 0.0) / usage.pods, MARGIN * healthy)
    limit = max(limit, round_up_bytes(needed), request)
    if not 0 < limit * usage.pods < usage.after:
        raise Blocked(f"a limit that helps would be below the request or the usual memory of {culprit}")
    if 0 < present_limit <= limit:
        raise Blocked(f"{culprit} already has a limit of {format_quantity(present_limit)}")
    return limit


def _limit_io(state: PlanState, finding: NoisyNeighbour, shares: Mapping[Subject, float]) -> Option | None:
    culprit = finding.aggressor
    option = _advise_from_table(state, finding, shares)
    usage = finding.worst.culprit if finding.worst else None
    room = _DISK_TARGET - (1 - usage.share) if usage else _DISK_TARGET
    if room < MIN_SHARE:
        return None
    _check_may_slow_down(state, culprit)
    if not (finding.worst and usage and usage.bytes_per_s):
        return option
    stretch = usage.share / room
    rate = format_bytes(usage.bytes_per_s / stretch)
    title = f"Ask the owner of {culprit} to read and write at most {rate}/s on a node, or to use another disk."
    reason = f"Its I/O of {format_bytes(usage.bytes_per_s)}/s saturated the disk of {finding.worst.node}."
    return _add_cost(replace(option, title=title, reason=reason), culprit, stretch)


def _limit_storage(state: PlanState, finding: NoisyNeighbour, shares: Mapping[Subject, float]) -> Option:
    """Advise a volume, and a limit at which the culprit would have been evicted well before the disk was full."""
    culprit = finding.aggressor
    option = _advise_from_table(state, finding, shares)
    spec = state.next_pod(culprit)["spec"]
    on_disk = [
        each["name"]
        for each in spec.get("volumes") or ()
        if "emptyDir" in each and read_mapping(each, "emptyDir").get("medium") != "Memory"
    ]
    task = f"move its emptyDir {join_names(on_disk)} to" if on_disk else "write fewer logs and files, or keep them on"
    title = f"Ask the owner of {culprit} to {task} a persistent volume"
    usage = finding.worst.culprit if finding.worst else None
    try:
        _check_not_critical(state, culprit)  # The kubelet evicts no critical pod, even above its limit.
        if usage is None or not usage.after:
            raise Blocked(f"the metrics do not show how much {culprit} wrote")
        request, present_limit = read_total(spec, STORAGE)
        limit = max(round_down_bytes(_HALF * usage.after / usage.pods), request)
        if not 0 < limit * usage.pods < usage.after or 0 < present_limit <= limit:
            raise Blocked(f"the request or the present limit of {culprit} leaves no value that helps")
    except Blocked as obstacle:
        option = replace(option, title=f"{title}.", cost="A volume has a price.")
        return option.with_note(f"No limit is advised, because {obstacle}.")
    option = replace(
        option,
        title=f"{title}, or to set an {STORAGE} limit of {format_quantity(limit)}.",
        reason=f"{option.reason} One of its pods wrote {format_bytes(usage.after / usage.pods)}.",
        risks=["Only its writes were measured. Check that the files that it needs fit into this limit."],
        losers=f"{culprit}: evicted at its limit",
    )
    return add_proposal(option, partial(_propose_limit, state, culprit, STORAGE, limit))


def _limit_bandwidth(state: PlanState, finding: NoisyNeighbour, shares: Mapping[Subject, float]) -> Option:
    """Halve the culprit's traffic. The capacity of the link is unknown, so that is only a first value."""
    culprit = finding.aggressor
    _check_may_slow_down(state, culprit)
    option = _advise_from_table(state, finding, shares)
    if finding.contention is None or not finding.contention.bytes_per_s:
        return option
    megabits = max(round(float(f"{_HALF * 8e-6 * finding.contention.bytes_per_s:.2g}")), 1)
    title = f"Ask the owner of {culprit} to limit the bandwidth of each pod, at first to {megabits:,} Mbit/s."
    option = _add_cost(replace(option, title=title), culprit, 1 / _HALF)
    option = replace(
        option, risks=[*option.risks, "Each direction gets this limit, but only their sum was measured."]
    )

    def propose_patch() -> edits.Proposal:
        if state.next_pod(culprit)["spec"].get("hostNetwork"):
            raise Blocked(f"{culprit} uses the network of its node, which the annotations do not limit")
        if _has_bandwidth_limit(state, culprit):
            raise Blocked(f"{culprit} already has a bandwidth annotation; lower it, or check the network plugin")
        return edits.propose_annotations(state, culprit, dict.fromkeys(_BANDWIDTH_ANNOTATIONS, f"{megabits}M"))

    return add_proposal(option, propose_patch)


def _has_bandwidth_limit(state: PlanState, culprit: str) -> bool:
    annotations = read_mapping(state.cluster.template(culprit), "metadata", "annotations")
    return not annotations.keys().isdisjoint(_BANDWIDTH_ANNOTATIONS)


#: The resources whose restraint has a number. That of the CPU also needs the waiting of all victims.
_SIZED_RESTRAINTS: Final[
    Mapping[str, Callable[[PlanState, NoisyNeighbour, Mapping[Subject, float]], Option | None]]
] = {
    SharedResource.MEMORY: _limit_memory,
    SharedResource.DISK: _limit_io,
    SharedResource.DISK_SPACE: _limit_storage,
    NETWORK: _limit_bandwidth,
}


def find_storage_limit(state: PlanState, finding: NoisyNeighbour) -> str:
    """Return the limit of ephemeral storage at which the culprit could not have filled the disk, or ""."""
    if finding.resource != SharedResource.DISK_SPACE or finding.worst is None:
        return ""
    usage = finding.worst.culprit
    limit = read_total(state.next_pod(finding.aggressor)["spec"], STORAGE).limit
    is_effective = 0 < limit * usage.pods <= _HALF * (usage.after or 0.0) and not _is_critical(
        state, finding.aggressor
    )
    return f"an {STORAGE} limit of {format_quantity(limit)}" if is_effective else ""


def _restrain_cpu(state: PlanState, waiting: Sequence[NoisyNeighbour]) -> Option | None:
    """Prefer less parallelism. Under a limit, all threads still run together until each period's quota is spent."""
    culprit = waiting[0].aggressor
    load = _measure_cpu_load(state, waiting)
    if load is None or load.cores <= load.room:
        return None
    measured_room = load.room
    load = _keep_room(state, waiting, load)
    if spreading := propose_spreading(state, culprit, load.pods, math.floor(load.room * load.pods / load.cores)):
        title = _name_spreading(culprit, spreading, load.pods)
        return _add_spreading(_advise_less_cpu(state, waiting, title, load, measured_room, _MAX_RELIEF), spreading)
    _check_may_slow_down(state, culprit)
    if load.cores <= _THREAD_CORES * load.pods * state.request_of(culprit):
        raise Blocked(f"{culprit} uses no more CPU than it requests")
    present_limit = read_total(state.next_pod(culprit)["spec"]).limit
    if 0 < _THREAD_CORES * present_limit * load.pods < load.cores:
        raise Blocked(f"the CPU limit of {culprit} has been lowered since its usage was measured")
    if culprit in state.function_teams and not present_limit:
        return _limit_action_pods(state, waiting, load, measured_room)
    if reduction := _reduce_parallelism(state, culprit, load):
        task, cores, propose_patch = reduction
        relief = _MAX_RELIEF
        limit_relief = format_share(1 - cores / load.cores)
        mechanism = f"At the same usage, a CPU limit would remove only about {limit_relief} of the waiting."
    else:
        limit = _choose_cpu_limit(state, culprit, load)
        task = f"set a CPU limit of {format_cores(limit)}{_name_scope(state, culprit)}"
        cores = limit * load.pods
        propose_patch = partial(_propose_limit, state, culprit, "cpu", limit)
        relief = 1 - cores / load.cores
        mechanism = "A limit helps only for the share of the time in which it throttles."
    option = _advise_less_cpu(state, waiting, f"Ask the owner of {culprit} to {task}.", load, measured_room, relief)
    option = _add_cost(replace(option, mechanism=mechanism), culprit, load.cores / cores)
    return add_proposal(option, propose_patch) if propose_patch else option


def _advise_less_cpu(
    state: PlanState, waiting: Sequence[NoisyNeighbour], title: str, load: _CpuLoad, room_cores: float, relief: float
) -> Option:
    """Return advice that removes the share `relief` of the waiting. `room_cores` is the room that was measured."""
    shares = {each.subject: relief * each.contention.wait_share for each in waiting if each.contention}
    room = f"room for {format_two_digits(room_cores)}" if room_cores else "no room, so the node stays busy"
    reason = f"It used {format_two_digits(load.cores)} cores on {load.node}, where the other pods leave {room}."
    option = replace(_advise(state, title, shares, reason), room_cores=load.room)
    if any(each.remote_slowdown for each in waiting):
        doubt = (
            f"replicas on other nodes slowed down too. On {load.node}, it removes about {format_share(relief)} of the"
            " waiting for a CPU"
        )
        return replace(option, doubt=doubt)
    return replace(option, is_predicted=True)


def _limit_action_pods(
    state: PlanState, waiting: Sequence[NoisyNeighbour], load: _CpuLoad, room_cores: float
) -> Option:
    """OpenWhisk has no CPU limit for one action, so its operator limits all action pods.

    The limit more than halves the culprit's usage, unless that would throttle the other functions in the findings.
    """
    culprit = waiting[0].aggressor
    others = [usage for name, usage in state.usage.items() if name in state.function_teams and name != culprit]
    needed = max([state.request_of(culprit), *(usage.busy_cores for usage in others)])
    harmless = [value for value in ROUND_VALUES if value >= needed and value * load.pods <= load.room]
    if not harmless:
        raise Blocked(f"a CPU limit that restrains {culprit} would also throttle other functions")
    limit = max((value for value in harmless if 2 * value * load.pods < load.cores), default=min(harmless))
    cores = limit * load.pods
    title = f"Restrain {culprit} with a LimitRange that gives each action pod a CPU limit of {format_cores(limit)}."
    option = _advise_less_cpu(state, waiting, title, load, room_cores, 1 - cores / load.cores)
    option = _add_cost(option, culprit, load.cores / cores)
    risk = "The limit applies to each new container without one in that namespace, including OpenWhisk's own."
    option = replace(option, mechanism="OpenWhisk has no CPU limit for one action.", risks=[*option.risks, risk])
    option = option.with_note(
        f"In the namespace of the action pods, set the LimitRange's default.cpu to {format_cores(limit)}. Set a small"
        " defaultRequest.cpu too, or Kubernetes requests the whole limit. Running pods do not change."
    )
    if reduction := _reduce_parallelism(state, culprit, load):
        return option.with_note(f"Instead, the owner of {culprit} could {reduction.task}.")
    return option


def _keep_room(state: PlanState, waiting: Sequence[NoisyNeighbour], load: _CpuLoad) -> _CpuLoad:
    """Size the advice from the same room as before, unless that is off by more than the spare CPUs."""
    for kept in state.list_kept_fixes(waiting):
        room = kept.room_cores
        if room is not None and room < load.cores and abs(room - load.room) <= count_spare_cpus(max(room, load.room)):
            return load._replace(room=room)
    return load


def _measure_cpu_load(state: PlanState, waiting: Sequence[NoisyNeighbour]) -> _CpuLoad | None:
    """Describe the worst occurrence or, without any, the node on which the culprit has the least room."""
    culprit = waiting[0].aggressor
    usage = state.usage.get(culprit)
    if usage is None or not usage.other_cores:
        return None

    def measure_room(node: str, capacity: float, simultaneous: float = 0.0) -> float:
        others = usage.other_cores.get(node, max(usage.other_cores.values()))
        return max(capacity - count_spare_cpus(capacity) - others - simultaneous, 0.0)

    for finding in waiting:
        worst = finding.worst
        if worst and finding.resource == SharedResource.CPU and worst.capacity and worst.culprit.after:
            growth = worst.culprit.after - (worst.culprit.before or 0.0)
            other_growth = growth * (1 - worst.culprit.share) / max(worst.culprit.share, MIN_SHARE)
            room = measure_room(worst.node, worst.capacity, other_growth)
            return _CpuLoad(worst.node, worst.culprit.pods, worst.culprit.after, room)
    shared = {node for each in waiting if each.contention for node in each.contention.nodes}
    pod_counts = Counter(state.cluster.nodes_of(culprit))
    loads = []
    for node in state.cluster.state.nodes:
        if node.name in shared and "cpu" in node.capacity:
            pods = pod_counts[node.name] or math.ceil(usage.pods / len(shared))  # A Job may be between its runs.
            room = measure_room(node.name, node.capacity["cpu"])
            loads.append(_CpuLoad(node.name, pods, pods * usage.busy_cores, room))
    return min(loads, key=lambda load: load.room - load.cores, default=None)


def _reduce_parallelism(state: PlanState, culprit: str, load: _CpuLoad) -> _Reduction | None:
    """Return fewer pods or threads, or None if not even one thread fits."""
    # The usage was measured on a full node. With room, each thread takes a whole core.
    threads = math.ceil(max(state.usage[culprit].busy_cores, load.cores / load.pods) / _THREAD_CORES)
    spec = state.next_pod(culprit)["spec"]
    demand = min(threads, read_total(spec).limit or math.inf)
    pods = math.floor(load.room / demand)
    if is_batch(culprit) and 0 < pods < load.pods:
        task = f"run at most {count_noun(pods, 'parallel pod')} on a node, instead of {load.pods}"
        if read_job_spec(state.cluster, culprit).get("parallelism") != load.pods:
            return _Reduction(task, pods * demand)
        # All its pods shared the node. They now run in rounds, the last of which may not be full.
        rounds = _count_rounds(state, culprit, pods) / _count_rounds(state, culprit, load.pods)
        cores = min(pods * demand, load.pods * demand / rounds)
        propose_patch = partial(edits.propose_parallelism, state, culprit, pods)
        return _Reduction(f"{task} (parallelism: {pods})", cores, propose_patch)
    fewer = math.floor(load.room / load.pods)
    if not 0 < fewer < threads or load.room < load.pods * state.request_of(culprit):
        return None
    task = f"run at most {count_noun(fewer, 'parallel thread')} in each pod"
    too_high = {name: value for name, value in read_thread_variables(state, culprit).items() if value > fewer}
    if not too_high:
        return _Reduction(task, fewer * load.pods)
    task += "".join(f" ({name}={fewer})" for name in too_high)
    container = _find_main_container(state, culprit)["name"]
    propose_patch = partial(edits.propose_threads, state, culprit, container, too_high, fewer)
    return _Reduction(task, fewer * load.pods, propose_patch)


def _count_rounds(state: PlanState, culprit: str, parallelism: int = 0) -> int:
    """Return how many pods a Job runs one after another, by default at its present parallelism."""
    job = read_job_spec(state.cluster, culprit)
    completions: int = job.get("completions") or 1
    return math.ceil(completions / (parallelism or job.get("parallelism") or 1))


def read_thread_variables(state: PlanState, culprit: str) -> dict[str, int]:
    """Return the numbers of threads that the environment sets for the workload's own largest container."""
    variables = _find_main_container(state, culprit).get("env") or ()
    values = {variable["name"]: variable.get("value") or "" for variable in variables}
    return {name: int(values[name]) for name in _THREAD_VARIABLES if _COUNT.fullmatch(values.get(name, ""))}


def find_lower_parallelism(state: PlanState, finding: NoisyNeighbour) -> str:
    """Return the present setting with which the culprit would have fitted on the node that it filled, or ""."""
    load = _measure_cpu_load(state, [finding]) if is_cpu_wait(finding) else None
    if load is None or load.cores <= load.room:
        return ""
    for name, threads in read_thread_variables(state, finding.aggressor).items():
        if threads * load.pods <= load.room:
            return f"{name}={threads}"
    parallelism = read_job_spec(state.cluster, finding.aggressor).get("parallelism")
    if parallelism and parallelism * load.cores / load.pods <= load.room:
        return f"a parallelism of {parallelism}"
    return ""


def find_lower_limit(state: PlanState, finding: NoisyNeighbour) -> str:
    """Like `find_lower_parallelism`, for a CPU limit. The room may have changed a little since it was advised."""
    load = _measure_cpu_load(state, [finding]) if is_cpu_wait(finding) else None
    if load is None or not state.cluster.has_manifest(finding.aggressor):
        return ""
    request, limit = read_total(state.next_pod(finding.aggressor)["spec"])
    cores = limit * load.pods
    fits = cores <= load.room + count_spare_cpus(cores) or limit <= request
    return f"a CPU limit of {format_cores(limit)}" if fits and 0 < _THREAD_CORES * cores < load.cores else ""


def _choose_cpu_limit(state: PlanState, culprit: str, load: _CpuLoad) -> float:
    spec = state.next_pod(culprit)["spec"]
    if not is_batch(culprit) and (listens(spec) or not state.cluster.has_manifest(culprit)):
        raise Blocked(f"{culprit} may serve requests, which a CPU limit would delay")
    if autoscalers.HORIZONTAL in state.cluster.state.unreadable and not is_batch(culprit):
        raise Blocked(f"it could not be checked whether {culprit} is autoscaled")
    _check_limit_stays(state, culprit, "cpu")
    fitting = [value for value in ROUND_VALUES if value * load.pods <= load.room]
    request, present_limit = read_total(spec)
    # Even where the other pods leave no room, a limit at the request removes the culprit's part of the shortage.
    limit = max([*fitting, request])
    if not limit:
        raise Blocked(f"the other pods alone fill {load.node}, and {culprit} has no CPU request")
    if 0 < present_limit <= limit:
        raise Blocked(f"{culprit} already has a CPU limit of {format_cores(present_limit)}")
    return limit


def _name_scope(state: PlanState, culprit: str) -> str:
    has_sidecars = len(read_running(state.next_pod(culprit)["spec"])) > 1
    return " for all its containers together" if has_sidecars else ""


def _check_limit_stays(state: PlanState, culprit: str, resource: str) -> None:
    containers = read_running(state.next_pod(culprit)["spec"])
    if any(autoscalers.find_vertical(state.cluster, culprit, name, resource) for name in containers):
        raise Blocked(f"a VerticalPodAutoscaler would change the limit of {culprit}")


def _is_critical(state: PlanState, culprit: str) -> bool:
    priority_class = state.next_pod(culprit)["spec"].get("priorityClassName") or ""
    return priority_class.startswith("system-") or WorkloadName.parse(culprit).namespace == "kube-system"


def _check_not_critical(state: PlanState, culprit: str) -> None:
    if _is_critical(state, culprit):
        raise Blocked(f"{culprit} is a system component")


def _check_may_slow_down(state: PlanState, culprit: str) -> None:
    _check_not_critical(state, culprit)
    if culprit in {*state.findings.latency_metrics, *state.findings.latencies} and not is_batch(culprit):
        raise Blocked(f"{culprit} serves requests, which would become slower")
    if autoscalers.scales_out(state.cluster, culprit):
        raise Blocked(f"{culprit} is autoscaled, so its number of pods would change")


def _add_cost(option: Option, culprit: str, stretch: float) -> Option:
    """Say that the culprit's work takes `stretch` times as long, or raise `Blocked` if it would then end too late."""
    state = option.draft.state
    usage = state.usage.get(culprit)
    run_s = usage.run_s * _count_rounds(state, culprit) if usage and usage.run_s else None
    factor = format_two_digits(stretch)
    risks = []
    if is_batch(culprit):
        cost = f"Each run will take about {factor} times as long."
        deadlines = _list_deadlines(state, culprit)
        for name, deadline_s in deadlines.items():
            if run_s is None or deadline_s is None:
                risks.append(f"It is not known whether a longer run stays within its {name}.")
            elif run_s * stretch > deadline_s:
                duration = format_duration(run_s * stretch)
                raise Blocked(f"{culprit} would run for {duration}, but its {name} is {format_duration(deadline_s)}")
    else:
        cost = f"Its work will take about {factor} times as long."
        if usage and usage.mean_cores * stretch > usage.busy_cores:
            risks.append("It may then not keep up with its work, so a backlog can grow.")
        if listens(state.next_pod(culprit)["spec"]):
            risks.append("If it answers requests, they become slower.")
    return replace(option, cost=cost, risks=risks, losers=f"{culprit}: takes {factor} times as long")


def _list_deadlines(state: PlanState, culprit: str) -> dict[str, float | None]:
    """Return the seconds that a run may take, by the name of each bound. None is unknown."""
    deadlines: dict[str, float | None] = {}
    if kind_of(culprit) == "CronJob":
        schedule = read_mapping(state.cluster.controller(culprit), "spec").get("schedule", "")
        deadlines["interval"] = read_interval(schedule)
    specs = (read_job_spec(state.cluster, culprit), state.next_pod(culprit)["spec"])
    if limits := [spec["activeDeadlineSeconds"] for spec in specs if spec.get("activeDeadlineSeconds")]:
        deadlines["activeDeadlineSeconds"] = min(limits)
    return deadlines
