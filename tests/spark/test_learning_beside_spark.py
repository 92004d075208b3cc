"""A service learns every few minutes, and a fit on Spark takes longer than that; each group has a task of its own."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from featurestore.engines.spark import rows, tasks
from featurestore.engines.spark.session import session
from featurestore.store import models, states
from featurestore.store.duck import Store
from jobs import beside, learn, sparking
from jobs.config import Settings, StoreSettings
from jobs.exporting.parquet import export
from tests.support.history import fill, history


@pytest.fixture(scope="module")
def spark() -> Iterator[Any]:
    with session("local[2]") as opened:
        yield opened


def now() -> datetime:
    return datetime.now(UTC)


def test_a_fit_is_saved_though_another_learned_meanwhile(
    spark: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(beside, "BYTES_AT_ONCE", -1)  # as of a large state, which is begun to be written early
    settings = Settings(store=StoreSettings(path=tmp_path / "store", snapshot=tmp_path / "snapshot"))
    store = Store(settings.store.path)
    fill(store, history(slowdown=0.6, hours=12, an_hour=40))
    export(store, tmp_path / "tables")
    others = []

    def meanwhile(done: int, of: int) -> None:
        if done == 1:
            others.append(learn.run(settings, "c1", now=now).model)

    found = sparking.run_in(
        spark, settings, "c1", tables=str(tmp_path / "tables"), now=now, store=store, progress=meanwhile
    )
    saved = store.read(lambda con: models.saved(con, "c1"))
    assert [(each.model, each.promoted) for each in saved] == [(found.model, True), (others[0], False)]
    state = store.read(lambda con: states.load(con, "c1"))
    assert (state.head.model, state.head.serial) == (found.model, 2)


def test_each_group_has_a_task_of_its_own(spark: Any) -> None:
    def told(group: pa.Table) -> pa.Table:
        from pyspark import TaskContext

        return rows.table((key, str(TaskContext.get().partitionId()), b"") for key in group["key"].to_pylist())

    parcels = spark.createDataFrame(rows.table((key % 7, "", b"") for key in range(14)))
    found = tasks.worked(parcels, 7, told).collect()
    assert sorted((each.key, int(each.part)) for each in found) == sorted([(key, key) for key in range(7)] * 2)
