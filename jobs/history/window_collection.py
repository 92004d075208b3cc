"""The ``windows`` source of scheduled collection, and the parts of it that ``colocate scan`` shares."""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import structlog
from duckdb import DuckDBPyConnection

from featurestore.store.engine.database import Store
from featurestore.store.reads import window_queries
from featurestore.store.tables import collected_windows, incident_queries, queries
from featurestore.store.writes import gaps, ingest
from interference.registry.models import needs_early_fit
from interference.registry.snapshot_builder import publish_snapshot
from jobs.config import ClusterSettings, PrometheusSettings, Settings
from jobs.config.client_factories import connect_kubernetes, connect_prometheus, expects_usage_of_all_pods
from jobs.history.findings_update import assess_and_publish
from jobs.history.incident_search import CONTEXT_S, IncidentSearch
from jobs.history.news import find_news
from jobs.history.sources import CollectedSource, Collector, read_functions
from pipeline.collectors import missing_usage, workloads
from pipeline.collectors.kubernetes_helpers import rows_to_table
from pipeline.collectors.windows.collector import collect_windows, list_seen_metrics
from pipeline.collectors.windows.counters import Grid, to_datetime
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.windows.provenance import list_trusted_namespaces
from pipeline.collectors.windows.survey import (
    CPU_METRICS,
    WINDOW_LENGTHS_S,
    QueryOptions,
    Survey,
    choose_window_length,
    index_hosts,
    read_own_cluster,
    select_pod_cpu,
    survey_server,
)
from pipeline.errors import ColocationError, PermanentError, SourceError
from pipeline.formats import format_minute
from pipeline.function_names import FunctionIndex
from pipeline.monitoring.inventory import TRUST_SETTING, Inventory, take_inventory
from pipeline.monitoring.promql import build_selector
from pipeline.records import Batch, Gap, NodeAddress, Period, Rejection
from pipeline.schemas import WINDOWS, WORKLOADS
from pipeline.source_interfaces import MetricsSource

_log = structlog.get_logger(__name__)

#: A window can be interpolated only once the first samples after its end have been scraped.
SCRAPE_DELAY: Final = timedelta(seconds=45)

_SLICE: Final = timedelta(hours=6)
_LONGEST_WINDOW: Final = timedelta(seconds=WINDOW_LENGTHS_S[-1])
_EMPTY: Final = "no CPU usage of any pod"

_Clock = Callable[[], datetime]


def build_query_options(settings: PrometheusSettings) -> QueryOptions:
    """Return what the settings say about the queries for windows."""
    families = tuple(entry.to_family() for entry in settings.latency)
    return QueryOptions(
        settings.match,
        families,
        settings.node_label,
        settings.replica_labels,
        settings.queries,
        monitoring_namespaces=list_trusted_namespaces(settings.url, settings.monitoring_namespaces),
    )


def read_known_cluster(
    con: DuckDBPyConnection, cluster: str, since: datetime, objects: workloads.ClusterObjects
) -> KnownCluster:
    """Combine the current Kubernetes objects with what the store knows about pods since a time, and about nodes."""
    addresses: dict[str, list[NodeAddress]] = {}
    for entry in queries.read_address_history(con, cluster, since):
        addresses.setdefault(entry.address, []).append(entry)
    context_since = since - timedelta(seconds=CONTEXT_S)
    return KnownCluster(
        objects,
        collected_windows.read_pod_workloads(con, cluster, since - _LONGEST_WINDOW),
        node_addresses=addresses,
        nodes=collected_windows.read_nodes(con, cluster),
        exits=collected_windows.read_exit_reports(con, cluster, context_since),
        resources=collected_windows.read_pod_resources(con, cluster, context_since),
    )


def configured_window_sources(
    settings: Settings, cluster: ClusterSettings, store: Store, clock: _Clock
) -> Iterator[CollectedSource]:
    """Yield the ``windows`` source, if the cluster has a Prometheus server and the source is enabled."""
    if cluster.prometheus is not None and cluster.prometheus.windows:
        arguments = (settings, cluster, cluster.prometheus, store)
        resume = partial(_resume_windows, *arguments)
        yield CollectedSource("windows", "", _SLICE, partial(_open_collector, *arguments, clock), resume_from=resume)


def _resume_windows(
    settings: Settings, cluster: ClusterSettings, prometheus: PrometheusSettings, store: Store, progress: datetime
) -> datetime:
    """Repeat the backfill if the server now has earlier usage or latency, as after an outage of a Thanos store.

    Later holes are gaps and are retried, but the first collection takes an empty beginning for the start of the data.
    """
    first_run, _ = store.read(lambda con: queries.read_run_starts(con, cluster.name, "windows"))
    if progress - (first_run or progress) > settings.schedule.retry_gaps_for:  # given up, like any other gap
        return progress
    first_usage, first_latency, sources = store.read(
        lambda con: (
            collected_windows.read_first_window(con, cluster.name),
            collected_windows.read_first_window(con, cluster.name, with_latency=True),
            collected_windows.read_latency_sources(con, cluster.name),
        )
    )
    since = progress - settings.schedule.backfill
    usage = [f"count({select_pod_cpu(metric, prometheus.match)})" for metric in CPU_METRICS]
    counters = sorted({f"{source.metric}_count" for source in sources.values()})
    latency = [f"count({build_selector(counter, prometheus.match)})" for counter in counters]
    for first, counts in ((first_usage, usage), (first_latency, latency)):
        if first is None or first - settings.schedule.overlap <= since or not counts:
            continue
        with suppress(SourceError), closing(connect_prometheus(prometheus)) as source:  # reported later
            if earlier := source(" or ".join(counts), since, first - settings.schedule.overlap, _LONGEST_WINDOW):
                return to_datetime(earlier[0].times[0])
        since = first  # Latency without usage gives no window.
    return progress


def read_current_objects(cluster: ClusterSettings, functions: FunctionIndex) -> workloads.ClusterObjects:
    """Return the pods, their owners and the Services, or none if the API is not configured or fails."""
    if (kubernetes := cluster.kubernetes) is not None:
        try:
            client = connect_kubernetes(kubernetes)
            return workloads.read_objects(
                client.list, with_services=True, function_labels=kubernetes.function_labels, functions=functions
            )
        except ColocationError as error:  # the Kubernetes sources report the failure
            _log.debug("owners come from earlier collections", cluster=cluster.name, error=str(error))
    return workloads.ClusterObjects()


@contextmanager
def _open_collector(
    settings: Settings, cluster: ClusterSettings, prometheus: PrometheusSettings, store: Store, clock: _Clock
) -> Iterator[Collector]:
    functions = read_functions(store, cluster)
    objects = read_current_objects(cluster, functions)
    # The queries are small, so further threads would only add CPU time.
    with closing(connect_prometheus(prometheus)) as source, store.session(threads=1) as session:
        collector = _ScheduledCollector(settings, cluster.name, prometheus, session, source, objects, functions)
        yield collector
        collector.update_incidents(clock)  # The windows are stored by now.


def _list_ignored_exporters(survey: Survey) -> tuple[Rejection, ...]:
    inventory = take_inventory(survey.seen, survey.since, survey.until, has_api=True)
    reason = "is not trusted; if it is yours, add that namespace to prometheus.monitoring_namespaces"
    ignored = inventory.ignored if inventory else {}
    return tuple(Rejection(f"{exporter} in the namespace {place}", reason) for exporter, place in ignored.items())


def _check_recent_rows(rows: pa.Table, grid: Grid) -> tuple[SourceError, ...]:
    """Return a failure if the last two windows are empty. Prometheus still answers after its exporter has stopped."""
    newest = pc.max(rows["time"]).as_py()
    if len(grid) < 2 or (newest and newest.timestamp() >= grid.end - 2 * grid.seconds):
        return ()
    since = newest + timedelta(seconds=grid.seconds) if newest else to_datetime(grid.start)
    return (PermanentError("prometheus", "empty", f"no pod has had usage since {format_minute(since)} UTC"),)


class _ScheduledCollector:
    """Collects the windows of consecutive periods. It stores workloads and calls itself, and returns the windows."""

    def __init__(
        self,
        settings: Settings,
        cluster: str,
        prometheus: PrometheusSettings,
        store: Store,
        source: MetricsSource,
        objects: workloads.ClusterObjects,
        functions: FunctionIndex,
    ) -> None:
        self._settings = settings
        self._cluster = cluster
        self._prometheus = prometheus
        self._store = store
        self._source = source
        self._objects = objects
        self._functions = functions
        self._options = build_query_options(prometheus)
        selection = store.read(lambda con: collected_windows.read_seen_metrics(con, cluster)).selection
        if selection and not prometheus.match:  # While this cluster has no samples, another could be the only one.
            self._options = self._options.select(selection)
        self._surveys: dict[datetime, Survey] = {}

    def __call__(self, window: Period, _spool: Path) -> Batch:
        store = self._store
        cluster = self._cluster
        since = window.since - SCRAPE_DELAY
        until = window.until - SCRAPE_DELAY
        survey = self._survey(Period(since - _LONGEST_WINDOW, until))
        if not survey.peak_pods:
            advice = "check that cAdvisor's metrics are scraped"
            if self._options.selection:
                advice += f" with the label {self._options.selection.match}, or set prometheus.match"
            failure = PermanentError("prometheus", "empty", f"{_EMPTY}; {advice}")
            gap = Gap(window.since, window.until, "empty", _EMPTY)
            return Batch("windows", watermark=window.until, failures=(failure,), gaps=(gap,))
        first, ends, known, sources = store.read(
            lambda con: (
                collected_windows.read_first_window(con, cluster),
                collected_windows.read_ends_by_length(con, cluster, since - 2 * _LONGEST_WINDOW, until),
                read_known_cluster(con, cluster, since, self._objects),
                collected_windows.read_latency_sources(con, cluster),
            )
        )
        history = min(max(until - (first or until), self._settings.schedule.backfill), self._settings.learn.period)
        seconds = choose_window_length(
            survey.peak_pods * history.total_seconds(), survey.resolution_s, survey.samples_per_pod_second
        )
        previous = max(ends, key=ends.__getitem__, default=seconds)
        if self._prometheus.window_seconds is not None:
            seconds = self._prometheus.window_seconds
        elif seconds < previous <= 2.5 * seconds:  # do not alternate between two lengths
            seconds = previous
        # Collections overlap in time, but windows of different lengths must not.
        start = max(
            [since.timestamp() // seconds * seconds, *(end for length, end in ends.items() if length != seconds)]
        )

        tables = [WINDOWS.empty_table()]
        unmatched = set[str]()
        notes = set[str]()
        known = replace(known, functions=self._functions)
        grid = Grid.within(start, until.timestamp(), seconds)
        for part in collect_windows(self._source, grid, survey, self._options, known, sources):
            for batch in part.build_workload_batches():
                ingest.ingest(store, cluster, batch, collected=window.until)
            tables.append(part.windows)
            unmatched |= part.unmatched_families
            notes |= part.notes
        for note in sorted(notes):
            _log.info("limitation of the windows", cluster=cluster, note=note)
        # Only the pods reveal the selectors of runs that are not Jobs.
        selectors = [workloads.workload_row(*entry, window.until) for entry in self._objects.selectors.items()]
        if selectors:
            batch = Batch("workloads", rows_to_table(WORKLOADS, selectors), complete=False)
            ingest.ingest(store, cluster, batch, collected=window.until)
        rejected = tuple(
            Rejection(f"latency metric {name}", "its series have no labels that name a running pod")
            for name in sorted(unmatched)
        )
        rejected += _list_ignored_exporters(survey)
        rows = pa.concat_tables(tables)
        self._reopen_search(grid, len(rows))
        self._surveys[window.until] = survey
        return Batch(
            "windows",
            rows,
            rejected=rejected,
            watermark=window.until,
            failures=self._record_metrics(survey) or _check_recent_rows(rows, grid),
            gaps=self._find_gaps(rows, grid, window),
        )

    def _record_metrics(self, survey: Survey) -> tuple[SourceError, ...]:
        """Store the input of the inventory, and return a failure if an exporter has disappeared or awaits trust."""
        seen = list_seen_metrics(survey, self._options)
        merged = self._store.write(lambda con: collected_windows.add_seen_metrics(con, self._cluster, seen))
        inventory = take_inventory(seen, survey.since, survey.until, has_api=True) or Inventory()
        problem = inventory.describe_missing_trust(TRUST_SETTING) or merged.describe_disappearance(survey.since)
        return (PermanentError("prometheus", "empty", problem),) if problem else ()

    def _survey(self, period: Period) -> Survey:
        """Survey the server. If it holds several clusters, all further queries select this one."""
        nodes = self._store.read(lambda con: collected_windows.read_node_hosts(con, self._cluster))
        hosts = index_hosts(nodes, self._objects)

        def survey(options: QueryOptions) -> Survey:
            self._options = options
            return survey_server(self._source, period.since.timestamp(), period.until.timestamp(), options, hosts)

        return read_own_cluster(survey, self._options)

    def _reopen_search(self, grid: Grid, n_windows: int) -> None:
        """Let the next search begin with a period that now has more windows than when it was searched."""
        cluster = self._cluster
        period = Period(to_datetime(grid.start), to_datetime(grid.end))
        searched = self._store.read(lambda con: incident_queries.read_searched_until(con, cluster))
        # Each search repeats the overlap anyway.
        if searched is None or period.since >= searched - self._settings.schedule.overlap - _LONGEST_WINDOW:
            return
        if n_windows > self._store.read(lambda con: window_queries.count_windows(con, cluster, period)):
            self._store.write(lambda con: incident_queries.write_searched_until(con, cluster, period.since))

    def update_incidents(self, clock: _Clock) -> None:
        """Search the time since the last search. Publish the new harm and fixes without waiting for a fit."""
        if not self._surveys:
            return
        store = self._store
        cluster = self._cluster
        schedule = self._settings.schedule
        now = max(self._surveys)
        until = now - SCRAPE_DELAY
        since = until - schedule.backfill
        if searched := store.read(lambda con: incident_queries.read_searched_until(con, cluster)):
            if until < searched <= datetime.now(UTC):
                return  # Only an earlier gap was collected.
            since = max(since - schedule.retry_gaps_for, min(searched, until) - schedule.overlap)
        known = store.read(lambda con: read_known_cluster(con, cluster, since, self._objects))
        known = replace(known, functions=self._functions)
        survey = replace(self._surveys[now], since=since.timestamp())
        search = IncidentSearch(store, cluster, self._source, survey, self._options, known)
        for note in sorted(search.run(since.timestamp(), until.timestamp())):
            _log.info("limitation of the incidents", cluster=cluster, note=note)
        store.write(lambda con: incident_queries.write_searched_until(con, cluster, until))
        if changed := find_news(store, cluster, Period(since, until)):
            assess_and_publish(self._settings, store, cluster, clock, changed)
        else:
            publish_snapshot(store, self._settings.store.snapshot, clock())
        if store.read(lambda con: needs_early_fit(con, cluster)):
            self._settings.store.fit_request.touch()

    def _find_missing_usage(self, samples: pa.Table, period: Period) -> missing_usage.MissingUsage | None:
        """Compare the CPU samples with the pods that the store knows to have been running."""
        running, lost_until = self._store.read(
            lambda con: (
                queries.read_running_pods(con, self._cluster, period.since, period.until),
                gaps.read_lost_until(con, (self._cluster, "windows", "")),
            )
        )
        pods = [missing_usage.RunningPod(*row) for row in running]
        return missing_usage.find_pods_without_usage(
            samples, pods, period, _LONGEST_WINDOW, reported_until=lost_until
        )

    def _find_gaps(self, rows: pa.Table, grid: Grid, window: Period) -> tuple[Gap, ...]:
        """Find the whole five-minute periods in which all pods, or some running pods, have no CPU usage."""
        step = _LONGEST_WINDOW
        seconds = int(_LONGEST_WINDOW.total_seconds())
        periods = Grid.within(grid.start, grid.end, seconds)
        if not periods:
            return ()
        ends = Period(to_datetime(periods.start + 1), to_datetime(periods.end + 1))
        samples = missing_usage.list_cpu_samples(rows, ends, step)
        found = [("empty", _EMPTY, missing_usage.find_empty_steps(samples, ends, step))]
        if expects_usage_of_all_pods(self._prometheus.match, self._prometheus.queries):
            missing = self._find_missing_usage(samples, ends)
            found += [("missing_usage", missing.describe(), list(missing.steps))] if missing else []
        # A gap names the time at which its period is collected. The first one includes the incomplete period before.
        return tuple(
            Gap(
                window.since if end - seconds == periods.start else to_datetime(end - seconds) + SCRAPE_DELAY,
                to_datetime(end) + SCRAPE_DELAY,
                reason,
                message,
            )
            for reason, message, steps in found
            for end in steps
        )
