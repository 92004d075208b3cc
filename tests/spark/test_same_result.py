"""The Spark and local engines give the same model, even if a Spark worker is killed during the fit."""

import datetime as dt
import math
import os
import shutil
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from benchmarks.interference.real_functions import CONDITIONS, import_history
from benchmarks.simulation.openwhisk import simulate
from featurestore.registry import models, snapshot_file, training_states
from featurestore.schemas import DETAIL_TABLES
from featurestore.store.database import Store
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from jobs.history.parquet_export import export_parquet
from tests.spark.conftest import Cluster
from tests.spark.worker_killer import Part, WorkerKiller
from tests.support.checkpoints import stored_state
from tests.support.history import BEGIN, ingest_history, simulate_history

HOUR = dt.timedelta(hours=1)
NOW = BEGIN + 36 * HOUR
#: The simulated slowdown of f0 by f1.
SLOWDOWN = 0.6
#: The OS kernel of each node.
KERNELS = ("6.1", "6.1", "6.8")


def test_spark_matches_local_after_losing_a_worker(tmp_path: Path, cluster: Cluster) -> None:
    from pyspark.sql import SparkSession

    local_settings, spark_settings = (_settings(tmp_path, name) for name in ("local", "spark"))
    simulated = simulate_history(slowdown=SLOWDOWN, an_hour=60)
    at = simulated.nodes.column_names.index("kernel")
    simulated = replace(simulated, nodes=simulated.nodes.set_column(at, "kernel", pa.array(KERNELS)))
    simulated = replace(
        simulated, activations=pa.concat_tables([_long_activation(simulated.activations), simulated.activations])
    )
    local, spark = Store(local_settings.store.path), Store(spark_settings.store.path)
    ingest_history(local, simulated)
    export_parquet(local, tmp_path / "tables")
    shutil.copy(local_settings.store.path, spark_settings.store.path)
    learn.run_training(local_settings, "c1", now=lambda: NOW, full=True, store=local)

    killer, outcomes = WorkerKiller(cluster), list[set[Part]]()

    def progress(done: int, of: int) -> None:
        if done == 1:
            killer.arm(SparkSession.getActiveSession())
        if done == of:
            outcomes.extend(killer.outcomes())

    killer.start()
    try:
        learn.run_spark_training(
            spark_settings,
            "c1",
            master=cluster.url,
            tables=str(tmp_path / "tables"),
            now=lambda: NOW,
            store=spark,
            progress=progress,
        )
    finally:
        killer.stop()
    assert cluster.workers[1].poll() == -signal.SIGKILL
    failed, retried = outcomes
    assert killer.interrupted
    assert killer.interrupted <= failed  # the interrupted tasks failed
    assert killer.interrupted <= retried  # and succeeded on the other worker

    [spark_model], [local_model] = (store.read(lambda con: models.list_models(con, "c1")) for store in (spark, local))
    assert (spark_model.period_start, spark_model.period_end) == (local_model.period_start, local_model.period_end)
    for name in (*models.SNAPSHOT_TABLES, *DETAIL_TABLES):
        actual, expected = (
            store.read(lambda con, model=model, name=name: models.read_table(con, model, name))
            for store, model in ((spark, spark_model), (local, local_model))
        )
        assert_same(actual, expected)
    for name in ("activations", "composites", "placed", "functions", "training_rows", "seen", "exposures", "pairs"):
        assert spark_model.metrics[name] == local_model.metrics[name]
    assert spark_model.metrics["attribution"] == local_model.metrics["attribution"]
    snapshot = snapshot_file.load_snapshot(spark_settings.store.snapshot)
    assert snapshot.models == {"c1": spark_model.model}
    [pair] = [
        row
        for row in snapshot["pairs"].to_pylist()
        if (row["victim"], row["aggressor"], row["cluster"]) == ("guest/f0", "guest/f1", "c1")
    ]
    assert pair["status"] == "observed"
    assert pair["low"] <= SLOWDOWN <= pair["high"]

    steps = spark_model.metrics["engine"]["steps"]
    assert set(steps) == {"attribution", "fit", "fold"}
    assert steps["attribution"]["parts"] == steps["fit"]["parts"] == 5
    assert steps["fold"]["parts"] == 1  # the partition that overlaps the long activation
    for step in steps.values():
        processes = {int(process.rpartition(":")[2]) for process in step["processes"]}
        assert processes
        assert processes <= killer.worker_pids
        assert os.getpid() not in processes
    assert steps["attribution"]["retried"] == 0
    assert steps["fit"]["retried"] >= len(killer.interrupted)

    actual, expected = (stored_state(store) for store in (spark, local))
    assert [(step.since, step.until, step.rows, step.running_kernels) for step in actual.partitions] == [
        (step.since, step.until, step.rows, step.running_kernels) for step in expected.partitions
    ]
    assert actual.current.keys() == expected.current.keys()
    for victim, victim_stats in expected.current.items():
        assert actual.current[victim].os_kernels == victim_stats.os_kernels
        np.testing.assert_allclose(
            actual.current[victim].kernel_information, victim_stats.kernel_information, rtol=1e-7
        )
        np.testing.assert_allclose(actual.current[victim].gram, victim_stats.gram, rtol=1e-7, atol=1e-6)
    # resumes from Spark's training state and finds no new data
    learn.run_training(spark_settings, "c1", now=lambda: NOW, store=spark)
    assert spark.read(lambda con: models.list_models(con, "c1")) == [spark_model]


def test_spark_matches_local_under_all_conditions_of_real_clusters(tmp_path: Path, cluster: Cluster) -> None:
    conditions = replace(CONDITIONS["all together, no logs"], activations=4_000, functions=12, busy=1.0)
    import_history(simulate(2, conditions), tmp_path)
    (tmp_path / "store.duckdb").rename(tmp_path / "local.duckdb")
    shutil.copy(tmp_path / "local.duckdb", tmp_path / "spark.duckdb")
    local, spark = (Store(tmp_path / f"{name}.duckdb") for name in ("local", "spark"))
    export_parquet(local, tmp_path / "tables")
    now = dt.datetime.now(dt.UTC)
    learn.run_training(_settings(tmp_path, "local"), "simulated", now=lambda: now, store=local)
    learn.run_spark_training(
        _settings(tmp_path, "spark"),
        "simulated",
        master=cluster.url,
        tables=str(tmp_path / "tables"),
        now=lambda: now,
        store=spark,
    )

    def read_pairs(con: Any) -> pa.Table:
        return models.read_table(con, models.list_models(con, "simulated")[0], "pairs")

    assert_same(spark.read(read_pairs), local.read(read_pairs))
    manifest = spark.read(lambda con: training_states.read_manifest(con, "simulated"))
    traits, points = manifest.header.traits, training_states.load_state(spark, "simulated", manifest).points
    assert traits.related and traits.busy_usage and traits.capacity
    assert any(len(point.modes.centers) > 1 for point in points.values())


def _long_activation(activations: pa.Table) -> pa.Table:
    """Return a 31-hour activation, which makes the second day a separately summarized partition."""
    overrides = {"activation_id": "long", "function": "guest/f4", "node": "n0", "start": BEGIN - HOUR}
    overrides |= {"end": BEGIN + 30 * HOUR, "duration_ms": 31 * 3.6e6, "timeout_ms": 48 * 3_600_000}
    return pa.Table.from_pylist([{**activations.slice(0, 1).to_pylist()[0], **overrides}], activations.schema)


def _settings(place: Path, name: str) -> Settings:
    return Settings(store=StoreSettings(path=place / f"{name}.duckdb"))


def assert_same(actual: pa.Table, expected: pa.Table) -> None:
    """Assert that two tables are equal, ignoring row order and float differences up to 1e-9."""
    assert actual.schema.equals(expected.schema)
    keys = [field.name for field in expected.schema if not _is_inexact(field.type)]

    def key(row: dict[str, Any]) -> str:
        return repr([row[name] for name in keys])

    actual_rows, expected_rows = (sorted(table.to_pylist(), key=key) for table in (actual, expected))
    assert len(actual_rows) == len(expected_rows)
    for value, reference in zip(actual_rows, expected_rows, strict=True):
        assert {
            name: (value[name], reference[name]) for name in reference if not _is_close(value[name], reference[name])
        } == {}


def _is_inexact(kind: pa.DataType) -> bool:
    return pa.types.is_floating(kind) or pa.types.is_nested(kind)


def _is_close(value: Any, reference: Any) -> bool:
    if isinstance(value, list) and isinstance(reference, list):
        return len(value) == len(reference) and all(map(_is_close, value, reference))
    if isinstance(value, float) and isinstance(reference, float):
        return math.isclose(value, reference, rel_tol=1e-9, abs_tol=1e-9) or (
            math.isnan(value) and math.isnan(reference)
        )
    return bool(value == reference)
