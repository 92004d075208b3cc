"""A file of activations that is read in several parts gives the result of the whole file."""

import datetime as dt

import pandas as pd
import pytest

from featurestore.store.engine.database import Store
from jobs.config import Settings, StoreSettings
from jobs.history.importing import import_files
from pipeline.errors import BadInput
from pipeline.importers import table_conversion

N_ROWS = 70_000  # More than one batch of either reader.
NOW = dt.datetime(2026, 6, 1, tzinfo=dt.UTC)


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(table_conversion, "ROWS_PER_PART", 1)


@pytest.fixture
def rows():
    start = 1_767_603_600_000 + pd.RangeIndex(N_ROWS)
    names = pd.RangeIndex(N_ROWS).astype(str)
    return pd.DataFrame({"activation_id": names, "function": "f", "start": start, "end": start + 5, "node": "n"})


def run_import(tmp_path, rows, suffix):
    path = tmp_path / f"runs.{suffix}"
    getattr(rows, f"to_{suffix}")(path, index=False)
    settings = Settings(store=StoreSettings(path=tmp_path / "store.duckdb"))
    return import_files(settings, "activations", [path], cluster="c1", now=lambda: NOW)


def query(tmp_path, sql):
    return Store(tmp_path / "store.duckdb").read(lambda con: con.execute(sql).fetchall())


@pytest.mark.parametrize(("suffix", "place"), [("csv", "line 70001"), ("parquet", "row 70000")])
def test_an_invalid_last_row_is_named_and_nothing_is_stored(tmp_path, rows, suffix, place):
    rows.loc[N_ROWS - 1, "end"] -= 10
    with pytest.raises(BadInput, match=f"{place}: end"):
        run_import(tmp_path, rows, suffix)
    assert not (tmp_path / "store.duckdb").exists()


def test_the_last_row_of_an_id_counts_and_warnings_cover_all_parts(tmp_path, rows):
    rows.loc[N_ROWS - 1, ["activation_id", "node"]] = ["0", "last"]
    result = run_import(tmp_path, rows, "csv")
    assert (result.rows, result.duplicates) == (N_ROWS - 1, 1)
    assert query(tmp_path, "SELECT node FROM activations WHERE activation_id = '0'") == [("last",)]
    assert any("70,000 activations have a function name without" in note for note in result.notes)


@pytest.mark.parametrize("small_row", [0, N_ROWS - 1])
def test_milliseconds_since_the_start_of_a_recording_have_one_unit(tmp_path, rows, small_row):
    rows["start"] = 1_000_000_000  # Twelve days, or the year 2001 in seconds.
    rows.loc[small_row, "start"] = 0
    run_import(tmp_path, rows.assign(end=rows["start"] + 5), "parquet")
    assert query(tmp_path, 'SELECT max(epoch_ms("end")), count(*) FROM activations') == [(1_000_000_005, N_ROWS)]
