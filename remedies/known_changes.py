"""Read from the cluster's objects what has changed, and whether a remedy for a finding is in place.

This is evidence for `diagnosis.proofs.selection` and `diagnosis.findings.status`.
"""

import hashlib
import json
import math
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from diagnosis.proofs import changes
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
from featurestore.records.hourly_loss import HOUR
from featurestore.records.incidents import ResourceKind
from featurestore.records.proofs import ROLE_NAMES, ChangeKind, KnownChange, Value
from pipeline.formats import format_cores
from pipeline.objects.pods import EPOCH
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import WorkloadName
from remedies.cpu_weights import CpuDemand, build_model, with_true_requests
from remedies.model.errors import ErrorBoundary
from remedies.model.patches import read_mapping
from remedies.model.pod_cpu import WHOLE_POD, read_settings, read_total
from remedies.model.reservations import MEMORY, STORAGE, format_quantity, list_overfull_nodes
from remedies.model.rollout import restart
from remedies.model.schedules import read_job_spec
from remedies.options import overlapping_runs
from remedies.options.resources.raise_limit import MIN_RISE, find_throttling_limits, read_throttling
from remedies.options.resources.raise_memory_limit import has_been_raised, has_room_for_cache
from remedies.options.restrain import (
    find_lower_limit,
    find_lower_parallelism,
    find_storage_limit,
    read_thread_variables,
)
from remedies.state import PlanState
from remedies.transition import Transition

#: New requests have remedied a finding if they remove this share of its wait.
_MIN_RELIEF: Final = 0.5
#: The series round a request or a limit, as a CPU weight does.
_SAME_SIZE: Final = 0.05
#: The fields of a manifest that hold each setting that no series shows.
_FIELDS: Final = {
    changes.THREADS: ("env",),
    changes.PARALLELISM: ("parallelism",),
    changes.PLACEMENT: ("affinity", "nodeSelector", "tolerations", "topologySpreadConstraints"),
    changes.TEMPLATE: ("template",),
}


def read_settings_of(state: PlanState, workload: str) -> changes.Settings:
    """Return the settings of a workload that no series shows, or none if its template is unknown."""
    with ErrorBoundary():
        if template := state.cluster.template(workload):
            threads = read_thread_variables(state, workload)
            return {
                changes.THREADS: ", ".join(f"{name}={count}" for name, count in threads.items()),
                changes.PARALLELISM: str(read_job_spec(state.cluster, workload).get("parallelism") or ""),
                changes.PLACEMENT: _digest([template["spec"].get(name) for name in _FIELDS[changes.PLACEMENT]]),
                changes.TEMPLATE: _digest(template),
            }
    return {}


def list_edits(
    state: PlanState, workload: str, old: changes.Settings, new: changes.Settings, since: datetime | None
) -> list[KnownChange]:
    """Return the differences between two results of `read_settings_of`, the first of which was read `since`."""
    edited = [name for name in _FIELDS if name in old and name in new and old[name] != new[name]]
    if len(edited) > 1 or changes.REVISION in new:  # The series, or the other edits, show the new template.
        edited = [name for name in edited if name != changes.TEMPLATE]
    edits = []
    for name in edited:
        at = max(_date_edit(state, [workload], _FIELDS[name]), since or EPOCH)
        kind = changes.KINDS.get(name, ChangeKind.SETTINGS)
        edits.append(KnownChange(kind=kind, target=workload, at=at, values={name: (old[name], new[name])}))
    return edits


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]


def find_remedy(
    state: PlanState, finding: Finding, at_harm: Mapping[str, float], present: Mapping[str, float]
) -> KnownChange | None:
    """Return the remedy that is in place, given `changes.read_sizes` at the finding's last harm and at present."""
    with ErrorBoundary():
        remedy = _find_remedy(state, finding, at_harm, present)
        if remedy and remedy.kind is ChangeKind.SETTINGS and isinstance(finding, NoisyNeighbour):
            return _add_resizes(remedy, state, finding, at_harm)
        return remedy
    return None


def _add_resizes(
    remedy: KnownChange, state: PlanState, finding: NoisyNeighbour, at_harm: Mapping[str, float]
) -> KnownChange:
    """Add the requests and limits that differ from those of the last harm, and name a limit that the remedy omits."""
    values: dict[str, tuple[Value, Value]] = {}
    sentences = [remedy.description]
    for name, old in sorted(at_harm.items()):
        role, _, setting = name.partition("_")
        workload = finding.victim if role == "victim" else finding.aggressor
        if not state.cluster.has_manifest(workload):
            continue
        amounts = read_total(state.next_pod(workload)["spec"], MEMORY if "memory" in setting else "cpu")
        is_limit = setting.endswith("limit")
        new = amounts.limit if is_limit else amounts.request
        if math.isclose(old, new, rel_tol=_SAME_SIZE):
            continue
        values[name] = (old, new)
        if is_limit and not remedy.is_restraint:
            sentences.append(f"The {ROLE_NAMES[role]}'s {changes.describe_setting(setting, old, new)}.")
    return replace(remedy, values=values, description=" ".join(sentences))


def describe_removal(state: PlanState, finding: Finding) -> str:
    """Say so if a finding's victim, aggressor or node has been deleted."""
    for role, workload in (("victim", finding.subject.victim), ("culprit", finding.subject.aggressor)):
        if state.cluster.is_deleted(workload):
            return f"The {role} has been deleted."
    nodes = {node.name for node in state.cluster.state.nodes}
    if isinstance(finding, OvercommittedNode) and nodes and finding.node not in nodes:
        return "The node has been deleted."
    return ""


def contradicts(state: PlanState, change: KnownChange) -> bool:
    """Return whether the series show a removal of a workload that the API says should have pods."""
    controller = state.cluster.controller(change.target) if change.kind is ChangeKind.REMOVAL else {}
    return bool(controller) and read_mapping(controller, "spec").get("replicas") != 0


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


def _find_remedy(
    state: PlanState, finding: Finding, at_harm: Mapping[str, float], present: Mapping[str, float]
) -> KnownChange | None:
    sides = list(filter(None, (finding.subject.victim, finding.subject.aggressor)))

    def new_settings(description: str, workloads: Sequence[str] = sides, *fields: str) -> KnownChange:
        at = _date_edit(state, workloads, fields or ["resources"])
        return KnownChange(kind=ChangeKind.SETTINGS, at=at, description=description, is_remedy=True)

    now = state.findings.until or EPOCH
    if isinstance(finding, SlowNode | SlowReplica) and _has_left_node(state, finding):
        description = "The victim has left the node, which takes no new pods."
        return KnownChange(kind=ChangeKind.MOVE, at=now, description=description, is_remedy=True)
    if isinstance(finding, CpuLimit) and _has_higher_limit(state, finding, at_harm.get("victim_limit")):
        return new_settings("The CPU limit has been raised or removed.")
    if isinstance(finding, MemoryLimit) and has_been_raised(state, finding):
        return new_settings("The memory limit has been raised or removed.")
    if overlapping_runs.count_runs(state, finding):
        cron_job = overlapping_runs.find_workload(finding)
        if (policy := overlapping_runs.read_policy(state, cron_job)) != "Allow":
            change = new_settings(
                f"The CronJob now has concurrencyPolicy: {policy}.", [cron_job], "concurrencyPolicy"
            )
            return replace(change, is_restraint=True)
    if isinstance(finding, OvercommittedNode) and (corrected := _list_corrected(state, finding)):
        return new_settings("The pods that filled the node now request what they use.", corrected)
    if isinstance(finding, OwnMemory) and (usage := finding.usage):
        request = read_total(state.next_pod(finding.victim)["spec"], MEMORY).request
        if request * usage.pods >= (usage.after or math.inf):
            return new_settings(f"It now requests {format_quantity(request)}.")
    if not isinstance(finding, NoisyNeighbour):
        return None
    if state.cluster.is_deleted(finding.aggressor):
        return KnownChange(
            kind=ChangeKind.REMOVAL, at=now, description="The culprit has been deleted.", is_remedy=True
        )
    if _is_separated(state, finding):
        fields = _FIELDS[changes.PLACEMENT][:2]
        with_rules = [name for name in sides if any(map(state.next_pod(name)["spec"].get, fields))]
        change = new_settings("A scheduling rule keeps the two apart.", with_rules or sides, *fields)
        return replace(change, kind=ChangeKind.SEPARATION, keeps_apart=True)
    if _has_better_weights(state, finding, at_harm):
        requests = [format_cores(state.request_of(name)) for name in sides]
        return new_settings("The victim now requests {} CPU, and the culprit {}.".format(*requests))
    if finding.worst and has_room_for_cache(state, finding.worst):
        return new_settings("The culprit's memory limit has been raised or removed.")
    parallelism = find_lower_parallelism(state, finding)
    if setting := parallelism or find_lower_limit(state, finding):
        field = "resources" if not parallelism else "env" if "=" in parallelism else "parallelism"
        return replace(new_settings(f"The culprit now has {setting}.", [finding.aggressor], field), is_restraint=True)
    is_slowdown = finding.kind is ResourceKind.COMPUTE
    if is_slowdown and at_harm != present and state.has_left_culprit(finding):  # No further change could be tested.
        return new_settings("The two have new requests or limits, and no longer share a node.")
    if reserved := _list_new_reservations(state, finding, at_harm, present):
        amounts = {ROLE_NAMES[role]: format_quantity(amount) for role, amount in reserved.items()}
        sentences = [f"The {name} now requests {amount}." for name, amount in amounts.items()]
        return replace(new_settings(" ".join(sentences)), keeps_apart="aggressor" in reserved)
    if setting := find_storage_limit(state, finding):
        return replace(new_settings(f"The culprit now has {setting}.", [finding.aggressor]), is_restraint=True)
    limit = present.get("aggressor_memory_limit", 0.0)
    if finding.worst and 0 < limit < (finding.worst.culprit.after or 0.0):
        return new_settings(f"The culprit now has a memory limit of {format_quantity(limit)}.", [finding.aggressor])
    return None


def _date_edit(state: PlanState, workloads: Iterable[str], fields: Sequence[str]) -> datetime:
    """Return the latest time at which some fields of the pod templates can have changed.

    The API server dates each manager's last edit. Without that, the oldest pod has to stand for the last rollout.
    A client with a wrong clock can set that date, so none is later than the data.
    """
    now = state.findings.until or EPOCH
    times = []
    for workload in workloads:
        entries = read_mapping(state.cluster.controller(workload), "metadata").get("managedFields") or ()
        owners = [entry for entry in entries if any(f"'f:{name}'" in str(entry.get("fieldsV1")) for name in fields)]
        edits = [datetime.fromisoformat(entry["time"]) for entry in owners if entry.get("time")]
        edits = [at for at in edits if EPOCH < at <= now + HOUR]
        created = [pod.record.created for pod in state.cluster.pods_of(workload)]
        times.append(max(edits, default=min(created, default=EPOCH)))
    return now if EPOCH in times else min(max(times), now)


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
    state: PlanState, finding: NoisyNeighbour, at_harm: Mapping[str, float], present: Mapping[str, float]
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
        earlier = at_harm.get(f"{role}_memory_request", reported)
        request = present.get(f"{role}_memory_request", 0.0)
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


def _has_higher_limit(state: PlanState, finding: CpuLimit, at_harm: float | None) -> bool:
    """Compare the limits that throttled with their values at that time. Those of other containers do not count."""
    workload = finding.victim
    settings = read_settings(state.next_pod(workload)["spec"])
    measured = read_throttling(state, workload)
    earlier = {name: each.limit_cores for name, each in measured.items() if each.limit_cores}
    if earlier:  # A container without a limit of its own reports that of the pod.
        earlier[WHOLE_POD] = max(earlier.values())
    if len(settings) == 1 and at_harm:
        earlier = dict.fromkeys(settings, at_harm)
    limits = find_throttling_limits(state, workload)
    if not limits:
        was_identified = any(each.share for each in measured.values())
        has_no_limit = not any(cpu.limit for cpu in settings.values())
        return state.cluster.has_manifest(workload) and (was_identified or has_no_limit)
    return all(name in earlier and limit >= MIN_RISE * earlier[name] for name, limit in limits.items())


def _has_better_weights(state: PlanState, finding: NoisyNeighbour, settings: Mapping[str, float]) -> bool:
    """Compare the requests with those of the last harm, which an earlier remedy may already have raised."""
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


def _has_become_honest(state: PlanState, aggressor: str, earlier: CpuDemand) -> bool:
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
    return cluster.is_kept_apart(finding.victim, aggressor)
