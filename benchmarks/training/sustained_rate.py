"""Time and memory of training with default settings on a cluster at the Kubernetes size limits.

The simulated cluster runs 2,000 activations per second of 10,000 functions on 5,000 nodes. Simulating 15 minutes
takes over a minute, so the same 15 minutes are repeated. Real load would make more pairs overlap. Each training runs
in a new process. A slice is one hour long, and its fit also reads the hour before it.
"""

import tempfile
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from benchmarks.processes import peak_memory_mib, run_in_subprocess
from benchmarks.reporting import Figure
from benchmarks.simulation import cluster, histories
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from featurestore.training.report import TrainingReport
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from jobs.runtime.heap import limit_heap_growth
from pipeline.records import Batch

ACTIVATIONS_PER_SECOND, FUNCTIONS, NODES = 2_000, 10_000, 5_000
#: The fraction of activations that training must use. 3 % have no node.
MIN_USED_FRACTION = 0.8

_START = datetime(2024, 6, 3, tzinfo=UTC)
_QUARTER_HOUR = timedelta(minutes=15)


def run(scale: float = 1.0) -> list[Figure]:
    """Measure training on the first 15 minutes."""
    return list(_measure(scale, [1]))


def soak(scale: float = 1.0) -> list[Figure]:
    """Measure training after each of three hours. The cluster shrinks with the square of the scale."""
    return list(_measure(scale * scale, [4, 8, 12]))


def _measure(size: float, quarters: Sequence[int]) -> Iterator[Figure]:
    """Yield the figures of a training run after each of the listed numbers of quarter hours."""
    setting = cluster.ScenarioConfig(
        functions=max(20, round(FUNCTIONS * size)),
        nodes=max(10, round(NODES * size)),
        activations=max(1_000, round(ACTIVATIONS_PER_SECOND * size * _QUARTER_HOUR.total_seconds())),
        days=1.0,
    )
    scenario = cluster.draw_scenario(histories.SEED, setting)
    records = cluster.run(scenario)
    with tempfile.TemporaryDirectory(prefix="learning-at-rate-") as directory:
        settings = Settings(store=StoreSettings(path=Path(directory, "history.duckdb")))
        store, schedule = Store(settings.store.path), settings.schedule
        limit = schedule.job_limit.total_seconds()
        for number in range(1, max(quarters) + 1):
            end = _START + number * _QUARTER_HOUR
            rows = histories.to_activation_table(records, scenario, end - _QUARTER_HOUR, end, number << 40)
            batch = Batch("activations", rows=rows, watermark=end)
            ingest(store, "bench", batch, collected=end, overlap=schedule.overlap, started=end)
            if number in quarters:
                report, seconds, cpu_seconds, peak = run_in_subprocess(_train, settings, end)
                used = report.training_rows / (number * rows.num_rows)
                yield Figure(
                    f"training after {end:%H:%M} h, {number * rows.num_rows:,} activations in the store",
                    seconds,
                    "s",
                    note=f"CPU {cpu_seconds:,.0f} s; schedule.job_limit is {limit:g} s",
                )
                yield Figure(f"peak memory after {end:%H:%M} h", peak, "MiB")
                yield Figure(
                    f"fraction of activations used after {end:%H:%M} h",
                    used,
                    "",
                    goal=f">= {MIN_USED_FRACTION}",
                    met=used >= MIN_USED_FRACTION,
                )


def _train(settings: Settings, at: datetime) -> tuple[TrainingReport, float, float, float]:
    """Return the report, the wall and CPU seconds, and the peak memory in MiB."""
    limit_heap_growth()
    wall_start, cpu_start = time.perf_counter(), time.process_time()
    report = learn.run_training(settings, "bench", now=lambda: at)
    return report, time.perf_counter() - wall_start, time.process_time() - cpu_start, peak_memory_mib()
