"""Plan a fix for each problem, in the order of the list of problems.

`remedies.choice` selects the fix. Each action is planned on the cluster that the earlier changes leave. Where
any load hurts, one forecast answers all findings that follow the load (`remedies.options.placement.rebalance`).
"""

from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from msgspec import structs

from diagnosis.findings.harm import weigh_harm
from diagnosis.findings.ranking import shorten_names
from diagnosis.place.dependencies import add_callers_cost
from diagnosis.problems.grouping import is_follower
from featurestore.records.actions import Action, ActionKind, Alternative, ChosenFix
from featurestore.records.causes import Cause
from featurestore.records.finding_parts import CpuUsage
from featurestore.records.findings import BUSY_CLUSTER, Dependency, Finding, Findings, NoisyNeighbour
from pipeline.objects.cluster_state import ClusterState
from pipeline.workload_names import WorkloadName
from remedies.actions import build_action, identify_action
from remedies.choice import PROTECTION, Remedy, choose_options, find_restraint, includes_changes, try_remedy
from remedies.comparison import compare_options
from remedies.cpu_weights import with_true_requests
from remedies.delivery.helm_values import ValuesFinder
from remedies.delivery.managers import find_release
from remedies.drafts import Option, list_exposed
from remedies.inputs.cluster_load import ClusterLoad
from remedies.model.cluster import Cluster, OutOfRollouts, RolloutBudget
from remedies.model.errors import ErrorBoundary
from remedies.model.pod_cpu import read_total
from remedies.options import advice, patient_probe, restrain
from remedies.options.placement import rebalance
from remedies.preceding_changes import offer_undo
from remedies.prerequisites import PlannedStep, find_prerequisites, find_repeated_steps
from remedies.state import (
    PlanState,
    WebhookTerms,
    importance,
    is_disruptive,
    join_names,
    list_victims,
    warrants_nodes,
)

#: The cluster's plan may play this many rollouts. The plans of the teams share as many, but each gets the minimum.
MAX_ROLLOUTS: Final = 8000
_MIN_TEAM_ROLLOUTS: Final = 200
_FORECAST: Final = Remedy(lambda state, _: rebalance.propose(state), "No forecast")
_TEAM_FALLBACK: Final = "We recommend the platform team's fix instead. Ask them first, and do not apply both."
_UNCHECKED_TOGETHER: Final = "That change was checked without the other steps of this plan, which may need its room."


class _Advice(NamedTuple):
    """The forecast's `option` for some `findings` or, if that is None, the restraint of their culprit."""

    findings: Sequence[Finding]
    option: Option | None = None


def add_plan(
    findings: Findings,
    cluster: Cluster | None = None,
    memory_peaks: Mapping[str, float] | None = None,
    *,
    load: ClusterLoad | None = None,
    for_teams: bool = False,
    function_teams: Mapping[str, str] | None = None,
    charts: Mapping[str, ValuesFinder] | None = None,
    chosen_fixes: Sequence[ChosenFix] = (),
    webhook: WebhookTerms | None = None,
) -> Findings:
    """Add the plan to the findings. Without the `cluster`, nothing can be checked, so the plan has no commands.

    See `PlanState` for the mappings and the `load`. With `for_teams`, each harmed namespace gets its own plan.
    That is the service, whose problems keep their `chosen_fixes` while these are safe and enough.
    """
    fixes: list[ChosenFix] = []

    def make_plan(initial: PlanState, rollouts: int) -> list[Action]:
        kept = [fix for fix in chosen_fixes if fix.team == initial.team]
        result = _make_plan(replace(_limit_rollouts(initial, rollouts), kept=kept))
        if for_teams:
            fixes.extend(result.fixes)
        return result.actions

    state = replace(build_state(findings, cluster, memory_peaks), function_teams=function_teams or {})
    usage = [_with_current_settings(state, each) for each in findings.cpu_usage]
    notes: list[str] = []
    if webhook:
        state = replace(state, webhook=webhook)
    if charts:
        state = replace(state, charts=charts)
        notes += _check_releases(state)
    if state.unresolved and (unreadable := state.cluster.state.unreadable):
        notes.append(f"The plan could not check {', '.join(unreadable)}; it needs the permission to list them.")
    plan = make_plan(replace(state, load=load), MAX_ROLLOUTS)
    team_plans = {}
    if for_teams:
        state = replace(state, followed_plan=plan)
        harmed = list_victims([*state.unresolved, *_list_inherited(findings)])
        teams = sorted(set(map(state.team_of, harmed)) - {""})
        for team in teams:
            rollouts = max(MAX_ROLLOUTS // len(teams), _MIN_TEAM_ROLLOUTS)
            team_plan = make_plan(_restrict_to_team(state, team), rollouts)
            team_plans[team] = [_relate_to_cluster(action, plan) for action in team_plan]
        plan = [_relate_to_teams(state, action, team_plans) for action in plan]
    notes += findings.notes
    return structs.replace(
        findings, plan=plan, team_plans=team_plans, chosen_fixes=fixes, cpu_usage=usage, notes=notes
    )


def _limit_rollouts(state: PlanState, rollouts: int) -> PlanState:
    return replace(state, cluster=replace(state.cluster, budget=RolloutBudget(rollouts)))


def _relate_to_cluster(action: Action, plan: Sequence[Action]) -> Action:
    """Link a team's action to the cluster's other actions for its findings. Those with changes are recommended."""
    if not action.changes:
        return action
    planned = [change for other in plan for change in other.changes]
    others = [other for other in plan if not set(action.finding_ids).isdisjoint(other.finding_ids)]
    if includes_changes(planned, action.changes):  # The cluster's action may still do more for the same victims.
        others = [other for other in others if any(change.target not in other.victims for change in other.changes)]
        others = [other for other in others if not includes_changes(action.changes, other.changes)]
    alternatives = [Alternative(other.id, "", is_recommended=bool(other.changes)) for other in others]
    is_fallback = any(each.is_recommended for each in alternatives)
    return structs.replace(action, alternatives=alternatives, notes=[_TEAM_FALLBACK] * is_fallback + action.notes)


def _relate_to_teams(state: PlanState, action: Action, team_plans: Mapping[str, Sequence[Action]]) -> Action:
    """Link an action of the cluster to the teams' alternatives. Mere advice gives way to their changes."""
    alternatives = []
    victims: list[str] = []
    for team, plan in team_plans.items():
        for other in plan:
            if any(each.id == action.id for each in other.alternatives):
                alternatives.append(Alternative(other.id, team, is_recommended=not action.is_fix))
                victims += [state.short_names.get(name, name) for name in other.victims]
    if alternatives and action.is_dead_end:
        teams = join_names(each.namespace for each in alternatives)
        title = f"Follow the plan of the namespace {teams}, which has a change for {join_names(victims)}."
        action = structs.replace(action, title=title, is_dead_end=False, notes=[_UNCHECKED_TOGETHER, *action.notes])
    return structs.replace(action, alternatives=alternatives)


def _check_releases(state: PlanState) -> Iterator[str]:
    """Yield a note for each chart that does not belong to exactly one release."""
    releases = {find_release(state.cluster.controller(name)) for name in state.cluster.state.controllers}
    for name in state.charts:
        matches = sorted(release for release in releases if name in (release, WorkloadName.parse(release).name))
        if not matches:
            yield f"No workload of the release {name} was found; check --chart."
        elif len(matches) > 1:
            yield f"The same chart and values were used for {join_names(matches)}; write --chart {matches[0]}=PATH."


def describe_state(
    findings: Findings, cluster: Cluster | None, memory_peaks: Mapping[str, float] | None = None
) -> PlanState:
    """Return the present state, without any finding to resolve."""
    cluster = cluster or Cluster.load(ClusterState())
    usage = {each.workload: each for each in findings.cpu_usage}
    return PlanState(findings, cluster, usage, shorten_names(findings), memory_peaks=memory_peaks or {})


def build_state(
    findings: Findings, cluster: Cluster | None, memory_peaks: Mapping[str, float] | None = None
) -> PlanState:
    """Return the state before the first action."""
    state = describe_state(findings, cluster, memory_peaks)
    unresolved = []
    for finding in findings.all_causes:
        shares_fix = finding.is_consequence or is_follower(finding) or state.is_fixed_at_origin(finding)
        if shares_fix or not finding.needs_action:
            continue
        with ErrorBoundary():
            if isinstance(finding, NoisyNeighbour):
                finding = with_true_requests(state, finding)
        unresolved.append(finding)
    positions = {problem.id: position for position, problem in enumerate(findings.problems)}
    unresolved = _sort_by_harm(state, unresolved)
    unresolved.sort(key=lambda finding: positions.get(finding.problem_id, len(positions)))
    return replace(state, unresolved=unresolved)


def _sort_by_harm(state: PlanState, causes: Sequence[Finding]) -> list[Finding]:
    """Put the worst finding first. Those that lost nothing in the reported period follow their estimates.

    A victim is as urgent as the worst of its callers, and gets that one's severity.
    """

    def rank(finding: Finding) -> tuple[int, tuple[float, ...], float]:
        harms = [weigh_harm(each) for each in state.list_with_callers(finding) if each.harm.has_loss]
        return finding.severity.level, max(harms, default=()), importance(finding)

    rated = []
    for finding in causes:
        severity = max((each.severity for each in state.list_with_callers(finding)), key=lambda each: each.level)
        rated.append(structs.replace(finding, severity=severity))
    return sorted(rated, key=rank, reverse=True)


def _list_inherited(findings: Findings) -> list[Finding]:
    """Return the linked dependencies that need an action."""
    linked = [each for each in findings.other_causes if isinstance(each, Dependency) and each.linked_id]
    return [each for each in linked if each.needs_action and not each.is_consequence]


def _restrict_to_team(state: PlanState, team: str) -> PlanState:
    """A team's plan must not depend on foreign callers, and treats a foreign callee like an external backend."""
    state = replace(state, team=team)
    if not any(isinstance(each, Dependency) for each in state.findings.other_causes):
        return replace(state, unresolved=[each for each in state.unresolved if not state.is_foreign(each.victim)])
    findings = add_callers_cost(state.findings, lambda caller: not state.is_foreign(caller))
    by_id = {finding.id: finding for finding in findings.all_causes}
    state = replace(state, findings=findings)
    inherited = [each for each in _list_inherited(findings) if not state.is_fixed_at_origin(each)]
    unresolved = []
    for finding in (*state.unresolved, *inherited):
        if not state.is_foreign(finding.victim):
            own = by_id[finding.id]
            unresolved.append(
                structs.replace(finding, severity=own.severity, callers_cost_s_per_day=own.callers_cost_s_per_day)
            )
    return replace(state, unresolved=_sort_by_harm(state, unresolved))


def identify_group(finding: Finding) -> str:
    """Return what the findings have in common that one action can resolve."""
    # A culprit's own kills have another remedy than those of its neighbours.
    if finding.cause is Cause.OWN_MEMORY:
        return finding.id
    if isinstance(finding, Dependency) and finding.linked_id:  # Only the plan of a team has these.
        return finding.address
    return finding.problem_id


def _make_plan(initial: PlanState) -> _Plan:
    """Give every problem an action, or say which ones are left when the rollouts run out."""
    plan = _Plan(initial)
    rollouts = initial.cluster.budget.remaining
    needs_forecast = True
    try:
        for cause in dict.fromkeys(map(identify_group, initial.unresolved)):
            while members := plan.list_unresolved(cause):
                if needs_forecast and rebalance.is_forecast(plan.state, members[0]):
                    needs_forecast = _resolve_load(plan, cause)
                else:
                    _resolve_problem(plan, cause)
            _add_waiting(plan, cause)
    except OutOfRollouts:
        if plan.state.unresolved:
            plan.add(Cause.UNKNOWN, advice.describe_remainder(plan.state, rollouts))
    return plan


class _Plan:
    """The `actions` so far, the `state` that they leave, and the `fixes` that the service remembers.

    `waiting` has the advice that the forecast has left for the turn of each later problem.
    """

    def __init__(self, initial: PlanState) -> None:
        self.state = initial
        self.actions: list[Action] = []
        self.fixes: list[ChosenFix] = []
        self.waiting: dict[str, _Advice] = {}
        self._initial = initial
        self._advice: dict[Hashable, int] = {}
        self._steps: list[PlannedStep] = []

    def add(self, cause: str, option: Option, findings: Sequence[Finding] = ()) -> None:
        """Append an action, also for some `findings` that already have one."""
        # A move that also separates a victim from a leak must not end the advice about the leak.
        resolved = option.list_resolved(self.state.unresolved)
        defects = {each.subject for each in resolved if restrain.is_defect(self.state, [each])}
        defects.difference_update(each.subject for each in findings)
        if option.kind is ActionKind.SEPARATE:
            option = replace(
                option, shares={key: share for key, share in option.shares.items() if key not in defects}
            )
        by_id = {each.id: each for each in (*findings, *self.state.unresolved)}
        state = replace(self.state, unresolved=list(by_id.values()))
        action = build_action(state, option, identify_action(option.kind, state.team + cause, self._list_ids()))
        if action.changes:
            required = find_prerequisites(self._initial, self._steps, option.draft)
        else:
            required = find_repeated_steps(self._steps, action.proposals)
        action = structs.replace(action, rank=len(self.actions) + 1, requires=required)
        self._append(action, option.topic)
        if action.is_fix:
            fix = ChosenFix(
                team=state.team,
                action=action,
                remedy=option.remedy,
                share=self._find_first_share(action) or option.measure_share(findings),
                stalls=option.draft.has_avoidable_stall,
                room_cores=option.room_cores,
            )
            self.fixes.append(fix)
        self.state = _advance(self.state, option)
        if self.state.cluster is not state.cluster:
            self._steps.append(PlannedStep(option.draft, len(self.actions), required))

    def _append(self, action: Action, topic: Hashable) -> None:
        """Append an action, or extend the same earlier advice. A team gets that for each of a victim's culprits."""
        position = len(self.actions)
        if topic:
            position = self._advice.setdefault((action.kind, topic, frozenset(action.victims)), position)
        if position == len(self.actions):
            self.actions.append(action)
            return
        earlier = self.actions[position]
        fields = ("findings", "finding_ids", "notes", "rejected")
        joined = {name: list(dict.fromkeys(getattr(earlier, name) + getattr(action, name))) for name in fields}
        self.actions[position] = structs.replace(earlier, **joined)

    def _list_ids(self) -> set[str]:
        return {action.id for action in self.actions}

    def _find_first_share(self, action: Action) -> float:
        """Return the share with which the same fix was first chosen, so that it cannot dwindle in small steps."""
        same = [each for each in self.state.kept if (each.action.id, each.action.title) == (action.id, action.title)]
        return same[0].share if same else 0.0

    def list_unresolved(self, cause: str) -> list[Finding]:
        """Return the findings of a problem that still need an action."""
        return [finding for finding in self.state.unresolved if identify_group(finding) == cause]

    def close(self, cause: str, keep: Sequence[Finding] = ()) -> None:
        """Leave the rest of a problem, except `keep`, to the next plan, which sees what its fix has achieved."""
        others = [finding for finding in self.state.unresolved if identify_group(finding) != cause or finding in keep]
        self.state = replace(self.state, unresolved=others)


def _resolve_load(plan: _Plan, first: str) -> bool:
    """Answer all problems that follow the load by the forecast, at the turn of the `first` of them.

    Each culprit that has filled a node is also restrained, at the turn of its own problem. If the first problem's
    culprit did most of the harm, it gets its whole fix instead. Return whether the forecast is then still needed.
    """
    groups = defaultdict[str, list[Finding]](list)
    for finding in plan.state.unresolved:
        if rebalance.is_forecast(plan.state, finding):
            groups[identify_group(finding)].append(finding)
    culprits = {cause: group for cause, group in groups.items() if cause != BUSY_CLUSTER.id}
    culprits = {cause: group for cause, group in culprits.items() if any(each.incidents for each in group)}
    option, _ = try_remedy(_FORECAST, plan.state, ())
    if option is None:
        return False
    if first in culprits and not option.draft.transitions and _has_own_fix(plan.state, culprits[first]):
        _resolve_problem(plan, first)
        return True
    covered = option.list_resolved(plan.state.unresolved)
    for cause, group in culprits.items():
        if group[0] in covered and find_restraint(plan.state, group)[0]:
            plan.waiting[cause] = _Advice(group)
    unadvised = [finding for finding in covered if identify_group(finding) not in plan.waiting]
    _add_waiting(plan, first)
    if option.draft.changes:
        plan.add(Cause.NEIGHBOUR, option, covered)
    elif warrants_nodes(unadvised):  # Mere information needs no advice.
        plan.waiting[identify_group(unadvised[0])] = _Advice(unadvised, option)
    for cause in groups:
        others = [
            finding for finding in plan.list_unresolved(cause) if not rebalance.is_forecast(plan.state, finding)
        ]
        plan.close(cause, keep=others if sum(map(importance, others)) > sum(map(importance, groups[cause])) else ())
    return False


def _has_own_fix(state: PlanState, group: Sequence[Finding]) -> bool:
    """Return whether a culprit does most of all harm, and has a fix that removes most of that without new nodes."""
    if 2 * sum(map(importance, group)) <= sum(map(importance, state.unresolved)):
        return False
    fix = choose_options(state, group)[0]
    return fix.kind is not ActionKind.REDUCE_USAGE and not fix.nodes and fix.removes_most(group)


def _add_waiting(plan: _Plan, cause: str) -> None:
    """Add the advice that waits for a problem's turn, if there is any."""
    if cause not in plan.waiting:
        return
    findings, option = plan.waiting.pop(cause)
    if option:
        plan.add(Cause.NEIGHBOUR, replace(option, draft=replace(option.draft, state=plan.state)), findings)
    elif restraint := find_restraint(plan.state, findings)[0]:
        plan.add(cause, replace(restraint, compared=compare_options(plan.state, findings, [restraint])), findings)


def _resolve_problem(plan: _Plan, cause: str) -> None:
    """Add the fix for a problem, and an action for the memory requests that its victims still lack."""
    members = plan.list_unresolved(cause)
    # A culprit that also slows itself down needs no fix of its own, unless that harm is the most severe.
    group = [finding for finding in members if finding.victim != finding.subject.aggressor]
    if not group or members[0].severity.level > group[0].severity.level:
        group = members
    if cause == BUSY_CLUSTER.id:
        group = _select_largest_part(group)
    options = _list_options(plan.state, group)
    options[0] = offer_undo(plan.state, group, options[0])
    *first_options, last = options
    protection, reasons = try_remedy(PROTECTION, replace(_advance(plan.state, last), unresolved=group), group)
    exposed = list_exposed(group, [each for each in (*options, protection) if each and each.draft.changes])
    for option in first_options:
        plan.add(cause, option, group)
    if exposed and last.draft.changes:
        last = last.with_note(f"Still exposed afterwards: {join_names(exposed)}.")
    plan.add(cause, replace(last, rejected=[*last.rejected, *reasons]), group)
    if protection:
        compared = compare_options(replace(plan.state, unresolved=group), group, [protection])
        plan.add(cause, replace(protection, compared=compared), group)
    with ErrorBoundary():
        for option in patient_probe.list_options(plan.state, group):
            plan.add(cause, option, group)
    if group[0].cause is Cause.NEIGHBOUR or cause == BUSY_CLUSTER.id:
        plan.close(cause)


def _select_largest_part(findings: Sequence[Finding]) -> list[Finding]:
    """Without a forecast, a busy cluster gets the fix for its full nodes or for one member of its crowd."""
    parts = defaultdict[str, list[Finding]](list)
    for finding in findings:
        parts[finding.subject.aggressor or finding.cause].append(finding)
    return max(parts.values(), key=lambda part: (part[0].cause is not Cause.CROWDING, sum(map(importance, part))))


def _list_options(state: PlanState, group: Sequence[Finding]) -> list[Option]:
    """Return a problem's fix. Further changes follow only for kills, or if it leaves most of the harm."""
    options = choose_options(state, group)
    has_removed_most = any(option.removes_most(group) for option in options)
    while options[-1].draft.changes:
        state = _advance(state, options[-1])
        group = [finding for finding in group if not options[-1].list_resolved([finding])]
        urgent = list(filter(is_disruptive, group)) if has_removed_most else group
        if not urgent:
            break
        further = choose_options(state, urgent)[-1]
        if not further.draft.changes:
            break
        options.append(further)
        has_removed_most = True
    return options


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
