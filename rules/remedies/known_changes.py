"""Recognise the remedies that have been applied to the cluster since a finding did harm.

This is evidence for `featurestore.proofs.states`, which decides whether the finding still needs an action.
"""

import hashlib
import json
import math
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from featurestore.proofs.fixes import ROLE_NAMES
from featurestore.records.finding_parts import ChangeKind, KnownChange
from featurestore.records.findings import (
    CpuLimit,
    Finding,
    MemoryLimit,
    NoisyNeighbour,
    OvercommittedNode,
    OwnMemory,
    SlowNode,
    SlowReplica,
)
from featurestore.records.incidents import ResourceKind
from pipeline.formats import format_cores
from pipeline.objects.pods import EPOCH
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import WorkloadName
from rules.remedies.cpu_weights import Demand, build_model, with_true_requests
from rules.remedies.model.errors import ErrorBoundary
from rules.remedies.model.patches import read_mapping
from rules.remedies.model.pod_cpu import WHOLE_POD, read_settings, read_total
from rules.remedies.model.reservations import MEMORY, STORAGE, format_quantity, list_overfull_nodes
from rules.remedies.model.rollout import restart
from rules.remedies.options.raise_limit import MIN_RISE, find_throttling_limits, read_throttling
from rules.remedies.options.raise_memory_limit import has_been_raised, has_room_for_cache
from rules.remedies.options.restrain import find_lower_limit, find_lower_parallelism
from rules.remedies.state import PlanState
from rules.remedies.transition import Transition

#: New requests have remedied a finding if they remove this share of its wait.
_MIN_RELIEF: Final = 0.5
#: The fields of a pod's spec that can keep it away from another.
_PLACEMENT_FIELDS: Final = ("affinity", "nodeSelector")
#: An edit can be this much newer than the data.
_MAX_DATA_LAG: Final = timedelta(hours=1)


def recognise_change(state: PlanState, finding: Finding, measured: KnownChange | None = None) -> KnownChange | None:
    """Return the remedy that the cluster shows, or else the change of settings that the windows have `measured`."""
    with ErrorBoundary():
        return _find_remedy(state, finding, measured) or measured
    return measured


def is_kept_apart(state: PlanState, victim: str, aggressor: str) -> bool | None:
    """Return whether a scheduling rule separates two workloads, or None if a manifest is missing or malformed."""
    with ErrorBoundary():
        return state.cluster.is_kept_apart(victim, aggressor)
    return None


def describe_removal(state: PlanState, finding: Finding) -> str:
    """Say so if a finding's victim, aggressor or node has been deleted."""
    for role, workload in (("victim", finding.subject.victim), ("culprit", finding.subject.aggressor)):
        if state.cluster.is_deleted(workload):
            return f"The {role} has been deleted."
    nodes = {node.name for node in state.cluster.state.nodes}
    if isinstance(finding, OvercommittedNode) and nodes and finding.node not in nodes:
        return "The node has been deleted."
    return ""


def is_job_finished(state: PlanState, workload: str) -> bool | None:
    """Return whether the API shows that a Job has finished or been deleted, or None if it cannot tell."""
    cluster = state.cluster
    if WorkloadName.parse(workload).kind != "job" or not cluster.is_known or "jobs" in cluster.state.unreadable:
        return None
    if cluster.pods_of(workload):
        return False
    if workload not in cluster.state.controllers:
        return True
    conditions = read_mapping(cluster.controller(workload), "status").get("conditions") or ()
    return any(each.get("type") in ("Complete", "Failed") and each.get("status") == "True" for each in conditions)


def _find_remedy(state: PlanState, finding: Finding, measured: KnownChange | None) -> KnownChange | None:
    def new_settings(description: str, *, keeps_apart: bool = False) -> KnownChange:
        at = _find_last_edit(state, filter(None, (finding.subject.victim, finding.subject.aggressor)), ["resources"])
        change = measured or KnownChange(kind=ChangeKind.SETTINGS, at=at, description=description)
        return replace(change, is_remedy=True, keeps_apart=keeps_apart)

    def separation(description: str, at: datetime | None) -> KnownChange:
        return KnownChange(
            kind=ChangeKind.SEPARATION, at=at, description=description, is_remedy=True, keeps_apart=True
        )

    if isinstance(finding, SlowNode | SlowReplica) and _has_left_node(state, finding):
        return separation("The victim has left the node, which takes no new pods.", None)
    if isinstance(finding, CpuLimit) and _has_higher_limit(state, finding):
        return new_settings("The CPU limit has been raised or removed.")
    if isinstance(finding, MemoryLimit) and has_been_raised(state, finding):
        return new_settings("The memory limit has been raised or removed.")
    if isinstance(finding, OvercommittedNode) and (corrected := _list_corrected(state, finding)):
        at = _find_last_edit(state, corrected, ["resources"])
        description = "The pods that filled the node now request what they use."
        return KnownChange(kind=ChangeKind.SETTINGS, at=at, description=description, is_remedy=True)
    if isinstance(finding, OwnMemory) and (usage := finding.usage):
        request = read_total(state.next_pod(finding.victim)["spec"], MEMORY).request
        if request * usage.pods >= (usage.after or math.inf):
            return new_settings(f"It now requests {format_quantity(request)}.")
    if not isinstance(finding, NoisyNeighbour):
        return None
    if _is_separated(state, finding):
        rules = _read_placement_rules(state, finding)
        at = _find_last_edit(state, rules or (finding.victim, finding.aggressor), _PLACEMENT_FIELDS)
        revision = hashlib.sha256(json.dumps(rules, sort_keys=True).encode()).hexdigest()[:16]
        return replace(separation("A scheduling rule keeps the two apart.", at), revision=revision)
    if _has_better_weights(state, finding):
        requests = [format_cores(state.request_of(name)) for name in (finding.victim, finding.aggressor)]
        return new_settings("The victim now requests {} CPU, and the culprit {}.".format(*requests))
    if finding.worst and has_room_for_cache(state, finding.worst):
        return new_settings("The culprit's memory limit has been raised or removed.")
    if setting := find_lower_parallelism(state, finding) or find_lower_limit(state, finding):
        return replace(new_settings(f"The culprit now has {setting}."), is_restraint=True)
    if measured and state.has_left_culprit(finding):  # Further changes could not be tested either.
        return new_settings("")
    settings = measured.settings if measured else {}
    if reserved := _list_new_reservations(state, finding, settings):
        amounts = {ROLE_NAMES[role]: format_quantity(amount) for role, amount in reserved.items()}
        sentences = [f"The {name} now requests {amount}." for name, amount in amounts.items()]
        return new_settings(" ".join(sentences), keeps_apart="aggressor" in reserved)
    if 0 < settings.get("aggressor_memory_limit", 0.0) < (finding.harmful_load or 0.0):
        return new_settings("")
    return None


def _read_placement_rules(state: PlanState, finding: NoisyNeighbour) -> dict[str, list[object]]:
    """Return the `_PLACEMENT_FIELDS` of each side that has any."""
    rules = {}
    for workload in (finding.victim, finding.aggressor):
        values = [state.next_pod(workload)["spec"].get(name) for name in _PLACEMENT_FIELDS]
        if any(values):
            rules[workload] = values
    return rules


def _find_last_edit(state: PlanState, workloads: Iterable[str], fields: Sequence[str]) -> datetime | None:
    """Return the latest time at which some fields of the pod templates can have changed, or None if it is unknown.

    The API server dates each manager's last edit. Without that, the oldest pod has to stand for the last rollout.
    A client with a wrong clock can set that date, so an implausible one does not count.
    """
    latest = (state.findings.until or EPOCH) + _MAX_DATA_LAG
    times = []
    for workload in workloads:
        entries = read_mapping(state.cluster.controller(workload), "metadata").get("managedFields") or ()
        owners = [entry for entry in entries if any(f"'f:{name}'" in str(entry.get("fieldsV1")) for name in fields)]
        edits = [datetime.fromisoformat(entry["time"]) for entry in owners if entry.get("time")]
        edits = [at for at in edits if EPOCH < at <= latest]
        created = [pod.record.created for pod in state.cluster.pods_of(workload)]
        times.append(max(edits, default=min(created, default=EPOCH)))
    return None if EPOCH in times else max(times)


def _list_corrected(state: PlanState, finding: OvercommittedNode) -> list[str]:
    """Return the workloads that filled a node and requested too little, if all now request what they used."""
    if finding.resource != MEMORY:
        usage = [state.usage[name] for name in finding.underrequested if name in state.usage]
        is_honest = all(min(_list_requests(state, each.workload)) >= each.busy_cores for each in usage)
        return finding.underrequested if usage and is_honest else []
    short = [member for member in finding.crowd if member.request is None or member.excess]
    for member in short:
        request = read_total(state.next_pod(member.workload)["spec"], MEMORY).request
        if request * member.pods < (member.after or 0.0):
            return []
    return [member.workload for member in short]


def _list_new_reservations(
    state: PlanState, finding: NoisyNeighbour, settings: Mapping[str, float]
) -> dict[str, float]:
    """Return the requests, by role, that have been raised to what a pod used when memory or disk space ran out."""
    worst = finding.worst
    resource = {ResourceKind.MEMORY: MEMORY, ResourceKind.DISK_SPACE: STORAGE}.get(finding.kind)
    if worst is None or resource is None:
        return {}
    culprit = worst.culprit
    sides = {
        "victim": (finding.victim, worst.injury.usage or 0.0, worst.injury.request),
        "aggressor": (
            finding.aggressor,
            (culprit.after or 0.0) / culprit.pods,
            culprit.request and culprit.request / culprit.pods,
        ),
    }
    covering = {}
    raised = {}
    for role, (workload, usage, reported) in sides.items():
        earlier = finding.settings.get(f"{role}_memory_request", reported)
        request = settings.get(f"{role}_memory_request", 0.0)
        if state.cluster.has_manifest(workload):
            request = read_total(state.next_pod(workload)["spec"], resource).request
        if request > 0 and request >= usage:
            covering[role] = request
        if role in covering and earlier is not None and earlier < usage:
            raised[role] = request
    still_meet = state.cluster.find_shared_nodes(finding.victim, [finding.aggressor])
    if still_meet and worst.injury.lost_cache and not worst.injury.disruptions:  # A request protects no page cache.
        return {}
    if still_meet and "victim" not in covering:  # It exceeds its request, so it is still the first to go.
        return {}
    if worst.injury.request is not None or len(covering) < len(sides):
        return raised
    # The earlier requests are unknown, but with these the two could not have filled a node.
    if resource == STORAGE:
        return {} if still_meet else covering
    overfull = list_overfull_nodes(state.cluster, finding.victim, state.memory_peaks, state.usable_memory)
    return raised if overfull else covering


def _has_left_node(state: PlanState, finding: SlowNode | SlowReplica) -> bool:
    cluster = state.cluster
    in_use = {node.name for node in cluster.state.nodes if node.schedulable}
    in_use |= cluster.view.nodes.index.keys() & cluster.nodes_of(finding.victim)
    return cluster.is_known and finding.node not in in_use


def _has_higher_limit(state: PlanState, finding: CpuLimit) -> bool:
    """Compare the limits that throttled with their values at that time. Those of other containers do not count."""
    workload = finding.victim
    settings = read_settings(state.next_pod(workload)["spec"])
    measured = read_throttling(state, workload)
    earlier = {name: each.limit_cores for name, each in measured.items() if each.limit_cores}
    if earlier:  # A container without a limit of its own reports that of the pod.
        earlier[WHOLE_POD] = max(earlier.values())
    if len(settings) == 1 and finding.reference and finding.reference.limit_cores:
        earlier = dict.fromkeys(settings, finding.reference.limit_cores)
    limits = find_throttling_limits(state, workload)
    if not limits:
        was_identified = any(each.share for each in measured.values())
        has_no_limit = not any(cpu.limit for cpu in settings.values())
        return state.cluster.has_manifest(workload) and (was_identified or has_no_limit)
    return all(name in earlier and limit >= MIN_RISE * earlier[name] for name, limit in limits.items())


def _has_better_weights(state: PlanState, finding: NoisyNeighbour) -> bool:
    """Compare the requests with those of the last harm, which an earlier remedy may already have raised."""
    settings = finding.settings
    if finding.contention and settings.keys() >= {"victim_request", "aggressor_request"}:
        requests = (settings["victim_request"], settings["aggressor_request"])
        finding = replace(finding, contention=replace(finding.contention, requests_cores=requests))
    model = build_model(state, with_true_requests(state, finding))
    if model is None:
        return False
    # One changed pod must not pass for a remedy while the others keep their requests.
    victim_request = min(_list_requests(state, finding.victim))
    aggressor_request = max(_list_requests(state, finding.aggressor))
    if _has_become_honest(state, finding.aggressor, model.aggressor):
        return victim_request >= model.victim.usage
    return model.predict_relief(victim_request, aggressor_request) >= _MIN_RELIEF


def _has_become_honest(state: PlanState, aggressor: str, earlier: Demand) -> bool:
    """Return whether an aggressor now requests what it uses, and no longer fills any node."""
    if not earlier.request < earlier.usage <= min(_list_requests(state, aggressor)):
        return False
    return Transition(state, aggressor).leaves_idle_cpus(state.cluster)


def _list_requests(state: PlanState, workload: str) -> list[float]:
    specs = [pod.manifest["spec"] for pod in state.cluster.pods_of(workload)]
    return [read_total(spec).request for spec in specs] or [state.request_of(workload)]


def _is_separated(state: PlanState, finding: NoisyNeighbour) -> bool:
    """Return whether a rule keeps the two apart, and has worked for the current pods or the next run."""
    cluster = state.cluster
    aggressor = finding.aggressor
    if is_batch(aggressor):
        cluster = restart(cluster, aggressor, [finding.victim]) or cluster
    if cluster.find_shared_nodes(finding.victim, [aggressor]):
        return False
    return bool(cluster.is_kept_apart(finding.victim, aggressor))
