"""The window estimator gives the same model on Spark as on the local engine."""

import datetime as dt
from functools import partial
from unittest import mock

import pyarrow as pa
import pytest

from featurestore.store.engine.database import Store
from interference.registry import models
from interference.training.spark import driver
from jobs.config import LearnSettings, Settings, StoreSettings
from jobs.history import learn
from tests.support.functions.history import BEGIN, ingest_rows
from tests.support.functions.stores import select
from tests.support.services.pod_windows import CART, IDLE, REPORT, simulate_windows


def approx(value):
    return pytest.approx(value, rel=1e-6, abs=1e-9) if isinstance(value, float) else value


def test_window_fits_on_spark_equal_the_local_ones(cluster, tmp_path):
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
    later = now + dt.timedelta(minutes=1)
    learn.run_training(settings, "c1", engine=learn.choose_engine(cluster.url), full=True, now=lambda: later)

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


def test_the_setting_sends_only_changed_slices(cluster, tmp_path, monkeypatch):
    files = StoreSettings(path=tmp_path / "history.duckdb")
    store, now = Store(files.path), BEGIN + dt.timedelta(days=3)
    ingest_rows(store, "windows", simulate_windows(hours=2), now)
    learn.run_training(Settings(store=files), "c1", now=lambda: now)

    ingest_rows(store, "windows", simulate_windows(hours=3, day=2), now)
    read_panel = mock.Mock(wraps=driver.read_panel)
    monkeypatch.setattr(driver, "read_panel", read_panel)
    settings = Settings(store=files, learn=LearnSettings(spark_master=cluster.url))
    assert learn.run_training(settings, "c1", now=lambda: now + dt.timedelta(minutes=1)).changed
    assert [call.args[2].rows for call in read_panel.call_args_list] == [7 * 180]
