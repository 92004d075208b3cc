"""Tests of converting OpenWhisk records to rows: fields, validation, health checks and duplicates."""

import json
import os
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from featurestore.store.engine.database import Store, staging_connection
from featurestore.store.tables import queries
from featurestore.store.writes import activation_staging as store_activations
from featurestore.store.writes.ingest import IngestResult, ingest
from pipeline.errors import BadInput
from pipeline.records import Batch
from pipeline.schemas import ACTIVATIONS
from tests.support.functions.stores import (
    NOON,
    NOON_MS,
    activations,
    minutes,
    put,
    put_pages,
    record,
    select,
    write_page,
)
from tests.support.logs import capture_logs

LONG_AGO, NEVER = datetime(1970, 1, 1, tzinfo=UTC), datetime(2100, 1, 1, tzinfo=UTC)


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "s.duckdb")


def stored(store: Store) -> pa.Table:
    return activations(store, "east", LONG_AGO, NEVER)


def ingest_one(store: Store, tmp_path: Path, raw: object) -> dict[str, Any]:
    """Ingest a single record and return its row."""
    assert put_pages(store, write_page(tmp_path / "one.json", [raw])).rows == 1
    [row] = stored(store).to_pylist()
    assert isinstance(row, dict)
    return row


def at_ms(milliseconds: int) -> datetime:
    return datetime.fromtimestamp(milliseconds / 1000, UTC)


def annotations(**values: object) -> list[dict[str, object]]:
    return [{"key": key, "value": value} for key, value in values.items()]


REAL = {
    "ow_activation_error_with_statuscode_0.json": {
        "activation_id": "be97c2fed5dc43d097c2fed5dc73d085",
        "function": "ns2/a",
        "kind": "testkind",
        "start": at_ms(1570013740005),
        "end": at_ms(1570013740007),
        "duration_ms": 123.0,
        "init_ms": 10.0,
        "wait_ms": 5.0,
        "status_code": 1,  # recorded as 0, but the result holds an error
        "memory_mb": 128,
        "timeout_ms": 1000,
        "concurrency": 1,
        "composite": False,
        "caused_by": "sequence",
    },
    "ow_activation_stored_caused_by_sequence.json": {
        "function": "ns2/a",
        "duration_ms": 123.0,
        "init_ms": 10.0,
        "status_code": 0,
        "composite": False,
        "caused_by": "sequence",
    },
    "ow_activation_sequence_primary.json": {
        "activation_id": "4f91f9ed0d874aaa91f9ed0d87baaa07",
        "function": "guest/tripleAndIncrement",
        "kind": "sequence",
        "start": at_ms(1516379705819),
        "end": at_ms(1516379707803),
        "duration_ms": 457.0,
        "init_ms": None,
        "wait_ms": None,
        "status_code": 0,
        "memory_mb": 256,
        "concurrency": None,
        "composite": True,
        "caused_by": "",
    },
    "ow_activation_trigger_end_zero.json": {
        "function": "guest/everyMinute",
        "start": datetime(2018, 12, 25, 8, tzinfo=UTC),
        "end": None,
        "duration_ms": None,
        "status_code": 0,
        "composite": True,
    },
}


def test_every_real_record_has_an_expectation(real: Path) -> None:
    assert sorted(path.name for path in real.glob("ow_activation_*.json")) == sorted(REAL)


@pytest.mark.parametrize("name", REAL)
def test_real_records_have_the_right_columns(store: Store, real: Path, name: str) -> None:
    assert put_pages(store, real / name) == IngestResult(rows=1)
    [row] = stored(store).to_pylist()
    assert {column: row[column] for column in REAL[name]} == REAL[name]


def test_columns_match_schema(store: Store, tmp_path: Path) -> None:
    put_pages(store, write_page(tmp_path / "p.json", [record(1)]))
    assert stored(store).drop_columns("caller").schema.equals(ACTIVATIONS)


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({"annotations": []}, {"function": "guest/hello", "kind": "", "memory_mb": None}),
        ({"annotations": None}, {"function": "guest/hello", "composite": False}),
        ({"annotations": annotations(path="other/pkg/hello")}, {"function": "other/pkg/hello"}),
        ({"annotations": annotations(path="a@b.c/my pkg/h.i")}, {"function": "a@b.c/my pkg/h.i"}),
        ({"annotations": annotations(waitTime=-3)}, {"wait_ms": -3.0, "init_ms": None}),
        ({"annotations": annotations(initTime=0)}, {"init_ms": 0.0}),
        ({"annotations": annotations(initTime="soon", waitTime=None)}, {"init_ms": None, "wait_ms": None}),
        ({"annotations": annotations(conductor=True)}, {"composite": True}),
        ({"annotations": annotations(conductor=False)}, {"composite": False}),
        ({"annotations": annotations(kind="sequence")}, {"composite": True}),
        (
            {"annotations": annotations(limits={"memory": 512, "timeout": 60000, "concurrency": 3})},
            {"memory_mb": 512, "timeout_ms": 60000, "concurrency": 3},
        ),
        ({"annotations": annotations(limits="none")}, {"memory_mb": None, "timeout_ms": None}),
        ({"annotations": annotations(limits={"memory": "lots"})}, {"memory_mb": None}),
        ({"annotations": {"path": "x"}}, {"function": "guest/hello"}),
        ({"annotations": [7, None, {"value": 1}]}, {"function": "guest/hello"}),
        (
            {"end": 0, "annotations": annotations(kind="python:3")},
            {"end": None, "composite": False, "duration_ms": 5.0},
        ),
        ({"end": None, "duration": None, "annotations": []}, {"end": None, "composite": True, "duration_ms": None}),
        ({"start": 0, "end": 0, "duration": 0}, {"end": LONG_AGO, "duration_ms": 0.0}),
        ({"node": "", "pod": " "}, {"node": None, "pod": None}),
        ({"version": None}, {"version": ""}),
        ({"node": "n1", "pod": "p1"}, {"node": "n1", "pod": "p1"}),
        ({"name": "h\u00e9llo \u4e16", "annotations": []}, {"function": "guest/h\u00e9llo \u4e16"}),
    ],
)
@pytest.mark.slow
def test_extracts_fields(store: Store, tmp_path: Path, changed: dict[str, Any], expected: dict[str, Any]) -> None:
    row = ingest_one(store, tmp_path, record(1, **changed))
    assert {column: row[column] for column in expected} == expected


@pytest.mark.parametrize(
    ("changed", "status"),
    [
        ({"response": {"statusCode": 2}}, 2),
        ({"response": {"statusCode": 3, "result": {"error": "x"}}}, 3),
        ({"response": {"statusCode": 0, "result": {"error": "x"}}}, 1),
        ({"response": {"statusCode": 0, "result": {"error": None}}}, 0),
        ({"response": {"statusCode": 0, "result": {"body": {"error": "inside"}}}}, 0),
        ({"response": {"statusCode": 0, "result": ["error"]}}, 0),
        ({"response": {"statusCode": 0, "result": '{"error": "text"}'}}, 0),
        ({"response": None, "statusCode": 2}, 2),
        ({"response": {"status": "success"}}, 0),
        ({"response": {"status": "application error"}}, 1),
        ({"response": {"status": "action developer error"}}, 2),
        ({"response": {"status": "whisk internal error"}}, 3),
        ({"response": {"success": True}}, 0),
        ({"response": {"status": "something else"}}, -1),
        ({"response": None}, -1),
        ({"response": "ok"}, -1),
    ],
)
@pytest.mark.slow
def test_extracts_status_code(store: Store, tmp_path: Path, changed: dict[str, Any], status: int) -> None:
    assert ingest_one(store, tmp_path, record(1, **changed))["status_code"] == status


BROKEN = [
    {"activationId": None},
    {"activationId": ""},
    {"name": None, "annotations": []},
    {"start": None},
    {"start": "yesterday"},
    {"start": 1e30},
    {"start": 10**18},
    {"end": NOON_MS - 1_000_000},
    {"end": 10**18},
    {"duration": -1},
]


@pytest.mark.slow
@pytest.mark.parametrize("changed", BROKEN)
def test_invalid_record_is_skipped(store: Store, tmp_path: Path, changed: dict[str, Any]) -> None:
    records = [record(1), record(2, **changed), record(3)]
    with capture_logs() as logs:
        written = put_pages(store, write_page(tmp_path / "p.json", records))
    assert written == IngestResult(rows=2, rejected=1)
    assert stored(store)["activation_id"].to_pylist() == [record(1)["activationId"], record(3)["activationId"]]
    [entry] = [entry for entry in logs if entry["event"] == "activation records rejected"]
    assert list(entry["reasons"].values()) == [1]


def test_find_rejections_names_file_and_record(tmp_path: Path) -> None:
    first, second = (
        write_page(tmp_path / "a.json", [record(1), record(2, start=None)]),
        write_page(tmp_path / "b.json", [record(3), record(4, activationId=""), record(5, end=1)]),
    )
    with staging_connection() as con:
        result = store_activations.find_rejections(con, [first, second])
    assert [(rejection.what, rejection.why) for rejection in result] == [
        (f"{first}, activation {2:032x}", "invalid start time"),
        (f"{second}, record 2", "missing activation id"),
        (f"{second}, activation {5:032x}", "end time is invalid or before the start"),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("malformed", [5, None, "text", [record(2)], {}])
def test_non_record_element_is_skipped(store: Store, tmp_path: Path, malformed: object) -> None:
    assert put_pages(store, write_page(tmp_path / "p.json", [record(1), malformed, record(3)])) == IngestResult(
        rows=2, rejected=1
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [b'"\\ud800"', b'"\xff"', b'"\xed\xa0\x80"'],
    ids=["escaped lone surrogate", "invalid UTF-8", "lone surrogate"],
)
def test_invalid_unicode_rejects_only_its_record(store: Store, tmp_path: Path, text: bytes) -> None:
    records = json.dumps([record(1), record(2, subject="HERE"), record(3)]).encode().replace(b'"HERE"', text)
    malformed = tmp_path / "odd.json"
    malformed.write_bytes(records)
    good = write_page(tmp_path / "good.json", [record(4)])
    assert put_pages(store, malformed, good) == IngestResult(rows=3, rejected=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "content",
    [b"<html>busy</html>", b'[{"activationId": "1"}, {"activ', b'{"error": "no"} trailing', b"\x00\x01"],
    ids=["html", "half a page", "trailing text", "binary"],
)
def test_unparsable_file_fails_whole_batch(store: Store, tmp_path: Path, content: bytes) -> None:
    bad = tmp_path / "bad.json"
    bad.write_bytes(content)
    good = write_page(tmp_path / "good.json", [record(1)])
    if content.startswith(b"{"):  # JSON Lines: only the invalid line is rejected
        assert put_pages(store, good, bad, watermark=NOON) == IngestResult(rows=1, rejected=1)
        return
    with pytest.raises(BadInput) as caught:
        put_pages(store, good, bad, watermark=NOON)
    assert str(caught.value).startswith(f"{bad}: ")
    assert "\n" not in str(caught.value)
    assert select(store, "SELECT count(*) FROM activations") == [(0,)]
    assert select(store, "SELECT count(*) FROM watermarks") == [(0,)]


def test_reads_json_lines(store: Store, tmp_path: Path) -> None:
    lines = tmp_path / "lines.ndjson"
    records = [json.dumps(record(number, name="h\u00e9llo"), ensure_ascii=False) for number in range(3)]
    lines.write_text("\n".join([*records, '{"torn": ', ""]), encoding="utf-8")
    assert put_pages(store, lines) == IngestResult(rows=3, rejected=1)


def test_empty_pages_advance_watermark(store: Store, tmp_path: Path) -> None:
    blank = tmp_path / "blank.json"
    blank.touch()
    assert put_pages(store, write_page(tmp_path / "none.json", []), blank, watermark=NOON) == IngestResult()
    assert store.read(lambda con: queries.read_watermark(con, "east", "activations")) == NOON


@pytest.mark.slow
def test_ingests_record_above_reader_limit(store: Store, tmp_path: Path) -> None:
    large = record(1, logs=["x" * (17 << 20)])
    assert put_pages(store, write_page(tmp_path / "large.json", [large])) == IngestResult(rows=1)


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "plausible"), [(60, True), (180, True), (181, False), (4e9, False)])
def test_implausible_end_is_dropped(store: Store, tmp_path: Path, seconds: float, plausible: bool) -> None:
    """With a timeout of one minute, the longest plausible duration is three minutes."""
    limited = annotations(limits={"timeout": 60_000, "memory": 256}, kind="nodejs:20", path="guest/hello")
    row = ingest_one(store, tmp_path, record(0, end=NOON_MS + int(seconds * 1000), annotations=limited))
    assert (row["end"] is not None) == plausible


def test_health_checks_are_skipped(store: Store, tmp_path: Path) -> None:
    health = record(1, namespace="whisk.system", name="invokerHealthTestAction0", annotations=[])
    other = record(
        2, namespace="whisk.system", name="invokerHealthTestAction0", annotations=annotations(path="guest/mine")
    )
    assert put_pages(store, write_page(tmp_path / "p.json", [health, other])) == IngestResult(rows=1)
    assert stored(store)["function"].to_pylist() == ["guest/mine"]


def test_last_duplicate_in_batch_wins(store: Store, tmp_path: Path) -> None:
    first = write_page(tmp_path / "a.json", [record(1, version="1"), record(2), record(1, version="2")])
    second = write_page(tmp_path / "b.json", [record(1, version="3"), record(3)])
    assert put_pages(store, first, second) == IngestResult(rows=3, duplicates=2)
    assert dict(select(store, "SELECT activation_id, version FROM activations"))[f"{1:032x}"] == "3"


def test_stored_record_is_not_overwritten(store: Store, tmp_path: Path) -> None:
    put_pages(store, write_page(tmp_path / "a.json", [record(1, version="1"), record(2)]))
    again = write_page(tmp_path / "b.json", [record(1, version="9"), record(3)])
    assert put_pages(store, again) == IngestResult(rows=1, duplicates=1)
    assert sorted(stored(store)["version"].to_pylist()) == ["0.0.1", "0.0.1", "1"]


def test_ids_are_scoped_to_cluster(store: Store, tmp_path: Path) -> None:
    batch = Batch("activations", files=(write_page(tmp_path / "a.json", [record(1)]),))
    for cluster in ("east", "west"):
        assert ingest(store, cluster, batch, collected=NOON) == IngestResult(rows=1)


@pytest.mark.slow
def test_late_record_is_stored(store: Store, tmp_path: Path) -> None:
    put_pages(store, write_page(tmp_path / "a.json", [record(7200)]), watermark=NOON + minutes(120), scope="guest")
    late = write_page(tmp_path / "b.json", [record(60), record(6600), record(6599)])
    assert put_pages(store, late, watermark=NOON, scope="guest") == IngestResult(rows=3)
    assert put_pages(store, late, watermark=NOON, scope="guest") == IngestResult(duplicates=3)
    assert store.read(lambda con: queries.read_watermark(con, "east", "activations", "guest")) == NOON + minutes(120)


def test_imported_rows_are_validated(store: Store) -> None:
    good = {"activation_id": "1", "function": "f", "start": NOON, "end": NOON + minutes(1), "node": "n1"}
    backwards = good | {"activation_id": "2", "end": NOON - minutes(1)}
    nameless = good | {"activation_id": "3", "function": None}
    assert put(store, "activations", good, good, backwards, nameless) == IngestResult(
        rows=1, duplicates=1, rejected=2
    )
    [row] = stored(store).to_pylist()
    assert (row["node"], row["status_code"], row["composite"], row["kind"]) == ("n1", -1, False, "")


def test_records_job_run(store: Store, tmp_path: Path) -> None:
    batch = Batch("activations", files=(write_page(tmp_path / "a.json", [record(1), 5]),), watermark=NOON)
    ingest(store, "east", batch, collected=NOON, source="history", started=NOON - minutes(1))
    run = select(store, "SELECT source, started, finished, rows, refused, outcome FROM runs")
    assert run == [("history", NOON - minutes(1), NOON, 1, 1, "ok")]
    assert store.read(lambda con: queries.read_watermark(con, "east", "history")) == NOON


@pytest.mark.slow
def test_times_are_utc_in_any_local_zone(tmp_path: Path, repository: Path) -> None:
    script = """
import sys
from datetime import UTC, datetime
from pathlib import Path
from featurestore.store.tables import queries
from tests.support.functions.stores import *
store = Store(Path(sys.argv[1]) / "s.duckdb")
put_pages(store, write_page(Path(sys.argv[1]) / "p.json", [record(1)]), watermark=NOON)
put(store, "usage", {"scope": "node", "name": "n", "metric": "cpu_cores", "at": NOON, "value": 1.0, "namespace": ""})
table = activations(store, "east", NOON, NOON + minutes(1))
assert table["start"].to_pylist() == [NOON + minutes(1 / 60)], table
assert str(table.schema.field("start").type) == "timestamp[us, tz=UTC]"
mark = store.read(lambda con: queries.read_watermark(con, "east", "activations"))
[[sampled]] = select(store, 'SELECT epoch_ms("at") FROM usage')
print(mark.isoformat(), sampled, datetime.now().astimezone().utcoffset())
"""
    environment = os.environ | {"TZ": "Asia/Kathmandu", "PYTHONPATH": str(repository)}
    done = subprocess.run(
        [sys.executable, "-c", script, str(tmp_path)], env=environment, capture_output=True, text=True, check=False
    )
    assert done.stdout == f"2025-06-01T12:00:00+00:00 {NOON_MS} 5:45:00\n", done.stderr


@pytest.mark.parametrize("form", ["lines", "array"])
@pytest.mark.slow
def test_stages_large_file_within_memory_limit(tmp_path: Path, form: str) -> None:
    text = [json.dumps(record(number, response={"result": {"text": "x" * 300_000}})) for number in range(400)]
    file = tmp_path / "long.json"
    file.write_text("\n".join(text) if form == "lines" else f"[{','.join(text)}]")
    with staging_connection() as con:
        con.execute("SET memory_limit = '200MB'")  # the file has 120 MB
        store_activations.stage_files(con, [file])
        assert con.execute("SELECT count(*) FROM staged WHERE verdict IS NULL").fetchall() == [(400,)]


@pytest.mark.slow
def test_unicode_line_separators_do_not_split_records(tmp_path: Path) -> None:
    good = json.dumps(record(1, version="a\u2028b\x85c"), ensure_ascii=False)
    file = tmp_path / "lines.json"
    long = json.dumps(record(2, response={"result": {"text": "x" * 35_000_000}}))  # forces the line-by-line fallback
    file.write_text(f"{good}\n{long}", encoding="utf-8")
    with staging_connection() as con:
        store_activations.stage_files(con, [file])
        result = con.execute("SELECT version FROM staged WHERE verdict IS NULL ORDER BY rowid").fetchall()
    assert result == [("a\u2028b\x85c",), ("0.0.1",)]


@pytest.mark.parametrize("form", ["lines", "array"])
@pytest.mark.slow
def test_stages_record_above_reader_limit(tmp_path: Path, form: str) -> None:
    text = [json.dumps(record(n, response={"result": {"text": "x" * (n * 35_000_000)}})) for n in range(2)]
    file = tmp_path / "long.json"
    file.write_text("\n".join(text) if form == "lines" else f"[{','.join(text)}]")
    with staging_connection() as con:
        store_activations.stage_files(con, [file])
        assert con.execute("SELECT count(*) FROM staged WHERE verdict IS NULL").fetchall() == [(2,)]
