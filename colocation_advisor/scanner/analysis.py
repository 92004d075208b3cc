"""Run a scan: read the history, estimate the slowdowns, and build the findings."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from difflib import get_close_matches
from functools import partial
from typing import Final

import msgspec
import pyarrow as pa

from colocation_advisor.scanner.baseline import check_baseline, read_baseline
from colocation_advisor.scanner.cache import Progress
from colocation_advisor.scanner.coverage import add_coverage
from colocation_advisor.scanner.helm import load_charts
from colocation_advisor.scanner.history import ScanHistory, open_history
from colocation_advisor.scanner.options import MAX_DAYS, ScanOptions
from colocation_advisor.scanner.result import ScanResult
from featurestore.arrow_conversion import to_frame
from featurestore.findings.breakdown import build_breakdown, choose_reference, read_range_latency
from featurestore.findings.node_map import read_node_map
from featurestore.findings.plot_queries import MAX_PLOTS, build_plots
from featurestore.findings.ranking import Evidence
from featurestore.incidents.claims import ClaimedTime, list_claims, mark_windows
from featurestore.incidents.loss import tabulate_loss
from featurestore.incidents.occurrences import select_period, select_victims
from featurestore.loss.attribution import KnownCause, list_causes
from featurestore.loss.rollouts import find_slow_revisions, measure_revisions
from featurestore.records.findings import Findings
from featurestore.records.hourly_loss import Claim
from featurestore.records.incidents import Incident
from featurestore.registry.slices import read_range
from featurestore.store import loss_queries, queries, window_queries
from featurestore.training import window_slices
from featurestore.training.loss_update import measure_stored_windows
from featurestore.windows.analysis import analyze_windows, pool_slices
from featurestore.windows.breakdown import Question
from featurestore.windows.pooling.slices import SliceEstimates
from featurestore.windows.victim_tasks import open_local_workers
from jobs.history.assessment import MAX_WINDOWS, AssessmentOptions, assess, choose_windows
from pipeline.errors import BadInput
from pipeline.records import Period
from pipeline.times import is_past
from rules.remedies.delivery.helm_values import ValuesFinder

#: A history with more windows or pod days is fitted day by day. That bounds the memory and can be cached, but misses
#: a few of the smallest slowdowns.
_MAX_WINDOWS: Final = MAX_WINDOWS
_MAX_POD_DAYS: Final = 3_500

#: Starts a task, given its name and the unit of its work, and returns its progress callback.
StartTask = Callable[[str, str], Progress]


def run_scan(
    options: ScanOptions,
    start_task: StartTask = lambda name, unit: lambda done, total: None,
    announce: Callable[[str], None] = lambda message: None,
    show_incidents: Callable[[Sequence[Incident]], None] = lambda incidents: None,
    show_preview: Callable[[Findings], None] | None = None,
) -> ScanResult:
    """Read a cluster's history from Prometheus and analyse it.

    `announce` receives the size of a long scan, and warnings about charts. `show_incidents` receives the incidents
    of the result before the fits begin. `show_preview` receives the findings of a long scan's newest day before the
    other days are read. It does not change the result.

    Raises:
        BadInput: If an option is invalid, Prometheus cannot be found, or the cache cannot be written.
        SourceError: If a query fails.
    """
    if options.since is not None:
        length = (options.until or datetime.now(UTC)) - options.since
        if not timedelta(0) < length <= timedelta(days=MAX_DAYS):
            raise BadInput(
                f"--since: must be before the end of the period, by at most {MAX_DAYS} days; an age counts from now"
            )
        if options.workload is not None:
            length += choose_reference(length)
        options = replace(options, days=min(length / timedelta(days=1), MAX_DAYS))
    baseline = read_baseline(options.baseline) if options.baseline else None
    charts = load_charts(options.charts, options.values)
    reading = start_task("reading Prometheus", "minutes")

    def report_reading(done_s: int, total_s: int) -> None:
        reading(done_s // 60, total_s // 60)

    preview = partial(_preview, options, start_task, show_preview) if show_preview else None
    with open_history(options, report_reading, announce, preview=preview) as history:
        result = _analyze(history, options, start_task, show_incidents, baseline, charts)
    for chart in charts.values():
        for warning in sorted(chart.warnings):
            announce(warning)
    return result


def _preview(
    options: ScanOptions, start_task: StartTask, show: Callable[[Findings], None], history: ScanHistory
) -> None:
    def start_preview_task(name: str, unit: str) -> Progress:
        return start_task(f"{name} the newest data", unit)

    result = _analyze(history, options, start_preview_task, lambda incidents: None, baseline=None, charts={})
    show(result.findings)


def _analyze(
    history: ScanHistory,
    options: ScanOptions,
    start_task: StartTask,
    show_incidents: Callable[[Sequence[Incident]], None],
    baseline: Findings | None,
    charts: Mapping[str, ValuesFinder],
) -> ScanResult:
    store = history.store
    cluster = history.cluster
    notes = list(history.notes)
    length = history.until - history.since
    newest, limit_notes = choose_windows(store, cluster, history.until, length)
    if newest is None:
        return ScanResult(Findings(notes=notes), history.source)
    query = "SELECT DISTINCT split_part(workload, '/', 1) FROM windows"
    present = {name for (name,) in store.read(lambda con: con.execute(query).fetchall())}
    if options.namespaces and present.isdisjoint(options.namespaces) and not history.is_preliminary:
        closest = " or ".join(get_close_matches(options.namespaces[0], present, 1, 0))
        raise BadInput(f"--namespace: no pod ran in {options.namespaces[0]} in this period; did you mean {closest}?")
    period = Period(history.since, history.until)
    calls = store.read(lambda con: queries.read_workload_calls(con, cluster))

    def is_reported(workload: str) -> bool:
        namespace = workload.partition("/")[0]
        return history.workload in (None, workload) and (not options.namespaces or namespace in options.namespaces)

    incidents = select_period(history.incidents, options.since) if options.since else history.incidents
    show_incidents(select_victims(incidents, is_reported))

    question = Question(history.workload, options.since) if history.workload else None
    claims = list_claims(history.incidents, period)
    end = options.until or datetime.now(UTC)
    reported = period
    if question and options.since and period.since < options.since:
        # The time before is read only for comparison, so the account leaves it out.
        reported = Period(options.since, period.until if options.since < period.until else end)
        first_s = options.since.timestamp() // history.window_s * history.window_s
        claims.append(ClaimedTime("", "", period.since.timestamp(), first_s, Claim.REQUEST_TIME | Claim.WAITING))
    plan = _plan_slices(history)
    is_small = len(plan.wanted) == 1 and history.windows <= _MAX_WINDOWS
    if question or (is_small and not history.is_preliminary):  # The final analysis reuses a preview's stored slices.
        windows = window_queries.read_windows(store, cluster, period)
        with open_local_workers(processes=options.processes) as map_victims:
            analysis = analyze_windows(
                mark_windows(windows, claims),
                calls,
                incidents=history.incidents,
                question=question,
                progress=start_task("analysing", "regressions"),
                map_victims=map_victims,
            )
        slices = dict(zip([period], analysis.slices, strict=False))
    else:
        slices = _fit_slices(history, plan, options.processes, start_task("analysing", "slices"))
        analysis = pool_slices(list(slices.values()), calls, incidents=history.incidents)
        windows = window_queries.read_windows(store, cluster, newest)
        notes += limit_notes

    if len(select_victims(history.incidents, is_reported)) > len(select_victims(incidents, is_reported)):
        notes.insert(0, "The time before --since was read only for comparison, and has incidents that are not shown.")
    pairs = to_frame(analysis.pairs)
    workloads = to_frame(analysis.workload_assessments)
    reported = _include_incidents(reported, incidents, options.since)
    loss = _measure_loss(history, slices, list_causes(pairs, workloads), claims, reported)
    revisions = find_slow_revisions(windows, claims, calls)
    loss = pa.concat_tables([loss, measure_revisions(windows, revisions, loss, reported.since)]).unify_dictionaries()
    if baseline:
        check_baseline(baseline, period.until, history.source, windows)
    evidence = Evidence(
        pairs=pairs,
        workloads=workloads,
        node_causes=analysis.node_causes,
        loss=loss,
        period=reported,
        incidents=incidents,
        revisions=revisions,
        knows_calls=bool(calls),
        latency_metrics=history.latency_metrics,
        notes=notes,
    )
    assessment = AssessmentOptions(
        read_state=history.read_state,
        read_throttling=history.read_throttling,
        read_held_peak=history.read_held_peak,
        read_allocatable=history.read_allocatable,
        is_reported=is_reported if history.workload or options.namespaces else None,
        baseline=baseline,
        charts=charts,
    )
    findings = assess(evidence, windows, assessment)
    findings = add_coverage(findings, history, workloads[[is_reported(name) for name in workloads["workload"]]])
    findings = msgspec.structs.replace(findings, source=history.source, workload=history.workload or "")
    if options.until and is_past(options.until):
        findings = msgspec.structs.replace(findings, is_past=True, plan_as_of=period.until)
    if workload := history.workload:
        requested = Period(options.since or period.since, end)
        latency = store.read(lambda con: read_range_latency(con, cluster, workload, requested, findings))
        own_s, suspects = analysis.rise or ({}, [])
        findings = msgspec.structs.replace(
            findings, breakdown=build_breakdown(findings, latency, loss, own_s, suspects)
        )
    plots = build_plots(store, cluster, period, findings.slowdowns[:MAX_PLOTS])
    reported_pairs = pairs.loc[[is_reported(name) for name in pairs["victim"]]]
    node_map = store.read(lambda con: read_node_map(con, cluster, findings, memory_bytes=history.node_memory))
    return ScanResult(findings, history.source, plots, windows, reported_pairs, loss, node_map)


def _include_incidents(period: Period, incidents: Sequence[Incident], since: datetime | None) -> Period:
    """Extend a period to the exits before its first and after its last whole window, from `since` on."""
    times = [each.at for incident in incidents for victim in incident.victims for each in victim.disruptions]
    times = [at for at in times if since is None or at >= since]
    return Period(min([period.since, *times]), max([period.until, *(at + timedelta(seconds=1) for at in times)]))


def _plan_slices(history: ScanHistory) -> window_slices.SlicePlan:
    """Cut the history as training does, so that both agree. A large one is cut into days that can be cached."""
    pod_days = history.windows * history.window_s / 86_400
    by_day = history.windows > _MAX_WINDOWS or pod_days > _MAX_POD_DAYS or history.is_preliminary
    day_start = history.day_start if by_day else timedelta(0)
    plan = partial(window_slices.plan_slices, sliding=True, by_day=by_day, day_start=day_start)
    return history.store.read(lambda con: plan(con, history.cluster, history.until))


def _fit_slices(
    history: ScanHistory, plan: window_slices.SlicePlan, processes: bool, progress: Progress
) -> dict[Period, SliceEstimates]:
    """Return the estimates of each slice, from the cache if its windows have not changed."""
    store = history.store
    cluster = history.cluster
    fit_windows = partial(window_slices.fit_locally, processes=processes)
    window_slices.fit_slices(store, cluster, plan, fit_windows, progress)
    slices = {}
    for part in plan.wanted:
        for estimates in window_slices.load_slices(store, cluster, [part]):
            slices[read_range(part)] = estimates
    return slices


def _measure_loss(
    history: ScanHistory,
    slices: Mapping[Period, SliceEstimates],
    causes: list[KnownCause],
    claims: Sequence[ClaimedTime],
    reported: Period,
) -> pa.Table:
    store = history.store
    cluster = history.cluster
    parts = [
        measure_stored_windows(store, cluster, span, estimates, causes, claims) for span, estimates in slices.items()
    ]
    gaps = store.read(lambda con: loss_queries.find_gaps(con, cluster, Period(history.since, history.until)))
    traffic = store.read(lambda con: loss_queries.measure_traffic(con, cluster, reported, history.incidents))
    return pa.concat_tables(
        [tabulate_loss(history.incidents, reported.since), *parts, traffic, gaps]
    ).unify_dictionaries()
