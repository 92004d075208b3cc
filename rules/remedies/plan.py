"""Choose a remedy for each cause, and rank the remedies by the time that they recover.

All findings of one aggressor are considered together. Each remedy in `REMEDIES` may propose an *option* that removes
a share of each finding's slowdown. The best option is the one that recovers most, discounted by its drawbacks. Each
action is planned on the cluster that the earlier ones leave.

To add a remedy, write a module in `rules.remedies.options` and list it in `REMEDIES`.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

from msgspec import structs

from featurestore.finding_records import Action, Cause, CpuUsage
from featurestore.findings.ranking import shorten_names
from featurestore.findings.records import Finding, Findings, NoisyNeighbour, Subject
from pipeline.errors import BadInput
from pipeline.objects.cluster_state import ClusterState
from rules.remedies.actions import build_action
from rules.remedies.cluster import Cluster
from rules.remedies.cpu_weights import recover_requests
from rules.remedies.options import (
    advice,
    correct_requests,
    dedicate_nodes,
    drain_node,
    honest_requests,
    lower_request,
    move_aggressor,
    move_victims,
    raise_limit,
    raise_request,
    reserve,
)
from rules.remedies.pod_cpu import read_total
from rules.remedies.remedied import is_remedied
from rules.remedies.state import Blocked, Option, PlanState, importance


class Remedy(NamedTuple):
    """A way to resolve findings.

    Attributes:
        propose: See `rules.remedies.options`.
        rejection: The words before the reason if it is blocked.
        discount: The factor on its gain for its drawbacks, such as reserved CPU or more nodes.
    """

    propose: Callable[[PlanState, Sequence[Any]], Option | None]
    rejection: str
    discount: float = 1.0


REMEDIES: Final[Mapping[Cause, Sequence[Remedy]]] = {
    Cause.NEIGHBOUR: (
        Remedy(reserve.propose, "Memory not requested", 1.0),
        Remedy(move_victims.propose, "Victim not moved", 0.9),
        Remedy(move_aggressor.propose, "Aggressor not moved", 0.9),
        Remedy(raise_request.propose, "Request not raised", 0.8),
        Remedy(reserve.propose_storage, "Storage not requested", 0.8),
        Remedy(honest_requests.propose, "Requests not set to the usage", 0.7),
        Remedy(lower_request.propose, "Request not lowered", 0.5),
        Remedy(dedicate_nodes.propose, "No nodes of its own", 0.2),
    ),
    Cause.CPU_LIMIT: (Remedy(raise_limit.propose, "Limit not raised further"),),
    Cause.SLOW_NODE: (Remedy(drain_node.propose, "Not drained"),),
    Cause.OVERCOMMITTED_NODE: (Remedy(correct_requests.propose, "Request not raised"),),
}

MAX_ACTIONS: Final = 10
#: The discount for each change, which prefers one change to an aggressor over one to each victim.
_PER_CHANGE: Final = 0.99
#: The discount for an option that must be translated into an operator's settings.
_BY_HAND: Final = 0.5
#: The discount for an option whose safety could not be checked. It ranks below new nodes.
_UNCHECKED: Final = 0.15
#: Advice without changes comes after the actions that have some.
_ADVICE_ONLY: Final = 1e-3
#: A custom resource can have any content, and the API server accepts absurd values, such as a surge of 400 digits.
#: They cost only the remedy that reads them.
_MANIFEST_ERRORS: Final = (BadInput, ArithmeticError, ValueError, LookupError, TypeError)


def add_plan(
    findings: Findings,
    cluster: Cluster | None = None,
    unreported: Findings | None = None,
    memory_peaks: Mapping[str, float] | None = None,
) -> Findings:
    """Add the plan to the findings. Without the `cluster`, nothing can be checked, so the plan has no commands.

    The `unreported` findings, which a filter has left out, get no action. Their victims are still protected.
    See `PlanState` for `memory_peaks`.
    """
    state = build_state(findings, cluster, memory_peaks)
    if unreported:
        state = replace(state, findings=_merge(findings, unreported))
    usage = [_with_current_settings(state, each) for each in findings.cpu_usage]
    notes = []
    if remedied := len(findings.all_causes) - len(state.unresolved):
        notes.append(f"The plan omits {remedied:,} of the findings, whose cause is remedied or gone.")
    if state.unresolved and (unreadable := state.cluster.state.unreadable):
        notes.append(f"The plan could not check {', '.join(unreadable)}; it needs the permission to list them.")
    plan: list[Action] = []
    while state.unresolved and len(plan) < MAX_ACTIONS:
        option = _choose_next(state)
        plan.append(build_action(state, option, rank=len(plan) + 1))
        state = _advance(state, option)
    if state.unresolved:
        notes.append(f"The plan ends after {MAX_ACTIONS} actions. Apply them, then scan again for the rest.")
    return structs.replace(findings, plan=plan, cpu_usage=usage, notes=notes + findings.notes)


def build_state(
    findings: Findings, cluster: Cluster | None, memory_peaks: Mapping[str, float] | None = None
) -> PlanState:
    """Return the state before the first action."""
    cluster = cluster or Cluster.load(ClusterState())
    usage = {each.workload: each for each in findings.cpu_usage}
    state = PlanState(findings, cluster, usage, shorten_names(findings), memory_peaks=memory_peaks or {})
    unresolved = []
    for finding in findings.all_causes:
        with suppress(*_MANIFEST_ERRORS):
            if isinstance(finding, NoisyNeighbour):
                finding = _with_true_requests(state, finding)
            if is_remedied(state, finding):
                continue
        unresolved.append(finding)
    return replace(state, unresolved=unresolved)


def _merge(findings: Findings, others: Findings) -> Findings:
    return structs.replace(
        findings,
        findings=findings.findings + others.findings,
        neighbours=findings.neighbours + others.neighbours,
        latency_metrics=findings.latency_metrics | others.latency_metrics,
    )


def _with_true_requests(state: PlanState, finding: NoisyNeighbour) -> NoisyNeighbour:
    contention = finding.contention
    if contention is None or contention.requests_cores is None:
        return finding
    victim, aggressor = recover_requests(state, (finding.victim, finding.aggressor), contention.requests_cores)
    contention = structs.replace(contention, requests_cores=(victim, aggressor))
    return structs.replace(finding, contention=contention)


def _with_current_settings(state: PlanState, usage: CpuUsage) -> CpuUsage:
    """Prefer the request and the limit in the manifests, which are more recent than the windows."""
    pod = state.cluster.next_pod(usage.workload)
    if pod is None:
        return usage
    request, limit = read_total(pod["spec"])
    return structs.replace(usage, request_cores=request, limit_cores=limit or None)


def _advance(state: PlanState, option: Option) -> PlanState:
    resolved = {each.subject for each in option.list_resolved(state.unresolved)}
    unresolved = [each for each in state.unresolved if each.subject not in resolved]
    # Commands must not depend on a change that the user was not given.
    if option.draft.is_checked or not state.cluster.is_known:
        state = option.draft.state
    return replace(state, unresolved=unresolved)


def _choose_next(state: PlanState) -> Option:
    """Return the option with the largest gain."""

    def gain(option: Option) -> float:
        total = option.sum_gain(state.unresolved)
        if option.draft.changes:
            return total
        return _ADVICE_ONLY * total

    costliest, *others = _group_findings(state.unresolved)
    best = _choose_remedy(state, costliest)
    for group in others:
        if gain(best) >= sum(map(importance, group)):
            break
        best = max(best, _choose_remedy(state, group), key=gain)
    return best


def _group_findings(findings: Sequence[Finding]) -> list[list[Finding]]:
    """Group the findings that one action can resolve, with the costliest group first."""
    groups: dict[Subject, list[Finding]] = {}
    for finding in findings:
        key = finding.subject
        if key.cause not in (Cause.CPU_LIMIT, Cause.SLOW_NODE):
            key = Subject(key.cause, aggressor=key.aggressor)
        groups.setdefault(key, []).append(finding)
    return sorted(groups.values(), key=lambda group: sum(map(importance, group)), reverse=True)


def _choose_remedy(state: PlanState, group: Sequence[Finding]) -> Option:
    """Return the best option for a group of findings, with the reasons against the others."""
    best = advice.propose(state, group)
    best_score = 0.0
    rejected = []
    for remedy in REMEDIES.get(group[0].cause, ()):
        if best_score >= remedy.discount * sum(map(importance, group)):
            continue  # It cannot win, and playing its rollouts takes time.
        option, reasons = _try_remedy(remedy, state, group)
        rejected += [f"{remedy.rejection}: {reason}." for reason in reasons]
        if option is None:
            continue
        score = remedy.discount * _discount_effort(option) * option.sum_gain(group)
        if score > best_score:
            best = option
            best_score = score
    if not best.draft.changes:
        best = replace(best, draft=replace(best.draft, notes=tuple(rejected[:1])))
        rejected = rejected[1:]
    return replace(best, rejected=rejected)


def _try_remedy(remedy: Remedy, state: PlanState, group: Sequence[Finding]) -> tuple[Option | None, Sequence[str]]:
    try:
        option = remedy.propose(state, group)
    except Blocked as reason:
        return None, [str(reason)]
    except _MANIFEST_ERRORS:
        return None, ["the result cannot be predicted from the manifests"]
    if option is None:
        return None, []
    return option, option.rejected


def _discount_effort(option: Option) -> float:
    changes = option.draft.changes
    discount = _PER_CHANGE ** min(len(changes), 20)
    if not option.draft.is_checked:
        return discount * _UNCHECKED
    if any(change.manager and not change.patch for change in changes):
        return discount * _BY_HAND
    return discount
