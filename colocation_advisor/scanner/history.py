"""Reads the history that ``colocate scan`` analyses. Nothing is written to the cluster."""

import hashlib
import math
from bisect import bisect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from typing import Final

from colocation_advisor.scanner.cache import CACHE_VERSION, Cache, Progress
from colocation_advisor.scanner.cache_directory import CLUSTER, default_cache_directory, lock_cache
from colocation_advisor.scanner.connection import ClusterView, connect_prometheus, read_cluster
from colocation_advisor.scanner.kept_scan import discard_scan
from colocation_advisor.scanner.notes import list_notes
from colocation_advisor.scanner.options import ScanSettings, parse_headers, validate_options
from featurestore.records.incidents import Incident
from featurestore.store.engine.database import Store
from featurestore.store.tables import collected_windows
from jobs.assessment import ReadHeldPeak, ReadThrottling
from jobs.history.window_collection import SCRAPE_DELAY
from pipeline.collectors import memory_peaks
from pipeline.collectors.throttling import read_throttling
from pipeline.collectors.windows.counters import to_datetime
from pipeline.collectors.windows.survey import QueryOptions, Survey, read_own_cluster, survey_server
from pipeline.errors import BadInput, SourceError
from pipeline.formats import format_duration, join_names
from pipeline.monitoring.inventory import TRUST_OPTION, Inventory, take_inventory
from pipeline.objects.cluster_state import ClusterState
from pipeline.records import Period
from pipeline.source_interfaces import MetricsSource

#: The speed of a scan of unchanging pods with only latency and usage. More series make it slower.
_POD_DAYS_PER_MINUTE: Final = 2_500
#: A scan drops what lies outside its period, so periods below, between and from these lengths have separate caches.
_CACHE_LENGTHS_DAYS: Final = (1, 7)


@dataclass(frozen=True, slots=True)
class ScanHistory:
    """The history of one cluster.

    Attributes:
        store: Holds exactly the windows of the period, with their workloads and calls.
        source: The URL of Prometheus or the name of its Service, without credentials.
        since: Start of the first window. It is later than requested if Prometheus has less history.
        until: End of the last window.
        window_s: Length of the windows in seconds.
        windows: Number of windows of all pods. If it is 0, the first note says why.
        notes: Sentences that say what is missing.
        read_state: Reads the cluster's current objects, or raises a `ColocationError` that says why it cannot.
        read_throttling: Asks Prometheus which containers of a pod were throttled.
        read_held_peak: Asks it for a pod's peak of memory without cache.
        read_allocatable: Returns the allocatable memory of each node.
        match: The label matchers that select the cluster's series.
        series_counts: The result of `count_series` for the requested period.
        latency_metrics: The latency metric of each workload that has one.
        candidates: For workloads without one, the busiest timers that they expose.
        day_start: The time of day at which the first scan's period began. A daily scan adds one whole day from there.
        incidents: The incidents, in time order.
        inventory: What the server's series cannot show.
        unmatched_families: The latency metrics whose series could not be assigned to pods.
        node_memory: The memory of each node in bytes, if the API lists it.
        is_preliminary: Whether the older days of the period have yet to be read.
    """

    store: Store
    source: str
    since: datetime
    until: datetime
    window_s: int
    windows: int
    notes: tuple[str, ...]
    read_state: Callable[[], ClusterState]
    read_throttling: ReadThrottling
    read_held_peak: ReadHeldPeak
    read_allocatable: Callable[[Period], Mapping[str, float]]
    match: str
    series_counts: dict[int, int]
    latency_metrics: Mapping[str, str] = field(default_factory=dict)
    candidates: Mapping[str, list[str]] = field(default_factory=dict)
    day_start: timedelta = timedelta(0)
    incidents: Sequence[Incident] = ()
    inventory: Inventory | None = None
    unmatched_families: Sequence[str] = ()
    node_memory: dict[str, float | None] = field(default_factory=dict)
    is_preliminary: bool = False


@contextmanager
def open_history(
    options: ScanSettings,
    progress: Progress,
    announce: Callable[[str], None] = lambda message: None,
    *,
    preview: Callable[[ScanHistory], None] | None = None,
) -> Iterator[ScanHistory]:
    """Read a cluster's windows from Prometheus, except those that an earlier scan has cached.

    Other scans that use the same cache wait until the context ends. `announce` receives the size of a long scan,
    and `preview` its newest part, before the older days are read.

    For a fixed `options.until` in the past and an empty cache, the requests are the same in every run.

    Raises:
        BadInput: If an option is invalid, Prometheus cannot be found, its exporters await the user's trust, or the
            cache cannot be written.
        SourceError: If a query fails. What was read before remains in the cache.
    """
    now = datetime.now(UTC)
    queries = validate_options(options)
    end = min(options.until or now, now - SCRAPE_DELAY)
    since = min(options.until or now, now).timestamp() - round(options.days * 86_400)
    until = end.timestamp()
    headers = parse_headers(options)
    client, source, queries, notes = connect_prometheus(options, queries, end)
    if end == now - SCRAPE_DELAY and until - since < 3600:  # Such a scan asks what is happening now.
        notes.append(f"The last {SCRAPE_DELAY.seconds} s are left out, because their samples may not have arrived.")
    for text in options.ignore_warnings:
        notes.append(f'Responses with the warning "{text}" were accepted as complete.')
    server = (client.url, options.username, sorted(headers.items()), *options.ignore_warnings)
    # A question about an earlier range must not displace the recent windows.
    period_kind = "range" if options.workload and options.since else bisect(_CACHE_LENGTHS_DAYS, options.days)

    def read(queries: QueryOptions) -> ScanHistory:
        identity = (CACHE_VERSION, *server, queries, period_kind)
        key = hashlib.sha256(repr(identity).encode()).hexdigest()[:16]
        directory = locks.enter_context(lock_cache(options.cache_directory or default_cache_directory(), key))
        discard_scan(directory)
        survey_period = lru_cache(partial(survey_server, client, options=queries, hosts=view.hosts))
        cache = Cache(directory, client, survey_period, queries, now)
        try:
            grids = cache.plan(since, until)
        except SourceError as error:
            if error.reason == "bad_query" and (queries.match or queries.families):
                raise BadInput(f"--match or --latency-metric: {error}") from None
            raise
        for _, survey in grids:
            _check_trust(survey, has_api=view.nodes is not None)
        if not cache.confirm_guesses(view.objects):
            grids = cache.restart(since, until)
        first = since
        last = until
        if options.cached and grids:
            first = cache.state.since
            last = cache.state.until
            if first >= last:
                raise BadInput("--cached: nothing of this period has been read with these options; scan without it")
            grids = []
            notes.append(f"With --cached, only {format_duration(last - first)} of the period could be analysed.")
            announce(notes[-1])
        _announce_size([survey for _, survey in grids], announce)

        def preview_newest() -> None:
            if preview is not None:
                newest = _describe(client, cache, queries, source, cache.state.since, until, view, options.namespaces)
                preview(replace(newest, incidents=cache.preview_incidents(since, until, view), is_preliminary=True))

        cache.fill(grids, view, progress, preview_newest)
        incidents = cache.find_incidents(first, last, view)
        history = _describe(client, cache, queries, source, first, last, view, options.namespaces)
        all_notes = [*history.notes, *notes, *sorted(cache.state.search_notes - cache.state.notes)]
        if not view.objects.pods and any(victim.disruptions for each in incidents for victim in each.victims):
            all_notes.append("The pods' statuses could not be read, so it is less certain why pods ended.")
        return replace(history, incidents=incidents, notes=tuple(all_notes))

    with closing(client), ExitStack() as locks:
        view = read_cluster(options, now)
        yield read_own_cluster(read, queries)


def _check_trust(survey: Survey, *, has_api: bool) -> None:
    inventory = take_inventory(survey.seen, survey.since, survey.until, has_api=has_api)
    if inventory and inventory.lacks_essentials:
        raise BadInput(inventory.describe_missing_trust(TRUST_OPTION))


def _announce_size(surveys: Sequence[Survey], announce: Callable[[str], None]) -> None:
    pod_days = sum(survey.pod_seconds for survey in surveys) / 86_400
    if pod_days > _POD_DAYS_PER_MINUTE:
        announce(
            f"Reading {format_duration(sum(survey.until - survey.since for survey in surveys))} of up to"
            f" {max(survey.peak_pods for survey in surveys):,} pods. With the analysis, this can take"
            f" {math.ceil(pod_days / _POD_DAYS_PER_MINUTE)} minutes or more; --days shortens it."
        )


def _describe(
    client: MetricsSource,
    cache: Cache,
    queries: QueryOptions,
    source: str,
    since: float,
    until: float,
    view: ClusterView,
    namespaces: Sequence[str],
) -> ScanHistory:
    """Summarise the cached period."""
    summary = cache.summarise()
    # A kubeconfig that leads to another cluster must not supply the selectors.
    if view.objects.pods and summary.pods and summary.pods.keys().isdisjoint(map("/".join, view.objects.pods)):
        current_nodes = {pod.node for pod in view.objects.pods.values()}
        if summary.nodes.isdisjoint(current_nodes):
            view = ClusterView(problem="the kubeconfig leads to a cluster with other pods and nodes")
    first = summary.first or since
    last = summary.last or until
    notes = list(list_notes(summary, cache.state, view, (since, until), namespaces))
    absent = [family.name for family in queries.families if family.name not in cache.state.found_families]
    sources = cache.store.read(lambda con: collected_windows.read_latency_sources(con, CLUSTER))
    metrics = {workload: source.metric for workload, source in sources.items() if workload in summary.serving}
    if idle := sorted({source.metric for source in sources.values()} - set(metrics.values())):
        notes.append(f"No successful request other than a health check was counted by {join_names(idle, 3)}.")
    candidates = {
        workload: timers
        for pod, timers in sorted(cache.state.timers.items())
        if (workload := summary.pods.get(pod)) and workload not in metrics
    }

    def read_allocatable(period: Period) -> dict[str, float]:
        if view.nodes is not None:
            return memory_peaks.index_allocatable(view.nodes.rows)
        return memory_peaks.read_allocatable(client, queries.match, period)

    return ScanHistory(
        cache.store,
        source,
        to_datetime(first),
        to_datetime(last),
        cache.state.window_s,
        summary.windows,
        (*notes, *(f"Prometheus has no histogram or summary named {name} in this period." for name in absent)),
        view.read_state,
        partial(read_throttling, client, queries.match),
        partial(memory_peaks.read_held_peak, client, queries.match),
        read_allocatable,
        match=queries.match,
        series_counts=cache.state.series_counts,
        latency_metrics=metrics,
        candidates=candidates,
        day_start=timedelta(seconds=cache.state.day_start_s),
        inventory=take_inventory(cache.state.seen, since, until, has_api=view.nodes is not None),
        unmatched_families=sorted(cache.state.unmatched_families),
        node_memory=view.node_memory,
    )
