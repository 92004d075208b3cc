"""Time of full fits and incremental updates, and the difference between their estimates.

The records of a simulated cluster are stretched over two days and ingested. The timings cover all of ``colocate
learn``, from the store to the published snapshot.
"""

import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
import pyarrow as pa

from benchmarks.reporting import ROUNDS, Figure, summarize
from benchmarks.simulation import cluster
from featurestore.registry import models
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from featurestore.training import state_verification
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from jobs.history.learn import training_config
from pipeline.records import Batch
from pipeline.schemas import TABLES

#: The end of the simulated history.
END = datetime(2024, 6, 3, 12, tzinfo=UTC)
STEP = timedelta(minutes=5)
SEED = 90_101
ACTIVATIONS = 60_000


def run(scale: float = 1.0, rounds: int = ROUNDS) -> list[Figure]:
    """Measure training on ``60,000 * scale`` activations of 40 functions over two days."""
    rows = simulate_activations(round(ACTIVATIONS * scale))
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
        accuracy = _compare_with_full_fit(settings, store)
    full, update = summarize(full_seconds), summarize(update_seconds[1:])
    note = f"{rows.num_rows:,} activations of 40 functions over 2 days, store to snapshot"
    ratio = update.median / full.median
    return [
        Figure("full fit", full.median, "s", spread=full.spread, note=note),
        Figure("incremental update of 5 minutes", update.median, "s", full.median, ratio, update.spread, note=note),
        *accuracy,
    ]


def _compare_with_full_fit(settings: Settings, store: Store) -> list[Figure]:
    """Compare incremental estimates with a full fit, in standard errors, and verify the training state."""
    replay_error = state_verification.verify_state(store, "bench", training_config(settings))
    distance = store.read(lambda con: models.list_models(con, "bench"))[0].metrics["distance"]
    _time_training(settings, store, END + timedelta(seconds=1), full=True)
    drift = store.read(lambda con: models.list_models(con, "bench"))[0].metrics["distance"]["before"]
    return [
        _at_most("typical distance between incremental and full fit", distance["typical"], "se", 0.5),
        _at_most("largest distance between incremental and full fit", distance["largest"], "se", 2.0),
        Figure("largest distance between the committed partitions and the next full fit", drift, "se"),
        _at_most(
            "difference between the replayed partitions and the training state",
            replay_error,
            "",
            state_verification.TOLERANCE,
        ),
    ]


def _at_most(name: str, value: float, unit: str, limit: float) -> Figure:
    return Figure(name, value, unit, goal=f"<= {limit:g}", met=value <= limit)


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


def simulate_activations(count: int, days: float = 2.0, seed: int = SEED, **setting: float) -> pa.Table:
    """Return about ``count`` simulated activations that end at `END`, in the store's schema."""
    scenario = cluster.draw_scenario(seed, cluster.ScenarioConfig(activations=count, days=days, **setting))  # type: ignore[arg-type]
    records = cluster.run(scenario)
    return to_activation_table(records, scenario, days)


def to_activation_table(records: cluster.Records, scenario: cluster.Scenario, days: float) -> pa.Table:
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
        "node_type": pa.array(
            [f"t{scenario.node_type[node]}" if node >= 0 else None for node in records.node.tolist()]
        ),
    }
    schema = TABLES["activations"]
    return pa.table({name: columns.get(name, pa.nulls(n, schema.field(name).type)) for name in schema.names}).cast(
        schema
    )
