"""The sources that ``colocate collect`` reads, each with the collector and the client that it needs."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from featurestore.store.engine.database import Store
from featurestore.store.tables import collected_windows, queries
from featurestore.store.writes import action_pods, traces
from jobs.config import (
    ClusterSettings,
    KubernetesSettings,
    OpenWhiskNamespace,
    OpenWhiskSettings,
    PrometheusSettings,
    Settings,
)
from jobs.config.client_factories import connect_kubernetes, connect_openwhisk, connect_prometheus
from pipeline.collectors import (
    activations,
    disks,
    invoker_logs,
    node_usage,
    nodes,
    placements,
    regions,
    workflows,
    workloads,
)
from pipeline.collectors.windows.provenance import NodeSeriesFilter, list_trusted_namespaces
from pipeline.errors import SourceError
from pipeline.function_names import FunctionIndex
from pipeline.importers.traces.batches import collect_directory, collect_spool
from pipeline.records import Batch, Period
from pipeline.source_interfaces import ListObjects

Collector = Callable[[Period, Path], Batch]


@dataclass(frozen=True, slots=True)
class CollectedSource:
    """One kind of data to collect from one cluster.

    Attributes:
        name: Name of the source, one of `SOURCES`.
        scope: Part of the source whose collection progress is tracked separately, such as an OpenWhisk namespace.
        slice: Maximum time range per transaction, or None if the source reports only the current state.
        open_collector: Returns a context manager that connects and yields the collector.
        skip_reason: Why the source is not queried, or "" if it is.
        resume_from: Takes the time up to which the source was read, and returns an earlier one if data was missed.
        list_incomplete: Takes the start of a collection's range, and returns earlier periods that have new data.
    """

    name: str
    scope: str
    slice: timedelta | None
    open_collector: Callable[[], AbstractContextManager[Collector]]
    skip_reason: str = ""
    resume_from: Callable[[datetime], datetime] = lambda progress: progress
    list_incomplete: Callable[[datetime], list[Period]] = lambda before: []


#: All sources of ``colocate collect``. They run concurrently, and some read what others stored earlier.
SOURCES = (
    "nodes",
    "workflows",
    "placements",
    "workloads",
    "disks",
    "regions",
    "usage",
    "activations",
    "invoker-logs",
    "traces",
    "windows",
)

#: Maximum time range per transaction.
_USAGE_SLICE = timedelta(hours=6)
_ACTIVATIONS_SLICE = timedelta(hours=1)
#: Limits what is read again while one failing namespace keeps all runs from succeeding.
_MAX_REREAD = timedelta(days=2)
#: OpenWhisk stores a record at its end, but lists it under its start. A longer activation is missed.
_LONGEST_ACTIVATION = timedelta(days=2)
#: The most periods, and their length, that one collection reads again. Rejected records never let the counts agree.
_MAX_INCOMPLETE = 8
_INCOMPLETE_SLICE = timedelta(minutes=6)
#: A log can only be read up to its end, so it is not divided into slices.
_LOG_SLICE = timedelta(days=3650)


def configured_sources(settings: Settings, cluster: ClusterSettings, store: Store) -> Iterator[CollectedSource]:
    """Yield a cluster's configured sources in the order of `SOURCES`, except ``windows``.

    No server is contacted until a source's `open_collector` is entered.
    """
    if cluster.kubernetes is not None:
        disabled = {"disks": not settings.disks.collect, "regions": not settings.streams.collect}
        for name, collect in _list_kubernetes_collectors(cluster.kubernetes, store, cluster).items():
            if not disabled.get(name):
                yield CollectedSource(name, "", None, partial(_kubernetes_source, cluster.kubernetes, collect))
    if cluster.prometheus is not None:
        drives = store.read(lambda con: queries.has_drives(con, cluster.name))
        for scope, usage in _USAGE_COLLECTORS.items():
            if scope == "drive" and not drives:  # drive usage is useless without drives
                yield CollectedSource(
                    "usage",
                    scope,
                    None,
                    _empty_drive_source,
                    "skipped: no drives have been collected for this cluster",
                )
                continue
            opened = partial(_usage_source, cluster.prometheus, settings.schedule.step, usage, store, cluster.name)
            yield CollectedSource("usage", scope, _USAGE_SLICE, opened)
    if cluster.openwhisk is not None:
        for namespace in cluster.openwhisk.namespaces:
            pages = partial(_activations_source, cluster.openwhisk, namespace)
            resume = partial(_resume_activations, settings, cluster.name, cluster.openwhisk, namespace, store)
            late = partial(_find_long_activations, settings, cluster.name, cluster.openwhisk, namespace, store)
            yield CollectedSource(
                "activations", namespace.name, _ACTIVATIONS_SLICE, pages, resume_from=resume, list_incomplete=late
            )
    if cluster.kubernetes is not None and cluster.invoker_namespace:
        logs = partial(_invoker_log_source, cluster.kubernetes, cluster.invoker_namespace, settings.schedule.overlap)
        yield CollectedSource("invoker-logs", "", _LOG_SLICE, logs)
    if cluster.receives_traces:
        spool = settings.store.get_trace_spool(cluster.name)
        yield CollectedSource("traces", "received", None, partial(_received_trace_source, spool))
    if cluster.traces is not None and cluster.traces.directory is not None:
        yield CollectedSource(
            "traces", "", None, partial(_trace_source, cluster.traces.directory, store, cluster.name)
        )


def read_functions(store: Store, cluster: ClusterSettings) -> FunctionIndex:
    """Return the index that identifies the cluster's action pods."""
    return store.read(lambda con: action_pods.read_function_index(con, cluster.name, cluster.function_namespaces))


def select_own_series(store: Store, cluster: str, settings: PrometheusSettings) -> PrometheusSettings:
    """Add the matcher with which the windows have selected this cluster among several, unless the user gave one."""
    selection = store.read(lambda con: collected_windows.read_seen_metrics(con, cluster)).selection
    if selection is None or settings.match:
        return settings
    return settings.model_copy(update={"match": selection.match})


def reconcile_action_pods(store: Store, cluster: ClusterSettings, collected: datetime) -> None:
    """Apply the data that was collected since a time to the cluster's action pods."""
    labels = (cluster.kubernetes or KubernetesSettings()).function_labels
    store.write(lambda con: action_pods.reconcile(con, cluster.name, collected, cluster.function_namespaces, labels))


_KubernetesCollector = Callable[[ListObjects, datetime], Batch]


def _list_kubernetes_collectors(
    settings: KubernetesSettings, store: Store, cluster: ClusterSettings
) -> dict[str, _KubernetesCollector]:
    """Return the collectors that list Kubernetes objects, by source name."""

    def collect_placements(list_objects: ListObjects, at: datetime) -> Batch:
        functions = read_functions(store, cluster)
        return placements.collect(list_objects, at, function_labels=settings.function_labels, functions=functions)

    return {
        "nodes": partial(nodes.collect, bandwidth_label=settings.bandwidth_label, disk_label=settings.disk_label),
        "workflows": workflows.collect,
        "placements": collect_placements,
        "workloads": workloads.collect,
        "disks": disks.collect,
        "regions": regions.collect,
    }


@contextmanager
def _kubernetes_source(settings: KubernetesSettings, collect: _KubernetesCollector) -> Iterator[Collector]:
    client = connect_kubernetes(settings)
    yield lambda window, spool: collect(client.list, window.until)


@contextmanager
def _invoker_log_source(settings: KubernetesSettings, namespace: str, overlap: timedelta) -> Iterator[Collector]:
    client = connect_kubernetes(settings)
    yield lambda window, spool: invoker_logs.collect(
        client.list, client.get, window, namespace=namespace, overlap=overlap
    )


@contextmanager
def _trace_source(directory: Path, store: Store, cluster: str) -> Iterator[Collector]:
    positions = store.read(lambda con: traces.read_positions(con, cluster))
    # Files are dated by the real clock, whatever `schedule.as_of` says.
    with closing(collect_directory(directory, positions, datetime.now(UTC))) as batches:
        yield lambda window, spool: next(batches)


@contextmanager
def _received_trace_source(directory: Path) -> Iterator[Collector]:
    with closing(collect_spool(directory, datetime.now(UTC))) as batches:
        yield lambda window, spool: next(batches)


#: Usage collectors by scope.
_USAGE_COLLECTORS: Mapping[str, Callable[..., Batch]] = {
    "node": node_usage.collect_node_usage,
    "drive": node_usage.collect_drive_usage,
}


@contextmanager
def _usage_source(
    settings: PrometheusSettings, step: timedelta, collect: Callable[..., Batch], store: Store, cluster: str
) -> Iterator[Collector]:
    settings = select_own_series(store, cluster, settings)
    trusted = list_trusted_namespaces(settings.url, settings.monitoring_namespaces)
    client = connect_prometheus(settings)
    try:

        def collector(window: Period, spool: Path) -> Batch:
            # Each sample belongs to the node that had its name or address at the time.
            history = store.read(lambda con: queries.read_address_history(con, cluster, window.since))
            hosts = {host for entry in history for host in (entry.node, entry.address)}
            genuine = NodeSeriesFilter(client, settings.match, hosts, trusted)
            batch = collect(
                node_usage.resolve_addresses(genuine, history, settings.node_label),
                window,
                step=step,
                queries=settings.queries,
                match=settings.match,
                addresses={entry.node: entry.node for entry in history},
                node_labels=settings.node_label,
            )
            if not store.read(lambda con: queries.has_node_usage(con, cluster)):
                batch = node_usage.accept_absence(batch)
            return replace(
                batch, rejected=(*batch.rejected, *client.pop_rejections(), *sorted(genuine.rejected, key=str))
            )

        yield collector
    finally:
        client.close()


@contextmanager
def _empty_drive_source() -> Iterator[Collector]:
    """Yield a drive usage collector for clusters without drives. It marks the period as collected, with no rows."""
    yield lambda window, spool: Batch("usage", watermark=window.until, scope="drive")


@contextmanager
def _activations_source(settings: OpenWhiskSettings, namespace: OpenWhiskNamespace) -> Iterator[Collector]:
    with connect_openwhisk(settings, namespace) as client:
        yield lambda window, spool: activations.collect(client, window, spool, scope=namespace.name)


def _resume_activations(
    settings: Settings,
    cluster: str,
    api: OpenWhiskSettings,
    namespace: OpenWhiskNamespace,
    store: Store,
    progress: datetime,
) -> datetime:
    """Go back to where the previous collection began, unless OpenWhisk counts as many records there as are stored.

    CouchDB answers from its index as of the previous query, so that collection may have missed any of its records.
    """
    overlap = settings.schedule.overlap
    first, complete = store.read(lambda con: queries.read_run_starts(con, cluster, "activations"))
    since = complete - overlap if complete else (first or progress) - settings.schedule.backfill
    since = max(since, progress - _MAX_REREAD)
    previous = Period(since, max(since, progress - overlap))
    stored = store.read(lambda con: queries.count_invocations(con, cluster, namespace.name, previous))
    with suppress(SourceError), connect_openwhisk(api, namespace, attempts=1) as client:
        if previous.since == previous.until or client.count(previous.since, previous.until) == stored:
            return progress
    return since + overlap


def _find_long_activations(
    settings: Settings,
    cluster: str,
    api: OpenWhiskSettings,
    namespace: OpenWhiskNamespace,
    store: Store,
    before: datetime,
) -> list[Period]:
    """Bisect the last days for the periods in which OpenWhisk counts more records than are stored, newest first."""
    first, _ = store.read(lambda con: queries.read_run_starts(con, cluster, "activations"))
    since = max(before - _LONGEST_ACTIVATION, (first or before) - settings.schedule.backfill)
    pending = [Period(since, before)] if first and since < before else []
    incomplete: list[Period] = []
    with suppress(SourceError), connect_openwhisk(api, namespace, attempts=1) as client:
        while pending and len(incomplete) < _MAX_INCOMPLETE:
            period = pending.pop()
            count = partial(queries.count_invocations, cluster=cluster, namespace=namespace.name, period=period)
            if client.count(period.since, period.until) <= store.read(count):
                continue
            length = period.until - period.since
            if length <= _INCOMPLETE_SLICE:
                incomplete.append(period)
            else:
                middle = period.since + length / 2
                pending += [Period(period.since, middle), Period(middle, period.until)]
    return incomplete
