"""Answer why one workload was slow in a range of time. The scan, the commands, the API and the web UI share this.

The answer selects from the list: its findings, its problems and its fixes are the list's, and its delays are sums of
the same record. `diagnosis.problems.range_details` adds the table of calls and the facts.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
from msgspec import convert
from msgspec.structs import replace

from diagnosis.findings.harm import add_harm
from diagnosis.findings.ranking import shorten_names
from diagnosis.findings.short_names import omit_kinds
from diagnosis.harm.impact import is_only_estimated
from diagnosis.harm.loss_rows import select_loss
from diagnosis.harm.traffic import MIN_SLOWDOWN
from diagnosis.incidents.history import loss as incident_loss
from diagnosis.incidents.history.occurrences import select_period, select_victims
from diagnosis.place.time_table import find_largest_rise
from diagnosis.problems.grouping import find_coinciding_problem, is_follower, list_problems
from diagnosis.problems.range_details import RangeDetails, RangeHistory
from diagnosis.problems.steps import select_steps
from diagnosis.problems.titles import (
    describe_fact,
    describe_harm,
    describe_origin,
    describe_path,
    name_origin,
    name_own_cause,
)
from diagnosis.proofs.changes import ROLLOUT
from featurestore.numeric.minutes import MinuteIndex
from featurestore.records.actions import ActionKind
from featurestore.records.breakdown import Breakdown, CauseShare, StepKind
from featurestore.records.causes import CAUSES, Cause, IncidentCause
from featurestore.records.finding_parts import Fact, FactKind, Harm, Severity, Suspect
from featurestore.records.findings import (
    BUSY_CLUSTER,
    Crowding,
    Dependency,
    Finding,
    Findings,
    NoisyNeighbour,
    OwnWork,
    SlowReplica,
    SlowRollout,
    Unexplained,
)
from featurestore.records.impact import IMPACT
from featurestore.records.incidents import SharedResource
from featurestore.records.problems import Problem
from pipeline.formats import (
    Names,
    count_noun,
    format_change,
    format_duration,
    format_share,
    join_names,
    join_workloads,
)
from pipeline.records import Period
from pipeline.times import format_period, format_time, is_past

_UNEXPLAINED: Final = Cause.UNEXPLAINED.value
#: The key of `Breakdown.lost_s` for each cause of delay. Any other cause counts as unexplained.
_KEYS: Final[Mapping[Cause, str]] = {
    Cause.NEIGHBOUR: "neighbours",
    Cause.SLOW_NODE: Cause.SLOW_NODE.value,
    Cause.SLOW_REPLICA: Cause.SLOW_REPLICA.value,
    Cause.OVERCOMMITTED_NODE: Cause.OVERCOMMITTED_NODE.value,
    Cause.CROWDING: Cause.OVERCOMMITTED_NODE.value,
    Cause.OUTSIDE_PODS: Cause.OUTSIDE_PODS.value,
    Cause.CPU_LIMIT: Cause.CPU_LIMIT.value,
    Cause.ROLLOUT: Cause.ROLLOUT.value,
    Cause.DEPENDENCY: Cause.DEPENDENCY.value,
    Cause.OWN_LOAD: Cause.OWN_LOAD.value,
    Cause.OWN_WORK: Cause.OWN_WORK.value,
    Cause.QUEUE: Cause.QUEUE.value,
    Cause.COLD_STARTS: Cause.COLD_STARTS.value,
    Cause.UNEXPLAINED: _UNEXPLAINED,
}
#: The words for the part that grew most, after "30 ms more".
_PARTS: Final = {
    StepKind.WAITING_TO_START: "waiting to start",
    StepKind.COLD_START: "in cold starts",
    StepKind.CALLS: "waiting for {callee}",
    StepKind.MORE_CALLS: "in additional calls",
    StepKind.OWN_WORK: "of its own work",
    StepKind.WAITING: "waiting for {resource}",
    StepKind.ITSELF: "that no metric shows",
}
_RESOURCES: Final = {"cpu": "a CPU", "disk": "a disk", "memory": "memory"}
#: The parts that name their own cause.
_CAUSES_OF_PARTS: Final = {StepKind.WAITING_TO_START: Cause.QUEUE, StepKind.COLD_START: Cause.COLD_STARTS}
_KNOWN_BY_HOUR: Final = "Some of the delay was recorded only by the hour or the day, and is spread evenly over it."
#: The answer names each cause with this share of the delay.
_MIN_NAMED_SHARE: Final = 0.2
#: A fix is dated by the end of its rollout, and a fact by the start.
_LONGEST_ROLLOUT: Final = timedelta(minutes=10)


def explain_range(
    findings: Findings, history: RangeHistory, workload: str, period: Period, loss: pa.Table, trained: datetime | None
) -> Findings:
    """Reduce a cluster's findings to what harmed one workload in a range, and add the `Breakdown`.

    Args:
        findings: The findings, with the incidents of the hours that the range touches.
        history: The series of the range and of the time before it.
        workload: The workload.
        period: The range.
        loss: Rows of `HOURLY_LOSS` in the same time as the series.
        trained: The end of the model's data.
    """
    incidents = select_victims(findings.incidents, lambda name: name == workload)
    own = [each for each in findings.all_causes if each.victim == workload and not each.is_withdrawn]
    rows = select_loss(loss.filter(pc.field("victim").isin([workload, ""])), period)  # Gaps have no victim.
    summed = add_harm(replace(findings.with_causes(own), incidents=incidents), rows, period)
    of_others = [each for each in findings.all_causes if each.victim != workload]
    measured = RangeDetails(history, workload, period, summed.with_causes([*summed.all_causes, *of_others]), loss)
    steady = {each.id for each in own if is_only_estimated(each) and not _had_parted(each, period)}
    steady |= {each.id for each in own if each.subject in measured.steady_s and each.slowdown is not None}
    harmful = [
        _add_fact(each, findings, measured) for each in summed.all_causes if _has_harm(each) or each.id in steady
    ]
    answer = replace(
        summed.with_causes(harmful),
        workload=workload,
        is_past=is_past(period.until),
        plan_as_of=trained,
        plan=[],
        team_plans={},
        alerts=[],
        incidents=[each for each in select_period(incidents, period.since) if each.start < period.until],
        risks=[each for each in findings.risks if each.workload == workload],
        neighbours=[each for each in findings.neighbours if each.victim == workload],
        not_assessed=[each for each in findings.not_assessed if each.workload == workload],
    )
    callees = (step.workload for step in measured.steps if step.workload)
    names = omit_kinds({workload, *callees, *shorten_names(findings), *shorten_names(answer)})
    main = _find_main_cause(answer.all_causes, measured, names)
    answer = _add_steps(replace(answer, problems=_select_problems(answer, measured, main, steady)), findings)
    breakdown = _build_breakdown(answer, findings, measured, main, names)
    if not MinuteIndex(rows.filter(pc.field("request_s") > 0)).is_exact.all():
        breakdown = replace(breakdown, notes=[*breakdown.notes, _KNOWN_BY_HOUR])
    if trained is None or trained < measured.measured.until:
        after = f"after {format_time(trained)}" if trained else "yet"
        note = f"No data has been learned {after}, so a neighbour is named only if it caused an incident."
        breakdown = replace(breakdown, notes=[*breakdown.notes, note])
    return replace(answer, breakdown=breakdown)


def _has_harm(finding: Finding) -> bool:
    return finding.harm.is_disruptive or bool(finding.harm.request_s or finding.harm.wait_s)


def _add_fact(finding: Finding, cluster: Findings, measured: RangeDetails) -> Finding:
    """Give delay without a known cause the main way in which its place differed from the usual in the range."""
    if not isinstance(finding, Unexplained | OwnWork | Dependency) or (
        isinstance(finding, Dependency) and finding.linked_id
    ):
        return finding
    place = finding.path[-1] if isinstance(finding, Dependency) else finding.victim
    facts = _list_leads(place, cluster, measured)
    if facts is None:
        return finding
    since, until = measured.period.since, measured.period.until
    periods = [(start, end) for start, end in finding.periods if start < until and end > since]
    return replace(finding, fact=next(iter(facts), None), periods=periods)


def _list_leads(place: str, cluster: Findings, measured: RangeDetails) -> list[Fact] | None:
    """Return what changed in a workload, without a rollout that was a proven fix, which a reader might undo."""
    facts = measured.list_facts(place)
    if facts is None:
        return None
    fixes = [each.change for each in cluster.all_causes if each.change and each.is_solved]
    times = [each.at for each in fixes if each.target in (place, "")]
    return [
        fact for fact in facts if not any(fact.at and -ROLLOUT <= at - fact.at <= _LONGEST_ROLLOUT for at in times)
    ]


def _had_parted(finding: Finding, period: Period) -> bool:
    """Return whether the two sides of a finding last shared a node before a range."""
    return isinstance(finding, NoisyNeighbour) and finding.last_met is not None and finding.last_met < period.since


def _select_problems(
    answer: Findings, measured: RangeDetails, main: Finding | None, steady: Collection[str]
) -> list[Problem]:
    """Return the problems that did notable harm in the range, or have a large share of its delay."""

    def is_notable(finding: Finding) -> bool:
        if measured.mean_s is None and finding.harm.wait_s:
            return True
        is_delayed = bool(finding.request_s) and (finding.impact or 0.0) >= IMPACT.info
        # Its severity can rest on a slow tail at other times, so the range itself must show a rise.
        usual_s, slow_s = _read_latencies(finding) or (0.0, 0.0)
        has_risen = slow_s > (1 + MIN_SLOWDOWN) * usual_s or bool(finding.harm.wait_s)
        is_felt = is_delayed or (has_risen and finding.severity is not Severity.INFO)
        return not finding.is_background and (is_felt or finding.id in steady)

    costs = _sum_by_problem(answer.all_causes)
    disruptive = {finding.problem_id for finding in answer.all_causes if finding.harm.is_disruptive}
    shown = disruptive | {finding.problem_id for finding in answer.all_causes if is_notable(finding)}
    if main:
        shown |= {name for name, cost_s in costs.items() if cost_s > _MIN_NAMED_SHARE * sum(costs.values())}
    problems = [each for each in list_problems(answer, answer.all_causes) if each.id in shown]
    first = main.problem_id if main else ""
    return sorted(problems, key=lambda each: (each.id not in disruptive, each.id != first, -costs[each.id]))


def _add_steps(answer: Findings, cluster: Findings) -> Findings:
    """Give each problem of an answer its fix from the cluster's plan, and the other steps that help this workload.

    The fix is that of the list, unless it helps only other victims. Background gets no step.
    """
    fixes = {each.id: cluster.plan[each.action] for each in cluster.problems if each.action is not None}
    fixes = {each.id: fixes[each.id] for each in answer.problems if each.id in fixes and not each.is_background}
    steps = {}
    for problem_id, fix in fixes.items():
        members = [each for each in answer.all_causes if each.problem_id == problem_id]
        ids = {each.id for each in members} | {each.linked_id for each in members if isinstance(each, Dependency)}
        helping = [action for action in cluster.plan if ids.intersection(action.finding_ids)]
        has_no_own_step = all(each.is_consequence or is_follower(each) for each in members)
        ends_cause = fix.kind is ActionKind.RESTRAIN or has_no_own_step
        steps[problem_id] = [fix, *helping] if ends_cause or fix in helping else helping
    plan = select_steps(cluster.plan, [action for own in steps.values() for action in own])
    positions = {action.id: position for position, action in enumerate(plan)}
    first_steps = {problem_id: positions[own[0].id] for problem_id, own in steps.items() if own}
    problems = [replace(each, action=first_steps.get(each.id)) for each in answer.problems]
    return replace(answer, plan=plan, problems=problems)


def _read_latencies(finding: Finding) -> tuple[float, float] | None:
    return finding.worst_times.latency_s if finding.worst_times else None


def _find_main_cause(findings: Sequence[Finding], measured: RangeDetails, names: Names) -> Finding | None:
    """Return the worst finding of the largest share.

    A steady cost is a part of the usual latency, so it is no cause of a rise above that. Background is no main cause
    in a range that was not slower.
    """
    if measured.is_slower and measured.steady_s:
        steady_s = measured.steady_s
        rises = [
            replace(each, request_s=max((each.request_s or 0) - steady_s.get(each.subject, 0), 0))
            for each in findings
        ]
    else:
        rises = list(findings)
    largest = next(_list_shares(rises, names), None)
    members = [each for each in findings if largest and each.request_s and _name_cause(each, names) == largest.name]
    if not measured.is_slower and all(each.is_background for each in members):
        return None
    return max(members, key=lambda each: each.request_s or 0.0, default=None)


def _build_breakdown(
    answer: Findings, cluster: Findings, measured: RangeDetails, main: Finding | None, names: Names
) -> Breakdown:
    """Sum the shares by cause, and add the measurements and the sentences."""
    workload = measured.workload
    lost_s = dict.fromkeys(_KEYS.values(), 0.0)
    for finding in answer.all_causes:
        lost_s[_find_key(finding)] += finding.request_s or 0.0
    place = next(reversed(measured.path), None)
    name = names[workload]
    failures = _describe_failures(answer, measured, names)
    waiting = max(answer.findings, key=lambda each: each.harm.wait_s or 0.0, default=None)
    if measured.mean_s is None and not failures and waiting and waiting.harm.wait_s:
        cause = _name_cause(waiting, names)
        sentence = f"the pods of {name} had to wait because of {cause}, but its latency was not measured"
    elif measured.mean_s is None and not failures:
        sentence = f"the latency of {name} was not measured"
    else:
        reason = _describe_rise(main, measured, names)
        if main and _has_rival(main, answer.all_causes, names):
            reason = reason.replace("mainly ", "partly ", 1)
        sentence = f"{name} {', and '.join(filter(None, [failures, _describe_latency(measured, reason)]))}"
    for clause in _describe_further_causes(answer.all_causes, main, names):
        sentence += f"; {clause}"
    if measured.unadjusted_s:
        mean, usual = map(format_duration, measured.unadjusted_s)
        sentence += f"; its mix of requests changed, so the mean of all requests rose from {usual} to {mean}"
    summary = f"From {format_period(measured.measured.since, measured.measured.until)}, {sentence}."
    notes = [*_explain_latencies(answer, measured), *measured.notes]
    # A service that waits for something that no metric shows appears to have one of these causes.
    if main and main.root_cause in (Cause.UNEXPLAINED, Cause.DEPENDENCY, Cause.OWN_LOAD):
        related = _find_related(main, cluster, measured)
        shortage = next((each for each in answer.incidents if each.suspects), None)
        if related:
            summary = f"{summary.removesuffix('.')}; {_describe_related(related, names)}"
        elif shortage:
            suspect = names[shortage.suspects[0].workload]
            summary += f" Possibly related: an incident on {shortage.node} at that time. Suspect: {suspect}."
        elif others := _list_slow_together(main, cluster):
            slow = join_workloads(others, names, 2)
            summary += f" At the same times, {slow} slowed down too, possibly because of a shared backend."
    return Breakdown(
        workload=workload,
        summary=summary,
        since=measured.measured.since,
        until=measured.measured.until,
        mean_latency_s=measured.mean_s,
        usual_latency_s=measured.usual_s,
        steps=measured.steps,
        chart=measured.draw_chart(),
        place=place,
        facts=_list_leads(place or workload, cluster, measured) if measured.is_slower or failures else None,
        main_cause=_find_key(main) if main else None,
        lost_s=lost_s,
        shares=list(_list_shares(answer.all_causes, names)),
        steady_costs=list(_describe_steady_costs(cluster, measured, names)),
        suspects=[Suspect(name, problem.id) for problem in answer.problems for name in problem.suspects],
        notes=notes,
    )


def _explain_latencies(answer: Findings, measured: RangeDetails) -> Iterator[str]:
    """Yield a note if the problems have other latencies than the summary."""
    if not (measured.usual_s and measured.mean_s):
        return
    usual = format_duration(measured.usual_s)
    ids = {name for problem in answer.problems for name in problem.findings}
    shown = {each.id: pair for each in answer.all_causes if each.id in ids and (pair := _read_latencies(each))}
    if any(format_duration(usual_s) != usual for usual_s, _ in shown.values()):
        yield (
            f"The usual {usual} is that of all requests. A problem starts from another figure if it counts only the"
            " replicas, the tasks or the minutes that it affected, or leaves out the usual wait before a run."
        )
    mean = format_duration(measured.mean_s)
    if any(format_duration(slowed_s) != mean for _, slowed_s in shown.values()):
        yield f"The {mean} is the mean of the whole range. A problem counts only its own cause, at its worst."


def _sum_by_problem(findings: Sequence[Finding]) -> dict[str, float]:
    costs = defaultdict[str, float](float)
    for finding in findings:
        costs[finding.problem_id] += finding.request_s or 0.0
    return costs


def _find_key(finding: Finding) -> str:
    """Return the key of `Breakdown.lost_s` for a finding."""
    if finding.problem_subject == BUSY_CLUSTER:
        return _KEYS[BUSY_CLUSTER.cause]
    return _KEYS.get(finding.cause, _UNEXPLAINED)


def _list_shares(findings: Sequence[Finding], names: Names) -> Iterator[CauseShare]:
    """Yield the delay of each cause by its name, the largest first."""
    by_name = defaultdict[str, float](float)
    for finding in findings:
        by_name[_name_cause(finding, names)] += finding.request_s or 0.0
    for name in sorted(by_name, key=by_name.__getitem__, reverse=True):
        if by_name[name]:
            yield CauseShare(name, by_name[name])


def _describe_further_causes(findings: Sequence[Finding], main: Finding | None, names: Names) -> Iterator[str]:
    """Yield a clause on each known cause with a large share of the delay, outside the problem of `main`."""
    if main is None:
        return
    total_s = sum(finding.request_s or 0.0 for finding in findings)
    others = [each for each in findings if each.problem_id != main.problem_id and each.cause is not Cause.UNEXPLAINED]
    for share in _list_shares(others, names):
        if share.lost_s > _MIN_NAMED_SHARE * total_s and share.name != _name_cause(main, names):
            yield f"{format_share(share.lost_s / total_s)} of the delay came from {share.name}"


def _describe_steady_costs(cluster: Findings, measured: RangeDetails, names: Names) -> Iterator[str]:
    by_subject = {finding.subject: finding for finding in cluster.all_causes}
    for subject, share in sorted(measured.steady_shares.items(), key=lambda item: -item[1]):
        name = _name_cause(by_subject[subject], names) if subject in by_subject else CAUSES[subject.cause].name
        yield f"About {format_share(share)} of the usual latency of {names[subject.victim]} comes from {name}."


def _find_related(main: Finding, cluster: Findings, measured: RangeDetails) -> Problem | None:
    """Return another problem that began and ended with the delay."""
    if main.is_consequence:
        return next((each for each in cluster.problems if each.id == main.problem_id), None)
    others = [each for each in cluster.all_causes if each.problem_id != main.problem_id]
    return find_coinciding_problem(cluster.with_causes(others), measured.list_slow_periods())


def _list_slow_together(main: Finding, cluster: Findings) -> list[str]:
    """Return the other services of an unexplained slowdown's problem."""
    members = [each for each in cluster.other_causes if isinstance(each, Unexplained)]
    return [each.victim for each in members if each.problem_id == main.problem_id and each.victim != main.victim]


def _describe_related(problem: Problem, names: Names) -> str:
    event = problem.title
    if problem.culprits and problem.nodes:
        victims = count_noun(len(problem.victims), "workload")
        event = f"{names[problem.culprits[0]]} harmed {victims} on {join_names(problem.nodes, 3)}."
    return f"possibly related, because it happened at the same times: {event}"


def _describe_rise(main: Finding | None, measured: RangeDetails, names: Names) -> str:
    """Return the phrases on the part of the time that grew most, and on the main cause. Either may be missing."""
    if not measured.steps:
        return _describe_reason(main, names) if main else ""
    step = find_largest_rise(measured.steps)
    resource = "a CPU" if main and main.cause is Cause.CPU_LIMIT else _RESOURCES.get(main.resource if main else "")
    callee = names[step.workload] if step.workload and not isinstance(main, Dependency) else "its callees"
    words = _PARTS[step.kind].format(resource=resource or "a CPU, a disk or memory", callee=callee)
    part = f"with {format_duration(step.actual_s - step.usual_s)} more {words}"
    if cause := _CAUSES_OF_PARTS.get(step.kind):
        facts = measured.list_facts(measured.workload) or ()
        kind = FactKind.COLD_STARTS if cause is Cause.COLD_STARTS else FactKind.CONCURRENCY
        detail = "".join(f" ({fact.text})" for fact in facts if fact.kind is kind)
        if cause is Cause.COLD_STARTS:
            return f"{part}, mainly because {'more runs started cold' if detail else 'they took longer'}{detail}"
        return f"{part}, mainly because of {CAUSES[cause].name}{detail}"
    if main and not isinstance(main, Unexplained):
        return f"{part}, {_describe_reason(main, names)}"
    fact = describe_fact(main) if main else ""
    if step.kind is StepKind.ITSELF:
        return f"{part}, {'mainly ' if main else ''}for an unknown reason{fact}"
    return f"{part}, but no cause of that was found{fact}"


def _describe_reason(main: Finding, names: Names) -> str:
    if isinstance(main, Dependency):
        return f"mainly because of its calls: {describe_path(main, names)}"
    if isinstance(main, Unexplained):
        return f"mainly for an unknown reason{describe_fact(main)}"
    return f"mainly because of {_name_cause(main, names)}{describe_fact(main)}"


def _has_rival(main: Finding, findings: Sequence[Finding], names: Names) -> bool:
    """Return whether another cause has at least as much of the delay, within the precision of the shares."""
    shares = {share.name: share.lost_s for share in _list_shares(findings, names)}
    own_s = shares.pop(_name_cause(main, names), 0.0)
    return any(other_s >= (1 - MIN_SLOWDOWN) * own_s for other_s in shares.values())


def _name_cause(finding: Finding, names: Names) -> str:
    subject = finding.subject
    if isinstance(finding, Dependency):
        return f"its calls to {describe_origin(finding, names)}"
    if isinstance(finding, Crowding) and finding.source:
        return finding.source
    if finding.problem_subject == BUSY_CLUSTER and not finding.incidents:
        return CAUSES[Cause.CROWDING].name
    if isinstance(finding, SlowRollout) and finding.revisions:
        return name_origin(finding)
    if isinstance(finding, SlowReplica) and finding.origin:
        return f"its replicas on the nodes where {finding.origin}"
    if subject.aggressor:
        return name_own_cause(finding) if subject.aggressor == finding.victim else names[subject.aggressor]
    name = finding.origin if finding.cause is Cause.OUTSIDE_PODS and finding.origin else CAUSES[finding.cause].name
    return f"{name} ({subject.node})" if subject.node else name


def _describe_failures(answer: Findings, measured: RangeDetails, names: Names) -> str:
    """Return the predicate on the pods and the requests that were lost in the range, or ""."""
    direct = [finding for finding in answer.all_causes if not isinstance(finding, Dependency)]
    causes = {name: _name_cause(finding, names) for finding in direct for name in finding.incidents}
    exits = defaultdict[str, Counter[str]](Counter)
    for incident in answer.incidents:
        if incident.diagnosis is Cause.REMOVAL:
            continue
        for disruption in incident.victims[0].disruptions:
            if measured.period.since <= disruption.at < measured.period.until:
                cause = causes.get(incident.id, CAUSES[incident.diagnosis].name)
                if incident.cause is IncidentCause.UNKNOWN and incident.resource:
                    cause = f"a shortage of {SharedResource(incident.resource).label} on {incident.node}"
                elif incident.cause is IncidentCause.UNKNOWN and incident.victims[0].failed_liveness:
                    cause = "failed liveness probes"
                exits[cause][incident_loss.EVENT_COLUMNS[disruption.harm]] += 1
    clauses = [f"was {describe_harm(convert(counts, Harm))} because of {cause}" for cause, counts in exits.items()]
    errors = defaultdict[str, float](float)
    for finding in answer.all_causes:
        errors[_name_cause(finding, names)] += finding.harm.errors or 0.0
    if total := round(sum(errors.values())):
        cause = max(errors, key=errors.__getitem__)
        reason = "for" if cause == CAUSES[Cause.UNEXPLAINED].name else "because of"
        share = f" ({format_share(min(total / measured.attempts, 1.0))} of its requests)" if measured.attempts else ""
        clauses.append(f"had {count_noun(total, 'error')}{share} {reason} {cause}")
    return join_names(clauses, len(clauses)) if clauses else ""


def _describe_latency(measured: RangeDetails, reason: str) -> str:
    """Return the predicate on the latency."""
    if measured.mean_s is None or not measured.usual_s:
        return "its latency was not measured"
    mean = format_duration(measured.mean_s)
    change = format_change(measured.mean_s / measured.usual_s - 1)
    comparison = f"took {mean} per request against the usual {format_duration(measured.usual_s)} ({change})"
    if measured.is_slower:
        return f"{comparison}, {reason or 'for an unknown reason'}"
    if reason:
        return f"{comparison}, and some requests were delayed, {reason}"
    return f"was not notably slower: it {comparison}"
