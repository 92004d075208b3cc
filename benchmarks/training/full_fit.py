"""Create a store with a simulated history of up to ten million activations, and time its full fit."""

import time
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from benchmarks.processes import total_cpu_seconds
from featurestore.store.engine.database import Store
from featurestore.store.writes.ingest import ingest
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from pipeline.process.heap import limit_heap_growth
from pipeline.records import Batch
from testbed.simulation import histories

ACTIVATIONS, DAYS = 10_000_000, 10
END = datetime(2024, 6, 3, 12, tzinfo=UTC)
#: Activations, functions and nodes of the small history that is trained first to fill the JIT cache.
WARM_UP_SIZE = (20_000, 20, 3)


class TrainingCost(NamedTuple):
    """Wall time and CPU time of one training run."""

    seconds: float
    cpu_seconds: float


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
