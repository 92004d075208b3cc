"""Run a scan: read the history, estimate the slowdowns, and build the findings."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from difflib import get_close_matches
from functools import partial
from typing import Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from colocation_advisor.scanner.baseline import check_baseline, read_baseline
from colocation_advisor.scanner.cache import Progress
from colocation_advisor.scanner.cache_directory import CLUSTER
from colocation_advisor.scanner.coverage import add_coverage
from colocation_advisor.scanner.helm import load_charts
from colocation_advisor.scanner.history import ScanHistory, open_history
from colocation_advisor.scanner.kept_scan import KeptScan, ScanRecord, build_scan_snapshot, keep_scan
from colocation_advisor.scanner.options import ScanSettings
from colocation_advisor.scanner.question import answer_question, find_workload, resolve_days
from colocation_advisor.scanner.result import ScanResult
from diagnosis.causes.rollouts import find_slow_revisions
from diagnosis.findings.node_map import read_node_map
from diagnosis.findings.plot_queries import MAX_PLOTS, build_plots
from diagnosis.findings.ranking import Evidence
from diagnosis.incidents.history.loss import tabulate_loss
from diagnosis.incidents.history.occurrences import select_period, select_victims
from diagnosis.place.calls import list_call_claims, list_confirmed
from diagnosis.place.service_rows import measure_services
from diagnosis.place.stored_claims import read_claims
from diagnosis.problems.namespace_filter import select_findings
from featurestore.arrow_conversion import to_frame
from featurestore.records.findings import Findings
from featurestore.records.incidents import Incident
from featurestore.store.reads import window_queries
from featurestore.store.tables import loss_queries, queries
from interference.loss.attribution import KnownCause, list_causes
from interference.loss.windows import measure_windows
from interference.registry.slices import read_range
from interference.training import window_slices
from interference.training.loss_update import measure_stored_windows
from interference.windows.analysis import WindowAnalysis, analyze_windows, pool_slices
from interference.windows.claims import list_claims, mark_windows
from interference.windows.pooling.slices import SliceEstimates
from interference.windows.victim_tasks import open_local_workers
from jobs.assessment import MAX_WINDOWS, AssessmentOptions, assess, choose_windows
from pipeline.errors import BadInput
from pipeline.function_names import is_function
from pipeline.records import Period
from pipeline.times import is_past
from remedies.delivery.helm_values import ValuesFinder

#: A history with more windows or pod days is fitted day by day. That bounds the memory and can be cached, but misses
#: a few of the smallest slowdowns.
_MAX_WINDOWS: Final = MAX_WINDOWS
_MAX_POD_DAYS: Final = 3_500

#: Starts a task, given its name and the unit of its work, and returns its progress callback.
StartTask = Callable[[str, str], Progress]


def run_scan(
    options: ScanSettings,
    start_task: StartTask = lambda name, unit: lambda done, total: None,
    announce: Callable[[str], None] = lambda message: None,
    show_incidents: Callable[[Sequence[Incident]], None] = lambda incidents: None,
    show_preview: Callable[[Findings], None] | None = None,
) -> ScanResult:
    """Read a cluster's history from Prometheus, analyse it, and keep the result.

    `announce` receives the size of a long scan, and warnings about charts. `show_incidents` receives the incidents
    of the result before the fits begin. `show_preview` receives the findings of a long scan's newest day before the
    other days are read. It does not change the result.

    Raises:
        BadInput: If an option is invalid, Prometheus cannot be found, or the cache cannot be written.
        SourceError: If a query fails.
    """
    options = resolve_days(options)
    baseline = read_baseline(options.baseline) if options.baseline else None
    charts = load_charts(options.charts, options.values)
    reading = start_task("reading Prometheus", "minutes")

    def report_reading(done_s: int, total_s: int) -> None:
        reading(done_s // 60, total_s // 60)

    preview = partial(_preview, options, start_task, show_preview) if show_preview and not options.workload else None
    with open_history(options, report_reading, announce, preview=preview) as history:
        workload = None
        reported = options
        if options.workload is not None:
            workload = find_workload(options.workload, history.store, history.incidents)
            show_incidents(select_victims(history.incidents, lambda name: name == workload))
            reported = replace(options, since=None, namespaces=())
        result = _analyze(history, reported, start_task, show_incidents, baseline, charts)
        if history.windows:
            scan = _prepare_keeping(history, result)
            keep_scan(scan, reported)
            if workload:
                result = answer_question(scan, workload, options)
    for chart in charts.values():
        for warning in sorted(chart.warnings):
            announce(warning)
    return result


def _prepare_keeping(history: ScanHistory, result: ScanResult) -> KeptScan:
    findings = result.findings
    assert findings.since and findings.until
    record = ScanRecord(
        period=Period(findings.since, findings.until),
        since=pc.min(result.windows["time"]).as_py(),
        until=history.until,
        window_s=history.window_s,
        windows=history.windows,
        match=history.match,
        series_counts=history.series_counts,
        node_memory=history.node_memory,
    )
    return KeptScan(record, build_scan_snapshot(result), history.store)


def _preview(
    options: ScanSettings, start_task: StartTask, show: Callable[[Findings], None], history: ScanHistory
) -> None:
    def start_preview_task(name: str, unit: str) -> Progress:
        return start_task(f"{name} the newest data", unit)

    result = _analyze(history, options, start_preview_task, lambda incidents: None, baseline=None, charts={})
    show(result.findings)


def _analyze(
    history: ScanHistory,
    options: ScanSettings,
    start_task: StartTask,
    show_incidents: Callable[[Sequence[Incident]], None],
    baseline: Findings | None,
    charts: Mapping[str, ValuesFinder],
) -> ScanResult:
    store = history.store
    notes = list(history.notes)
    length = history.until - history.since
    newest, limit_notes = choose_windows(store, CLUSTER, history.until, length)
    if newest is None:
        return ScanResult(Findings(notes=notes), history.source)
    query = "SELECT DISTINCT split_part(workload, '/', 1) FROM windows"
    present = {name for (name,) in store.read(lambda con: con.execute(query).fetchall())}
    if options.namespaces and present.isdisjoint(options.namespaces) and not history.is_preliminary:
        closest = " or ".join(get_close_matches(options.namespaces[0], present, 1, 0))
        raise BadInput(f"--namespace: no pod ran in {options.namespaces[0]} in this period; did you mean {closest}?")
    period = Period(history.since, history.until)
    calls = store.read(lambda con: queries.read_calls(con, CLUSTER))
    related = list_confirmed(calls)

    incidents = select_period(history.incidents, options.since) if options.since else history.incidents
    if options.workload is None:
        show_incidents(select_victims(incidents, options.selects))

    claims = list_claims(history.incidents, period)
    plan = _plan_slices(history)
    is_small = len(plan.wanted) == 1 and history.windows <= _MAX_WINDOWS
    # The final analysis reuses a preview's stored slices.
    if is_small and not history.is_preliminary:
        windows = window_queries.read_windows(store, CLUSTER, period)
        marked = mark_windows(windows, claims + list_call_claims(windows, calls))
        with open_local_workers(processes=options.processes) as map_victims:
            progress = start_task("analysing", "regressions")
            analysis = analyze_windows(
                marked, related, incidents=history.incidents, progress=progress, map_victims=map_victims
            )
        causes = _list_causes(analysis)
        fitted = [measure_windows(marked, estimates, causes) for estimates in analysis.slices]
    else:
        slices = _fit_slices(history, plan, options.processes, start_task("analysing", "slices"))
        analysis = pool_slices(list(slices.values()), related, incidents=history.incidents)
        causes = _list_causes(analysis)
        fitted = []
        for span, estimates in slices.items():
            of_slice = store.read(partial(read_claims, cluster=CLUSTER, period=span))
            fitted.append(measure_stored_windows(store, CLUSTER, span, estimates, causes, of_slice))
        windows = window_queries.read_windows(store, CLUSTER, newest)
        notes += limit_notes
    if baseline:
        check_baseline(baseline, period.until, history.source, windows)

    pairs = to_frame(analysis.pairs)
    workloads = to_frame(analysis.workload_assessments)
    revisions = find_slow_revisions(windows, claims, related)
    reported = _include_incidents(period, incidents, options.since)
    gaps = store.read(lambda con: loss_queries.find_gaps(con, CLUSTER, period))
    loss = pa.concat_tables([tabulate_loss(history.incidents, reported.since), *fitted, gaps]).unify_dictionaries()
    loss = pa.concat_tables([loss, measure_services(windows, loss, period.since, revisions, calls)])
    evidence = Evidence(
        pairs=pairs,
        workloads=workloads,
        node_causes=analysis.node_causes,
        loss=loss.unify_dictionaries(),
        period=reported,
        incidents=history.incidents,
        revisions=revisions,
        knows_calls=bool(related),
        latency_metrics=history.latency_metrics,
        notes=notes,
    )
    assessment = AssessmentOptions(
        read_state=history.read_state,
        read_throttling=history.read_throttling,
        read_held_peak=history.read_held_peak,
        read_allocatable=history.read_allocatable,
        function_teams=dict.fromkeys(filter(is_function, workloads["workload"]), ""),
        baseline=baseline,
        charts=charts,
    )
    findings = assess(evidence, windows, assessment)
    if options.namespaces:
        workloads = workloads[list(map(options.selects, workloads["workload"]))]
        pairs = pairs.loc[list(map(options.selects, pairs["victim"]))]
        findings = select_findings(findings, options.selects, with_culprits=False)
        findings = msgspec.structs.replace(
            findings, workloads=len(workloads), assessed=int(workloads["assessed"].sum())
        )
    findings = add_coverage(findings, history, workloads)
    findings = msgspec.structs.replace(findings, source=history.source)
    if options.until and is_past(options.until):
        findings = msgspec.structs.replace(findings, is_past=True, plan_as_of=period.until)
    plots = build_plots(store, CLUSTER, period, findings.slowdowns[:MAX_PLOTS])
    node_map = store.read(lambda con: read_node_map(con, CLUSTER, findings, memory_bytes=history.node_memory))
    return ScanResult(findings, history.source, plots, windows, pairs, evidence.loss, node_map, calls)


def _list_causes(analysis: WindowAnalysis) -> list[KnownCause]:
    return list_causes(to_frame(analysis.pairs), to_frame(analysis.workload_assessments))


def _include_incidents(period: Period, incidents: Sequence[Incident], since: datetime | None) -> Period:
    """Extend a period to the exits before its first and after its last whole window, from `since` on."""
    times = [each.at for incident in incidents for victim in incident.victims for each in victim.disruptions]
    times = [at for at in times if since is None or at >= since]
    return Period(min([period.since, *times]), max([period.until, *(at + timedelta(seconds=1) for at in times)]))


def _plan_slices(history: ScanHistory) -> window_slices.WindowSlicePlan:
    """Cut the history as training does, so that both agree. A large one is cut into days that can be cached."""
    pod_days = history.windows * history.window_s / 86_400
    by_day = history.windows > _MAX_WINDOWS or pod_days > _MAX_POD_DAYS or history.is_preliminary
    day_start = history.day_start if by_day else timedelta(0)
    plan = partial(window_slices.plan_slices, sliding=True, by_day=by_day, day_start=day_start)
    return history.store.read(lambda con: plan(con, CLUSTER, history.until, read_claims))


def _fit_slices(
    history: ScanHistory, plan: window_slices.WindowSlicePlan, processes: bool, progress: Progress
) -> dict[Period, SliceEstimates]:
    """Return the estimates of each slice, from the cache if its windows have not changed."""
    store = history.store
    fit_windows = partial(window_slices.fit_locally, processes=processes)
    window_slices.fit_slices(store, CLUSTER, plan, fit_windows, read_claims, progress)
    slices = {}
    for part in plan.wanted:
        for estimates in window_slices.load_slices(store, CLUSTER, [part]):
            slices[read_range(part)] = estimates
    return slices
