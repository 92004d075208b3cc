"""The window estimator gives the same model on Spark as on the local engine."""

import datetime as dt
from functools import partial

import pyarrow as pa
import pytest

from featurestore.registry import models
from featurestore.store.database import Store
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from jobs.history.parquet_export import export_parquet
from pipeline.errors import BadInput
from tests.support.history import BEGIN, ingest_rows
from tests.support.pod_windows import CART, IDLE, REPORT, simulate_windows
from tests.support.stores import select


def approx(value):
    return pytest.approx(value, rel=1e-6, abs=1e-9) if isinstance(value, float) else value


def test_window_fits_on_spark_equal_the_local_ones(cluster, tmp_path, monkeypatch):
    settings = Settings(store=StoreSettings(path=tmp_path / "history.duckdb"))
    store, now = Store(settings.store.path), BEGIN + dt.timedelta(days=1)
    windows = simulate_windows(hours=6).to_pandas()
    other = simulate_windows(hours=6, seed=2).to_pandas()  # a second victim, on other nodes
    other[["workload", "pod", "node"]] += "-2"
    other.loc[other["node"] == "n2-2", "node"] = "n2/=%"
    other.loc[other["pod"] == f"{IDLE}-1-2", "node"] = ""
    for frame in (windows, other):
        ingest_rows(store, "windows", pa.Table.from_pandas(frame), now)

    learn.run_training(settings, "c1", now=lambda: now)
    export_parquet(store, tmp_path / "export")
    monkeypatch.setattr("featurestore.training.spark.driver.read_panel", None)
    later = now + dt.timedelta(minutes=1)
    learn.run_spark_training(settings, "c1", master=cluster.url, tables=str(tmp_path / "export"), now=lambda: later)

    on_spark, local = store.read(lambda con: models.list_models(con, "c1"))
    for name in ("pairs", "window_pairs", "workload_assessments", "workload_profiles"):
        expected, actual = (
            store.read(partial(models.read_table, model=model, name=name)).to_pylist() for model in (local, on_spark)
        )
        assert actual == [{column: approx(value) for column, value in row.items()} for row in expected]
    found = select(
        store, f"SELECT victim, aggressor FROM pairs WHERE model = '{on_spark.model}' AND probability > 0.9"
    )
    assert sorted(found) == [(CART, REPORT), (f"{CART}-2", f"{REPORT}-2")]


def test_an_outdated_export_is_never_fitted(cluster, tmp_path):
    settings = Settings(store=StoreSettings(path=tmp_path / "history.duckdb"))
    store, now = Store(settings.store.path), BEGIN + dt.timedelta(days=6)
    for day in (0, 2, 4):
        ingest_rows(store, "windows", simulate_windows(hours=3, day=day, slowdown=0), now)
    export_parquet(store, tmp_path / "export")
    train = partial(learn.run_spark_training, master=cluster.url, tables=str(tmp_path / "export"), now=lambda: now)

    ingest_rows(store, "windows", simulate_windows(hours=3, day=4), now)  # The number of rows stays the same.
    train(settings, "c1")
    assert select(store, "SELECT aggressor FROM pairs WHERE verdict = 'found'") == [(REPORT,)]

    ingest_rows(store, "windows", simulate_windows(hours=3, day=0), now)
    with pytest.raises(BadInput, match="export again"):
        train(settings, "c1")
