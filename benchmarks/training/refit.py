"""Time of a full fit, and of a run that only fits the open slice again.

The records of a simulated cluster are stretched over two weeks and ingested. The timings cover all of ``colocate
learn``, from the store to the published snapshot.
"""

import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
import pyarrow as pa

from benchmarks.reporting import ROUNDS, Figure, summarize
from benchmarks.simulation import cluster
from featurestore.microseconds import to_micros
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from featurestore.store.training_data import read_period
from featurestore.training.engines.base import TrainingData, TrainingOptions, TrainingResult
from featurestore.training.engines.slice_fit import fit_slice
from featurestore.training.engines.slice_pooling import build_model
from featurestore.training.function_training import read_declarations
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from pipeline.records import Batch, Period
from pipeline.schemas import TABLES

#: The end of the simulated history.
END = datetime(2024, 6, 3, 12, tzinfo=UTC)
STEP = timedelta(minutes=5)
SEED = 90_101
ACTIVATIONS = 60_000


def run(scale: float = 1.0, rounds: int = ROUNDS) -> list[Figure]:
    """Measure training on ``60,000 * scale`` activations of 40 functions over two weeks."""
    rows = simulate_activations(round(ACTIVATIONS * scale), days=14.0)
    with tempfile.TemporaryDirectory(prefix="learning-") as directory:
        settings = _settings(Path(directory))
        store = Store(settings.store.path)
        now = END - (rounds + 1) * STEP
        _ingest_period(store, rows, None, now)
        # Model versions are derived from the time, so each fit needs a different one.
        full_seconds = [
            _time_training(settings, store, now + timedelta(seconds=offset), full=True) for offset in range(3)
        ]
        update_seconds = []
        while now < END:
            _ingest_period(store, rows, now, now + STEP)
            now += STEP
            update_seconds.append(_time_training(settings, store, now))
    full, update = summarize(full_seconds), summarize(update_seconds[1:])
    note = f"{rows.num_rows:,} activations of 40 functions over 14 days, store to snapshot"
    ratio = update.median / full.median
    return [
        Figure("full fit", full.median, "s", spread=full.spread, note=note),
        Figure("update after 5 minutes", update.median, "s", full.median, ratio, update.spread, note=note),
    ]


def _settings(directory: Path) -> Settings:
    return Settings(store=StoreSettings(path=directory / "history.duckdb"))


def _time_training(settings: Settings, store: Store, at: datetime, *, full: bool = False) -> float:
    started = datetime.now(UTC)
    learn.run_training(settings, "bench", now=lambda: at, store=store, full=full)
    return (datetime.now(UTC) - started).total_seconds()


def _ingest_period(store: Store, rows: pa.Table, since: datetime | None, until: datetime) -> None:
    """Ingest the activations that ended in a period."""
    end = rows["end"].cast(pa.int64()).to_numpy()
    low = -np.inf if since is None else since.timestamp() * 1e6
    part = rows.filter(pa.array((end >= low) & (end < until.timestamp() * 1e6)))
    batch = Batch("activations", rows=part, watermark=until)
    ingest(store, "bench", batch, collected=until, overlap=timedelta(minutes=10))


def fit_period(
    store: Store, cluster: str, period: Period, options: TrainingOptions
) -> tuple[dict[str, pa.Table], TrainingResult, pa.Table]:
    """Fit a period as one slice and save nothing. Return its tables, the model, and each activation's usage."""
    tables = dict(read_period(store, cluster, period))
    data = TrainingData(**tables, since=to_micros(period.since), until=to_micros(period.until))
    summary, resource_usage = fit_slice(data, options)
    declarations = store.read(lambda con: read_declarations(con, cluster, period))
    with single_threaded_blas():
        model = build_model(summary, declarations, options.estimation)
    return {**tables, "workflows": declarations.workflows}, model, resource_usage


def simulate_activations(count: int, days: float = 2.0, seed: int = SEED, **setting: float) -> pa.Table:
    """Return about ``count`` simulated activations that end at `END`, in the store's schema."""
    scenario = cluster.draw_scenario(seed, cluster.ScenarioConfig(activations=count, days=days, **setting))  # type: ignore[arg-type]
    records = cluster.run(scenario)
    return to_activation_table(records, scenario.node_type, days)


def to_activation_table(records: cluster.Records, node_type: cluster.Ints, days: float) -> pa.Table:
    """Stretch the records over a number of days, which preserves their relative overlaps."""
    n = len(records.start)
    last = float(records.end.max())
    stretch = days * 86_400 / last

    def time(seconds: cluster.Floats) -> pa.Array:
        at = END.timestamp() + (seconds - last) * stretch
        return pa.array(np.round(at * 1e6).astype(np.int64)).cast(pa.timestamp("us", tz="UTC"))

    columns = {
        "activation_id": pa.array([f"{number:032x}" for number in range(n)]),
        "function": pa.array(np.char.add("guest/f", records.function.astype(str))),
        "version": pa.array(np.char.add("0.0.", (records.version + 1).astype(str))),
        "start": time(records.start),
        "end": time(records.end),
        "duration_ms": pa.array((records.end - records.start) * stretch * 1000),
        "init_ms": pa.array(records.initialisation * stretch * 1000, mask=~records.cold),
        "status_code": pa.array(np.zeros(n, np.int32)),
        "memory_mb": pa.array(np.full(n, 256, np.int32)),
        "composite": pa.array(np.zeros(n, bool)),
        "kind": pa.array(["python:3"] * n),
        "caused_by": pa.array([""] * n),
        "parent_id": pa.nulls(n, pa.string()),
        "node": pa.array([f"n{node}" if node >= 0 else None for node in records.node.tolist()]),
        "node_type": pa.array([f"t{node_type[node]}" if node >= 0 else None for node in records.node.tolist()]),
    }
    schema = TABLES["activations"]
    return pa.table({name: columns.get(name, pa.nulls(n, schema.field(name).type)) for name in schema.names}).cast(
        schema
    )
