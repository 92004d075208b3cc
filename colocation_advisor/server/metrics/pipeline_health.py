"""Metrics about the health of the pipeline: sources, scheduled jobs, snapshot loads, watches and replication.

`now` is always in epoch seconds.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily
from prometheus_client.metrics_core import Metric

from featurestore.store.writes.gaps import GapSummary
from jobs.runtime.status_files import SourceHealth, SupervisorStatus, WatchStatus, WriterStatus

_SOURCE_LABELS = ("cluster", "source")
#: Reasons for which the newest model may not be the active one.
_HELD_BACK_REASONS = ("pinned", "empty")


def cluster_metric(clusters: Iterable[str]) -> Metric:
    """List the clusters in one metric, because Google Cloud's Prometheus cannot select several by a pattern."""
    family = InfoMetricFamily("colocation_cluster", "A cluster that has a source or a model", labels=["cluster"])
    for name in sorted(clusters):
        family.add_metric([name], {})
    return family


def source_metrics(health: Sequence[SourceHealth], now: float) -> Iterator[Metric]:
    """Yield metrics about the collection from each data source: last success, lag, rows and errors."""
    success = GaugeMetricFamily(
        "colocation_source_last_success_timestamp_seconds",
        "Time of the last successful collection",
        labels=_SOURCE_LABELS,
    )
    rows = CounterMetricFamily("colocation_source_rows", "Rows collected from the source", labels=_SOURCE_LABELS)
    errors = CounterMetricFamily(
        "colocation_source_errors", "Collections that failed or were partial", labels=_SOURCE_LABELS
    )
    rejected = GaugeMetricFamily(
        "colocation_source_refused", "Objects rejected in the last collection", labels=_SOURCE_LABELS
    )
    lag = GaugeMetricFamily("colocation_source_lag_seconds", "Age of the source's watermark", labels=_SOURCE_LABELS)
    failing = GaugeMetricFamily(
        "colocation_source_failing",
        "1 if the last collection failed or was partial",
        labels=(*_SOURCE_LABELS, "reason"),
    )
    held_back = GaugeMetricFamily(
        "colocation_model_held_back",
        "1 if the newest model is not active, because another is pinned or it has no pairs",
        labels=("cluster", "reason"),
    )
    for entry in health:
        if entry.source == "learn":
            for reason in _HELD_BACK_REASONS:
                held_back.add_metric((entry.cluster, reason), float(entry.reason == reason))
        labels = (entry.cluster, entry.source)
        if entry.last_success is not None:
            success.add_metric(labels, entry.last_success)
        if entry.watermark is not None:
            lag.add_metric(labels, max(0.0, now - entry.watermark))
        if entry.source != "learn":  # Training rereads rows, so its total would be misleading.
            rows.add_metric(labels, entry.rows_total)
        errors.add_metric(labels, entry.errors_total)
        rejected.add_metric(labels, entry.refused)
        if entry.outcome not in ("", "ok"):
            failing.add_metric((*labels, entry.reason or entry.outcome), 1)
    yield from (success, rows, errors, rejected, lag, failing, held_back)


def gap_metrics(gaps: Iterable[GapSummary]) -> Iterator[Metric]:
    """Yield the total length of the time ranges that each source did not deliver completely."""
    label_names = (*_SOURCE_LABELS, "scope", "reason", "state")
    seconds = GaugeMetricFamily(
        "colocation_source_gap_seconds",
        "Total length of missing data that is still retried (state open) or was given up (state lost)",
        labels=label_names,
    )
    for gap in gaps:
        labels = (gap.cluster, gap.source, gap.scope, gap.reason, "lost" if gap.lost else "open")
        seconds.add_metric(labels, gap.seconds)
    yield seconds


def store_metrics(status: SupervisorStatus) -> Iterator[Metric]:
    """Yield the store's free space, the damaged files that were recovered from, and those that need a restore."""
    kept = GaugeMetricFamily(
        "colocation_store_damaged_files", "Damaged files that were moved aside and not deleted yet", labels=("kind",)
    )
    unusable = GaugeMetricFamily(
        "colocation_store_unusable", "1 if the file is damaged and must be restored from a backup", labels=("kind",)
    )
    for kind, count in sorted(status.damaged_files.items()):
        kept.add_metric((kind,), count)
    for kind in ("control", "database"):
        unusable.add_metric((kind,), float(kind in status.unusable_files))
    yield from (kept, unusable)
    yield GaugeMetricFamily(
        "colocation_store_disk_free_ratio", "Share of the store's disk that is free", status.disk_free_ratio
    )
    capacity = status.run_capacity
    yield GaugeMetricFamily(
        "colocation_store_run_capacity_seconds",
        "Period whose runs fit into store.max_size at their present rate",
        capacity.seconds if capacity else None,
    )
    yield GaugeMetricFamily(
        "colocation_store_retention_seconds",
        "The setting store.retention, while the capacity is known",
        capacity.retention_s if capacity else None,
    )


#: Prometheus reserves the label "job" for scrape targets.
_JOB_LABELS = ("task",)


def scheduler_metrics(status: SupervisorStatus) -> Iterator[Metric]:
    """Yield metrics about scheduled job runs, worker restarts and the writing of decisions to the store."""
    runs = CounterMetricFamily("colocation_job_runs", "Job runs by outcome", labels=("task", "outcome"))
    missed = CounterMetricFamily(
        "colocation_job_missed", "Job runs skipped because their start time was missed", labels=_JOB_LABELS
    )
    overrun = CounterMetricFamily(
        "colocation_job_overrun", "Job runs skipped because the previous run had not finished", labels=_JOB_LABELS
    )
    running = GaugeMetricFamily("colocation_job_running", "1 if the job is running", labels=_JOB_LABELS)
    success = GaugeMetricFamily(
        "colocation_job_last_success_timestamp_seconds", "Time of the job's last successful run", labels=_JOB_LABELS
    )
    seconds = GaugeMetricFamily(
        "colocation_job_last_duration_seconds", "Duration of the job's last run", labels=_JOB_LABELS
    )
    for name, job in sorted(status.jobs.items()):
        for outcome, count in sorted(job.runs.items()):
            runs.add_metric((name, outcome), count)
        missed.add_metric((name,), job.missed)
        overrun.add_metric((name,), job.overrun)
        running.add_metric((name,), float(job.running))
        if job.last_success:
            success.add_metric((name,), job.last_success)
        if job.runs:
            seconds.add_metric((name,), job.last_seconds)
    restarts = CounterMetricFamily("colocation_serving_restarts", "Worker processes that exited and were restarted")
    restarts.add_metric((), status.restarts)
    flushed = CounterMetricFamily("colocation_decisions_flushed", "Decisions written to the store")
    flushed.add_metric((), status.decisions_flushed)
    failed = CounterMetricFamily(
        "colocation_decisions_flush_errors", "Failed attempts to write decisions to the store"
    )
    failed.add_metric((), status.flush_errors)
    yield from (runs, missed, overrun, running, success, seconds, restarts, flushed, failed)


@dataclass(frozen=True, slots=True)
class SnapshotLoadStatus:
    """How often a server process loaded the snapshot, or failed to.

    Attributes:
        created: Creation time of the snapshot in use, or None if no snapshot could be read.
        unreadable: Whether the current snapshot file failed to load.
    """

    created: datetime | None = None
    loads: int = 0
    failures: int = 0
    unreadable: bool = False


def snapshot_load_metrics(status: SnapshotLoadStatus, now: float) -> Iterator[Metric]:
    """Yield the snapshot's age and load statistics. `now` is in epoch seconds."""
    age = GaugeMetricFamily(
        "colocation_snapshot_age_seconds", "Age of the snapshot in use; absent if no snapshot could be read"
    )
    if status.created is not None:
        age.add_metric((), max(0.0, now - status.created.timestamp()))
    loaded = CounterMetricFamily("colocation_snapshot_loads", "Snapshots loaded by the scraped worker")
    loaded.add_metric((), status.loads)
    failed = CounterMetricFamily(
        "colocation_snapshot_load_failures", "Snapshots that the scraped worker failed to load"
    )
    failed.add_metric((), status.failures)
    unreadable = GaugeMetricFamily("colocation_snapshot_failing", "1 if the current snapshot file failed to load")
    unreadable.add_metric((), status.unreadable)
    yield from (age, loaded, failed, unreadable)


def watch_metrics(watches: Iterable[WatchStatus], now: float) -> Iterator[Metric]:
    """Yield each Kubernetes watch's staleness, list request count, and number of changes not yet stored."""
    label_names = ("cluster", "resource", "use")
    age = GaugeMetricFamily(
        "colocation_watch_staleness_seconds",
        "Time since the watch was last known to be current",
        labels=label_names,
    )
    lists = CounterMetricFamily(
        "colocation_watch_lists", "List requests made by the watch, including the initial one", labels=label_names
    )
    waiting = GaugeMetricFamily(
        "colocation_watch_waiting", "Changed objects that have not been written to the store yet", labels=label_names
    )
    for watch in watches:
        labels = (watch.cluster, watch.resource, watch.use)
        if watch.alive is not None:
            age.add_metric(labels, max(0.0, now - watch.alive))
        lists.add_metric(labels, watch.lists)
        if watch.use == "history":
            waiting.add_metric(labels, watch.waiting)
    yield from (age, lists, waiting)


def replica_metrics(writer: WriterStatus, now: float) -> Iterator[Metric]:
    """Yield metrics about a replica's synchronisation with the writer."""
    age = GaugeMetricFamily(
        "colocation_replica_staleness_seconds",
        "Time since the writer last confirmed that this replica's data is current",
    )
    if writer.confirmed is not None:
        age.add_metric((), max(0.0, now - writer.confirmed))
    exchanges = CounterMetricFamily(
        "colocation_replica_exchanges",
        "Requests to the writer by kind (snapshot, control, decisions) and outcome",
        labels=("what", "outcome"),
    )
    for kind, outcomes in sorted(writer.exchanges.items()):
        for outcome, count in sorted(outcomes.items()):
            exchanges.add_metric((kind, outcome), count)
    forwarded = CounterMetricFamily("colocation_replica_decisions_handed_back", "Decisions forwarded to the writer")
    forwarded.add_metric((), writer.handed_back)
    lost = CounterMetricFamily(
        "colocation_replica_decisions_lost",
        "Decisions discarded because the backlog was full or the writer rejected them",
    )
    lost.add_metric((), writer.lost)
    waiting = GaugeMetricFamily(
        "colocation_replica_waiting_bytes", "Size of the decisions not yet forwarded to the writer"
    )
    waiting.add_metric((), writer.waiting)
    yield from (age, exchanges, forwarded, lost, waiting)
