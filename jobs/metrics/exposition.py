"""GET /metrics: the families of `jobs.service.families`, gathered when they are asked for."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final
from zlib import compress, decompress

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from featurestore.snapshot import Snapshot
from jobs.metrics import cluster, counters, model, pipeline, webhook
from jobs.regions import poller
from jobs.runtime import status
from jobs.runtime.status import health_from_table, merge_health

#: Lines of a family before its samples.
_HEAD: Final = 2
#: Seconds of rest after each part, of some hundred samples, which takes a millisecond or two.
_REST: Final = 0.005
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class _Family(Collector):
    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> Iterable[Metric]:
        yield self._family


def render_families(families: Iterable[Metric]) -> bytes:
    """Write *families* in Prometheus' text format, one after another: all of a large cluster's take much memory.

    Several of one name behind each other are parts of one family.
    """
    return b"".join(_pages(families))


def _pages(families: Iterable[Metric]) -> Iterator[bytes]:
    last = ""
    for family in families:
        page = _rendered(family)
        yield page.split(b"\n", _HEAD)[_HEAD] if family.name == last else page
        last = family.name


def _rendered(family: Metric) -> bytes:
    registry = CollectorRegistry()
    registry.register(_Family(family))
    return generate_latest(registry)


def snapshot_families(snapshot: Snapshot, most: int) -> Iterator[Metric]:
    """Yield what depends on *snapshot* alone; at most *most* pairs, functions and drives are shown."""
    yield from model.version_metrics(snapshot)
    yield from cluster.node_metrics(snapshot)
    yield from model.pair_metrics(snapshot, most)
    yield from model.function_metrics(snapshot, most)
    yield from model.attribution_metrics(snapshot)
    yield from model.training_metrics(snapshot, most)
    yield from cluster.disk_metrics(snapshot, most)


def model_families(snapshot: Snapshot, most: int) -> Iterator[Metric]:
    """Yield what depends on the models of *snapshot* alone."""
    yield model.model_info(snapshot)
    yield cluster.running_activations(snapshot)
    yield from model.pair_metrics(snapshot, most)
    yield from model.function_metrics(snapshot, most)
    yield from model.attribution_metrics(snapshot)
    yield from model.training_metrics(snapshot, most)


def _health(snapshot: Snapshot, told: status.Status | None) -> list[status.SourceHealth]:
    return merge_health(health_from_table(snapshot["health"]), told.health if told else ())


class MetricsExporter:
    """Makes the page; *seen* is told of each new snapshot and renders what depends on it alone, once.

    *directory* is where the supervisor and every serving process leave their files, None for a process on its own.
    """

    def __init__(
        self,
        tally: counters.ServerCounters,
        directory: Path | None,
        slot: int,
        pairs: int,
        pause: Callable[[float], None] = time.sleep,
    ) -> None:
        self._tally = tally
        self._directory = directory
        self._own = f"serving-{slot}.json"
        self._pairs = pairs
        self._pause = pause
        self._learned = compress(b"")
        self._snapshot: Snapshot | None = None
        self.loads: Callable[[], pipeline.SnapshotLoadStatus] = pipeline.SnapshotLoadStatus
        self.watches: Callable[[], Sequence[status.WatchStatus]] = lambda: ()

    def update_snapshot(self, snapshot: Snapshot) -> None:
        """Render what depends on *snapshot* alone, and keep it packed: a large cluster's takes megabytes.

        Where the former one's stands, with rests: pods are answered meanwhile, and nobody waits for this.
        """
        families = snapshot_families(snapshot, self._pairs)
        rested = families if self._snapshot is None else self._resting(families)
        self._learned, self._snapshot = compress(render_families(rested), 1), snapshot

    def _resting(self, families: Iterable[Metric]) -> Iterator[Metric]:
        for family in families:
            yield family
            self._pause(_REST)

    def publish(self) -> None:
        """Leave this process's counts where the others find them."""
        if self._directory is not None:
            counters.write(self._tally, self._directory / self._own)

    def render(self) -> bytes:
        """Return the whole page."""
        return render_families(self._current(time.time())) + decompress(self._learned)

    def with_regions(self, snapshot: Snapshot) -> Snapshot:
        """Return *snapshot* with the regions as the supervisor saw them last."""
        found = poller.read_latest_regions(self._directory, snapshot["regions"])
        return replace(snapshot, tables={**snapshot.tables, "regions": found})

    def health(self, snapshot: Snapshot) -> list[status.SourceHealth]:
        """Return how the sources fare, as *snapshot* or the supervisor saw them last."""
        return _health(snapshot, self._told())

    def _told(self) -> status.Status | None:
        return status.read_status(self._directory / status.STATUS_FILE if self._directory else None)

    def _current(self, now: float) -> Iterator[Metric]:
        told = self._told()
        tally = counters.total(self._tallies())
        yield from webhook.admission_metrics(tally)
        yield from webhook.refusal_metrics(tally.refusals)
        if (snapshot := self._snapshot) is not None:
            yield from pipeline.source_metrics(_health(snapshot, told), now)
            yield from cluster.region_metrics(poller.read_latest_regions(self._directory, snapshot["regions"]))
        yield from pipeline.snapshot_load_metrics(self.loads(), now)
        yield from pipeline.watch_metrics([*self.watches(), *(told.watches if told else ())], now)
        if told is not None:
            yield from pipeline.scheduler_metrics(told)
            yield from webhook.outcome_metrics(told.outcomes)
            if told.writer is not None:
                yield from pipeline.replica_metrics(told.writer, now)

    def _tallies(self) -> Iterator[counters.ServerCounters]:
        yield self._tally
        if self._directory is not None:
            for path in sorted(self._directory.glob("serving-*.json")):
                if path.name != self._own:
                    yield counters.read(path)
