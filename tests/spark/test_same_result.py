"""The Spark and local engines give the same model."""

import datetime as dt
import math
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow as pa

from benchmarks.accuracy.functions import CONDITIONS, import_history
from featurestore.schemas import DETAIL_TABLES
from featurestore.store.engine.database import Store
from interference.registry import models, slices
from jobs.config import LearnSettings, Settings, StoreSettings
from jobs.history import learn
from testbed.simulation.openwhisk import simulate
from tests.spark.conftest import Cluster
from tests.support.functions.busy_hour import simulate_busy_hour
from tests.support.functions.history import BEGIN, ingest_rows


def assert_engines_agree(directory: Path, name: str, master: str) -> None:
    """Train copies of the store ``local.duckdb`` on both engines, in several fits."""
    shutil.copy(directory / "local.duckdb", directory / "spark.duckdb")
    local, spark = (_settings(directory / f"{engine}.duckdb") for engine in ("local", "spark"))
    now = dt.datetime.now(dt.UTC)
    learn.run_training(local, name, now=lambda: now)
    learn.run_training(spark, name, engine=learn.choose_engine(master), now=lambda: now)

    def read_model(con: Any) -> dict[str, pa.Table]:
        [model] = models.list_models(con, name)
        assert sum(part.rows for part in slices.list_slices(con, name)) > 1_500 and model.metrics["pairs"]["observed"]
        return {table: models.read_table(con, model, table) for table in (*models.SNAPSHOT_TABLES, *DETAIL_TABLES)}

    expected, actual = (Store(settings.store.path).read(read_model) for settings in (local, spark))
    for table, rows in expected.items():
        assert_same(actual[table], rows)
    assert not learn.run_training(spark, name, now=lambda: now).changed, "a local run continues from Spark's slices"


def test_spark_matches_local_under_all_conditions_of_real_clusters(tmp_path: Path, cluster: Cluster) -> None:
    conditions = replace(CONDITIONS["all together"], invoker_logs=False, activations=4_000, functions=12, busy=0.3)
    import_history(simulate(2, conditions), tmp_path)
    (tmp_path / "store.duckdb").rename(tmp_path / "local.duckdb")
    assert_engines_agree(tmp_path, "simulated", cluster.url)


def test_spark_fits_the_same_parts_of_busy_hours(tmp_path: Path, cluster: Cluster) -> None:
    rows, _ = simulate_busy_hour()
    store = Store(tmp_path / "local.duckdb")
    ingest_rows(store, "activations", rows, BEGIN + dt.timedelta(hours=1))
    assert_engines_agree(tmp_path, "c1", cluster.url)
    assert len(list(store.slice_directory.glob("*-part-*"))) > 4


def _settings(path: Path) -> Settings:
    return Settings(store=StoreSettings(path=path), learn=LearnSettings(activations=1_500))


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
        return len(value) == len(reference) and all(map(_is_close, value, reference, strict=False))
    if isinstance(value, float) and isinstance(reference, float):
        return math.isclose(value, reference, rel_tol=1e-9, abs_tol=1e-9) or (
            math.isnan(value) and math.isnan(reference)
        )
    return bool(value == reference)
