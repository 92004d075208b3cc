"""Run all checks of ``colocate doctor``: connect to each source and verify the required metrics and labels."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial

import pyarrow as pa
import pyarrow.compute as pc
import structlog

from colocation_advisor.doctor import (
    action_pod_checks,
    alert_checks,
    endpoint_checks,
    kubernetes_checks,
    learnability,
    storage,
    usage_checks,
)
from colocation_advisor.doctor.check_result import CheckResult, Verdict
from colocation_advisor.doctor.endpoint_checks import call_with_timeout
from colocation_advisor.doctor.trace_checks import check_traces
from colocation_advisor.report.source_advice import suggest_fix
from colocation_advisor.scanner.connection import Connection, connect_prometheus, read_cluster
from colocation_advisor.scanner.options import ScanSettings, validate_options
from featurestore.store.tables import collected_windows, queries
from jobs.config import ClusterSettings, PrometheusSettings, Settings, client_factories
from jobs.history.window_collection import build_query_options, read_current_objects
from pipeline.collectors import node_usage, nodes, placements, regions, workflows, workloads
from pipeline.collectors.windows.provenance import NodeSeriesFilter, list_trusted_namespaces
from pipeline.errors import BadInput, ColocationError, SourceError, TemporaryError
from pipeline.function_names import FunctionIndex
from pipeline.records import Batch, Period
from rules.affinity.recommendation_warnings import KARPENTER_WARNING, detect_autoscalers

_log = structlog.get_logger(__name__)

_INDEX_UPDATE_S = 0.5


#: Maximum number of malformed objects that a finding describes.
_MAX_LISTED_ERRORS = 3
_HTTP_DATE_RESOLUTION = timedelta(seconds=1)
#: These errors show that the API server is reachable, so the remaining checks still run.
_REACHABLE_REASONS = ("status_403", "status_404")


def _utc_now() -> datetime:
    return datetime.now(UTC)


def run_checks(settings: Settings, now: datetime, clock: endpoint_checks.Clock = _utc_now) -> Iterator[CheckResult]:
    """Check the files and all configured sources. An unreachable source does not affect other checks.

    The last findings are the verdicts on what can be learned in each cluster. `now` is the reference time for data
    freshness and queries, and `clock` is compared with each server's clock.
    """
    findings = list(_check_everything(settings, now, clock))
    yield from findings
    yield from learnability.give_verdicts(settings, findings)


def run_checks_or_search(settings: Settings, now: datetime) -> list[CheckResult]:
    """Apply `run_checks`. Without a configured cluster or imported data, check what a scan would find."""
    findings = list(run_checks(settings, now))
    if not any(finding.check == "clusters" and finding.verdict == "failed" for finding in findings):
        return findings
    try:
        return check_scan(ScanSettings(), now)
    except BadInput as error:
        fix = "run colocate doctor with the options of your scan, such as --prometheus URL"
        return [CheckResult("", "prometheus", "search", "warning", str(error), fix), *findings]


def check_scan(options: ScanSettings, now: datetime) -> list[CheckResult]:
    """Check the server that a scan with the same options would read.

    Raises:
        BadInput: If an option is invalid, or Prometheus cannot be found.
    """
    connection = connect_prometheus(options, validate_options(options), now)
    with closing(connection.client):
        view = read_cluster(options, now)
        seen = usage_checks.Observations(objects=view.objects)
        if view.nodes and view.nodes.rows is not None:
            seen.tables["nodes"] = view.nodes.rows
        findings = list(_run_guarded("", "prometheus", partial(_check_connection, connection, now, seen)))
    if view.problem:
        fix = "optional: pass --kubeconfig, because the API fills in what Prometheus lacks"
        findings.append(CheckResult("", "kubernetes", "reach", "warning", view.problem, fix))
    cluster = ClusterSettings(name=connection.source, prometheus=PrometheusSettings(url=connection.client.url))
    verdict = replace(learnability.judge_cluster(cluster, findings, []), cluster="")
    if verdict.verdict == "ok":
        verdict = replace(verdict, fix="run colocate scan with the same options")
    return [*findings, verdict]


def _check_connection(
    connection: Connection, now: datetime, seen: usage_checks.Observations
) -> Iterator[CheckResult]:
    connection.client.instant("vector(1)", now)
    yield CheckResult("", "prometheus", "reach", "ok", connection.source)
    for note in connection.notes:
        yield CheckResult("", "prometheus", "search", "warning", note, "see the message")
    yield from learnability.check_signals("", connection.client, connection.queries, now, seen)


def _check_everything(settings: Settings, now: datetime, clock: endpoint_checks.Clock) -> Iterator[CheckResult]:
    file_findings = list(storage.check_files(settings, now))
    yield from file_findings
    for cluster in settings.clusters:
        seen = usage_checks.Observations()
        for source, check in _SOURCE_CHECKS.items():
            yield from _run_guarded(cluster.name, source, partial(check, settings, cluster, now, clock, seen))
    yield from endpoint_checks.check_writer(settings.replica)
    if not settings.clusters and settings.replica.writer is None:
        cluster_findings = _run_guarded("", "settings", partial(storage.check_without_clusters, settings.store))
        failed = {(finding.source, finding.check) for finding in file_findings if finding.verdict == "failed"}
        yield from (finding for finding in cluster_findings if (finding.source, finding.check) not in failed)


def _run_guarded(cluster: str, source: str, check: Callable[[], Iterator[CheckResult]]) -> Iterator[CheckResult]:
    try:
        yield from check()
    except SourceError as error:
        fix = suggest_fix(error.reason, source)
        yield CheckResult(cluster, source, "reach", "failed", str(error), fix, reason=error.reason)
    except ColocationError as error:
        yield CheckResult(cluster, source, "settings", "failed", str(error), "correct the setting")
    except Exception as error:  # a bug in one check must not prevent the others
        _log.exception("check failed", cluster=cluster, source=source)
        yield CheckResult(
            cluster, source, "check", "failed", f"{type(error).__name__} in the check itself", "report this bug"
        )


def _check_kubernetes(
    settings: Settings,
    cluster: ClusterSettings,
    now: datetime,
    clock: endpoint_checks.Clock,
    seen: usage_checks.Observations,
) -> Iterator[CheckResult]:
    source_settings = cluster.kubernetes
    if source_settings is None:
        yield CheckResult(
            cluster.name, "kubernetes", "settings", "warning", "not configured", "add [clusters.kubernetes]"
        )
        return
    client = client_factories.connect_kubernetes(source_settings)
    signs = _AutoscalerSigns()
    functions = FunctionIndex(namespaces=cluster.function_namespaces)
    try:
        reading = _probe(
            "kubernetes",
            source_settings.timeout,
            client.host,
            lambda: endpoint_checks.read_server_clock(client.server_time, clock, _HTTP_DATE_RESOLUTION),
        )
    except SourceError as error:
        if error.reason not in _REACHABLE_REASONS:
            raise
        reading = None
    for name, check in (
        (
            "nodes",
            lambda: nodes.collect(
                client.list,
                now,
                bandwidth_label=source_settings.bandwidth_label,
                disk_label=source_settings.disk_label,
            ),
        ),
        (
            "pods",
            lambda: placements.collect(
                client.list, now, function_labels=source_settings.function_labels, functions=functions
            ),
        ),
        ("workflows", lambda: workflows.collect(client.list, now)),
        *([("regions", lambda: regions.collect(client.list, now))] if settings.streams.collect else []),
    ):
        yield from _check_listing(cluster.name, name, partial(seen.keep, check), signs)
    yield from action_pod_checks.check_action_pods(cluster.name, seen, are_expected=cluster.openwhisk is not None)
    yield _check_owners(cluster.name, partial(workloads.collect, client.list, now))
    yield from kubernetes_checks.check_namespace_modes(
        client.list, cluster.name, settings.advice.label_prefix, settings.advice.namespaces
    )
    yield from kubernetes_checks.check_permissions(client, cluster.name, settings)
    yield from endpoint_checks.check_clock(cluster.name, "kubernetes", reading, settings.learn.skew)
    if "Karpenter" in detect_autoscalers(*signs.decode()):
        message = KARPENTER_WARNING
        fix = (
            "keep advice.mode at observe until you have reviewed the recommendations"
            if settings.advice.mode == "observe"
            else "start with advice.mode set to observe"
        )
        yield CheckResult(cluster.name, "kubernetes", "node autoscaler", "warning", message, fix)


def _check_owners(cluster: str, collect: Callable[[], Batch]) -> CheckResult:
    """Check that the owners of pods can be listed. Without their selectors, no pod can be kept away from them."""
    try:
        batch = collect()
    except SourceError as error:
        batch = Batch("workloads", failures=(error,))
    if not batch.failures:
        message = f"{batch.rows.num_rows if batch.rows is not None else 0} found{_describe_unreadable(batch)}"
        return CheckResult(cluster, "kubernetes", "list workloads", "ok", message)
    failure = batch.failures[0]
    kinds = ", ".join(f"{kind}s" for kind in workloads.OWNER_PATHS)
    fix = f"allow this account to list {kinds}" if failure.reason == "status_403" else suggest_fix(failure.reason)
    return CheckResult(cluster, "kubernetes", "list workloads", "failed", str(failure), fix)


@dataclass(slots=True)
class _AutoscalerSigns:
    """Distinct labels and taints of nodes and pods, as JSON strings, for detecting node autoscalers."""

    labels: set[str] = field(default_factory=set)
    taints: set[str] = field(default_factory=set)
    pods: set[str] = field(default_factory=set)

    def decode(self) -> tuple[set[str], set[str], list[dict[str, str]]]:
        """Return the keys of node labels and of taints, and the distinct labels of pods."""
        keys = {key for text in self.labels for key in json.loads(text)}
        taints = {taint["key"] for text in self.taints for taint in json.loads(text)}
        return keys, taints, [json.loads(text) for text in self.pods]


def _check_listing(
    cluster: str, name: str, check: Callable[[], Batch], signs: _AutoscalerSigns
) -> Iterator[CheckResult]:
    try:
        batch = check()
    except SourceError as error:
        if name == "nodes" and error.reason not in _REACHABLE_REASONS:
            raise
        fix = suggest_fix(error.reason, "kubernetes")
        if error.reason == "status_403":
            fix = f"allow this account to list {name} (deploy/ has the roles)"
        yield CheckResult(cluster, "kubernetes", f"list {name}", "failed", str(error), fix)
        return
    count = batch.rows.num_rows if batch.rows is not None else 0
    message = f"{count} found{_describe_unreadable(batch)}"
    no_nodes = name == "nodes" and not count
    verdict: Verdict
    if no_nodes:
        verdict = "failed"
    elif batch.rejected:
        verdict = "warning"
    else:
        verdict = "ok"
    fix = "check that the kubeconfig points to the right cluster" if no_nodes else ""
    yield CheckResult(
        cluster,
        "kubernetes",
        f"list {name}",
        verdict,
        message,
        fix or ("fix the malformed objects" if batch.rejected else ""),
    )
    if name == "pods" and batch.rows is not None:
        signs.pods |= _distinct_strings(batch.rows["labels"])
    if name == "nodes" and batch.rows is not None:
        signs.labels |= _distinct_strings(batch.rows["labels"])
        signs.taints |= _distinct_strings(batch.rows["taints"])
    if name == "nodes" and batch.rows is not None and count:
        for column, setting in (("disk_type", "disk_label"), ("network_bytes_per_s", "bandwidth_label")):
            labelled_nodes = (
                pc.sum(pc.fill_null(pc.not_equal(batch.rows[column].cast("string"), ""), False)).as_py() or 0
            )
            hint = "" if labelled_nodes else f"label the nodes, or set kubernetes.{setting} to an existing label"
            yield CheckResult(
                cluster,
                "kubernetes",
                column,
                "ok" if labelled_nodes else "warning",
                f"set on {labelled_nodes:,} of {count:,} nodes",
                hint,
            )


def _describe_unreadable(batch: Batch) -> str:
    """Describe the collected objects that could not be parsed, for a check's message. Return "" if there are none."""
    if not batch.rejected:
        return ""
    reasons = "; ".join(rejection.why for rejection in batch.rejected[:_MAX_LISTED_ERRORS])
    more = (
        f"; and {len(batch.rejected) - _MAX_LISTED_ERRORS} more" if len(batch.rejected) > _MAX_LISTED_ERRORS else ""
    )
    return f", {len(batch.rejected)} unreadable: {reasons}{more}"


def _distinct_strings(column: pa.ChunkedArray) -> set[str]:
    return {text for text in pc.unique(column).to_pylist() if text}


def _check_prometheus(
    settings: Settings,
    cluster: ClusterSettings,
    now: datetime,
    clock: endpoint_checks.Clock,
    seen: usage_checks.Observations,
) -> Iterator[CheckResult]:
    source_settings = cluster.prometheus
    if source_settings is None:
        yield CheckResult(
            cluster.name, "prometheus", "settings", "warning", "not configured", "add [clusters.prometheus]"
        )
        return
    client = client_factories.connect_prometheus(source_settings)
    try:
        _probe("prometheus", source_settings.timeout, client.url, lambda: client.instant("vector(1)", now))
        yield CheckResult(cluster.name, "prometheus", "reach", "ok", client.url)
        reading = endpoint_checks.read_server_clock(client.server_time, clock)
        yield from endpoint_checks.check_clock(cluster.name, "prometheus", reading, settings.learn.skew)
        yield from alert_checks.check_alerts(cluster.name, client, source_settings, now)
        step = settings.schedule.step
        yield from endpoint_checks.check_scrape_interval(cluster.name, client, step, now)
        if client.instant(f"count(up) unless count(up offset {int(step.total_seconds())}s)", now):
            # Samples are taken at multiples of the step, and a new Prometheus may not have reached one yet.
            step = min(step, timedelta(minutes=1))
        window = Period(now - 3 * step, now)
        addresses = storage.read_stored(settings.store, queries.read_node_addresses, cluster.name) or {}
        trusted = list_trusted_namespaces(source_settings.url, source_settings.monitoring_namespaces)
        collect_nodes = partial(
            node_usage.collect_node_usage,
            NodeSeriesFilter(client, source_settings.match, {*addresses, *addresses.values()}, trusted),
            window,
            addresses=addresses,
            node_labels=source_settings.node_label,
            step=step,
            queries=source_settings.queries,
            match=source_settings.match,
        )
        was_seen = bool(storage.read_stored(settings.store, queries.has_node_usage, cluster.name))
        yield from endpoint_checks.check_node_metrics(cluster.name, collect_nodes, was_seen=was_seen)
        if source_settings.windows:
            if "placements" in seen.tables:
                seen.objects = read_current_objects(cluster, FunctionIndex(namespaces=cluster.function_namespaces))
            stored = storage.read_stored(settings.store, collected_windows.read_seen_metrics, cluster.name)
            seen.metrics = stored or seen.metrics
            yield from learnability.check_signals(
                cluster.name, client, build_query_options(source_settings), now, seen
            )
    finally:
        client.close()


def _probe[T](source: str, timeout: timedelta, url: str, request: Callable[[], T]) -> T:
    """Send the first request to a source, with an overall timeout."""
    try:
        return call_with_timeout(timeout, request)
    except TimeoutError as error:
        raise TemporaryError(source, "timeout", f"{url}: {error}") from None


def _check_openwhisk(
    settings: Settings,
    cluster: ClusterSettings,
    now: datetime,
    clock: endpoint_checks.Clock,
    seen: usage_checks.Observations,
) -> Iterator[CheckResult]:
    source_settings = cluster.openwhisk
    if source_settings is None:
        yield CheckResult(cluster.name, "openwhisk", "settings", "ok", "not configured; it is optional")
        return
    for namespace in source_settings.namespaces:
        check = f"namespace {namespace.name}"
        try:
            with client_factories.connect_openwhisk(source_settings, namespace, attempts=1) as client:
                count_activations = partial(client.count, now - timedelta(hours=1), now)
                before = clock()
                count = _probe("openwhisk", source_settings.timeout, client.url, count_activations)
                after = clock()
                date = client.date
                if not count:  # CouchDB updates its index after a query, so the first answer may be stale.
                    time.sleep(_INDEX_UPDATE_S)
                    count = _probe("openwhisk", source_settings.timeout, client.url, count_activations)
        except ColocationError as error:
            reason = error.reason if isinstance(error, SourceError) else ""
            if isinstance(error, SourceError) and not reason.startswith("status_4"):
                raise  # a host-level error affects all namespaces
            yield CheckResult(cluster.name, "openwhisk", check, "failed", str(error), suggest_fix(reason))
            continue
        yield usage_checks.check_activations(cluster.name, namespace.name, count, seen)
        if namespace is source_settings.namespaces[0] and date is not None:
            reading = endpoint_checks.ClockReading(before, date, after, _HTTP_DATE_RESOLUTION)
            yield from endpoint_checks.check_clock(cluster.name, "openwhisk", reading, settings.learn.skew)


_Check = Callable[
    [Settings, ClusterSettings, datetime, endpoint_checks.Clock, usage_checks.Observations], Iterator[CheckResult]
]

_SOURCE_CHECKS: dict[str, _Check] = {
    "kubernetes": _check_kubernetes,
    "prometheus": _check_prometheus,
    "openwhisk": _check_openwhisk,
    "traces": lambda settings, cluster, now, clock, seen: check_traces(settings.store, cluster, now),
}
