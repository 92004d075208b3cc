"""A store goes on while tables lie and Spark fits them; and each group has a task of its own."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from featurestore.engines.spark import shuffle, tasks
from featurestore.engines.spark.session import open_session
from featurestore.registry import checkpoints, models
from featurestore.store.database import Store
from featurestore.training import beside, trainer
from jobs import learn
from jobs.config import Settings, StoreSettings
from jobs.export.parquet import export_parquet
from pipeline.errors import BadInput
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


def installed(home: Path) -> tuple[Settings, Store]:
    return Settings(store=StoreSettings(path=home / "store", snapshot=home / "snapshot")), Store(home / "store")


def exported_before(home: Path, first: tuple[int, int], then: tuple[int, int]) -> tuple[Settings, Store, int]:
    """Return a store of two spans of hours, the first of which is exported, and how many activations it has."""
    (settings, store), given = installed(home), simulate_history(hours=52, an_hour=15)
    ingest_placements(store, given)
    ingest_rows(store, "activations", activations_ended_between(given, *first), hour(52))
    export_parquet(store, home / "tables")
    ingest_rows(store, "activations", activations_ended_between(given, *then), hour(52))
    return settings, store, given.activations.num_rows


def hour(number: int) -> datetime:
    return BEGIN + timedelta(hours=number)


def test_what_came_after_the_export_is_folded_by_the_next_learning(spark: Any, tmp_path: Path) -> None:
    settings, store, count = exported_before(tmp_path, (0, 44), (44, 52))
    learn.train_in_session(spark, settings, "c1", tables=str(tmp_path / "tables"), now=lambda: hour(53), store=store)
    assert store.read(lambda con: checkpoints.read_header(con, "c1")).closed == hour(24).timestamp() * 1e6
    assert trainer.run_training(settings, "c1", now=lambda: hour(54)).evidence == count


def test_an_export_that_lacks_earlier_days_is_refused(spark: Any, tmp_path: Path) -> None:
    settings, store, _ = exported_before(tmp_path, (30, 52), (0, 30))
    with pytest.raises(BadInput, match=r"tables: lacks at least 3,600 of .* export again"):  # 30 hours of 8 x 15
        learn.train_in_session(
            spark, settings, "c1", tables=str(tmp_path / "tables"), now=lambda: hour(60), store=store
        )
    assert store.read(lambda con: models.list_models(con, "c1")) == []


def test_a_history_without_nodes_is_told_so(spark: Any, tmp_path: Path) -> None:
    settings, store = installed(tmp_path)
    ingest_rows(store, "activations", simulate_history(hours=1, an_hour=15).activations, hour(1))
    export_parquet(store, tmp_path / "tables")
    found = learn.train_in_session(spark, settings, "c1", tables=str(tmp_path / "tables"), now=now, store=store)
    assert "120 of 120 activations have no certain node" in found.message


def test_a_fit_is_saved_though_another_learned_meanwhile(
    spark: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(beside, "BYTES_AT_ONCE", -1)  # as of a large state, which is begun to be written early
    settings, store = installed(tmp_path)
    ingest_history(store, simulate_history(slowdown=0.6, hours=12, an_hour=40))
    export_parquet(store, tmp_path / "tables")
    others = []

    def meanwhile(done: int, of: int) -> None:
        if done == 1:
            others.append(trainer.run_training(settings, "c1", now=now).model)

    found = learn.train_in_session(
        spark, settings, "c1", tables=str(tmp_path / "tables"), now=now, store=store, progress=meanwhile
    )
    saved = store.read(lambda con: models.list_models(con, "c1"))
    assert [(each.model, each.promoted) for each in saved] == [(found.model, True), (others[0], False)]
    state = store.read(lambda con: checkpoints.load_checkpoint(con, "c1"))
    assert (state.header.model, state.header.serial) == (found.model, 2)


def test_each_group_has_a_task_of_its_own(spark: Any) -> None:
    def told(group: pa.Table) -> pa.Table:
        from pyspark import TaskContext

        return shuffle.to_batch_table(
            (key, str(TaskContext.get().partitionId()), b"") for key in group["key"].to_pylist()
        )

    parcels = spark.createDataFrame(shuffle.to_batch_table((key % 7, "", b"") for key in range(14)))
    found = tasks.apply_per_group(parcels, 7, told).collect()
    assert sorted((each.key, int(each.part)) for each in found) == sorted([(key, key) for key in range(7)] * 2)
