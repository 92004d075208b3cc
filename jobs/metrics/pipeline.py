"""Health of the pipeline: when each source was last read, what it brought and refused, how far it lags.

The supervisor's jobs: runs by outcome, missed and overrun starts, and replaced serving processes.

How old what answers is: the snapshot, its loads, and the watches on the live cluster.

A replica and its writer: how old its news are, what was exchanged, and decisions that wait or are lost.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric

from jobs.runtime.status import SourceHealth, Status, WriterStatus
from jobs.runtime.status import WatchStatus as Watch

_SOURCE_LABELS = ("cluster", "source")
#: Why the newest model may not answer: see `jobs.promotion`.
_NOT_PROMOTED_REASONS = ("chosen", "worse")


def source_metrics(health: Sequence[SourceHealth], now: float) -> Iterator[Metric]:
    """Yield one sample a cluster and source; *now* in epoch seconds."""
    success = GaugeMetricFamily(
        "colocation_source_last_success_timestamp_seconds",
        "When the source last gave what was asked",
        labels=_SOURCE_LABELS,
    )
    attempt = GaugeMetricFamily(
        "colocation_source_last_attempt_timestamp_seconds", "When the source was last asked", labels=_SOURCE_LABELS
    )
    rows = CounterMetricFamily("colocation_source_rows", "Rows that the source brought", labels=_SOURCE_LABELS)
    errors = CounterMetricFamily(
        "colocation_source_errors", "Collections that failed or were partial", labels=_SOURCE_LABELS
    )
    refused = GaugeMetricFamily(
        "colocation_source_refused", "Objects of the last collection that could not be used", labels=_SOURCE_LABELS
    )
    lag = GaugeMetricFamily(
        "colocation_source_lag_seconds", "Age of what is known from the source", labels=_SOURCE_LABELS
    )
    failing = GaugeMetricFamily(
        "colocation_source_failing", "1 while the last collection was not whole", labels=(*_SOURCE_LABELS, "reason")
    )
    held_back = GaugeMetricFamily(
        "colocation_model_held_back",
        "1 while the newest model does not answer: another was chosen by hand, or it is worse on runs set aside",
        labels=("cluster", "reason"),
    )
    for one in health:
        if one.source == "learn":
            for reason in _NOT_PROMOTED_REASONS:
                held_back.add_metric((one.cluster, reason), float(one.reason == reason))
        by = (one.cluster, one.source)
        if one.last_success is not None:
            success.add_metric(by, one.last_success)
        if one.last_attempt is not None:
            attempt.add_metric(by, one.last_attempt)
        if one.watermark is not None:
            lag.add_metric(by, max(0.0, now - one.watermark))
        if one.source != "learn":  # it brings none: it looks at some again each time
            rows.add_metric(by, one.rows_total)
        errors.add_metric(by, one.errors_total)
        refused.add_metric(by, one.refused)
        if one.outcome not in ("", "ok"):
            failing.add_metric((*by, one.reason or one.outcome), 1)
    yield from (success, attempt, rows, errors, refused, lag, failing, held_back)


#: Not "job": Prometheus gives that name to what it scrapes.
_JOB_LABELS = ("task",)


def scheduler_metrics(status: Status) -> Iterator[Metric]:
    """Yield one sample a job."""
    runs = CounterMetricFamily("colocation_job_runs", "Runs of a job by outcome", labels=("task", "outcome"))
    missed = CounterMetricFamily(
        "colocation_job_missed", "Starts that came too late to be made up for", labels=_JOB_LABELS
    )
    overrun = CounterMetricFamily(
        "colocation_job_overrun", "Starts that fell into a run not yet ended", labels=_JOB_LABELS
    )
    running = GaugeMetricFamily("colocation_job_running", "1 while the job runs", labels=_JOB_LABELS)
    success = GaugeMetricFamily(
        "colocation_job_last_success_timestamp_seconds", "When the job last succeeded", labels=_JOB_LABELS
    )
    seconds = GaugeMetricFamily(
        "colocation_job_last_duration_seconds", "How long its last run took", labels=_JOB_LABELS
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
    restarts = CounterMetricFamily("colocation_serving_restarts", "Serving processes that ended and were replaced")
    restarts.add_metric((), status.restarts)
    flushed = CounterMetricFamily("colocation_decisions_flushed", "Decisions written to the history")
    flushed.add_metric((), status.decisions_flushed)
    failed = CounterMetricFamily("colocation_decisions_flush_errors", "Times that writing decisions failed")
    failed.add_metric((), status.flush_errors)
    yield from (runs, missed, overrun, running, success, seconds, restarts, flushed, failed)


@dataclass(frozen=True, slots=True)
class SnapshotLoadStatus:
    """When the snapshot that answers was made (None: the one there is cannot be read, and none was before), how often
    one was taken up and how often one could not be, and whether the one that is there now could not."""

    created: datetime | None = None
    loads: int = 0
    failures: int = 0
    unreadable: bool = False


def snapshot_load_metrics(told: SnapshotLoadStatus, now: float) -> Iterator[Metric]:
    """Yield the snapshot's time and age, where it can be read, and how its loads went; *now* in epoch seconds."""
    created = GaugeMetricFamily("colocation_snapshot_created_timestamp_seconds", "When the snapshot was made")
    age = GaugeMetricFamily(
        "colocation_snapshot_age_seconds", "Age of the snapshot that answers; none where none can be read"
    )
    if told.created is not None:
        created.add_metric((), told.created.timestamp())
        age.add_metric((), max(0.0, now - told.created.timestamp()))
    loaded = CounterMetricFamily("colocation_snapshot_loads", "Snapshots taken up by this process")
    loaded.add_metric((), told.loads)
    failed = CounterMetricFamily("colocation_snapshot_load_failures", "Snapshots that could not be taken up")
    failed.add_metric((), told.failures)
    unreadable = GaugeMetricFamily(
        "colocation_snapshot_failing", "1 where the snapshot that is there could not be taken up, else 0"
    )
    unreadable.add_metric((), told.unreadable)
    yield from (created, age, loaded, failed, unreadable)


def watch_metrics(watches: Iterable[Watch], now: float) -> Iterator[Metric]:
    """Yield the seconds from when each watch was last known to be current to *now*; none before its first list."""
    by = ("cluster", "resource", "use")
    age = GaugeMetricFamily(
        "colocation_watch_staleness_seconds",
        "Time since the watch was last known current, for answers, disks or the history",
        labels=by,
    )
    again = CounterMetricFamily("colocation_watch_lists", "Lists made, the first included", labels=by)
    waiting = GaugeMetricFamily(
        "colocation_watch_waiting", "Objects whose changes are not in the history yet", labels=by
    )
    for watch in watches:
        labels = (watch.cluster, watch.resource, watch.use)
        if watch.alive is not None:
            age.add_metric(labels, max(0.0, now - watch.alive))
        again.add_metric(labels, watch.lists)
        if watch.use == "history":
            waiting.add_metric(labels, watch.waiting)
    yield from (age, again, waiting)


def replica_metrics(writer: WriterStatus, now: float) -> Iterator[Metric]:
    """Yield how a replica fares at *now* (epoch seconds); no age before the writer first answered."""
    age = GaugeMetricFamily(
        "colocation_replica_staleness_seconds", "Time since the writer last confirmed what this replica answers from"
    )
    if writer.confirmed is not None:
        age.add_metric((), max(0.0, now - writer.confirmed))
    exchanges = CounterMetricFamily(
        "colocation_replica_exchanges",
        "What a replica asked its writer for (snapshot, control) or gave it (decisions), by outcome",
        labels=("what", "outcome"),
    )
    for what, outcomes in sorted(writer.exchanges.items()):
        for outcome, count in sorted(outcomes.items()):
            exchanges.add_metric((what, outcome), count)
    handed = CounterMetricFamily(
        "colocation_replica_decisions_handed_back", "Decisions that the writer took from this replica"
    )
    handed.add_metric((), writer.handed_back)
    lost = CounterMetricFamily(
        "colocation_replica_decisions_lost", "Decisions given up: too many waited, or the writer could not read them"
    )
    lost.add_metric((), writer.lost)
    waiting = GaugeMetricFamily("colocation_replica_waiting_bytes", "Decisions that wait for the writer")
    waiting.add_metric((), writer.waiting)
    yield from (age, exchanges, handed, lost, waiting)
