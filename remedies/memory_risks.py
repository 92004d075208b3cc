"""Describe the pods that use far more memory than they request, with the request that removes the risk."""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from featurestore.records.actions import Action, ActionKind
from featurestore.records.causes import Cause
from featurestore.records.incidents import ResourceKind
from featurestore.records.risks import Risk, RiskKind
from pipeline.formats import format_bytes
from remedies.actions import build_action, identify_action
from remedies.inputs.memory_excess import MemoryExcess
from remedies.model.errors import ErrorBoundary
from remedies.model.pod_cpu import read_total
from remedies.model.reservations import MEMORY
from remedies.options.resources.reserve import request_peak
from remedies.state import Blocked, PlanState

#: Only this many risks get an action, because each plays rollouts.
_MAX_ACTIONS: Final = 20


def list_risks(state: PlanState, excess: Mapping[str, Sequence[MemoryExcess]]) -> list[Risk]:
    """Return a risk for each workload that no memory problem covers. Its text has no figure of the node."""
    covered = set()
    for problem in state.findings.problems:
        if problem.kind is ResourceKind.MEMORY and (problem.is_current or problem.needs_action):
            covered.update(problem.victims if problem.cause is Cause.OWN_MEMORY else problem.culprits)

    risks: list[Risk] = []
    for workload, pods in excess.items():
        peak = max(pod.peak for pod in pods)
        if workload in covered or state.cluster.is_deleted(workload):
            continue
        if read_total(state.next_pod(workload)["spec"], MEMORY).request >= peak:  # It has just been raised.
            continue
        action = None
        if len(risks) < _MAX_ACTIONS:
            action, state = _propose_request(state, workload, pods[0].request, peak, excess.keys() - {workload})
        text = _describe(state.short_names.get(workload, workload), pods[0])
        risks.append(Risk(RiskKind.MEMORY, workload, sorted({pod.node for pod in pods}), text, action))
    return risks


def _describe(name: str, pod: MemoryExcess) -> str:
    caveat = " (which may include cache)" if pod.may_include_cache else ""
    request = format_bytes(pod.request) if pod.request else "none"
    return (
        f"A pod of {name} used up to {format_bytes(pod.peak)} of memory{caveat} on {pod.node}, but requests"
        f" {request}. The scheduler counts the difference as free."
    )


def _propose_request(
    state: PlanState, workload: str, request: float, peak: float, rivals: Collection[str]
) -> tuple[Action, PlanState]:
    """Also return the state after the action, so that two requests do not count on the same room."""
    action_id = identify_action(ActionKind.CORRECT_REQUESTS, f"risk {workload}")
    if any(change.target == workload for action in state.findings.plan for change in action.changes):
        title = "Follow the plan, which already changes this workload."
    else:
        try:
            with ErrorBoundary() as failure:
                option = request_peak(state, workload, request, peak, rivals)
                return build_action(state, option, action_id), option.draft.state
            obstacle = failure.reason
        except Blocked as reason:
            obstacle = str(reason)
        title = f"No higher request is proposed, because {obstacle}."
    return Action(id=action_id, kind=ActionKind.REDUCE_USAGE, title=title, reason="", victims=[]), state
