"""Render the server's metrics in the Prometheus text format."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from zlib import compress, decompress

from prometheus_client import generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from colocation_advisor.server.api.sources import mark_empty
from colocation_advisor.server.metrics import (
    cluster,
    decision_outcomes,
    findings,
    model,
    pipeline_health,
    trials,
)
from colocation_advisor.server.metrics.alerts import AlertSeries
from colocation_advisor.server.metrics.freshness import FreshnessSeries
from featurestore.records.trials import TrialStatus
from featurestore.snapshot import Snapshot
from jobs.config import Settings
from jobs.runtime.request_counters import ServerCounters
from jobs.runtime.status_files import WatchStatus, latest_health, read_latest_regions, read_shared_status
from pipeline.errors import ColocationError

#: Litestar appends the charset.
CONTENT_TYPE: Final = "text/plain; version=0.0.4"

#: The HELP and TYPE lines of a family.
_HEADER_LINES: Final = 2
#: Pause after each family or chunk during a snapshot reload, which lets the webhook's thread run.
_THROTTLE_DELAY_S: Final = 0.005


class MetricsExporter:
    """Renders ``/metrics``. Metrics that depend only on the snapshot are rendered once per snapshot.

    Args:
        counters: This worker's request counters.
        directory: The supervisor's shared directory, or None if there is no supervisor.
        limit: Maximum number of pairs, functions and drives to export.
        settings: The settings that say when data is stale, if they are not the defaults.
        get_load_status: Returns the statistics of snapshot loads.
        get_watches: Returns the status of this worker's watches.
        get_trials: Returns the stored trials with their latest results.
        get_refusals: Returns the namespaces in which a policy refuses the learned terms.
        sleep: Used to throttle rendering during a reload.
    """

    def __init__(
        self,
        counters: ServerCounters,
        directory: Path | None,
        limit: int,
        *,
        settings: Settings | None = None,
        get_load_status: Callable[[], pipeline_health.SnapshotLoadStatus] = pipeline_health.SnapshotLoadStatus,
        get_watches: Callable[[], Sequence[WatchStatus]] = tuple,
        get_trials: Callable[[], Sequence[TrialStatus]] = tuple,
        get_refusals: Callable[[], Iterable[str]] = tuple,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._counters = counters
        self._directory = directory
        self._limit = limit
        self._settings = settings or Settings()
        self._get_load_status = get_load_status
        self._get_watches = get_watches
        self._get_trials = get_trials
        self._get_refusals = get_refusals
        self._sleep = sleep
        self._snapshot: Snapshot | None = None
        # Compressed, because the text for a large cluster takes megabytes.
        self._snapshot_text = compress(b"")
        self._alerts: AlertSeries | None = None
        self._freshness: FreshnessSeries | None = None

    def update_snapshot(self, snapshot: Snapshot) -> None:
        """Render and cache a new snapshot's metrics. Scrapes return the previous ones until this is finished."""
        families = snapshot_families(snapshot, self._limit)
        if self._snapshot is not None:
            families = self._throttle(families)
        self._snapshot_text = compress(render_families(families), 1)
        self._alerts = AlertSeries(snapshot, self._limit)
        self._freshness = FreshnessSeries(snapshot, self._settings)
        self._snapshot = snapshot

    def render(self) -> bytes:
        """Return all metrics."""
        return render_families(self._live_families(time.time())) + decompress(self._snapshot_text)

    def _throttle(self, families: Iterable[Metric]) -> Iterator[Metric]:
        for family in families:
            yield family
            self._sleep(_THROTTLE_DELAY_S)

    def _live_families(self, now: float) -> Iterator[Metric]:
        status = read_shared_status(self._directory)
        yield from self._counters.collect()
        yield decision_outcomes.refusal_metric(self._get_refusals())
        if self._alerts is not None:
            yield from self._alerts.collect(datetime.fromtimestamp(now, UTC))
        if (snapshot := self._snapshot) is not None and self._freshness is not None:
            health = list(map(mark_empty, latest_health(snapshot, status)))
            # A new cluster has no model, and an imported one has no source.
            yield pipeline_health.cluster_metric({*snapshot.models, *(source.cluster for source in health)})
            yield from pipeline_health.source_metrics(health, now)
            yield from self._freshness.collect(health, datetime.fromtimestamp(now, UTC))
            yield from cluster.region_metrics(read_latest_regions(self._directory, snapshot["regions"]))
        yield from pipeline_health.snapshot_load_metrics(self._get_load_status(), now)
        yield from pipeline_health.watch_metrics([*self._get_watches(), *(status.watches if status else ())], now)
        # A damaged control store has its own alert, which needs the other metrics.
        with suppress(ColocationError):
            yield from trials.trial_metrics(self._get_trials())
        if status is not None:
            yield from pipeline_health.scheduler_metrics(status)
            yield from pipeline_health.gap_metrics(status.gaps)
            yield from pipeline_health.store_metrics(status)
            yield from decision_outcomes.outcome_metrics(status.outcomes)
            if status.writer is not None:
                yield from pipeline_health.replica_metrics(status.writer, now)


def snapshot_families(snapshot: Snapshot, limit: int) -> Iterator[Metric]:
    """Yield the Prometheus metric families that are computed from the snapshot alone.

    At most `limit` function pairs, functions and drives are exported.
    """
    yield from model.version_metrics(snapshot)
    yield from cluster.node_metrics(snapshot)
    yield from findings.finding_metrics(snapshot, limit)
    yield from model.pair_metrics(snapshot, limit)
    yield from model.function_metrics(snapshot, limit)
    yield from model.attribution_metrics(snapshot)
    yield from model.training_metrics(snapshot, limit)
    yield from model.workload_metrics(snapshot, limit)
    yield from cluster.disk_metrics(snapshot, limit)


def render_families(families: Iterable[Metric]) -> bytes:
    """Render metric families in the Prometheus text format, one at a time to limit memory use.

    Consecutive chunks of one family share their HELP and TYPE lines.
    """
    chunks = []
    previous_name = ""
    for family in families:
        text = generate_latest(_SingleFamily(family))
        chunks.append(text.split(b"\n", _HEADER_LINES)[-1] if family.name == previous_name else text)
        previous_name = family.name
    return b"".join(chunks)


class _SingleFamily(Collector):
    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> Iterable[Metric]:
        yield self._family
