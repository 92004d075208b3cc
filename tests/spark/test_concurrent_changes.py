"""Spark training while the store keeps changing, and the assignment of groups to tasks."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from featurestore.registry import models
from featurestore.store.database import Store
from featurestore.training.spark import serialization, task_helpers
from featurestore.training.spark.driver import SparkEngine
from featurestore.training.spark.session import open_session
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from jobs.history.parquet_export import export_parquet
from pipeline.errors import BadInput
from tests.support.checkpoints import stored_header, stored_state
from tests.support.history import (
    BEGIN,
    activations_ended_between,
    ingest_history,
    ingest_placements,
    ingest_rows,
    simulate_history,
)


@pytest.fixture(scope="module")
def spark() -> Iterator[Any]:
    with open_session("local[2]") as opened:
        yield opened


def now() -> datetime:
    return datetime.now(UTC)


def make_store(home: Path) -> tuple[Settings, Store]:
    return Settings(store=StoreSettings(path=home / "store")), Store(home / "store")


def store_with_stale_export(home: Path, first: tuple[int, int], then: tuple[int, int]) -> tuple[Settings, Store, int]:
    """Ingest two ranges of hours and export after the first. Also return the activation count."""
    (settings, store), simulated = make_store(home), simulate_history(hours=52, an_hour=15)
    ingest_placements(store, simulated)
    ingest_rows(store, "activations", activations_ended_between(simulated, *first), hour(52))
    export_parquet(store, home / "tables")
    ingest_rows(store, "activations", activations_ended_between(simulated, *then), hour(52))
    return settings, store, simulated.activations.num_rows


def hour(number: int) -> datetime:
    return BEGIN + timedelta(hours=number)


def test_next_increment_picks_up_data_newer_than_the_export(spark: Any, tmp_path: Path) -> None:
    settings, store, count = store_with_stale_export(tmp_path, (0, 44), (44, 52))
    learn.run_training(
        settings, "c1", engine=SparkEngine(spark, str(tmp_path / "tables")), now=lambda: hour(53), store=store
    )
    assert stored_header(store).committed_until == hour(24).timestamp() * 1e6
    assert learn.run_training(settings, "c1", now=lambda: hour(54)).training_rows == count


def test_rejects_an_export_that_lacks_earlier_days(spark: Any, tmp_path: Path) -> None:
    settings, store, _ = store_with_stale_export(tmp_path, (30, 52), (0, 30))
    with pytest.raises(BadInput, match=r"tables: at least 3,600 of .* export again"):  # 30 hours of 8 x 15
        learn.run_training(
            settings, "c1", engine=SparkEngine(spark, str(tmp_path / "tables")), now=lambda: hour(60), store=store
        )
    assert store.read(lambda con: models.list_models(con, "c1")) == []


def test_reports_a_history_without_nodes(spark: Any, tmp_path: Path) -> None:
    settings, store = make_store(tmp_path)
    ingest_rows(store, "activations", simulate_history(hours=1, an_hour=15).activations, hour(1))
    export_parquet(store, tmp_path / "tables")
    result = learn.run_training(
        settings, "c1", engine=SparkEngine(spark, str(tmp_path / "tables")), now=now, store=store
    )
    assert "120 of 120 activations have no known node" in result.message


def test_fit_is_saved_even_if_another_run_saved_first(spark: Any, tmp_path: Path) -> None:
    settings, store = make_store(tmp_path)
    ingest_history(store, simulate_history(slowdown=0.6, hours=12, an_hour=40))
    export_parquet(store, tmp_path / "tables")
    others = []

    def train_locally(done: int, of: int) -> None:
        if done == 1:
            others.append(learn.run_training(settings, "c1", now=now).model)

    result = learn.run_training(
        settings,
        "c1",
        engine=SparkEngine(spark, str(tmp_path / "tables")),
        now=now,
        store=store,
        progress=train_locally,
    )
    saved = store.read(lambda con: models.list_models(con, "c1"))
    assert [(item.model, item.active) for item in saved] == [(result.model, True), (others[0], False)]
    stored = stored_state(store)
    assert (stored.header.model, stored.header.serial) == (result.model, 2)


def test_each_group_gets_its_own_task(spark: Any) -> None:
    def report_task(group: pa.Table) -> pa.Table:
        from pyspark import TaskContext

        return serialization.to_batch_table(
            (key, str(TaskContext.get().partitionId()), b"") for key in group["key"].to_pylist()
        )

    batches = spark.createDataFrame(serialization.to_batch_table((key % 7, "", b"") for key in range(14)))
    result = task_helpers.apply_per_group(batches, 7, report_task).collect()
    assert sorted((item.key, int(item.part)) for item in result) == sorted([(key, key) for key in range(7)] * 2)
