"""Tests of ingestion by concurrent processes and by processes that are killed."""

import multiprocessing
from pathlib import Path

import pytest

from benchmarks.collection.activation_pages import NEWEST, write_pages
from benchmarks.collection.crash_recovery import RECORDS, check_store, kill_repeatedly
from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from featurestore.store.writes.ingest import IngestResult, ingest
from pipeline.records import Batch
from testbed.programs.forked import CONTEXT
from tests.support.functions.stores import NOON, minutes, put, put_pages, record, rows, select, write_page

pytestmark = pytest.mark.slow

#: Number of times that the ingesting process is killed. The soak test ``ingestion`` kills it more often.
KILLS = 3


def test_kills_cause_no_lost_duplicate_or_partial_batches(tmp_path: Path) -> None:
    after = kill_repeatedly(tmp_path, KILLS, seed=20)
    assert (after.kills, after.lost, after.partial, after.duplicates) == (KILLS, 0, 0, 0)
    assert after.batches >= 1
    assert not list(tmp_path.glob("killed.duckdb.*.new"))


def test_consistency_check_detects_damage(tmp_path: Path) -> None:
    """Verify that the check used by the previous test can fail."""
    store = Store(tmp_path / "s.duckdb")
    for number in range(3):
        files = tuple(write_pages(tmp_path / f"{number}", RECORDS, page=1000, seed=number))
        batch = Batch("activations", files=files, watermark=NEWEST)
        ingest(store, f"batch{number}", batch, collected=NEWEST)
    assert (check_store(store, 3).lost, check_store(store, 3).partial, check_store(store, 3).duplicates) == (0, 0, 0)
    store.write(lambda con: con.execute("DELETE FROM activations WHERE cluster = 'batch0'"))
    store.write(lambda con: con.execute("INSERT INTO activations FROM activations WHERE cluster = 'batch1' LIMIT 7"))
    store.write(lambda con: con.execute("DELETE FROM activations WHERE cluster = 'batch2' AND function LIKE '%07'"))
    result = check_store(store, 3)
    assert (result.lost, result.partial, result.duplicates) == (
        1,
        2,
        7,
    )  # the emptied batch counts as lost and as partial


def _collect(path: Path, files: list[Path], barrier: multiprocessing.synchronize.Barrier, worker: int) -> None:
    store = Store(path)
    barrier.wait(60)
    put_pages(store, *files, watermark=NOON + minutes(worker), scope="guest")
    for value in range(5):
        sample = {"scope": "node", "namespace": "", "name": "n1", "metric": "cpu_cores", "at": NOON, "value": 1.0}
        put(store, "usage", sample, sample | {"name": f"n{worker}-{value}"})
    pod = {
        "uid": "p",
        "namespace": "",
        "pod": "p",
        "node": "n",
        "named": False,
        "phase": "",
        "labels": "",
        "started": NOON,
    }
    for minute in range(3):
        put(store, "placements", pod | {"at": NOON + minutes(minute)}, complete=False)


def test_concurrent_writers_lose_and_duplicate_nothing(tmp_path: Path) -> None:
    path = tmp_path / "s.duckdb"  # created by the first process
    shared = write_page(tmp_path / "shared.json", [record(number) for number in range(500)])
    barrier = CONTEXT.Barrier(4)
    children = []
    for worker in range(4):
        private = write_page(
            tmp_path / f"own-{worker}.json", [record(1000 * (worker + 1) + number) for number in range(100)]
        )
        children.append(CONTEXT.Process(target=_collect, args=(path, [shared, private], barrier, worker)))
    for child in children:
        child.start()
    for child in children:
        child.join(120)
    assert [child.exitcode for child in children] == [0, 0, 0, 0]
    store = Store(path)
    expected = {f"{n:032x}" for n in range(500)} | {
        f"{1000 * (m + 1) + n:032x}" for m in range(4) for n in range(100)
    }
    result = [text for (text,) in select(store, "SELECT activation_id FROM activations")]
    assert len(result) == len(expected)
    assert set(result) == expected
    assert len(select(store, "SELECT DISTINCT ON (name) name FROM usage")) == 21
    assert len(select(store, "FROM usage")) == 21
    assert select(store, "SELECT uid, last_seen FROM placements") == [("p", NOON + minutes(2))]
    assert store.read(lambda con: queries.read_watermark(con, "east", "activations", "guest")) == NOON + minutes(3)


def test_concurrent_reader_sees_only_complete_batches(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    batch = Batch(
        "activations",
        rows=rows("activations", *({"activation_id": str(n), "function": "f", "start": NOON} for n in range(1000))),
    )
    writer = CONTEXT.Process(target=_write, args=(store, batch))
    writer.start()
    seen = set()
    while writer.is_alive():
        seen |= set(select(store, "SELECT cluster, count(*) FROM activations GROUP BY cluster"))
    writer.join()
    assert writer.exitcode == 0
    assert {count for _, count in seen} <= {1000}
    assert select(store, "SELECT count(*) FROM activations") == [(8000,)]


def _write(store: Store, batch: Batch) -> None:
    for number in range(8):
        assert ingest(store, f"c{number}", batch, collected=NOON) == IngestResult(rows=1000)
