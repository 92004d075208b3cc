"""One full fit of ten million activations, from the store to the published snapshot.

The simulated history has 1,000 functions on 100 nodes over ten days. Each round trains in a new process, so the peak
memory is that of training and its worker processes. The baseline is a stable sort of as many start and end times on
one core, which makes results from different machines comparable.
"""

import os
import shutil
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.processes import run_in_subprocess, run_with_peak_memory, total_cpu_seconds
from benchmarks.reporting import ROUNDS, Figure, summarize
from benchmarks.simulation import histories
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from pipeline.heap import limit_heap_growth
from pipeline.records import Batch

ACTIVATIONS, DAYS = 10_000_000, 10
END = datetime(2024, 6, 3, 12, tzinfo=UTC)
#: Activations, functions and nodes of the small history that is trained first to fill the JIT cache.
WARM_UP_SIZE = (20_000, 20, 3)


class TrainingCost(NamedTuple):
    """Wall time and CPU time of one training run."""

    seconds: float
    cpu_seconds: float


def run(scale: float = 1.0, rounds: int = ROUNDS) -> list[Figure]:
    """Measure a full fit of ``10,000,000 * scale`` activations. Each round starts from a copy of the same store."""
    activations, functions, nodes = history_size(scale)
    costs, peaks = [], []
    with tempfile.TemporaryDirectory(prefix="learning-at-once-") as name:
        warm_up, original, copy = (Path(name, part) for part in ("warm-up", "original", "copy"))
        create_store(warm_up, *WARM_UP_SIZE)
        run_in_subprocess(train_locally, warm_up)
        count = create_store(original, activations, functions, nodes)
        sort_seconds = [_time_sort(count)]
        for _ in range(rounds):
            shutil.copytree(original, copy)
            os.sync()  # Otherwise the first transaction would wait until the copy is flushed.
            cost, peak = run_with_peak_memory(train_locally, copy)
            costs.append(cost)
            peaks.append(peak)
            shutil.rmtree(copy)
            sort_seconds.append(_time_sort(count))
    seconds, cpu_seconds = zip(*costs, strict=True)
    duration, baseline = summarize(seconds), summarize(sort_seconds).median
    ratio, cpu = duration.median / baseline, summarize(cpu_seconds).median
    return [
        Figure(
            f"full fit of {count:,} activations of {functions:,} functions",
            duration.median,
            "s",
            baseline,
            ratio,
            duration.spread,
            note=f"store to snapshot; rounds: {rounds}, {min(seconds):.1f} to {max(seconds):.1f} s; "
            "baseline: the CPU time of a stable sort of the start and end times",
        ),
        Figure("CPU time", cpu, "s", baseline, cpu / baseline),
        Figure("peak memory", max(peaks), "MiB"),
    ]


def history_size(scale: float) -> tuple[int, int, int]:
    """Return the numbers of activations, functions and nodes. The last two shrink only below a scale of 0.1."""
    fraction = min(10 * scale, 1.0)
    functions, nodes = max(20, int(histories.FUNCTIONS * fraction)), max(3, int(histories.NODES * fraction))
    return round(ACTIVATIONS * scale), functions, nodes


def create_store(directory: Path, activations: int, functions: int, nodes: int, days: int = DAYS) -> int:
    """Create a store with a simulated history in a new directory, and return the exact number of activations."""
    directory.mkdir(parents=True)
    store, count = Store(build_settings(directory).store.path), 0
    for rows in histories.generate_history(activations, END, days=days, functions=functions, nodes=nodes):
        batch = Batch("activations", rows=rows, watermark=END)
        ingest(store, "bench", batch, collected=END, started=END)
        count += rows.num_rows
    return count


def build_settings(directory: Path) -> Settings:
    """Return the default settings for a store in a directory."""
    return Settings(store=StoreSettings(path=directory / "history.duckdb"))


def train_locally(directory: Path) -> TrainingCost:
    """Run a full fit with the local engine."""
    limit_heap_growth()
    wall_start, cpu_start = time.perf_counter(), total_cpu_seconds()
    learn.run_training(build_settings(directory), "bench", now=lambda: END, full=True)
    return TrainingCost(time.perf_counter() - wall_start, total_cpu_seconds() - cpu_start)


def _time_sort(activations: int) -> float:
    times = np.random.default_rng(1).integers(0, 1 << 40, 2 * activations)
    started = time.process_time()
    np.argsort(times, kind="stable")
    return time.process_time() - started
