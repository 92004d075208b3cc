"""Answer ``colocate scan --workload`` from the result of a scan of the whole cluster, as the service does."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Final

import pyarrow.compute as pc
from msgspec import structs

from colocation_advisor.report.selection import Selection
from colocation_advisor.scanner.cache_directory import CLUSTER
from colocation_advisor.scanner.kept_scan import KeptScan, ScanRecord, use_kept_scan
from colocation_advisor.scanner.options import MAX_DAYS, ScanSettings, validate_options
from colocation_advisor.scanner.result import ScanResult
from diagnosis.findings.node_map import read_node_map
from diagnosis.findings.plot_queries import MAX_PLOTS, build_plots
from diagnosis.findings.short_names import suggest_workloads
from diagnosis.incidents.history.occurrences import select_victims
from diagnosis.problems import published
from diagnosis.problems.range_details import choose_reference
from featurestore.arrow_conversion import to_frame
from featurestore.records.findings import Coverage, Findings
from featurestore.records.incidents import Incident
from featurestore.store.engine.database import Store
from featurestore.store.reads.window_queries import read_workloads
from pipeline.errors import BadInput
from pipeline.function_names import is_function, is_same_in_pod_names
from pipeline.objects.workloads import guess_workload
from pipeline.records import Period
from pipeline.workload_names import WorkloadName, respell_name

#: A kept scan whose windows are longer than a minute answers only about a range of at least this many windows.
_MIN_WINDOWS: Final = 10
_EARLIER_INCIDENTS: Final = (
    "The time before --since is used only for comparison, and has incidents that are not shown."
)
_NO_ACTIVATIONS: Final = (
    "A scan reads no activations, so it sees only how long the function's pods waited. With OpenWhisk's API, colocate"
    " collect would measure its durations."
)


def resolve_days(options: ScanSettings) -> ScanSettings:
    """Derive `days` from `since`, with the time that a question needs for comparison. Raises `BadInput`."""
    if options.since is None:
        return options
    length = (options.until or datetime.now(UTC)) - options.since
    if not timedelta(0) < length <= timedelta(days=MAX_DAYS):
        raise BadInput(
            f"--since: must be before the end of the period, by at most {MAX_DAYS} days; an age counts from now"
        )
    if options.workload is not None:
        length += choose_reference(length)
    return replace(options, days=min(length / timedelta(days=1), MAX_DAYS))


def answer_from_kept_scan(options: ScanSettings) -> ScanResult | None:
    """Answer a question about one workload without an analysis, or return None. Raises like `use_kept_scan`."""
    name = options.workload
    if name is None or options.until is None:  # No earlier scan has the present.
        return None
    options = resolve_days(options)
    validate_options(options)
    time_range = _find_range(options)
    needed = Period(time_range.until - timedelta(days=options.days), time_range.until)

    def has_range(record: ScanRecord) -> bool:
        is_inside = record.since <= (options.since or time_range.until) and time_range.until <= record.until
        windows = (time_range.until - time_range.since).total_seconds() / record.window_s
        return is_inside and (record.window_s <= 60 or windows >= _MIN_WINDOWS)

    def answer(scan: KeptScan) -> ScanResult:
        result = answer_question(scan, name, options)
        return replace(result, findings=_add_note(result.findings, scan.describe_age(datetime.now(UTC))))

    return use_kept_scan(options, needed, has_range, answer)


def find_workload(name: str, store: Store, incidents: Sequence[Incident]) -> str:
    """Return the full name of a workload that has windows or incidents. Raises `BadInput` if there is none."""
    rows = store.read(lambda con: con.execute("SELECT DISTINCT workload FROM windows").fetchall())
    keys: set[str] = {key for (key,) in rows}
    keys.update(victim.workload for incident in incidents for victim in incident.victims)
    wanted = WorkloadName.parse(respell_name(name.lower()))
    matches = [key for key in sorted(keys) if str(wanted) in (key, WorkloadName.parse(key).without_kind)]
    if not matches:  # The names of a function's pods omit its package.
        matches = [key for key in sorted(keys) if is_function(key) and is_same_in_pod_names(key, name)]
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise BadInput(f"--workload: {name} is ambiguous; use one of {', '.join(matches)}")
    owner = guess_workload(wanted.namespace, wanted.name).key
    if owner in keys:
        raise BadInput(f"--workload: {name} does not name a workload; did you mean {owner}?")
    advice = suggest_workloads(str(wanted), keys) if keys else "Prometheus has no pods then, so choose a later range"
    raise BadInput(f"--workload: no pod of {name} ran in this period; {advice}")


def answer_question(scan: KeptScan, name: str, options: ScanSettings) -> ScanResult:
    """Explain a workload in the range of the options. Raises `BadInput` if the name is unknown."""
    record = scan.record
    snapshot = scan.snapshot
    store = scan.store
    findings = scan.read_findings()
    workload = find_workload(name, store, findings.incidents)
    time_range = _find_range(options)
    selection = Selection(
        snapshot=snapshot,
        whole=snapshot,
        cluster=CLUSTER,
        namespace=None,
        is_restricted=False,
        time_range=time_range,
        period=record.period,
        data_end=record.period.until,
        trained=record.until,
    )
    answer = selection.explain_workload(store, workload, findings)
    if is_function(workload) and answer.breakdown and answer.breakdown.mean_latency_s is None:
        answer = _add_note(answer, _NO_ACTIVATIONS)
    earlier = [each for each in findings.incidents if each.last_seen < time_range.since]
    if select_victims(earlier, lambda victim: victim == workload):
        answer = structs.replace(answer, notes=[_EARLIER_INCIDENTS, *answer.notes])
    check = answer.baseline
    if check:
        outcomes = [each for each in check.outcomes if each.victim == workload]
        new = [each.rank for each in answer.findings if each.rank in check.new_findings]
        check = structs.replace(check, outcomes=outcomes, new_findings=new)
    answer = structs.replace(
        answer,
        until=min(time_range.until, record.period.until) if time_range.since < record.until else time_range.until,
        plan_as_of=record.until if answer.is_past else None,
        workloads=1,
        assessed=1 - len(answer.not_assessed),
        coverage=Coverage(0, 0, None, ""),  # The other services are not part of the answer.
        baseline=check,
        latency_metrics={name: metric for name, metric in answer.latency_metrics.items() if name == workload},
        acceptances=[each for each in answer.acceptances if each.victim == workload],
    )
    pairs = to_frame(snapshot["pairs"]).merge(to_frame(snapshot["window_pairs"]), on=["victim", "aggressor"])
    windows = store.read(lambda con: read_workloads(con, CLUSTER, record.period, [workload]))
    return ScanResult(
        answer,
        answer.source,
        plots=build_plots(store, CLUSTER, record.period, answer.slowdowns[:MAX_PLOTS]),
        windows=windows.filter(pc.field("workload") == workload),
        pairs=pairs[pairs["victim"] == workload],
        loss=published.read_loss(snapshot, CLUSTER, record.period),
        node_map=store.read(lambda con: read_node_map(con, CLUSTER, answer, memory_bytes=record.node_memory)),
    )


def _find_range(options: ScanSettings) -> Period:
    until = options.until or datetime.now(UTC)
    return Period(options.since or until - timedelta(days=options.days), until)


def _add_note(answer: Findings, note: str) -> Findings:
    assert answer.breakdown
    breakdown = structs.replace(answer.breakdown, notes=[*answer.breakdown.notes, note])
    return structs.replace(answer, breakdown=breakdown)
