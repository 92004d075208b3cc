"""Answer why one workload was slow in a range of time. The scan, the commands, the API and the web UI share this.

`diagnosis.problems.measured_range` has the measurements and the shares of the causes. This module gives each share
to a finding, so that the answer has the same problems and fixes as the list, and words the result.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from msgspec import convert
from msgspec.structs import replace

from diagnosis.findings.harm import measure_period, summarize_harm
from diagnosis.findings.joining import join_ratings
from diagnosis.findings.ranking import shorten_names
from diagnosis.findings.short_names import omit_kinds
from diagnosis.harm.delay import Slowdown
from diagnosis.harm.impact import Rating, is_only_estimated
from diagnosis.harm.loss_rows import cut_loss, index_subjects, select_causes
from diagnosis.harm.traffic import MIN_SLOWDOWN
from diagnosis.incidents.history import loss as incident_loss
from diagnosis.incidents.history.occurrences import select_period, select_victims
from diagnosis.place.dependencies import link_dependency, list_dependencies
from diagnosis.place.services import Origin
from diagnosis.problems.grouping import find_coinciding_problem, is_follower, list_problems
from diagnosis.problems.measured_range import MeasuredRange, RangeHistory
from diagnosis.problems.steps import select_steps
from diagnosis.problems.titles import describe_fact, describe_harm, describe_origin, describe_path, name_origin
from featurestore.arrow_conversion import to_frame
from featurestore.numeric.coincidence import MARGIN_S
from featurestore.records.causes import CAUSES, Cause, IncidentCause
from featurestore.records.finding_parts import (
    ActionKind,
    Breakdown,
    CauseShare,
    FactKind,
    Harm,
    Severity,
    Suspect,
)
from featurestore.records.findings import (
    BUSY_CLUSTER,
    MEASURED_CAUSES,
    RECORDS,
    Dependency,
    Finding,
    Findings,
    NoisyNeighbour,
    SlowReplica,
    SlowRollout,
    SomeFinding,
    Subject,
    Unexplained,
)
from featurestore.records.hourly_loss import SERVICES, floor_hour, to_loss_table
from featurestore.records.impact import IMPACT
from featurestore.records.incidents import Incident, SharedResource
from featurestore.records.problems import Problem
from pipeline.formats import (
    Names,
    count_noun,
    format_change,
    format_duration,
    format_duration_change,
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
    Cause.UNEXPLAINED: _UNEXPLAINED,
}
_SETTLING_METRIC: Final = (
    "A metric of the calls that {} makes, such as OpenTelemetry's http.client.request.duration, would show whether it"
    " waited for another workload."
)
#: The answer names each cause with this share of the delay.
_MIN_NAMED_SHARE: Final = 0.2
#: The columns that `MeasuredRange.tabulate` replaces.
_MEASURED_AGAIN: Final = (
    "request_s",
    "affected_requests",
    "affected_latency_s",
    "usual_latency_s",
    "requests",
    "latency_s",
    "pod_s",
)
_DELAY_FIGURES: Final = ("last_seen", "request_s", "usual_latency_s", "latency_s", "slowdown")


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
    in_list = {each.id: each for each in findings.all_causes if not each.is_withdrawn}
    measured = MeasuredRange(history, workload, period, findings, _select_supported(loss, in_list))
    incidents = select_victims(findings.incidents, lambda name: name == workload)
    rows = _cut_loss(loss, incidents, measured)
    own = {name: each for name, each in in_list.items() if each.victim == workload}
    contained = _select_contained(list(own.values()), rows)
    if measured.mean_s is not None:
        shares, of_shares = _find_findings(measured, in_list)
        own |= of_shares
        rows = rows[rows["source"] != SERVICES].assign(**dict.fromkeys(_MEASURED_AGAIN, float("nan")))
        rows = pd.concat([rows, shares], ignore_index=True)
    hours = Period(min(period.since, measured.measured.since), period.until)
    summed, ratings = measure_period(findings.with_causes(list(own.values())), to_loss_table(rows), hours)
    factor = _adopt_listed_usual(measured, [each for name, each in own.items() if name in contained])
    ratings = {name: _scale_usual(rating, factor) for name, rating in ratings.items()}
    rated = _rate_in_range(summed, ratings, own, contained, measured)
    steady_costs = measured.measure_steady_costs()
    steady = {each.id for each in in_list.values() if is_only_estimated(each) and not _had_parted(each, period)}
    steady |= {each.id for each in in_list.values() if each.subject in steady_costs and each.slowdown is not None}
    harmful = [each for each in rated.all_causes if _has_harm(each.harm, measured) or each.id in steady]
    answer = replace(
        rated.with_causes(harmful),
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
    main = _find_main_cause(answer.all_causes, measured)
    answer = _add_steps(replace(answer, problems=_select_problems(answer, measured, main, steady)), findings)
    breakdown = _build_breakdown(answer, findings, measured, main)
    if trained is None or trained < measured.measured.until:
        after = f"after {format_time(trained)}" if trained else "yet"
        note = f"No data has been learned {after}, so a neighbour is named only if it caused an incident."
        breakdown = replace(breakdown, notes=[*breakdown.notes, note])
    return replace(answer, breakdown=breakdown)


def _has_harm(harm: Harm, measured: MeasuredRange) -> bool:
    """A stored row can date some harm into a range in which the measured latency shows none."""
    if measured.mean_s is None:
        return harm.has_loss
    return harm.is_disruptive or bool(harm.request_s or harm.wait_s)


def _had_parted(finding: Finding, period: Period) -> bool:
    """Return whether the two sides of a finding last shared a node before a range."""
    return isinstance(finding, NoisyNeighbour) and finding.last_met is not None and finding.last_met < period.since


def _select_problems(
    answer: Findings, measured: MeasuredRange, main: Finding | None, steady: Collection[str]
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


def _select_supported(loss: pa.Table, findings: Mapping[str, Finding]) -> pa.Table:
    """Return the rows of the causes that have a finding. Without one, a workload must not be accused."""
    loss = select_causes(loss.filter(pc.field("source") != SERVICES), list(Cause))
    subjects, subject = index_subjects(loss)
    is_supported = [each.id in findings or each.cause in MEASURED_CAUSES for each in subjects]
    return loss.filter(pa.array(is_supported, pa.bool_()).take(subject))


def _find_findings(
    measured: MeasuredRange, in_list: Mapping[str, Finding]
) -> tuple[pd.DataFrame, dict[str, Finding]]:
    """Return the measured rows of a range, and their findings by ID. Harm that the list lacks is background."""

    def find(subject: Subject) -> Finding:
        return in_list.get(subject.id) or _mark_unlisted(RECORDS[subject.cause](victim=subject.victim))

    def add_fact(finding: Dependency | Unexplained, place: str) -> Finding:
        facts = measured.list_facts(place) or []
        if place in fixed:  # That rollout is no lead.
            facts = [each for each in facts if each.kind is not FactKind.ROLLOUT]
        fact = next(iter(facts), None)
        return replace(finding, fact=fact, periods=[(measured.measured.since, measured.measured.until)])

    fixes = [each.change for each in in_list.values() if each.change and each.is_solved]
    earliest = measured.measured.since - timedelta(seconds=MARGIN_S)
    fixed = {each.target for each in fixes if earliest <= each.at <= measured.measured.until}
    loss = measured.tabulate()
    rows = to_frame(loss)
    own_causes = [cause for cause in Cause if cause is not Cause.DEPENDENCY]
    findings = [find(subject) for subject in index_subjects(select_causes(loss, own_causes))[0]]
    findings = [add_fact(each, each.victim) if isinstance(each, Unexplained) else each for each in findings]
    dependencies = [each for each in in_list.values() if isinstance(each, Dependency)]
    for new in list_dependencies(loss, None):
        place = new.path[-1]
        listed = next((each for each in dependencies if _has_same_origin(each, new)), None)
        subjects = {each.id: each for each in (Subject(cause, place) for cause in MEASURED_CAUSES)}
        origin = find(subjects[new.origin_id]) if new.origin_id in subjects else in_list.get(new.origin_id)
        if listed:
            rows.loc[rows["origin"] == new.origin_id, "origin"] = listed.origin_id
        finding = replace(listed, path=new.path) if listed else _mark_unlisted(new)
        if origin and not finding.linked_id:
            finding = replace(link_dependency(finding, origin), part_of=origin.problem_id)
        findings.append(finding if finding.linked_id else add_fact(finding, place))
    return rows, {each.id: each for each in findings}


def _mark_unlisted(finding: SomeFinding) -> SomeFinding:
    part_of = finding.id if isinstance(finding, Unexplained) else ""  # It must not join another service's problem.
    return replace(finding, is_background=True, needs_action=False, may_alert=False, part_of=part_of)


def _has_same_origin(listed: Dependency, new: Dependency) -> bool:
    """A team knows the origins by other IDs, but it has the links and the paths."""
    if listed.victim != new.victim or listed.path[-1] != new.path[-1]:
        return False
    has_no_cause = new.origin_id == new.problem_subject.id and listed.origin_cause is None
    return has_no_cause or new.origin_id in (listed.origin_id, listed.linked_id)


def _adopt_listed_usual(measured: MeasuredRange, contained: Sequence[Finding]) -> float:
    """Apply `MeasuredRange.adopt_usual` for the largest of the findings that keep the list's figures."""
    largest = max(contained, key=lambda each: each.request_s or 0.0, default=None)
    latency_s = largest and _read_latencies(largest)
    return measured.adopt_usual(latency_s[0]) if latency_s else 1.0


def _read_latencies(finding: Finding) -> tuple[float, float] | None:
    return finding.worst_times.latency_s if finding.worst_times else None


def _scale_usual(rating: Rating, factor: float) -> Rating:
    def scale(latency_s: tuple[float, float] | None) -> tuple[float, float] | None:
        return latency_s and (factor * latency_s[0], latency_s[1])

    times = rating.worst_times and replace(rating.worst_times, latency_s=scale(rating.worst_times.latency_s))
    own = rating.own and rating.own._replace(latency_s=scale(rating.own.latency_s))
    return rating._replace(worst_times=times, own=own)


def _rate_in_range(
    summed: Findings,
    ratings: Mapping[str, Rating],
    listed: Mapping[str, Finding],
    contained: Collection[str],
    measured: MeasuredRange,
) -> Findings:
    """Join the findings of a range with their ratings. The `contained` ones keep the list's figures."""
    length_s = min((each.until - each.since).total_seconds() for each in (measured.period, measured.measured))
    causes = []
    in_range = {}
    for finding in summed.all_causes:
        rating = ratings.get(finding.id, Rating())
        in_list = listed[finding.id]
        if finding.id in contained:
            harm = replace(finding.harm, **{name: getattr(in_list.harm, name) for name in _DELAY_FIGURES})
            causes.append(replace(finding, harm=harm, request_s=in_list.request_s))
            own = Slowdown(in_list.harm.seconds, request_share=rating.own and rating.own.request_share)
            in_range[finding.id] = Rating(in_list.impact, in_list.severity, in_list.worst_times, own)
        else:
            causes.append(finding)
            in_range[finding.id] = _limit_duration(_limit_rating(rating, in_list), length_s)
    return join_ratings(summed.with_causes(causes), in_range)


def _limit_rating(rating: Rating, in_list: Finding) -> Rating:
    """Rate harm no worse than the list does. A range of a few minutes would otherwise count as a whole hour."""
    level = rating.level
    worst_times = rating.worst_times
    if level and level.level > in_list.severity.level:
        level = in_list.severity
        worst_times = worst_times and replace(worst_times, remark="")
    impact = rating.impact and min(rating.impact, in_list.impact or rating.impact)
    return Rating(impact, None if in_list.is_background else level, worst_times, rating.own)


def _limit_duration(rating: Rating, length_s: float) -> Rating:
    """Let no harm outlast the range, which can cut its first and its last minute."""
    if rating.own and (rating.own.seconds or 0.0) > length_s:
        rating = rating._replace(own=rating.own._replace(seconds=length_s))
    if rating.worst_times and (rating.worst_times.seconds or 0.0) > length_s:
        rating = rating._replace(worst_times=replace(rating.worst_times, seconds=length_s))
    return rating


def _cut_loss(loss: pa.Table, incidents: Sequence[Incident], measured: MeasuredRange) -> pd.DataFrame:
    """Return the workload's part of `HOURLY_LOSS` in the range."""
    loss = loss.filter(pc.field("victim") == measured.workload)
    # The snapshot has the hourly loss of old incidents for longer than their records.
    if incidents:
        is_recorded = pc.field("hour") >= floor_hour(incidents[0].start)
        loss = loss.filter((pc.field("source") != incident_loss.SOURCE) | ~is_recorded)
    exact = to_frame(incident_loss.tabulate_loss(incidents, measured.period.since, measured.period.until))
    return pd.concat([cut_loss(loss, measured.measured), exact], ignore_index=True)


def _select_contained(listed: Sequence[Finding], rows: pd.DataFrame) -> set[str]:
    """Return the IDs of the listed findings of the problems whose whole delay is in some rows of `HOURLY_LOSS`."""
    harms = summarize_harm(to_loss_table(rows))
    listed = [each for each in listed if each.request_s and not each.is_background]
    inside = _sum_by_problem([replace(each, request_s=harms.get(each.subject, Harm()).request_s) for each in listed])
    totals = _sum_by_problem(listed)
    is_whole = {name: math.isclose(inside[name], total_s, rel_tol=0.01) for name, total_s in totals.items()}
    return {each.id for each in listed if is_whole[each.problem_id]}


def _find_main_cause(findings: Sequence[Finding], measured: MeasuredRange) -> Finding | None:
    """Return the worst finding of the problem whose undoing would remove most of the delay.

    Background is no main cause in a range that was not slower than usual.
    """
    undoing = measured.estimate_undoing()
    savings = defaultdict[str, float](float)
    delayed = [each for each in findings if each.request_s and (measured.excess_s or not each.is_background)]
    for finding in delayed:
        saved_s = sum(seconds for origin, seconds in undoing.items() if _is_finding_of(origin, finding))
        savings[finding.problem_id] += saved_s or finding.request_s or 0.0

    def rank(finding: Finding) -> tuple[float, bool, float]:
        return savings[finding.problem_id], not is_follower(finding), finding.request_s or 0.0

    return max(delayed, key=rank, default=None)


def _is_finding_of(origin: Origin, finding: Finding) -> bool:
    if not isinstance(finding, Dependency) or not origin.calls:
        return origin.subject == finding.subject
    return origin.subject.id == (finding.linked_id or finding.problem_subject.id)


def _build_breakdown(answer: Findings, cluster: Findings, measured: MeasuredRange, main: Finding | None) -> Breakdown:
    """Sum the shares by cause, and add the measurements and the sentences."""
    workload = measured.workload
    names = omit_kinds({workload, *shorten_names(cluster), *shorten_names(answer)})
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
        reason = _describe_reason(main, measured, names) if main else ""
        sentence = f"{name} {', and '.join(filter(None, [failures, _describe_latency(measured, reason)]))}"
    for clause in _describe_further_causes(answer.all_causes, main, names):
        sentence += f"; {clause}"
    if measured.unadjusted_s:
        mean, usual = map(format_duration, measured.unadjusted_s)
        sentence += f"; its mix of requests changed, so the mean of all requests rose from {usual} to {mean}"
    summary = f"From {format_period(measured.measured.since, measured.measured.until)}, {sentence}."
    notes = [*_explain_latencies(answer, cluster, measured), *measured.notes]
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
        has_no_lead = main.cause is Cause.UNEXPLAINED and not shortage
        if (related or has_no_lead) and measured.mean_s and not measured.has_timed_calls:
            notes.insert(0, _SETTLING_METRIC.format(name))
    return Breakdown(
        workload=workload,
        summary=summary,
        since=measured.measured.since,
        until=measured.measured.until,
        mean_latency_s=measured.mean_s,
        usual_latency_s=measured.usual_s,
        steps=measured.table.steps if measured.table else [],
        chart=measured.draw_chart(),
        place=place,
        facts=measured.list_facts(place or workload) if measured.excess_s or failures else None,
        main_cause=_find_key(main) if main else None,
        lost_s=lost_s,
        shares=list(_list_shares(answer.all_causes, names)),
        steady_costs=list(_describe_steady_costs(cluster, measured, names)),
        suspects=[Suspect(name, problem.id) for problem in answer.problems for name in problem.suspects],
        notes=notes,
    )


def _explain_latencies(answer: Findings, cluster: Findings, measured: MeasuredRange) -> Iterator[str]:
    """Yield a note if the problems have another usual latency than the summary, or other figures than in the list."""
    if not measured.usual_s:
        return
    usual = format_duration(measured.usual_s)
    ids = {name for problem in answer.problems for name in problem.findings}
    shown = {each.id: pair for each in answer.all_causes if each.id in ids and (pair := _read_latencies(each))}
    if any(format_duration(usual_s) != usual for usual_s, _ in shown.values()):
        yield (
            f"The usual {usual} is that of all requests in the range. A problem with another usual latency gives"
            " what only the affected requests would have taken without its cause."
        )
    listed = (each for each in cluster.all_causes if each.id in shown and not each.is_background)
    pairs = [(shown[each.id], in_list) for each in listed if (in_list := _read_latencies(each))]
    if any(format_duration_change(*here) != format_duration_change(*in_list) for here, in_list in pairs):
        yield (
            "If a problem extends beyond the range, its figures here show how much it raised the mean of all requests"
            " in the range. The list of problems has its whole harm."
        )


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


def _describe_steady_costs(cluster: Findings, measured: MeasuredRange, names: Names) -> Iterator[str]:
    by_subject = {finding.subject: finding for finding in cluster.all_causes}
    for subject, share in sorted(measured.measure_steady_costs().items(), key=lambda item: -item[1]):
        name = _name_cause(by_subject[subject], names) if subject in by_subject else CAUSES[subject.cause].name
        yield f"About {format_share(share)} of the usual latency of {names[subject.victim]} comes from {name}."


def _find_related(main: Finding, cluster: Findings, measured: MeasuredRange) -> Problem | None:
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


def _describe_reason(main: Finding, measured: MeasuredRange, names: Names) -> str:
    """Return the phrase on the main cause or, if that is unknown, on the place and its main fact."""
    if isinstance(main, Dependency):
        return f"mainly because of its calls: {describe_path(main, names)}"
    if not isinstance(main, Unexplained):
        return f"mainly because of {_name_cause(main, names)}"
    if not (measured.excess_s and measured.has_timed_calls):
        return f"mainly for an unknown reason{describe_fact(main)}"
    if measured.path == [measured.workload]:
        return f"mainly within the service itself, for an unknown reason{describe_fact(main)}"
    return "for an unknown reason; neither the service itself nor one of its calls clearly has most of that time"


def _name_cause(finding: Finding, names: Names) -> str:
    subject = finding.subject
    if isinstance(finding, Dependency):
        return f"its calls to {describe_origin(finding, names)}"
    if finding.problem_subject == BUSY_CLUSTER and not finding.incidents:
        return CAUSES[Cause.CROWDING].name
    if isinstance(finding, SlowRollout) and finding.revisions:
        return name_origin(finding)
    if isinstance(finding, SlowReplica) and finding.origin:
        return f"its replicas on the nodes where {finding.origin}"
    if subject.aggressor:
        return "its other replicas" if subject.aggressor == finding.victim else names[subject.aggressor]
    name = finding.origin if finding.cause is Cause.OUTSIDE_PODS and finding.origin else CAUSES[finding.cause].name
    return f"{name} ({subject.node})" if subject.node else name


def _describe_failures(answer: Findings, measured: MeasuredRange, names: Names) -> str:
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


def _describe_latency(measured: MeasuredRange, reason: str) -> str:
    """Return the predicate on the latency."""
    if measured.mean_s is None or not measured.usual_s:
        return "its latency was not measured"
    mean = format_duration(measured.mean_s)
    change = format_change(measured.mean_s / measured.usual_s - 1)
    comparison = f"took {mean} per request against the usual {format_duration(measured.usual_s)} ({change})"
    if measured.excess_s:
        return f"{comparison}, {reason}"
    if reason:
        return f"{comparison}, and some requests were delayed, {reason}"
    return f"was not notably slower: it {comparison}"
