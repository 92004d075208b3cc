"""Doctor checks of the signals from which slowdowns are learned, and the final verdict on each cluster."""

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from colocation_advisor.doctor import usage_checks
from colocation_advisor.doctor.check_result import CheckResult, Verdict
from colocation_advisor.doctor.endpoint_checks import describe_metric
from colocation_advisor.doctor.inventory_checks import check_inventory
from colocation_advisor.doctor.trace_checks import RUNS_CHECK
from featurestore.store.engine.database import Store
from jobs.config import ClusterSettings, Settings
from jobs.config.client_factories import expects_usage_of_all_pods
from pipeline.collectors.windows.collector import collect_windows, list_seen_metrics
from pipeline.collectors.windows.counters import Grid
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.windows.survey import (
    PRESSURE,
    QueryOptions,
    choose_window_length,
    index_hosts,
    read_own_cluster,
    survey_server,
)
from pipeline.errors import ColocationError
from pipeline.monitoring.inventory import take_inventory
from pipeline.records import Period
from pipeline.schemas import WINDOWS
from pipeline.source_interfaces import MetricsSource

#: `CheckResult.check` of the verdicts, which come after all other findings.
VERDICT_CHECK: Final = "verdict"

_LATENCY_CHECK: Final = "latency"
_PRESSURE_CHECK: Final = "cpu pressure"
_PERIOD: Final = timedelta(minutes=10)
#: A running pod must have CPU usage in each step of this length.
_STEP: Final = timedelta(minutes=2)

_ADD_LATENCY: Final = (
    "let Prometheus scrape a latency metric of your services, or name your own in [[clusters.prometheus.latency]]"
    " (docs/how-to/latency-metrics.md)"
)


def check_signals(
    cluster: str, source: MetricsSource, options: QueryOptions, now: datetime, seen: usage_checks.Observations
) -> Iterator[CheckResult]:
    """Read the last few windows as a collection would, and report which usage and signals they contain.

    Raises:
        SourceError: If a query fails.
    """
    since = (now - _PERIOD).timestamp()
    hosts = index_hosts(seen.tables.get("nodes"), seen.objects)
    options, survey = read_own_cluster(
        lambda selected: (selected, survey_server(source, since, now.timestamp(), selected, hosts)), options
    )
    grid = Grid.within(since, now.timestamp(), choose_window_length(0, survey.resolution_s, 0))
    sources: dict[str, str] = {}
    unmatched = set[str]()
    notes = set[str]()
    tables = [WINDOWS.empty_table()]
    for part in collect_windows(source, grid, survey, options, KnownCluster(seen.objects), {}):
        sources.update((workload, source.metric) for workload, source in part.latency_sources.items())
        notes |= part.notes
        unmatched |= part.unmatched_families
        tables.append(part.windows)
    seen.tables["windows"] = windows = pa.concat_tables(tables)
    with_pressure = set(windows.filter(pc.field("cpu_pressure") > 0)["workload"].to_pylist())

    for metric in ("cpu_cores", "memory_bytes", "network_bytes_per_s", "disk_bytes_per_s", "throttled_ratio"):
        if options.queries.get(f"pod.{metric}", "built-in").strip():
            count = len(windows.filter(pc.field(metric).is_valid())["pod"].unique())
            yield describe_metric(cluster, "pod", metric, count, required=metric in ("cpu_cores", "memory_bytes"))
    if expects_usage_of_all_pods(options.match, options.queries):
        yield from usage_checks.check_running_pods(cluster, seen, Period(now - _PERIOD / 2, now - _STEP), _STEP)

    if sources:
        families = ", ".join(f"{name}: {count:,}" for name, count in sorted(Counter(sources.values()).items()))
        message = f"found for {_count_workloads(len(sources))} ({families})"
        yield CheckResult(cluster, "prometheus", _LATENCY_CHECK, "ok", message)
    else:
        yield CheckResult(
            cluster, "prometheus", _LATENCY_CHECK, "warning", "no latency metric of any pod", _ADD_LATENCY
        )
    for name in sorted(unmatched):
        message = "its series name no running pod"
        fix = "add the labels namespace and pod in the scrape configuration"
        yield CheckResult(cluster, "prometheus", f"latency: {name}", "warning", message, fix)
    for note in sorted(notes):
        yield CheckResult(cluster, "prometheus", "series", "warning", note, "see docs/how-to/latency-metrics.md")
    found = {signal.family.name for signal in survey.latency}
    for family in options.families:
        if family.name not in found:
            fix = "check its name and matchers in prometheus.latency"
            yield CheckResult(cluster, "prometheus", f"latency: {family.name}", "warning", "no series", fix)

    if with_pressure:
        message = f"above zero for {_count_workloads(len(with_pressure))}"
        yield CheckResult(cluster, "prometheus", _PRESSURE_CHECK, "ok", message)
    else:
        message = "the series exist, but are always zero" if PRESSURE in survey.series else "no series"
        yield CheckResult(cluster, "prometheus", _PRESSURE_CHECK, "warning", message, "see the check inventory")

    metrics = list_seen_metrics(survey, options)
    if inventory := take_inventory(metrics, since, now.timestamp(), has_api="nodes" in seen.tables):
        yield from check_inventory(cluster, inventory)
        if problem := seen.metrics.merge(metrics).describe_disappearance(since):
            yield CheckResult(
                cluster, "prometheus", "kube-state-metrics", "failed", problem, "check that it is scraped"
            )


def give_verdicts(settings: Settings, findings: Sequence[CheckResult]) -> Iterator[CheckResult]:
    """Say for each cluster what can be learned, what cannot, and what to do next.

    A verdict has failed if nothing can be learned. It does not depend on whether a model exists yet.
    """
    if settings.replica.writer is not None:
        yield CheckResult("", "learning", VERDICT_CHECK, "ok", "This replica serves what its writer learns.")
        return
    try:
        store = Store(settings.store.path, settings.store.deadline)
        stored = store.read(_read_stored_evidence) if store.path.exists() else {}
    except ColocationError, OSError:  # another check reports it
        stored = {}
    clusters = settings.clusters or [ClusterSettings(name=name) for name in stored]
    for cluster in clusters:
        own = [finding for finding in findings if finding.cluster in (cluster.name, "")]
        yield judge_cluster(cluster, own, stored.get(cluster.name, []))
    # If the store is unreadable, it is not known what it holds.
    if not clusters and not any(item.check == "file" and item.verdict == "failed" for item in findings):
        serves = any(item.check == "snapshot" and item.verdict == "ok" for item in findings)
        message = "Nothing can be learned: no cluster is configured, and no activations or latencies were imported."
        fix = "add a [[clusters]] section, run colocate import, or try colocate scan, which needs no settings"
        yield CheckResult("", "learning", VERDICT_CHECK, "warning" if serves else "failed", message, fix)


def judge_cluster(cluster: ClusterSettings, findings: Sequence[CheckResult], stored: list[str]) -> CheckResult:
    """Return the verdict on one cluster, given its findings and the kinds of evidence that were imported for it."""
    passed = {(item.source, item.check): item.said for item in findings if item.verdict == "ok"}
    latency, pressure = (passed.get(("prometheus", check)) for check in (_LATENCY_CHECK, _PRESSURE_CHECK))
    can = []
    cannot = []
    if latency:
        can.append(f"which neighbours slow down services, from the latency metrics {latency}")
    if pressure:
        can.append("which pods compete for CPU time, from CPU pressure (weaker evidence)")
    if cluster.prometheus is None or not cluster.prometheus.windows:
        cannot.append("slowdowns of running services, because no windows are collected from Prometheus")
    elif not any(item.check == _LATENCY_CHECK for item in findings):
        cannot.append("slowdowns of running services, because Prometheus could not be read")
    else:
        subject = "workloads without a latency metric" if latency else "services, because there is no latency metric"
        cannot.append(
            f"the effect on the latency of {subject}"
            if pressure
            else f"slowdowns of {subject}, {'because' if latency else 'and'} CPU pressure is missing or always zero"
        )
    has_activations = any(source == "openwhisk" and check.startswith("namespace ") for source, check in passed)
    if has_activations and cluster.kubernetes is not None:
        can.append("which functions slow each other down, from OpenWhisk's activations")
    elif cluster.openwhisk is not None and "activations" not in stored:
        if has_activations:
            cause = "their nodes are unknown without Kubernetes"
        elif any(item.source == "openwhisk" and item.verdict == "failed" for item in findings):
            cause = "OpenWhisk could not be read"
        else:
            cause = "OpenWhisk lists no activations"
        cannot.append(f"slowdowns of functions, because {cause}")
    if ("traces", RUNS_CHECK) in passed:
        can.append("which functions slow each other down, from OpenTelemetry's traces")
    elif cluster.collects_traces and "activations" not in stored:
        cannot.append("slowdowns of traced functions, because no runs with a node were found")
    if stored and not can:
        can.append(f"slowdowns in the stored {' and '.join(stored)}")

    failure = next((item for item in findings if item.verdict == "failed"), None)
    if failure is not None:
        step = f"fix the failed check '{failure.source} {failure.check}': {failure.fix}"
    elif not can and cluster.collects_traces:
        step = "follow the warnings about the traces"
    elif not can and cluster.prometheus is None:
        step = "add [clusters.prometheus] (with Helm, set prometheus.url)"
    elif not can:
        step = _ADD_LATENCY if cluster.prometheus and cluster.prometheus.windows else "set prometheus.windows to true"
    elif ("store", "snapshot") in passed:
        step = "run colocate interference to see what has been learned so far"
    else:
        step = "wait for colocate serve to train the first model, or run colocate collect and colocate learn"
    message = f"Can learn: {'; '.join(can) or 'nothing'}. Cannot learn: {'; '.join(cannot)}."
    verdict: Verdict
    if not can:
        verdict = "failed"
    elif failure:
        verdict = "warning"
    else:
        verdict = "ok"
    return CheckResult(cluster.name, "learning", VERDICT_CHECK, verdict, message, step)


def _read_stored_evidence(con: DuckDBPyConnection) -> dict[str, list[str]]:
    """Return which of ``activations`` and ``windows`` each cluster has. Only imported windows with a signal count."""
    rows = con.execute(
        """
        SELECT cluster, list(kind ORDER BY kind) FROM (
            SELECT DISTINCT cluster, 'activations' AS kind FROM activations
            UNION ALL
            SELECT DISTINCT cluster, 'windows' FROM windows WHERE (requests > 0 OR cpu_pressure > 0)
                AND cluster NOT IN (SELECT cluster FROM watermarks WHERE source = 'windows')
        ) GROUP BY cluster ORDER BY cluster
        """
    ).fetchall()
    return dict(rows)


def _count_workloads(count: int) -> str:
    return f"{count:,} workload{'' if count == 1 else 's'}"
