"""The size of the store over thirty days of collection and training with a retention of one week.

New data must reuse the space of deleted data, so the file must stop growing after the first week. Retention runs
every day. Training, which writes models and resource usage, runs every third day.
"""

import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from benchmarks.reporting import Figure
from benchmarks.simulation import histories
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from pipeline.records import Batch
from pipeline.schemas import TABLES, WINDOW_MEASUREMENTS

DAYS, RETENTION_DAYS = 30, 7
#: Activations per day and sampled pods at full scale.
ACTIVATIONS, PODS = 20_000, 40
FUNCTIONS, NODES = 8, 3
COLLECTIONS_PER_DAY, TRAINING_INTERVAL_DAYS = 4, 3
#: The largest accepted ratio of the size in the last ten days to the size in the second week.
MAX_GROWTH = 1.15

_END = datetime(2024, 7, 1, tzinfo=UTC)
_DAY = timedelta(days=1)
_TIME = pa.timestamp("us", tz="UTC")


def run(scale: float = 1.0) -> list[Figure]:
    """Measure the file with ``20,000 * scale`` activations per day and ``40 * scale`` sampled pods."""
    sizes = _measure_daily_sizes(scale)
    before, after = max(sizes[RETENTION_DAYS : 2 * RETENTION_DAYS]), max(sizes[-10:])
    return [
        Figure(
            f"store size after {DAYS} days with a retention of {RETENTION_DAYS} days",
            after / 2**20,
            "MiB",
            before / 2**20,
            after / before,
            goal=f"ratio <= {MAX_GROWTH}",
            met=after <= MAX_GROWTH * before,
            note="maximum of the last ten days; baseline: maximum of the second week; "
            f"day 1: {sizes[0] / 2**20:.2f} MiB",
        )
    ]


soak = run


def _measure_daily_sizes(scale: float) -> list[int]:
    """Return the size of the database and its fitted slices in bytes at the end of each day."""
    count, pods = max(FUNCTIONS * 40, int(ACTIVATIONS * scale)), max(2, int(PODS * scale))
    sizes = []
    with tempfile.TemporaryDirectory(prefix="retention-") as directory:
        retention = RETENTION_DAYS * _DAY
        settings = Settings(
            store=StoreSettings(
                path=Path(directory) / "history.duckdb",
                retention=retention,
            )
        )
        store = Store(settings.store.path)
        days = histories.generate_history(count * DAYS, _END, days=DAYS, functions=FUNCTIONS, nodes=NODES)
        for number, rows in enumerate(days):
            day_start = _END - (DAYS - number) * _DAY
            for until, batch in _daily_batches(rows, pods, day_start):
                ingest(store, "bench", batch, collected=until, overlap=timedelta(minutes=10), started=until)
            now = day_start + _DAY
            if number % TRAINING_INTERVAL_DAYS == 0:
                learn.run_training(settings, "bench", now=lambda at=now: at, store=store)  # type: ignore[misc]
            learn.apply_retention(settings, store, now)
            files = [store.path, *store.slice_directory.glob("*.slice")]
            sizes.append(sum(file.stat().st_size for file in files))
            print(f"day {number + 1}: {sizes[-1] / 2**20:.2f} MiB", flush=True)
    return sizes


def _daily_batches(rows: pa.Table, pods: int, day_start: datetime) -> Iterator[tuple[datetime, Batch]]:
    """Yield one day's batches with their collection times."""
    step = _DAY / COLLECTIONS_PER_DAY
    for number in range(COLLECTIONS_PER_DAY):
        since, until = day_start + number * step, day_start + (number + 1) * step
        after = pc.greater_equal(rows["start"], pa.scalar(since, _TIME))
        part = rows.filter(pc.and_(after, pc.less(rows["start"], pa.scalar(until, _TIME))))
        yield until, Batch("activations", rows=part, watermark=until)
        yield until, Batch("windows", rows=_usage_windows(pods, since, until), watermark=until)


def _usage_windows(pods: int, since: datetime, until: datetime) -> pa.Table:
    """Return a window of every pod for every five minutes."""
    times = np.arange(int(since.timestamp()), int(until.timestamp()), 300, dtype=np.int64) * 1_000_000
    n, rng = pods * len(times), np.random.default_rng(int(since.timestamp()))
    columns = {
        "time": pa.array(np.tile(times, pods)).cast(_TIME),
        "seconds": np.full(n, 300.0),
        "pod": np.repeat([f"openwhisk/pod-{number}" for number in range(pods)], len(times)),
        **{name: pa.repeat(name, n) for name in ("workload", "node", "node_type", "zone")},
        **{name: rng.random(n) for name in WINDOW_MEASUREMENTS},
    }
    return pa.table(columns).select(TABLES["windows"].names).cast(TABLES["windows"])
