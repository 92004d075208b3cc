"""Learning from a cluster at Kubernetes' limits, with the settings as they come: does it keep up, in how much memory?

The history is the simulator's: 2,000 activations a second of 10,000 functions on 5,000 nodes. One quarter of an hour
is simulated, which takes over a minute, and repeated: of fresh loads more pairs would meet. Each run of learning is a
process of its own, with nothing beside it. Those at full hours read most, since an hour is closed an hour after it.
"""

import tempfile
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from benchmarks.collection.ingestion import alone, peak
from benchmarks.reporting import Figure
from benchmarks.simulation import cluster, histories
from featurestore.registry import checkpoints
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from featurestore.training.report import TrainingReport
from jobs import learn
from jobs.config import Settings, StoreSettings
from pipeline.records import Batch

A_SECOND, FUNCTIONS, NODES = 2_000, 10_000, 5_000
#: Least share of what is stored that is evidence: 3 % have no node, and about one in sixteen is set aside.
KNOWN = 0.8

_BEGIN = datetime(2024, 6, 3, tzinfo=UTC)
_QUARTER = timedelta(minutes=15)


def run(scale: float = 1.0) -> list[Figure]:
    """Measure learning from the first quarter of an hour of *scale* times the cluster."""
    return list(_measured(scale, [1]))


def soak(scale: float = 1.0) -> list[Figure]:
    """Measure learning after each of three hours of the cluster times *scale* squared: a tenth has 50 nodes."""
    return list(_measured(scale * scale, [4, 8, 12]))


def _measured(size: float, after: Sequence[int]) -> Iterator[Figure]:
    """Yield time, memory and completeness of learning *after* each of so many quarters of an hour."""
    setting = cluster.ScenarioConfig(
        functions=max(20, round(FUNCTIONS * size)),
        nodes=max(10, round(NODES * size)),
        activations=max(1_000, round(A_SECOND * size * _QUARTER.total_seconds())),
        days=1.0,
    )
    world = cluster.draw_scenario(histories.SEED, setting)
    records = cluster.run(world)
    with tempfile.TemporaryDirectory(prefix="learning-at-rate-") as place:
        settings = Settings(store=StoreSettings(path=Path(place, "history.duckdb"), snapshot=Path(place, "snapshot")))
        store, schedule = Store(settings.store.path), settings.schedule
        limit = schedule.job_limit.total_seconds()
        for number in range(1, max(after) + 1):
            end = _BEGIN + number * _QUARTER
            rows = histories.to_activation_table(records, world, end - _QUARTER, end, number << 40)
            batch = Batch("activations", rows=rows, watermark=end)
            ingest(store, "bench", batch, collected=end, overlap=schedule.overlap, started=end)
            if number in after:
                found, seconds, busy, most = alone(_learn, settings, end)
                manifest = store.read(lambda con: checkpoints.read_manifest(con, "bench"))
                known = (found.evidence + (manifest.header.carried_over_rows if manifest else 0)) / (
                    number * rows.num_rows
                )
                yield Figure(
                    f"learning after {end:%H:%M} h, {number * rows.num_rows:,} activations in the store",
                    seconds,
                    "s",
                    goal=f"within schedule.job_limit, {limit:g} s",
                    met=seconds <= limit,
                    note=f"{found.activations:,} read, processor {busy:,.0f} s",
                )
                yield Figure(f"peak memory after {end:%H:%M} h", most, "MB")
                yield Figure(f"share learned after {end:%H:%M} h", known, "", goal=f">= {KNOWN}", met=known >= KNOWN)


def _learn(settings: Settings, at: datetime) -> tuple[TrainingReport, float, float, float]:
    """Return what was found, the seconds of the clock and of the processor, and the peak of memory in MB."""
    clock, busy = time.perf_counter(), time.process_time()
    found = learn.run_training(settings, "bench", now=lambda: at)
    return found, time.perf_counter() - clock, time.process_time() - busy, peak()
