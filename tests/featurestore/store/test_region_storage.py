"""Tests of storing consistent regions and their drains and resets."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from featurestore.store.tables import regions as stored
from featurestore.store.writes.ingest import IngestResult, ingest
from interference.registry import snapshot_builder
from pipeline.collectors import regions
from pipeline.records import Rejection
from tests.pipeline.collectors.test_regions_collector import STATUS, listing, resource

AT = datetime(2026, 3, 1, tzinfo=UTC)


def collect_and_ingest(store: Store, at: datetime, *resources: Any, cluster: str = "c1") -> IngestResult:
    batch = regions.collect(listing(*resources), at)
    return ingest(store, cluster, batch, collected=at)


def states(store: Store) -> list[tuple[str, str, int, str]]:
    rows = store.read(stored.read_regions).to_pylist()
    return [(row["cluster"], row["stream_job"], row["region"], row["state"]) for row in rows]


def spans(store: Store) -> list[tuple[str, int, datetime, datetime]]:
    query = "SELECT kind, seq_id, started, ended FROM region_spans ORDER BY started, kind"
    return store.read(lambda con: con.execute(query).fetchall())


@pytest.mark.slow
def test_latest_list_replaces_regions(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    assert collect_and_ingest(store, AT, resource(0, STATUS), resource(1, STATUS)).rows == 4
    assert states(store) == [("c1", "j", 0, "DRAINING"), ("c1", "j", 1, "DRAINING")]
    collect_and_ingest(store, AT, resource(0), cluster="c2")
    collect_and_ingest(store, AT + timedelta(minutes=1), resource(0, STATUS | {"state": "PROCESSING"}))
    assert states(store) == [("c1", "j", 0, "PROCESSING"), ("c2", "j", 0, "STARTED")]


@pytest.mark.slow
def test_repeated_or_older_list_changes_nothing(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    collect_and_ingest(store, AT, resource(0, STATUS))
    assert collect_and_ingest(store, AT, resource(0, STATUS)).rows == 0
    assert (
        collect_and_ingest(store, AT - timedelta(minutes=1), resource(0, STATUS | {"state": "PROCESSING"})).rows == 0
    )
    assert states(store) == [("c1", "j", 0, "DRAINING")]


def test_each_drain_and_reset_is_stored_once(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    collect_and_ingest(store, AT, resource(0, STATUS))
    more = {
        "recentDrains": [*STATUS["recentDrains"], {"seqId": 8, "startedAt": 1772323210000, "milliseconds": 1500}],
        "recentResets": [{"seqId": 8, "startedAt": 1772323220000, "milliseconds": 250}],
    }
    for _ in range(2):
        collect_and_ingest(store, AT + timedelta(minutes=1), resource(0, STATUS | more))
    began = datetime(2026, 3, 1, tzinfo=UTC)
    assert spans(store) == [
        ("drain", 7, began - timedelta(seconds=1), began),
        ("drain", 8, began + timedelta(seconds=10), began + timedelta(seconds=11.5)),
        ("reset", 8, began + timedelta(seconds=20), began + timedelta(seconds=20.25)),
    ]


def test_malformed_region_is_not_deleted(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    collect_and_ingest(store, AT, resource(0, STATUS), resource(1, STATUS))
    batch = regions.collect(listing(resource(0, STATUS)), AT + timedelta(minutes=1))
    from dataclasses import replace

    with_rejection = replace(batch, rejected=(Rejection("streamscrs/streams/j-cr1", "odd"),))
    ingest(store, "c1", with_rejection, collected=AT + timedelta(minutes=1))
    assert len(states(store)) == 2


@pytest.mark.slow
def test_snapshot_includes_regions_and_retention_deletes_drains(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    collect_and_ingest(store, AT, resource(0, STATUS))
    snapshot = store.read(lambda con: snapshot_builder.build_snapshot(con, AT))
    [row] = snapshot["regions"].to_pylist()
    assert (row["cluster"], row["stream_job"], row["average_drain_ms"], row["pes"]) == ("c1", "j", 1200, 2)
    retention = queries.Retention(activations=timedelta(days=1))
    deleted = store.write(lambda con: queries.apply_retention(con, AT + timedelta(days=2), retention))
    assert deleted["region_spans"] == 1


def test_drains_far_from_the_time_of_collection_are_ignored(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    starts = [AT + timedelta(days=days) for days in (-30, -1, 1)]
    drains = [{"seqId": 1, "startedAt": int(start.timestamp() * 1000), "milliseconds": 0} for start in starts]
    collect_and_ingest(store, AT, resource(0, {"recentDrains": drains}))
    assert spans(store) == [("drain", 1, starts[1], starts[1])]
