"""Tests of store queries: windows, watermarks, source health and retention."""

from pathlib import Path

import pytest

from featurestore.store.engine.database import Store
from featurestore.store.reads import training_data
from featurestore.store.tables import queries
from featurestore.store.tables.queries import JobRun, Retention
from featurestore.store.writes.ingest import ingest
from pipeline.records import Batch, Period
from tests.support.functions.stores import NOON, minutes, put, put_pages, record, select, write_page


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "s.duckdb")


@pytest.mark.slow
def test_activation_window_is_half_open_and_sorted(store: Store, tmp_path: Path) -> None:
    put_pages(store, write_page(tmp_path / "p.json", [record(number) for number in (60, 0, 59, 30)]))
    result = training_data.read_period(store, "east", Period(NOON, NOON + minutes(1)))["activations"]
    assert [int(text, 16) for text in result["activation_id"].to_pylist()] == [0, 30, 59]
    assert training_data.read_period(store, "west", Period(NOON, NOON + minutes(1)))["activations"].num_rows == 0


@pytest.mark.slow
def test_sliced_read_equals_single_read(store: Store, tmp_path: Path) -> None:
    names = [f"{second * 7919 % 10007:05d}" for second in range(600)]
    records = [
        record(second // 3, activationId=name, annotations=[{"key": "path", "value": f"guest/f{second % 7}"}])
        for second, name in enumerate(names)
    ]  # three per start time, with unordered IDs
    put_pages(store, write_page(tmp_path / "p.json", records[::-1]))
    span = Period(NOON - minutes(1), NOON + minutes(60))
    whole = training_data.read_period(store, "east", span)["activations"]
    sliced = training_data.read_period(store, "east", span, 50)["activations"]
    assert sliced["function"].num_chunks == 4  # 180 activations per minute
    assert sliced.to_pylist() == whole.to_pylist()
    expected = sorted((second // 3, name, f"guest/f{second % 7}") for second, name in enumerate(names))
    began = [round((start - NOON).total_seconds()) for start in sliced["start"].to_pylist()]
    result = zip(began, sliced["activation_id"].to_pylist(), sliced["function"].to_pylist(), strict=True)
    assert list(result) == expected


def test_placement_window_includes_overlapping_pods(store: Store) -> None:
    pod = {"namespace": "", "pod": "", "node": "n", "named": False, "phase": "Running", "labels": "", "at": NOON}
    lifetimes = {
        "before": (0, 10),
        "into": (0, 11),
        "inside": (12, 13),
        "out of": (19, 30),
        "after": (20, 30),
        "open": (5, None),
    }
    put(
        store,
        "placements",
        *(
            pod
            | {
                "uid": uid,
                "pod": uid,
                "started": NOON + minutes(a),
                "ended": None if b is None else NOON + minutes(b),
            }
            for uid, (a, b) in lifetimes.items()
        ),
    )
    result = store.read(lambda con: queries.read_placements(con, "east", NOON + minutes(10), NOON + minutes(20)))
    assert sorted(result["uid"].to_pylist()) == ["inside", "into", "open", "out of"]


def test_watermark_never_moves_backwards(store: Store) -> None:
    def move(at: int) -> object:
        return store.write(lambda con: queries.advance_watermark(con, "east", "usage", "node", NOON + minutes(at)))

    assert store.read(lambda con: queries.read_watermark(con, "east", "usage", "node")) is None
    for at in (0, 5, 3):
        move(at)
    assert store.read(lambda con: queries.read_watermark(con, "east", "usage", "node")) == NOON + minutes(5)
    assert store.read(lambda con: queries.read_watermark(con, "east", "usage", "pod")) is None
    assert len(select(store, "FROM watermarks")) == 1


def test_source_health_shows_the_last_of_runs_at_one_time(store: Store) -> None:
    for outcome in ("ok", "failed", "ok", "partial"):
        run = JobRun("east", "usage", NOON, NOON, outcome=outcome)
        store.write(lambda con, run=run: queries.record_run(con, run))
        assert store.read(queries.read_source_health)["outcome"].to_pylist() == [outcome]


def test_source_health_summarizes_job_runs(store: Store) -> None:
    def fill(con: queries.DuckDBPyConnection) -> None:
        for started, rows, outcome, reason in (
            (0, 7, "ok", ""),
            (5, 2, "partial", "refused"),
            (9, 0, "failed", "timeout"),
        ):
            at = NOON + minutes(started)
            queries.record_run(con, JobRun("east", "usage", at, at + minutes(1), rows, 1, outcome, reason, "why"))
        queries.advance_watermark(con, "east", "usage", "node", NOON + minutes(4))
        queries.advance_watermark(con, "east", "usage", "pod", NOON + minutes(3))
        queries.advance_watermark(con, "east", "nodes", "", NOON)

    store.write(fill)
    nodes, usage = store.read(queries.read_source_health).to_pylist()
    assert usage == {
        "cluster": "east",
        "source": "usage",
        "last_success": NOON + minutes(6),
        "last_attempt": NOON + minutes(10),
        "outcome": "failed",
        "reason": "timeout",
        "message": "why",
        "rows": 0,
        "refused": 1,
        "watermark": NOON + minutes(3),
        "rows_total": 9,
        "errors_total": 2,
    }
    assert (nodes["source"], nodes["watermark"], nodes["last_attempt"], nodes["rows_total"]) == (
        "nodes",
        NOON,
        None,
        0,
    )


def test_retention_deletes_expired_rows(store: Store, tmp_path: Path) -> None:
    put_pages(store, write_page(tmp_path / "p.json", [record(0), record(60)]))
    sample = {"scope": "node", "namespace": "", "name": "n", "metric": "m", "value": 1.0}
    put(store, "usage", sample | {"at": NOON}, sample | {"at": NOON + minutes(1)})
    pod = {
        "namespace": "",
        "pod": "",
        "node": "n",
        "named": False,
        "phase": "",
        "labels": "",
        "at": NOON,
        "started": NOON,
    }
    put(store, "placements", pod | {"uid": "ended", "ended": NOON}, pod | {"uid": "alive"})
    retention = Retention(*[minutes(60)] * 4)
    deleted = store.write(lambda con: queries.apply_retention(con, NOON + minutes(60.5), retention))
    assert {table: count for table, count in deleted.items() if count} == {
        "activations": 1,
        "usage": 1,
        "placements": 1,
    }
    assert [int(text, 16) for (text,) in select(store, "SELECT activation_id FROM activations")] == [60]
    assert select(store, "SELECT uid FROM placements") == [("alive",)]


def test_retention_of_imports_counts_from_import_time(store: Store, tmp_path: Path) -> None:
    files = (write_page(tmp_path / "p.json", [record(0), record(60)]),)
    imported = NOON + minutes(600)
    ingest(store, "east", Batch("activations", files=files), collected=imported)
    retention = Retention(*[minutes(60)] * 4)
    assert (
        store.write(lambda con: queries.apply_retention(con, imported + minutes(59), retention))["activations"] == 0
    )
    assert (
        store.write(lambda con: queries.apply_retention(con, imported + minutes(61), retention))["activations"] == 2
    )


def test_list_functions_excludes_composites(store: Store, tmp_path: Path) -> None:
    sequence = record(2, name="chain", annotations=[{"key": "kind", "value": "sequence"}])
    put_pages(
        store,
        write_page(tmp_path / "p.json", [record(1), sequence, record(3, end=0, annotations=[], name="trigger")]),
    )
    assert store.read(lambda con: queries.list_functions(con, "east")) == ["guest/hello"]


def test_every_table_has_one_rule_for_its_retention(store: Store) -> None:
    ruled = [table for tables in queries.TABLES_BY_RETENTION.values() for table in tables]
    tables = select(store, "SELECT table_name FROM duckdb_tables() WHERE NOT temporary")
    assert sorted(ruled) == sorted(name for (name,) in tables)


def test_old_records_of_expiries_are_merged(store: Store) -> None:
    def add(first: int, last: int) -> None:
        times = [NOON + minutes(each) for each in (first, last, first - 1, last - 1)]
        store.write(lambda con: con.execute("INSERT INTO expiries VALUES ('east', 'windows', ?, ?, ?, ?)", times))

    for first in (0, 10, 20, 100):
        add(first, first + 5)
    store.write(lambda con: queries.apply_retention(con, NOON + minutes(110), Retention(decisions=minutes(60))))
    rows = select(store, "SELECT known_from, known_until, earliest, latest FROM expiries ORDER BY 1")
    assert [[(time - NOON) / minutes(1) for time in row] for row in rows] == [[0, 25, -1, 24], [100, 105, 99, 104]]
