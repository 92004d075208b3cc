"""Simulated activations in the store's schema, and a fit of one period, which several benchmarks share."""

from datetime import UTC, datetime

import numpy as np
import pyarrow as pa

from featurestore.microseconds import to_micros
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.store.engine.database import Store
from featurestore.store.reads.training_data import read_period
from interference.training.engines.base import TrainingData, TrainingOptions, TrainingResult
from interference.training.engines.slice_fit import fit_slice
from interference.training.engines.slice_pooling import build_model
from interference.training.function_training import read_declarations
from pipeline.records import Period
from pipeline.schemas import TABLES
from testbed.simulation import cluster

#: The end of the simulated history.
END = datetime(2024, 6, 3, 12, tzinfo=UTC)
SEED = 90_101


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
