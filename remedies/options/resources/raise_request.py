"""Raise the CPU requests of the victims that wait, so that the kernel runs them first."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Final, NamedTuple

from featurestore.records.actions import ActionKind, Change
from featurestore.records.findings import NoisyNeighbour
from featurestore.records.verdicts import Signal
from pipeline.formats import format_cores
from pipeline.objects.cluster_state import ScheduledPod
from pipeline.objects.workloads import is_batch
from remedies.cpu_weights import WeightModel, build_model, predict_shares
from remedies.delivery.commands import patch_command
from remedies.drafts import Draft, Option
from remedies.edits import distribute_request, set_request
from remedies.model import autoscalers
from remedies.model.patches import invert_patch
from remedies.model.pod_cpu import ROUND_VALUES, list_containers, listens, read_settings
from remedies.state import MAX_CHANGED, STALL_DISCOUNT, Blocked, PlanState, is_cpu_wait, join_names
from remedies.transition import Transition

#: Requests are raised to remove the first of these shares of the wait that the cluster has room for.
_TARGET_RELIEFS: Final = (0.9, 0.85, 0.825, 0.8, 0.775, 0.75, 0.7, 0.6, 0.5)
#: Lower requests leave room for rollouts. A few workloads can set maxUnavailable instead, so they give up at most
#: this share of the gain for that.
_MAX_LOSS_FOR_ROOM: Final = 0.05
#: A request of more than one core is at most this multiple of a busy pod's usage.
_MAX_OVERSIZE: Final = 6

#: Victims with their new requests in cores, in the order in which they change.
_Requests = tuple[tuple[str, float], ...]


class _Attempt(NamedTuple):
    """The `draft` after some requests, and the `obstacle` to the last of them, or ""."""

    draft: Draft
    obstacle: str = ""


def propose(state: PlanState, findings: Sequence[NoisyNeighbour]) -> Option | None:
    """Propose the requests that remove the most waiting and that fit."""
    if not any(map(is_cpu_wait, findings)):
        raise Blocked("nothing shows that a victim waits for a CPU")
    models = {}
    for finding in findings:
        if (
            finding.proof and finding.proof.change.is_deliberate and state.has_left_culprit(finding)
        ):  # The last change has already moved it away.
            continue
        model = build_model(state, finding)
        if model and _is_service(state, finding.victim):
            models[finding.victim] = model
    rival_request = state.request_of(findings[0].aggressor)
    choices = [_choose_requests(state, models, rival_request, target) for target in _TARGET_RELIEFS]
    if planned := _read_requests(state, state.list_followed_changes(findings)):
        choices.insert(0, planned)  # The values of a kept fix or of the cluster's plan stay if they are safe.
    options = []
    attempts: dict[_Requests, _Attempt] = {}
    for requests, _ in groupby(filter(None, choices)):
        options.append(_build_option(state, requests, attempts))
        if not options[-1].rejected and (requests is planned or not options[-1].draft.stalled_workloads):
            break
    if not options:
        return None
    strongest = max(options, key=lambda option: option.sum_gain(findings))
    if len(strongest.draft.changed_workloads) <= MAX_CHANGED:
        least_gain = (1 - _MAX_LOSS_FOR_ROOM) * strongest.sum_gain(findings)
        options = [option for option in options if option.sum_gain(findings) >= least_gain]
    best = max(options or [strongest], key=lambda option: _score(option, findings))
    return replace(best, try_first=_offer_resize(state, best.draft, findings))


def _read_requests(state: PlanState, changes: Sequence[Change]) -> dict[str, float]:
    """Return the requests of another plan's changes that are above the present ones."""
    requests = {change.target: change.pod_resources.get("cpu_request", 0.0) for change in changes}
    return {victim: cores for victim, cores in requests.items() if cores and cores > state.request_of(victim)}


def _score(option: Option, findings: Sequence[NoisyNeighbour]) -> float:
    return option.sum_gain(findings) * (STALL_DISCOUNT if option.draft.stalled_workloads else 1.0)


def _is_service(state: PlanState, workload: str) -> bool:
    """Return whether a victim answers requests. Batch work would use more weight to take CPU from other pods."""
    if workload in state.findings.latency_metrics and not is_batch(workload):
        return True
    if any(each.signal == Signal.LATENCY for each in state.list_suffered_by(workload)):
        return True
    return listens(state.next_pod(workload)["spec"]) and not is_batch(workload)


def _choose_requests(
    state: PlanState, models: Mapping[str, WeightModel], rival_request: float, target: float
) -> dict[str, float]:
    """Return each victim's lowest request that reaches the target, or else its highest reasonable one."""
    requests = {}
    for victim, model in models.items():
        current = state.request_of(victim)
        usage = state.usage[victim]
        highest = max(1, _MAX_OVERSIZE * usage.busy_cores)
        if not state.cluster.has_manifest(victim) and usage.unrequested_cores is not None:
            # The rollout cannot be played, so the victims share the room that the metrics show.
            room = usage.unrequested_cores / len(models)
            highest = min(highest, (usage.request_cores or 0.0) + room)
        for value in ROUND_VALUES:
            if current < value <= highest:
                requests[victim] = value
                if model.predict_relief(value, rival_request) >= target:
                    break
    return requests


def _try_request(draft: Draft, victim: str, cores: float) -> _Attempt:
    try:
        return _Attempt(set_request(draft, victim, cores))
    except Blocked as reason:
        return _Attempt(draft, f"for {victim}, {reason}")


def _build_option(state: PlanState, requests: Mapping[str, float], attempts: dict[_Requests, _Attempt]) -> Option:
    """Raise those of the requests that the safety rules allow. Options that begin alike share their `attempts`."""
    draft = Draft(state)
    raised = {}
    rejected = []
    so_far: _Requests = ()
    for victim, cores in requests.items():
        so_far += ((victim, cores),)
        if so_far not in attempts:
            attempts[so_far] = _try_request(draft, victim, cores)
        draft, obstacle = attempts[so_far]
        if obstacle:
            rejected.append(obstacle)
        else:
            raised[victim] = draft.state.request_of(victim)
    helped = [finding for victim in raised for finding in state.list_suffered_by(victim)]
    shares, doubt = predict_shares(state, draft.state, helped)
    return Option(
        ActionKind.RAISE_REQUEST,
        f"Raise the CPU request of {join_names(raised)} to {_describe_range(raised.values())}.",
        draft,
        shares,
        is_predicted=not doubt,
        doubt=doubt,
        losers="Other busy pods: CPU on full nodes",
        rejected=rejected,
    )


def _describe_range(requests: Collection[float]) -> str:
    lowest = format_cores(min(requests, default=0))
    highest = format_cores(max(requests, default=0))
    if lowest == highest:
        return lowest
    return f"between {lowest} and {highest}"


def _offer_resize(state: PlanState, draft: Draft, findings: Sequence[NoisyNeighbour]) -> Change | None:
    """Return the in-place resize of one victim pod next to the aggressor, if that is possible and harmless."""
    cluster = state.cluster
    for finding in findings:
        victim = finding.victim
        if not draft.is_checked or victim not in draft.added_cores or not finding.contention:
            continue
        request = draft.state.request_of(victim)
        resize = Transition(state, victim, cpu=distribute_request(state, victim, request))
        nodes = cluster.nodes_of(finding.aggressor) or finding.contention.nodes
        for pod in cluster.pods_of(victim):
            if pod.record.node in nodes and _can_resize(resize, pod):
                target = f"{pod.record.namespace}/pod/{pod.record.name}"
                inverse = invert_patch(pod.manifest, resize.patch)
                return Change(
                    target,
                    f"CPU request {format_cores(request)} for this pod only, without a restart",
                    command=patch_command(cluster, target, resize.patch, "--subresource=resize"),
                    undo=patch_command(cluster, target, inverse, "--subresource=resize"),
                )
    return None


def _can_resize(resize: Transition, pod: ScheduledPod) -> bool:
    """Return whether the resize is accepted, can be undone, restarts nothing and misleads no autoscaler."""
    cluster = resize.cluster
    spec = resize.old_spec
    node = pod.record.node
    if resize.workload in cluster.changed or node in cluster.state.nodes_without_resize:
        return False
    if spec.get("resources") or resize.changes_limit:
        return False
    if resize.vertical_autoscaler or autoscalers.list_horizontal(cluster, resize.workload):
        return False
    if not all(read_settings(spec)[name].request for name in resize.cpu):  # A new request cannot be removed again.
        return False
    restarts = {"resourceName": "cpu", "restartPolicy": "RestartContainer"}
    if any(restarts in (container.get("resizePolicy") or ()) for container in list_containers(spec)):
        return False
    nodes = cluster.view.nodes
    return node in nodes.index and bool(nodes.free["cpu"][nodes.index[node]] >= resize.added_cores)
