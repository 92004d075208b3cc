"""Tests of importing files with unusual names, column types and values."""

import datetime as dt
import json

import pyarrow as pa
import pyarrow.parquet
import pytest

from featurestore.store.engine.database import Store
from jobs.config import Settings
from jobs.history import importing
from pipeline.errors import BadInput
from tests.support.functions.stores import activations

NOW = dt.datetime(2024, 6, 1, tzinfo=dt.UTC)
SINCE, UNTIL = dt.datetime(1970, 1, 1, tzinfo=dt.UTC), dt.datetime(2100, 1, 1, tzinfo=dt.UTC)
RECORD = {
    "activationId": "a1",
    "namespace": "guest",
    "name": "f",
    "start": 1714521600000,
    "end": 1714521601000,
    "node": "n1",
}
#: Parquet does not validate strings.
NO_UTF8 = pa.Array.from_buffers(pa.string(), 1, [None, pa.py_buffer(b"\0\0\0\0\1\0\0\0"), pa.py_buffer(b"\xff")])


@pytest.fixture
def store(tmp_path):
    return Store(tmp_path / "history.duckdb")


def run_import(store, path):
    return importing.import_files(Settings(), "activations", [path], cluster="c1", now=lambda: NOW, store=store)


def write_file(path, text):
    path.write_text(text, encoding="utf-8")
    return path


def stored(store):
    return activations(store, "c1", SINCE, UNTIL).to_pylist()


@pytest.mark.parametrize("text", [False, True], ids=["array", "lines"])
@pytest.mark.parametrize("name", ["h[1].json", "h*.json", "h?.json", "node=n9/start=5/h.json", "h.json.gz"])
@pytest.mark.slow
def test_json_file_name_is_taken_literally(tmp_path, store, name, text):
    """The name must not be interpreted as a glob, as Hive partitions or as a compression format."""
    path = tmp_path / name
    path.parent.mkdir(parents=True, exist_ok=True)
    records = [RECORD | {"activationId": "wanted"}]
    path.write_text("\n".join(map(json.dumps, records)) if text else json.dumps(records))
    (tmp_path / "h1.json").write_text(json.dumps(RECORD | {"activationId": "other"}))
    assert run_import(store, path).rows == 1
    [row] = stored(store)
    assert (row["activation_id"], row["node"], row["start"]) == (
        "wanted",
        "n1",
        dt.datetime(2024, 5, 1, tzinfo=dt.UTC),
    )


@pytest.mark.slow
def test_csv_suffix_does_not_imply_compression(tmp_path, store):
    assert (
        run_import(store, write_file(tmp_path / "a.csv.gz", "activation_id,function,start,end\na,f,0,5\n")).rows == 1
    )


@pytest.mark.parametrize(
    ("column", "values", "message"),
    [
        ("function", pa.array([b"\xff"]), "column function: binary is not a string"),
        ("node", pa.array([["n1"]]), "column node: list<element: string> is not a string"),
        ("composite", pa.array([{"a": 1}]), "column composite: struct<a: int64> is not a string"),
        ("function", pa.array([0], pa.timestamp("us", "Mars/Phobos")), "tz=Mars/Phobos] is not a string"),
        ("kind", NO_UTF8, "column kind: contains invalid UTF-8"),
        (
            "start",
            pa.array([2**62], pa.timestamp("ms")),
            f"row 1: start '<value out of range: {2**62}>': is outside the years",
        ),
        (
            "end",
            pa.array([253402300800000000], pa.timestamp("us", "UTC")),
            "row 1: end '10000-01-01 00:00:00.000000Z': is out",
        ),
        ("start", pa.array(["0000-01-01T00:00:00Z"]), "row 1: start '0000-01-01T00:00:00Z': is outside the years"),
        ("start", pa.array(["9999-12-31T23:59:59-01:00"]), "row 1: start '9999-12-31T23:59:59-01:00': is outside"),
        ("end", pa.array([1], pa.timestamp("us", "Mars/Phobos")), "end '1970-01-01 00:00:00.000001Z': is "),
        ("start", pa.array([2**63], pa.uint64()), f"row 1: start '{2**63}': is outside the years"),
        (
            "timeout_ms",
            pa.array([str(2**63 - 1)]),
            f"row 1: timeout_ms '{2**63 - 1}': is not an integer in the supported range",
        ),
    ],
)
def test_invalid_column_error_names_the_column(tmp_path, store, column, values, message):
    row = {"activation_id": ["a"], "function": ["f"], "start": [1714521600000], "end": [1714521601000]}
    path = tmp_path / "odd.parquet"
    pa.parquet.write_table(pa.table(row | {column: values}), path)
    with pytest.raises(BadInput) as caught:
        run_import(store, path)
    assert str(caught.value).startswith(f"{path}")
    assert message in str(caught.value)
    assert "\n" not in str(caught.value)
    assert stored(store) == []


@pytest.mark.parametrize("form", ["json", "csv"])
@pytest.mark.parametrize("limit", [2**62, 2**53, -(2**62), -1, 0])
@pytest.mark.slow
def test_invalid_timeout_is_stored_as_null(tmp_path, store, form, limit):
    limits = {"key": "limits", "value": {"timeout": limit}}
    text = (
        json.dumps([RECORD | {"end": RECORD["start"] + 90_000, "annotations": [limits]}])
        if form == "json"
        else f"activation_id,function,start,end,timeout_ms\na,f,1714521600000,1714521690000,{limit}\n"
    )
    assert run_import(store, write_file(tmp_path / f"a.{form}", text)).rows == 1
    [row] = stored(store)
    assert (row["timeout_ms"], row["end"]) == (None, dt.datetime(2024, 5, 1, 0, 1, 30, tzinfo=dt.UTC))


@pytest.mark.slow
def test_out_of_range_end_rejects_only_its_record(tmp_path, store):
    records = [RECORD | {"end": -(2**63)}, RECORD | {"activationId": "a2"}]
    outcome = run_import(store, write_file(tmp_path / "a.json", json.dumps(records)))
    assert (outcome.rows, outcome.refused) == (1, 1)
