"""The window estimator gives the same model on Spark as on the local engine."""

import datetime as dt
from functools import partial

import pyarrow as pa
import pytest

from featurestore.registry import models
from featurestore.store.database import Store
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from tests.support.history import BEGIN, ingest_rows
from tests.support.pod_windows import CART, REPORT, simulate_windows
from tests.support.stores import select


def approx(value):
    return pytest.approx(value, rel=1e-6, abs=1e-9) if isinstance(value, float) else value


def test_window_fits_on_spark_equal_the_local_ones(cluster, tmp_path):
    settings = Settings(store=StoreSettings(path=tmp_path / "history.duckdb"))
    store, now = Store(settings.store.path), BEGIN + dt.timedelta(days=1)
    windows = simulate_windows(hours=6).to_pandas()
    other = simulate_windows(hours=6, seed=2).to_pandas()  # a second victim, on other nodes
    other[["workload", "pod", "node"]] += "-2"
    for frame in (windows, other):
        ingest_rows(store, "windows", pa.Table.from_pandas(frame), now)

    learn.run_training(settings, "c1", now=lambda: now)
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
