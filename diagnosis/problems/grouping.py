"""Group findings into problems.

Most findings name their problem themselves: all pairs of one aggressor and kind of resource belong together. The
others have only their times as evidence, from which `join_findings` decides. `list_problems` then sums up each group
for the reported period, and changes no membership.
"""

import math
import operator
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from diagnosis.findings.harm import rank_urgency
from diagnosis.findings.ranking import shorten_names
from diagnosis.harm.course import PLANNED_FOR
from diagnosis.harm.impact import is_only_estimated
from diagnosis.place.dependencies import link_dependency
from diagnosis.problems.titles import write_details, write_title
from featurestore.array_types import Floats
from featurestore.numeric.coincidence import (
    MIN_AGREEMENT,
    coincides,
    happens_only_during,
    measure_agreement,
    to_periods,
)
from featurestore.records.actions import ActionKind
from featurestore.records.causes import CAUSES, Cause, Scope
from featurestore.records.finding_parts import FactKind, FindingState, Severity
from featurestore.records.findings import (
    BUSY_CLUSTER,
    MANY_NEIGHBOURS,
    CpuLimit,
    Crowding,
    Dependency,
    Exits,
    FailedProbe,
    Finding,
    Findings,
    LostNode,
    MemoryLimit,
    NodeFinding,
    NoisyNeighbour,
    OtherCause,
    OwnLoad,
    ServiceSlowdown,
    SlowRollout,
    Unexplained,
    UnexplainedExit,
    UnknownCause,
    is_unfelt_restart,
)
from featurestore.records.impact import IMPACT
from featurestore.records.incidents import LASTING, HarmKind, Incident, SharedResource
from featurestore.records.problems import Problem
from pipeline.formats import Names
from pipeline.node_timeline import PROBE_DELAY_S

_Periods = Sequence[tuple[datetime, datetime]]

#: Two services slow down together if each is slow for this share of the other's slow time.
_TOGETHER: Final = 0.5
#: Within one workload, a cause can join those with a lower number.
_ORDER_OF_FOLLOWERS: Final = {Cause.CPU_LIMIT: 1, Cause.OWN_LOAD: 2, Cause.CROWDING: 3}


def join_findings(
    findings: Findings,
    incidents: Iterable[Incident],
    background: Collection[str] = (),
    solved: Iterable[Finding] = (),
) -> Findings:
    """Set ``part_of`` and ``is_consequence`` of the findings whose calls or times link them to others.

    No finding joins one of the `background`, which has the IDs of those that nobody felt.
    `solved` is as in `link_dependencies`.
    """
    incidents = list(incidents)
    causes = _Causes([each for each in findings.all_causes if each.id not in background], incidents)
    periods = {finding.id: _list_periods(finding, findings.since) for finding in findings.other_causes}
    joined = []
    for finding in findings.other_causes:
        owner = causes.explain(finding, periods[finding.id])
        joined.append(replace(finding, part_of=owner, is_consequence=bool(owner)))
    slowdowns = [each for each in joined if CAUSES[each.cause].scope is Scope.TIME and not each.is_consequence]
    problem_ids = _group_by_time(slowdowns, periods)
    joined = [replace(finding, part_of=problem_ids.get(finding.id, finding.part_of)) for finding in joined]
    by_id = {finding.id: finding for finding in (*solved, *findings.findings, *joined)}
    felt = [finding for finding in joined if finding.id not in background]
    joined = [_join_origin(each, by_id, felt) for each in joined]
    explained = [each for each in joined if isinstance(each, Dependency) and each.linked_id in by_id]
    explained = [each for each in explained if each.id not in background]
    joined = [_join_explained(each, explained, by_id) for each in joined]
    felt = [each for each in joined if each.id not in background and not (each.is_consequence or each.is_withdrawn)]
    leaders = _find_leaders(felt, findings)
    callers = [each for each in joined if isinstance(each, Dependency) and each.linked_id in leaders]
    leaders |= {each.id: leaders[each.linked_id] for each in callers}
    joined = [replace(each, part_of=leaders.get(each.id, each.part_of)) for each in joined]
    return replace(findings, other_causes=_join_restarts(joined, incidents, background))


def _join_restarts(
    findings: Sequence[OtherCause], incidents: Iterable[Incident], background: Collection[str]
) -> list[OtherCause]:
    """Make restarts a consequence of a service's slowdown if most of them fell into it. A slow pod fails probes."""
    by_id = {incident.id: incident for incident in incidents}
    margin = timedelta(seconds=PROBE_DELAY_S)
    slowdowns = [each for each in findings if isinstance(each, CpuLimit | SlowRollout | Dependency | OwnLoad)]
    slowdowns = [each for each in slowdowns if each.id not in background]
    owners: dict[str, str] = {}
    for finding in (each for each in findings if isinstance(each, FailedProbe | UnexplainedExit)):
        occurrences = [by_id[name] for name in finding.incidents if name in by_id]
        times = [each.at for incident in occurrences for each in incident.victims[0].disruptions]
        for slowdown in (each for each in slowdowns if each.victim == finding.victim):
            n_within = sum(any(start <= at <= end + margin for start, end in slowdown.periods) for at in times)
            if n_within > _TOGETHER * len(times):
                owners.setdefault(finding.problem_id, slowdown.problem_id)
    return [
        replace(each, part_of=owners[each.problem_id], is_consequence=True) if each.problem_id in owners else each
        for each in findings
    ]


def is_follower(finding: Finding) -> bool:
    """Return whether a finding only adds to an earlier cause in the same workload, whose fix it shares."""
    return isinstance(finding, OwnLoad | Crowding | CpuLimit) and bool(finding.part_of) and not finding.is_consequence


def _find_leaders(felt: Sequence[OtherCause], findings: Findings) -> dict[str, str]:
    """Return the earlier problem that each slowdown by load or throttling joins, because it happened only then.

    A slower revision, a limit or a slow callee leaves a workload less capacity, so that the usual load hurts it.
    A revision that needs more CPU time also reaches a limit that was enough before.
    A busy cluster that also slows other workloads down stays a problem of its own.
    """
    crowded = {each.victim for each in (*findings.findings, *felt) if each.problem_subject == BUSY_CLUSTER}
    by_victim = defaultdict[str, list[ServiceSlowdown | CpuLimit | SlowRollout]](list)
    for each in felt:
        if isinstance(each, OwnLoad | Crowding | Dependency | CpuLimit | SlowRollout) and each.periods:
            by_victim[each.victim].append(each)
    leaders: dict[str, str] = {}
    for victim, own in by_victim.items():
        own.sort(key=lambda each: (_ORDER_OF_FOLLOWERS.get(each.cause, 0), min(each.periods)))
        for position, finding in enumerate(own):
            candidates = own[:position]
            is_own_load = isinstance(finding, OwnLoad) and not finding.origin
            if isinstance(finding, CpuLimit):
                candidates = [each for each in candidates if isinstance(each, SlowRollout)]
            elif not (is_own_load or (isinstance(finding, Crowding) and crowded == {victim})):
                continue
            slow = to_periods(finding.periods)
            if leader := next(
                (each for each in candidates if happens_only_during(slow, to_periods(each.periods))), None
            ):
                leaders[finding.id] = leaders.get(leader.id, leader.problem_id)
    return leaders


def _join_origin(finding: OtherCause, by_id: Mapping[str, Finding], others: Sequence[Finding]) -> OtherCause:
    if not isinstance(finding, Dependency):
        return finding
    origin = by_id.get(finding.linked_id) or _find_slowdown(finding, others)
    if origin is None:
        return finding
    if isinstance(origin, SlowRollout):  # The delay is more than the rollout was charged with, but has the same fix.
        finding = replace(finding, linked_id=origin.id, origin_cause=origin.cause)
    return replace(finding, part_of=origin.problem_id, is_consequence=origin.is_consequence)


def _join_explained(finding: OtherCause, explained: Iterable[Dependency], by_id: Mapping[str, Finding]) -> OtherCause:
    """Link a caller's unexplained delay to the cause that delayed it on the same path, and in the same minutes."""
    if not isinstance(finding, Dependency) or finding.linked_id:
        return finding
    minutes = _list_minutes(finding.periods)
    for other in explained:
        is_same_path = all(map(operator.eq, finding.path, other.path, strict=False))
        if is_same_path and len(minutes & _list_minutes(other.periods)) > _TOGETHER * len(minutes):
            if finding.path != other.path:  # The cause was not seen at its own origin.
                return replace(finding, part_of=other.problem_id, is_consequence=True)
            linked = link_dependency(finding, by_id[other.linked_id])
            return replace(linked, part_of=other.part_of, is_consequence=other.is_consequence)
    return finding


def _find_slowdown(finding: Dependency, others: Iterable[Finding]) -> Finding | None:
    """Return the origin's listed finding for the same times, if it gives no reason or the rollout at their start."""
    causes = [Cause.UNEXPLAINED]
    if finding.fact and finding.fact.kind is FactKind.ROLLOUT:
        causes.append(Cause.ROLLOUT)
    minutes = _list_minutes(finding.periods)
    for other in (each for each in others if isinstance(each, ServiceSlowdown | SlowRollout)):
        is_candidate = other.victim == finding.path[-1] and other.cause in causes
        if (
            is_candidate
            and not other.is_consequence
            and len(minutes & _list_minutes(other.periods)) > _TOGETHER * len(minutes)
        ):
            return other
    return None


def _leads_problem(finding: Finding, others: Iterable[Finding]) -> bool:
    """Return False for inherited delay that joins the problem of its origin."""
    return not isinstance(finding, Dependency) or not (finding.linked_id or _find_slowdown(finding, others))


class _Causes:
    """The times at which the causes of some findings were active, by the IDs of their problems."""

    def __init__(self, findings: Sequence[Finding], incidents: Iterable[Incident]) -> None:
        by_id = {incident.id: incident for incident in incidents}
        self._shortages = defaultdict[str, dict[str, Incident]](dict)
        self._slowdowns = defaultdict[str, list[tuple[datetime, datetime]]](list)
        for finding in sorted(findings, key=rank_urgency, reverse=True):
            problem = finding.problem_subject.id
            if finding.is_withdrawn:
                continue
            if finding.cause is not Cause.UNKNOWN and CAUSES[finding.cause].alerts:
                self._shortages[problem].update({name: by_id[name] for name in finding.incidents if name in by_id})
            elif isinstance(finding, CpuLimit | SlowRollout | Dependency) and _leads_problem(finding, findings):
                self._slowdowns[problem] += finding.periods
            elif isinstance(finding, MemoryLimit | Exits | LostNode) and not is_unfelt_restart(finding):
                kills = [by_id[name] for name in finding.incidents if name in by_id]
                self._slowdowns[problem] += [(each.start, each.last_seen) for each in kills]

    def explain(self, finding: Finding, periods: _Periods) -> str:
        """Return the problem of which a finding may be a consequence, or ""."""
        if not periods or finding.is_withdrawn:
            return ""
        slow = to_periods(periods)
        for problem, shortages in self._shortages.items():
            if happens_only_during(
                slow, _to_periods(each for each in shortages.values() if _can_explain(each, finding))
            ):
                return problem
        if finding.cause is Cause.OWN_LOAD or finding.resource:
            return ""
        during = self._find_shortage(slow)
        if during or finding.cause in (Cause.UNKNOWN, Cause.COLD_STARTS, Cause.OWN_WORK):
            return during
        return self.find_coinciding(slow)

    def _find_shortage(self, slow: Floats) -> str:
        """A shortage can do its harm in a part of its time, so it may be longer than the slow periods."""
        starved = self._list_starved()
        return next((name for name in starved if coincides(slow, starved[name], LASTING.total_seconds())), "")

    def find_coinciding(self, slow: Floats) -> str:
        """Return the problem that began and ended with some slow periods, or ""."""
        active = self._list_starved() | {name: to_periods(times) for name, times in self._slowdowns.items()}
        agreements = {name: measure_agreement(slow, periods) for name, periods in active.items()}
        fitting = [name for name in active if agreements[name] >= MIN_AGREEMENT and coincides(slow, active[name])]
        return max(fitting, key=agreements.__getitem__, default="")

    def _list_starved(self) -> dict[str, Floats]:
        return {name: _to_periods(filter(_has_starved, own.values())) for name, own in self._shortages.items()}


def find_coinciding_problem(findings: Findings, periods: _Periods) -> Problem | None:
    """Return the listed problem that began and ended with some times in which a service was slow, if any."""
    if not periods:
        return None
    listed = [finding for finding in findings.all_causes if not finding.is_background]
    name = _Causes(listed, findings.incidents).find_coinciding(to_periods(periods))
    return next((problem for problem in findings.problems if problem.id == name), None)


def _can_explain(shortage: Incident, finding: Finding) -> bool:
    if finding.cause is Cause.OWN_LOAD or not finding.resource:
        # The load of a culprit or a crowd is what filled the node, so their own slowdown is the same problem.
        return any(each.workload == finding.victim for each in (*shortage.culprits, *shortage.crowd))
    return (shortage.node, shortage.resource) == (finding.subject.node, finding.resource)


def _to_periods(shortages: Iterable[Incident]) -> Floats:
    return to_periods([(each.start, each.last_seen) for each in shortages])


def _list_periods(finding: Finding, since: datetime | None) -> _Periods:
    """Return the times of harm that has no cause on its own node: those in the reported period, if there are any."""
    if not isinstance(finding, ServiceSlowdown | UnknownCause) or finding.cause in (Cause.CROWDING, Cause.DEPENDENCY):
        return []
    return [(start, end) for start, end in finding.periods if since is None or end >= since] or finding.periods


def _has_starved(incident: Incident) -> bool:
    return any(victim.harm != [HarmKind.LATENCY] for victim in incident.victims)


def _group_by_time(slowdowns: Sequence[Finding], periods: Mapping[str, _Periods]) -> dict[str, str]:
    """Return the ID of each finding's problem, which has all services that slow down together."""
    minutes = {each.id: _list_minutes(periods[each.id]) for each in slowdowns}
    groups: list[list[Finding]] = []
    for finding in slowdowns:
        related = [group for group in groups if any(_slow_down_together(finding, other, minutes) for other in group)]
        groups = [group for group in groups if group not in related]
        groups.append([finding, *(other for group in related for other in group)])
    problem_ids: dict[str, str] = {}
    # The oldest group comes first, so that a new one cannot take its ID.
    groups.sort(key=lambda group: min((min(minutes[each.id], default=math.inf), each.victim) for each in group))
    for group in groups:
        subject = group[0].problem_subject
        if subject.id in problem_ids.values():  # Only its victims tell a second unexplained problem from the first.
            subject = subject._replace(victim=min(each.victim for each in group))
        problem_ids |= {each.id: subject.id for each in group}
    return problem_ids


def _list_minutes(periods: _Periods) -> set[int]:
    """Return the minutes since the epoch that some periods touch."""
    bounds = ((math.floor(start.timestamp() / 60), math.ceil(end.timestamp() / 60)) for start, end in periods)
    return {minute for first, stop in bounds for minute in range(first, stop)}


def _slow_down_together(one: Finding, other: Finding, minutes: Mapping[str, set[int]]) -> bool:
    own = minutes[one.id]
    others = minutes[other.id]
    return bool(own and others) and len(own & others) >= _TOGETHER * max(len(own), len(others))


def add_problems(findings: Findings) -> Findings:
    """Fill in `Findings.problems`."""
    findings = _join_rises(findings)
    return replace(findings, problems=group_problems(findings))


def _join_rises(findings: Findings) -> Findings:
    """Make a short rise without a cause a possible consequence of the shortage that began and ended with it."""
    rises = [each for each in findings.other_causes if isinstance(each, Unexplained) and each.is_uncertain]
    rises = [each for each in rises if each.periods and not each.part_of and (each.impact or 0.0) >= IMPACT.own_cause]
    if not rises:
        return findings
    causes = _Causes(
        [each for each in findings.all_causes if each.incidents and not each.is_background], findings.incidents
    )
    joined: dict[str, OtherCause] = {}
    for rise in rises:
        if problem := causes.find_coinciding(to_periods(rise.periods)):
            joined[rise.id] = replace(rise, part_of=problem, is_consequence=True, is_background=False)
    return replace(findings, other_causes=[joined.get(each.id, each) for each in findings.other_causes])


def list_leading(members: Sequence[Finding]) -> list[Finding]:
    """Return those of a problem's findings that have its cause. The others have only joined it by their times."""
    own = [each for each in members if not each.is_consequence] or list(members)
    followers = {each.id for each in own if is_follower(each)}
    followers |= {each.id for each in own if isinstance(each, Dependency) and each.linked_id in followers}
    return [each for each in own if each.id not in followers] or own


def hide_harmless(findings: Findings, assessed: Findings) -> Findings:
    """Unset ``is_current`` of the problems whose cause did no harm in the range that the findings report.

    A problem that was only estimated when the cluster was `assessed`, as next to a steady neighbour, is in all.
    """
    measured = {finding.id for finding in assessed.all_causes if finding.harm.has_loss}
    estimated = {
        finding.id for finding in assessed.all_causes if is_only_estimated(finding) and finding.state.is_open
    }
    by_id = {finding.id: finding for finding in findings.all_causes}
    marked = []
    for problem in findings.problems:
        leading = list_leading([by_id[name] for name in problem.findings])
        ids = {each.id for each in leading}
        is_steady = bool(ids & estimated) and not ids & measured
        has_harm = is_steady or any(each.harm.has_loss for each in leading)
        marked.append(problem if has_harm else replace(problem, is_current=False))
    return replace(findings, problems=marked)


def group_problems(findings: Findings) -> list[Problem]:
    """Return the problems of the period that the findings report. Background makes no problem."""
    return [problem for problem in list_problems(findings, findings.all_causes) if not problem.is_background]


def list_problems(findings: Findings, selected: Iterable[Finding]) -> list[Problem]:
    """Return the problems of some findings, with background, the most urgent first. They describe only those."""
    groups = defaultdict[str, list[Finding]](list)
    for finding in sorted(selected, key=_rank_finding, reverse=True):
        groups[finding.problem_id].append(finding)
    for group in groups.values():
        leading = list_leading(group)
        if len(leading) < len(group) and not any(each.harm.has_loss for each in leading):
            ids = {each.id for each in leading}
            group.sort(key=lambda each: each.id not in ids)
        if any(each.is_solved and not each.is_consequence for each in group):
            group.sort(key=lambda each: (each.is_consequence, each.is_withdrawn, _is_small_rest(each)))
    names = shorten_names(findings)
    incidents = {incident.id: incident for incident in findings.incidents}
    problems = [_sum_up(group, incidents, names, findings.until) for group in groups.values()]
    problems.sort(key=lambda problem: _rank_problem(groups[problem.id][0]), reverse=True)
    return link_actions(replace(findings, problems=problems)).problems


def link_actions(findings: Findings) -> Findings:
    """Give each problem its restraint, or else its first own fix, so that a new worst victim does not change it.

    An action is the *own* action of the first problem that it helps. A problem without an own fix gets the fix or the
    advice for its most urgent finding that has one.
    """
    positions = defaultdict[str, list[int]](list)
    for position, action in enumerate(findings.plan):
        for name in action.finding_ids:
            positions[name].append(position)
    for finding in findings.other_causes:
        if isinstance(finding, Dependency):
            positions[finding.id] += positions.get(finding.linked_id, ())

    def rank(position: int) -> tuple[bool, bool, bool]:
        action = findings.plan[position]
        ends_cause = action.kind is not ActionKind.RELAX_PROBE
        return action.kind is ActionKind.RESTRAIN, ends_cause, action.is_fix

    problems = []
    owned: set[int] = set()
    for problem in findings.problems:
        planned = [position for name in problem.findings for position in positions[name]]
        own_fixes = sorted(position for position in set(planned) - owned if findings.plan[position].is_fix)
        owned.update(planned)
        problems.append(replace(problem, action=max([*own_fixes, *planned], key=rank, default=None)))
    return replace(findings, problems=problems)


def _is_small_rest(finding: Finding) -> bool:
    """Return whether a finding is open, but too small to stand for a problem that is otherwise solved."""
    is_settled = finding.is_solved or finding.state is FindingState.CHANGED
    return finding.severity is Severity.INFO and not (finding.needs_action or is_settled)


def _rank_state(finding: Finding) -> tuple[bool, ...]:
    return not finding.is_withdrawn, finding.is_current, not finding.is_solved


def _rank_problem(worst: Finding) -> tuple[float, ...]:
    return *_rank_state(worst), *rank_urgency(worst)


def _rank_finding(finding: Finding) -> tuple[float, ...]:
    """Rank the harm of a culprit to others above equally severe harm to itself."""
    harms_others = finding.problem_subject.aggressor != finding.victim
    return (
        not finding.is_consequence,
        not is_follower(finding),
        *_rank_state(finding),
        finding.severity.level,
        not finding.is_background,
        harms_others,
        *rank_urgency(finding),
    )


def _sum_up(
    group: Sequence[Finding], incidents: Mapping[str, Incident], names: Names, until: datetime | None
) -> Problem:
    """Describe a problem by its findings, the most urgent first."""
    worst = group[0]
    # A selection, such as one namespace, can have nothing but the consequences.
    consequences = [] if worst.is_consequence else [each for each in group if each.is_consequence]
    own = [
        each
        for each in group
        if (each.is_consequence, each.is_withdrawn) == (worst.is_consequence, worst.is_withdrawn)
    ]
    own = [each for each in own if not is_follower(each)] or own
    leading = list_leading(group)
    if not any(each.harm.has_loss for each in leading):  # Their callers' small delay must not rename the problem.
        own = [each for each in own if each in leading] or own
    harmed = [each for each in own if each.harm.has_loss or is_only_estimated(each)] or own
    crowd = _list_crowd(harmed)
    culprits = [] if _is_from_load(worst) else _unique(map(_find_culprit, own))
    suspects = _unique(name for each in harmed for name in list_suspects(each))
    was_just_withdrawn = worst.is_withdrawn and not (until and worst.since and until - worst.since > PLANNED_FOR)
    problem = Problem(
        id=worst.problem_id,
        title="",
        cause=Cause.NEIGHBOUR if culprits else _find_cause(harmed),
        resource=SharedResource.CPU.value
        if _is_from_load(worst) and not _is_function_crowd(worst)
        else worst.resource,
        kind=worst.kind,
        nodes=sorted({node for each in harmed for node in _list_nodes(each, incidents)}),
        culprits=[] if worst.is_withdrawn else culprits,
        suspects=suspects,
        crowd=crowd,
        victims=_unique(each.victim for each in harmed),
        impact=worst.impact,
        severity=worst.severity,
        is_background=all(each.is_background for each in group),
        state=_find_state(own),
        needs_action=any(each.needs_action for each in own),
        is_current=worst.is_current or was_just_withdrawn,
        findings=[each.id for each in group],
        consequences=[each.id for each in consequences],
        incidents=_unique(name for each in group for name in each.incidents),
    )
    return replace(problem, title=write_title(problem, harmed, names), details=write_details(harmed, names))


def _find_state(findings: Sequence[Finding]) -> FindingState:
    """Return the state of the most urgent finding, unless a change has helped only some of the victims."""
    worst = findings[0]
    has_fixed_victim = any(each.is_solved and each.victim != worst.victim for each in findings)
    if worst.state is FindingState.ACTIVE and has_fixed_victim:
        return FindingState.PARTLY_FIXED
    if worst.state is not FindingState.CHANGED:
        return worst.state
    active = [each for each in findings if each.state in (FindingState.ACTIVE, FindingState.PARTLY_FIXED)]
    changed = [each for each in findings if each.state is FindingState.CHANGED or each.state.is_proven]

    def sum_harm(part: Sequence[Finding]) -> tuple[float, ...]:
        request_s = sum(each.harm.request_s or 0.0 for each in part)
        wait_s = sum(each.harm.wait_s or 0.0 for each in part)
        return sum(each.disruptions for each in part), request_s, wait_s, len(part)

    return FindingState.CHANGED if sum_harm(changed) > sum_harm(active) else FindingState.ACTIVE


def _find_cause(findings: Sequence[Finding]) -> Cause:
    """Return the cause of a problem without a culprit. Any known one says more than an unexplained slowdown."""
    if _is_function_crowd(findings[0]):
        return Cause.CROWDING
    if _is_from_load(findings[0]):
        return BUSY_CLUSTER.cause
    listed = [each for each in findings if not each.is_background]
    origins = {each.path[-1] for each in findings if isinstance(each, Dependency) and not each.linked_id}
    slow_services = {each.victim for each in listed if not isinstance(each, Dependency)}
    causes = [each.root_cause for each in listed if each.root_cause not in (Cause.UNEXPLAINED, Cause.DEPENDENCY)]
    if origins and slow_services <= origins and not causes:
        return Cause.DEPENDENCY
    return next(iter(causes), Cause.UNEXPLAINED if origins else findings[0].root_cause)


def _is_from_load(finding: Finding) -> bool:
    return finding.problem_subject in (BUSY_CLUSTER, MANY_NEIGHBOURS) or finding.root_cause is Cause.CROWDING


def _is_function_crowd(finding: Finding) -> bool:
    return finding.problem_subject.cause is Cause.CROWDING


def _find_culprit(finding: Finding) -> str:
    return finding.culprit if isinstance(finding, Dependency) else finding.subject.aggressor


def _list_crowd(findings: Sequence[Finding]) -> list[str]:
    costs = defaultdict[str, float](float)
    for finding in findings:
        if isinstance(finding, NoisyNeighbour) and finding.is_in_crowd:
            costs[finding.aggressor] += finding.request_s or 0.0
        elif isinstance(finding, Crowding):  # Only the order of its members is known.
            weights = [1 / rank for rank in range(1, len(finding.members) + 1)]
            for member, weight in zip(finding.members, weights, strict=True):
                costs[member] += (finding.request_s or 0.0) * weight / sum(weights)
    return sorted(costs, key=lambda name: (-costs[name], name))


def list_suspects(finding: Finding) -> list[str]:
    """Return the workloads that may be to blame for a finding without an aggressor."""
    return finding.suspects if isinstance(finding, NodeFinding | Unexplained) else []


def _list_nodes(finding: Finding, incidents: Mapping[str, Incident]) -> list[str]:
    if isinstance(finding, NodeFinding):
        return [finding.node]
    nodes = [incidents[name].node for name in finding.incidents if name in incidents]
    if not nodes and isinstance(finding, NoisyNeighbour) and finding.contention:
        return finding.contention.nodes
    return nodes


def _unique(names: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(filter(None, names)))
