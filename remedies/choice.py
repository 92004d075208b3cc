"""Choose the fix for one problem: the smallest change that removes most of its harm.

Each remedy in `REMEDIES` may propose an *option* that removes a share of each finding's slowdown. Its score is what
it recovers, discounted by its drawbacks. A *small fix* changes at most three workloads and removes most of the harm.
It excludes all larger options. Without one, the advice to restrain the culprit comes before the best change. It also
does if the culprit would go on filling a disk, or would harm its next neighbours after a separation.

In the service, a problem keeps its fix while that is safe and enough. No other change is tried for it in that time.

To add a remedy, write a module in `remedies.options` and list it in `REMEDIES`.
"""

import heapq
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, Literal, NamedTuple

from featurestore.records.actions import ActionKind, Change
from featurestore.records.causes import Cause
from featurestore.records.findings import Finding
from remedies.changed_fields import identify_change
from remedies.comparison import compare_options, is_worthwhile
from remedies.drafts import Option
from remedies.model.errors import ErrorBoundary
from remedies.options import advice, overlapping_runs, restrain
from remedies.options.placement import (
    dedicate_nodes,
    drain_node,
    move_aggressor,
    move_victims,
    rebalance,
    restart_victims,
)
from remedies.options.resources import (
    correct_requests,
    honest_requests,
    lower_request,
    raise_limit,
    raise_memory_limit,
    raise_request,
    reserve,
)
from remedies.state import MAX_CHANGED, STALL_DISCOUNT, Blocked, PlanState, importance


class Remedy(NamedTuple):
    """A way to resolve findings.

    Attributes:
        propose: See `remedies.options`.
        rejection: The words before the reason if it is blocked.
        discount: The factor on its gain for its drawbacks, such as reserved CPU or more nodes.
        changes: What it changes besides the victims, which decides whether a team can apply it.
    """

    propose: Callable[[PlanState, Sequence[Any]], Option | None]
    rejection: str
    discount: float = 1.0
    changes: Literal["aggressor", "nodes"] | None = None

    @property
    def name(self) -> str:
        """The name under which the service remembers it."""
        return f"{self.propose.__module__.rpartition('.')[2]}.{self.propose.__name__}"


#: It leaves the shortage as it is, so it ranks last. It also follows any other action that leaves a victim exposed.
PROTECTION: Final = Remedy(reserve.protect_victims, "Victim's memory request not raised", 0.1)
_RESTRAINT: Final = Remedy(restrain.propose, "Culprit not restrained")
REMEDIES: Final[Mapping[Cause, Sequence[Remedy]]] = {
    Cause.NEIGHBOUR: (
        Remedy(raise_memory_limit.propose_for_rereading, "Memory limit not raised", 1.0, "aggressor"),
        Remedy(reserve.propose, "Memory not requested", 1.0, "aggressor"),
        Remedy(restart_victims.propose, "Victim not restarted", 0.95),
        Remedy(move_victims.propose, "Victim not moved", 0.9),
        Remedy(move_aggressor.propose, "Culprit not moved", 0.9, "aggressor"),
        Remedy(raise_request.propose, "CPU request not raised", 0.8),
        Remedy(reserve.propose_storage, "Storage not requested", 0.8, "aggressor"),
        Remedy(honest_requests.propose, "Requests not set to the usage", 0.7, "aggressor"),
        Remedy(lower_request.propose, "CPU request not lowered", 0.5, "aggressor"),
        Remedy(dedicate_nodes.propose, "No nodes of its own", 0.2, "nodes"),
        PROTECTION,
    ),
    Cause.CPU_LIMIT: (Remedy(raise_limit.propose, "Limit not raised further"),),
    Cause.MEMORY_LIMIT: (Remedy(raise_memory_limit.propose, "Limit not raised"),),
    Cause.OWN_MEMORY: (PROTECTION,),
    Cause.SLOW_NODE: (Remedy(drain_node.propose, "Not drained", changes="nodes"),),
    Cause.OVERCOMMITTED_NODE: (
        Remedy(correct_requests.propose, "CPU request not raised"),
        Remedy(reserve.propose_for_crowd, "Memory not requested"),
    ),
}

#: The discount for each change, which prefers one change to an aggressor over one to each victim.
_PER_CHANGE: Final = 0.99
#: The discount for an option that must be translated into an operator's settings.
_BY_HAND: Final = 0.5
#: The discount for an option that empties an emptyDir volume, which may hold only scratch files.
_LOSES_DATA: Final = 0.5
#: The discount for an option whose safety could not be checked. It ranks below new nodes.
_UNCHECKED: Final = 0.15
#: A kept change is enough while it removes this part of the share of the harm that it removed at first.
_STILL_ENOUGH: Final = 0.75
_WAS_KEPT: Final = "This fix is still safe and enough, so the others are shown as they were when it was chosen."
_AFTER_RESTRAINT: Final = "If the owner follows the step before, this one may not be needed."


class _Candidate(NamedTuple):
    """An option with changes, and its place in the ranking."""

    option: Option
    score: float
    is_small_fix: bool


def choose_options(state: PlanState, group: Sequence[Finding]) -> list[Option]:
    """Return the best change for a problem's findings, or else advice. A restraint of the culprit may precede it."""
    if advice.is_within_pod(group[0]):
        return [advice.propose_split(state, group[0])]
    group = [finding for finding in group if not advice.is_within_pod(finding)]  # They get a step of their own.
    restraint, declined = find_restraint(state, group)
    if kept := _keep_change(state, group):
        if restraint and (_was_restraint_first(state, group) or restrain.is_defect(state, group)):
            first = replace(restraint, compared=compare_options(state, group, [restraint, kept]))
            return [first, kept.with_note(_AFTER_RESTRAINT)]
        return [kept]
    has_restraint = restraint is not None and restraint.removes_most(group)
    candidates, reasons = _list_candidates(state, group, has_restraint=has_restraint)
    rejected = [reason for remedy in reasons for reason in reasons[remedy]] + declined
    ranked = _rank(candidates, group, has_restraint=has_restraint)
    changes = [candidate.option for candidate in ranked[:2]]
    if changes and changes[0].kind is ActionKind.RAISE_LIMIT:  # The restraint would ask for the same.
        restraint = None

    if restraint and (not ranked or _prefers_restraint(state, group, restraint, ranked[0])):
        options = [replace(restraint, compared=compare_options(state, group, [restraint, *changes[:1]]))]
        if changes:
            fallback = changes[0].with_note(_AFTER_RESTRAINT)
            options.append(replace(fallback, compared=compare_options(state, group, changes)))
    elif changes:
        best, *others = changes
        if restraint:
            others.insert(0, restraint)
        options = [replace(best, compared=compare_options(state, group, [best, *others]))]
    else:
        option = advice.propose(state, group)
        options = [option.with_note(rejected.pop(0)) if rejected else option]

    blocked = {remedy.propose for remedy in reasons if reasons[remedy]}
    has_tried_both = {move_victims.propose, move_aggressor.propose} <= blocked
    is_inseparable = has_tried_both and options[-1].kind is not ActionKind.SEPARATE
    options[-1] = replace(options[-1], rejected=rejected, is_inseparable=is_inseparable)
    return options


def find_restraint(state: PlanState, group: Sequence[Finding]) -> tuple[Option | None, list[str]]:
    """Return the advice to restrain a problem's culprit if it is worthwhile, and a sentence for each obstacle."""
    restraint, reasons = _try_worthwhile(_RESTRAINT, state, group)
    if restraint or all(each.room_cores is None for each in state.list_kept_fixes(group)):
        return restraint, reasons
    # The kept numbers may be the only obstacle.
    restraint, reasons = _try_worthwhile(_RESTRAINT, replace(state, kept=()), group)
    return restraint and replace(restraint, draft=replace(restraint.draft, state=state)), reasons


def _keep_change(state: PlanState, group: Sequence[Finding]) -> Option | None:
    """Propose a problem's earlier change again, with the same values. Return it if it is still safe and enough."""
    kept = next((each for each in state.list_kept_fixes(group) if each.action.changes), None)
    remedies = {remedy.name: remedy for remedy in _list_remedies(state, group) if remedy is not PROTECTION}
    if kept is None or kept.remedy not in remedies:
        return None
    action = kept.action
    if any(each.nodes for each in action.options[:1]):  # Nobody should pay for nodes once a free fix is possible.
        return None
    resolved = [finding for finding in group if finding.id in action.finding_ids]
    option, _ = try_remedy(remedies[kept.remedy], replace(state, followed_plan=[action]), resolved)
    if option is None:
        return None
    draft = option.draft
    followed = state.list_followed_changes(group)
    conditions = (
        {change.target for change in draft.changes} == {change.target for change in action.changes},
        draft.is_checked or not state.cluster.is_known,
        not draft.has_avoidable_stall or kept.stalls,
        option.measure_share(group) >= _STILL_ENOUGH * kept.share,
        is_worthwhile(state, group, option),
        not followed or includes_changes(followed, draft.changes),
    )
    if not all(conditions):
        return None
    chosen, nothing = compare_options(state, group, [option])
    return replace(
        option,
        draft=replace(draft, state=replace(draft.state, followed_plan=state.followed_plan)),
        compared=[chosen, *action.options[1:-1], nothing],
        rejected=[_WAS_KEPT, *action.rejected],
        is_inseparable=action.is_inseparable,
    )


def _was_restraint_first(state: PlanState, group: Sequence[Finding]) -> bool:
    return any(each.action.kind is ActionKind.RESTRAIN for each in state.list_kept_fixes(group)[:1])


def _try_worthwhile(remedy: Remedy, state: PlanState, group: Sequence[Finding]) -> tuple[Option | None, list[str]]:
    option, reasons = try_remedy(remedy, state, group)
    if option is None or option.sum_gain(group) <= 0:
        return None, reasons
    if not is_worthwhile(state, group, option):
        return None, [*reasons, f"{remedy.rejection}: it would remove too little of the harm."]
    return option, reasons


def _prefers_restraint(state: PlanState, group: Sequence[Finding], restraint: Option, best: _Candidate) -> bool:
    if restrain.is_defect(state, group) or _was_restraint_first(state, group):
        return True
    if not restraint.removes_most(group):
        return restraint.sum_gain(group) > best.option.sum_gain(group)
    # Victims without a latency metric weigh little, so most of the measured harm can belong to a few of many.
    if len(restraint.list_resolved(group)) - len(best.option.list_resolved(group)) > MAX_CHANGED:
        return True
    would_harm_next = best.option.kind is ActionKind.SEPARATE and restrain.harms_any_neighbour(group)
    if would_harm_next or restrain.keeps_filling_disk(group[0]):
        return True
    return not best.is_small_fix or best.option.nodes > 0 or best.option.draft.has_avoidable_stall


def _list_remedies(state: PlanState, group: Sequence[Finding]) -> list[Remedy]:
    worst = group[0]
    if worst.obstacle or reserve.is_leak(worst):  # A leak outgrows any request and any node.
        return [PROTECTION]
    if overlapping_runs.count_runs(state, worst):  # Runs that pile up would fill any node, or reserve it.
        return [] if worst.cause is Cause.OWN_MEMORY else [PROTECTION]
    out_of_reach = set()
    if state.team or restrain.is_defect(state, group):
        out_of_reach.add("nodes")
    if state.is_foreign(worst.subject.aggressor):
        out_of_reach.add("aggressor")
    remedies = [remedy for remedy in REMEDIES.get(worst.cause, ()) if remedy.changes not in out_of_reach]
    if rebalance.is_forecast(state, worst):  # The victim would only meet the load of other pods.
        return [
            remedy for remedy in remedies if remedy.propose not in (move_victims.propose, restart_victims.propose)
        ]
    return remedies


def _list_candidates(
    state: PlanState, group: Sequence[Finding], *, has_restraint: bool
) -> tuple[list[_Candidate], dict[Remedy, list[str]]]:
    """Try the remedies that can still win, because playing their rollouts takes time. Also return the obstacles."""
    candidates: list[_Candidate] = []
    reasons = {}
    has_favourite = bool(state.list_followed_changes(group))
    for remedy in _list_remedies(state, group):
        best_score = max((each.score for each in candidates if each.is_small_fix), default=0.0)
        awaits_favourite = has_favourite and best_score < math.inf
        if best_score >= remedy.discount * sum(map(importance, group)) and not awaits_favourite:
            continue
        option, reasons[remedy] = _try_worthwhile(remedy, state, group)
        if option is None:
            continue
        candidate = _rate(state, group, remedy, option)
        if smaller := _try_worst_victims(state, group, remedy, option):
            # After a restraint, the change is only a stopgap, which is not worth many restarts.
            is_enough = has_restraint and smaller.score > candidate.score / 2
            if smaller.is_small_fix or is_enough:
                candidate = smaller
        candidates.append(candidate)
    return candidates, reasons


def _try_worst_victims(
    state: PlanState, group: Sequence[Finding], remedy: Remedy, whole: Option
) -> _Candidate | None:
    """If an option against a neighbour is large, apply its remedy to only those victims that gain most."""
    if not _is_large(whole) or group[0].cause is not Cause.NEIGHBOUR or remedy is PROTECTION:
        return None
    culprits = whole.draft.changed_workloads & {group[0].subject.aggressor}
    worst = heapq.nlargest(
        MAX_CHANGED - len(culprits), whole.list_resolved(group), key=lambda each: whole.sum_gain([each])
    )
    candidates = []
    while worst:
        option, _ = try_remedy(remedy, state, [finding for finding in group if finding in worst])
        if option is None or not option.draft.changes or not is_worthwhile(state, group, option):
            break
        candidates.append(_rate(state, group, remedy, option))
        if not option.draft.has_avoidable_stall:
            break
        worst.pop()  # Fewer requests leave more room for rollouts.
    return max(candidates, key=lambda candidate: (candidate.is_small_fix, candidate.score), default=None)


def _rate(state: PlanState, group: Sequence[Finding], remedy: Remedy, option: Option) -> _Candidate:
    changes = option.draft.changes
    score = remedy.discount * _discount_effort(option) * option.sum_gain(group)
    if includes_changes(state.list_followed_changes(group), changes):  # A team follows the cluster's plan.
        score = math.inf
    removes_most = remedy is not PROTECTION and option.removes_most(group)
    return _Candidate(option, score, removes_most and not _is_large(option))


def _rank(candidates: Sequence[_Candidate], group: Sequence[Finding], *, has_restraint: bool) -> list[_Candidate]:
    """Put the best candidate first."""
    small_fixes = [each.option for each in candidates if each.is_small_fix]
    if has_restraint:  # The change after that advice should have a command, and new nodes have none.
        small_fixes = [option for option in small_fixes if not option.nodes]

    def rank(candidate: _Candidate) -> tuple[bool, float]:
        return not (small_fixes and _is_large(candidate.option)), candidate.score

    return sorted(candidates, key=rank, reverse=True)


def _is_large(option: Option) -> bool:
    return len(option.draft.changed_workloads) > MAX_CHANGED


def includes_changes(changes: Iterable[Change], others: Iterable[Change]) -> bool:
    """Return whether all the `others` are among some changes."""
    return set(map(identify_change, changes)) >= set(map(identify_change, others))


def try_remedy(remedy: Remedy, state: PlanState, group: Sequence[Finding]) -> tuple[Option | None, list[str]]:
    """Return a remedy's option, if it has one, and a sentence for each obstacle."""
    try:
        with ErrorBoundary() as failure:
            option = remedy.propose(state, group)
            if option is None:
                return None, []
            return replace(option, remedy=remedy.name), [f"{remedy.rejection}: {each}." for each in option.rejected]
    except Blocked as reason:
        return None, [f"{remedy.rejection}: {reason}."]
    return None, [f"{remedy.rejection}: {failure.reason}."]


def _discount_effort(option: Option) -> float:
    changes = option.draft.changes
    discount = _PER_CHANGE ** min(len(changes), 20)
    if any(transition.lost_volumes for transition in option.draft.transitions):
        discount *= _LOSES_DATA
    if option.draft.has_avoidable_stall:
        discount *= STALL_DISCOUNT
    if not option.draft.is_checked:
        return discount * _UNCHECKED
    if any(change.manager and not change.patch for change in changes):
        return discount * _BY_HAND
    return discount
