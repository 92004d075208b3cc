"""Saving and promoting models, and building snapshots from the store."""

import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from featurestore.snapshot import TABLES
from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from featurestore.store.tables.queries import JobRun
from interference.registry import models, snapshot_builder, snapshot_file
from interference.registry.models import Model
from pipeline.errors import BadInput
from rules.view.view import View, load_view
from testbed.fakes.snapshots import read_header, snapshot, with_valid_checksums
from tests.support.functions.stores import NOON, minutes, put, select

PAIR: dict[str, Any] = {
    "victim": "a",
    "aggressor": "b",
    "node_type": "",
    "status": "observed",
    "slowdown": 0.5,
    "low": 0.4,
    "high": 0.6,
    "probability": 0.99,
    "verdict": "found",
    "reason": "clear_effect",
    "effective_overlaps": 120.5,
    "activations": 400,
    "period_start": NOON,
    "period_end": NOON + minutes(60),
    "slowdown_p95": 0.8,
    "signal": "latency",
}


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "s.duckdb")


def model_table(name: str, *rows: dict[str, Any]) -> pa.Table:
    """Build a model table as an engine returns it, without the cluster column."""
    schema = pa.schema([field for field in TABLES[name] if field.name != "cluster"])
    return pa.Table.from_pylist(list(rows), schema=schema)


def save(store: Store, name: str, minute: int, *, slowdown: float = 0.5, **options: Any) -> None:
    keep = options.pop("keep", 5)
    tables = {
        "pairs": model_table("pairs", PAIR | {"slowdown": slowdown}),
        "concurrency": model_table(
            "concurrency", {"node": "n1", "function": "a", "running": slowdown, "pods": 2 * slowdown}
        ),
    }
    model = Model(name, options.pop("cluster", "east"), NOON + minutes(minute), **options)
    store.write(lambda con: models.save_model(con, model, tables, keep=keep))


def names(store: Store) -> list[tuple[str, bool]]:
    return [(model.model, model.active) for model in store.read(lambda con: models.list_models(con, "east"))]


@pytest.mark.slow
def test_active_model_replaces_the_active_one(store: Store) -> None:
    save(store, "m1", 1)
    save(store, "m2", 2)
    save(store, "m3", 3, active=False)
    assert names(store) == [("m3", False), ("m2", True), ("m1", False)]
    store.write(lambda con: models.select_model(con, "east", "m1"))
    assert names(store) == [("m3", False), ("m2", False), ("m1", True)]
    with pytest.raises(BadInput, match="model 'm9': not found in cluster east"):
        store.write(lambda con: models.select_model(con, "east", "m9"))


@pytest.mark.slow
def test_keeps_recent_models_and_the_active_one(store: Store) -> None:
    save(store, "m0", 0, keep=3)
    for number in range(1, 6):
        save(store, f"m{number}", number, keep=3, active=False)
    assert names(store) == [("m5", False), ("m4", False), ("m0", True)]
    for table in models.SNAPSHOT_TABLES.values():
        assert set(select(store, f"SELECT DISTINCT model FROM {table}")) <= {("m5",), ("m4",), ("m0",)}
    assert len(select(store, "FROM pairs")) == 3


def test_saving_the_same_name_replaces_only_that_clusters_model(store: Store) -> None:
    save(store, "m1", 1, cluster="west")
    save(store, "m1", 1)
    save(store, "m1", 1, slowdown=0.75)
    assert sorted(select(store, "SELECT cluster, slowdown FROM pairs")) == [("east", 0.75), ("west", 0.5)]


def test_model_round_trip(store: Store) -> None:
    metrics = {"attribution": {"exact": 3.0, "ambiguous": 1.0}, "pairs": 1}
    save(store, "m1", 1, period_start=NOON, period_end=NOON + minutes(60), reason="scheduled", metrics=metrics)
    model = store.read(lambda con: models.get_active_model(con, "east"))
    assert model == Model(
        "m1", "east", NOON + minutes(1), NOON, NOON + minutes(60), "", "scheduled", True, metrics, 1
    )
    assert store.read(lambda con: models.get_active_model(con, "west")) is None
    assert store.read(lambda con: models.read_table(con, model, "pairs")).to_pylist() == [PAIR]


def test_rejects_nan_metrics(store: Store) -> None:
    with pytest.raises(ValueError, match="JSON"):
        save(store, "m1", 1, metrics={"error": float("nan")})
    assert names(store) == []


def test_empty_store_gives_an_empty_snapshot(store: Store, tmp_path: Path) -> None:
    snapshot = store.read(lambda con: snapshot_builder.build_snapshot(con, NOON))
    assert snapshot.clusters == ()
    assert {name: table.num_rows for name, table in snapshot.tables.items()} == dict.fromkeys(TABLES, 0)
    snapshot_file.write_snapshot(snapshot, tmp_path / "snapshot")
    assert snapshot_file.load_snapshot(tmp_path / "snapshot").version == snapshot.version


@pytest.mark.slow
def test_damaged_header_error_names_the_file(store: Store, tmp_path: Path) -> None:
    file = tmp_path / "snapshot"
    snapshot_file.write_snapshot(store.read(lambda con: snapshot_builder.build_snapshot(con, NOON)), file)
    good = file.read_bytes()
    for byte in range(8, 60):
        file.write_bytes(good[:byte] + bytes([good[byte] ^ 0xFF]) + good[byte + 1 :])
        with pytest.raises(BadInput, match=str(file)):
            snapshot_file.load_snapshot(file)


@pytest.mark.slow
def test_damaged_table_error_names_the_file(store: Store, tmp_path: Path) -> None:
    file = tmp_path / "snapshot"
    save(store, "m1", 1)
    snapshot_file.write_snapshot(store.read(lambda con: snapshot_builder.build_snapshot(con, NOON)), file)
    good = file.read_bytes()
    header, start = read_header(good)
    at, size = header["tables"]["pairs"]
    first = start + at
    whole = pa.py_buffer(good)
    pairs = pa.ipc.open_file(whole.slice(first, size)).read_all()
    victim = pairs["victim"].chunk(0)
    _, starts, texts = victim.dictionary.buffers()
    far = (2**20).to_bytes(4, "little")
    for buffer, garbage in ((victim.indices.buffers()[1], far), (starts, far), (texts, b"\xff")):
        byte = buffer.address - whole.address
        file.write_bytes(with_valid_checksums(good[:byte] + garbage + good[byte + len(garbage) :]))
        with pytest.raises(BadInput, match=f"^{file}: cannot be read as a snapshot: [^\n]+$"):
            snapshot_file.load_snapshot(file)
    for number in (-size * 1000, 2**70):
        file.write_bytes(with_valid_checksums(good, tables=header["tables"] | {"pairs": [number, size]}))
        with pytest.raises(BadInput, match=f"^{file}: cannot be read as a snapshot: [^\n]+$"):
            snapshot_file.load_snapshot(file)


def test_rejects_a_pipe_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(BadInput, match=f"^{tmp_path}/pipe: is a pipe or a device, not a snapshot$"):
        snapshot_file.load_snapshot(tmp_path / "pipe")


def test_publishing_deletes_stale_temporary_files(store: Store, tmp_path: Path) -> None:
    old, fresh, others = ".snapshot.4711", ".snapshot.4712", (".snapshot.turn", ".snapshot.1.fetched", ".other.4711")
    for name in (old, fresh, *others):
        (tmp_path / name).write_bytes(b"half")
    for name in (old, *others):
        os.utime(tmp_path / name, (time.time() - 7200,) * 2)
    snapshot_file.write_snapshot(
        store.read(lambda con: snapshot_builder.build_snapshot(con, NOON)), tmp_path / "snapshot"
    )
    left = {entry.name for entry in tmp_path.iterdir() if entry.name.startswith(".")}
    assert left == {fresh, *others}


def populate(store: Store) -> None:
    node: dict[str, Any] = {
        "uid": "u", "at": NOON, "node_type": "t", "ready": True, "schedulable": True, "cpu_cores": 4.0,
        "gpu_count": 0, "gpu_model": "", "disk_type": "", "labels": "{}", "taints": "[]", "addresses": "{}",
        "conditions": "{}", "capacity": "{}", "allocatable": '{"cpu":4}',
    }  # fmt: skip
    put(store, "nodes", node | {"node": "gone"}, node | {"node": "n1"}, node | {"node": "idle"})
    put(store, "nodes", *(node | {"node": name, "at": NOON + minutes(1)} for name in ("n1", "idle")))
    sample = {"scope": "node", "namespace": "", "name": "n1", "metric": "cpu_cores"}
    put(
        store,
        "usage",
        sample | {"at": NOON + minutes(5), "value": 1.0},
        sample | {"at": NOON + minutes(10), "value": 3.0},
        sample | {"at": NOON + minutes(10), "value": 7e9, "metric": "memory_bytes"},
        sample | {"at": NOON + minutes(10), "value": 1.25e9, "metric": "network_speed_bytes_per_s"},
        sample | {"at": NOON - minutes(90), "value": 2.0, "name": "idle"},
        sample | {"at": NOON + minutes(90), "value": 2.0, "name": "idle"},
    )
    pod: dict[str, Any] = {
        "namespace": "apps", "pod": "p", "node": "n1", "function": "f", "named": True, "labels": "{}",
        "at": NOON, "started": NOON, "phase": "Running", "cpu_request_cores": 0.5,
        "other_requests": '{"nvidia.com/gpu":1.0}',
    }  # fmt: skip
    put(
        store,
        "placements",
        pod | {"uid": "alive"},
        pod | {"uid": "done", "phase": "Succeeded", "ended": NOON},
        pod | {"uid": "pending", "phase": "Pending", "function": None},
    )
    put(store, "workflows", {"namespace": "a", "workflow": "w", "document": "{}"})
    run = JobRun("west", "nodes", NOON, NOON, outcome="failed", reason="timeout")
    store.write(lambda con: queries.record_run(con, run))
    save(store, "m1", 1, metrics={"attribution": {"exact": 2.0}})
    save(store, "m2", 2, slowdown=0.9, active=False)


def test_snapshot_holds_the_current_state(store: Store) -> None:
    populate(store)
    snapshot = store.read(lambda con: snapshot_builder.build_snapshot(con, NOON + minutes(30)))
    assert snapshot.clusters == ("east", "west")
    assert snapshot.models == {"east": "m1"}
    assert snapshot.attribution == {"east": {"exact": 2.0}}
    assert {name: table.schema for name, table in snapshot.tables.items()} == dict(TABLES)
    idle, busy = snapshot["nodes"].to_pylist()
    assert (busy["node"], busy["cpu_used_cores"], busy["memory_used_bytes"]) == ("n1", 3.0, 7e9)
    assert (busy["used_at"], busy["network_bytes_per_s"]) == (NOON + minutes(10), 1.25e9)
    assert (idle["node"], idle["cpu_used_cores"], idle["used_at"]) == ("idle", None, None)
    assert sorted(snapshot["placements"]["uid"].to_pylist()) == ["alive", "pending"]
    assert set(snapshot["placements"]["other_requests"].to_pylist()) == {'{"nvidia.com/gpu":1.0}'}
    assert snapshot["pairs"].to_pylist() == [PAIR | {"cluster": "east"}]
    assert snapshot["concurrency"].to_pylist() == [
        {"cluster": "east", "node": "n1", "function": "a", "running": 0.5, "pods": 1.0}
    ]
    assert snapshot["workflows"].num_rows == 1
    assert [(row["cluster"], row["outcome"]) for row in snapshot["health"].to_pylist()] == [("west", "failed")]


@pytest.mark.slow
def test_version_depends_on_time_and_content(store: Store) -> None:
    populate(store)
    first, again = (store.read(lambda con: snapshot_builder.build_snapshot(con, NOON)).version for _ in range(2))
    assert first == again
    assert first.startswith("20250601T120000Z-")
    store.write(lambda con: models.select_model(con, "east", "m2"))
    assert store.read(lambda con: snapshot_builder.build_snapshot(con, NOON)).version != first


def view_from_file(tmp_path: Path, rows: Sequence[tuple[str, str, str]], *, others: bool = False) -> View:
    """Publish (cluster, victim, aggressor) pairs and one node, and load the view of cluster a."""
    options = snapshot(
        NOON,
        {
            "pairs": [
                PAIR | {"cluster": cluster, "victim": victim, "aggressor": aggressor}
                for cluster, victim, aggressor in rows
            ],
            "nodes": [{"cluster": "a", "node": "n1"}],
            "placements": [{"cluster": "a", "uid": "u", "pod": "p", "node": "n1", "function": "" if others else "z"}],
        },
        clusters=("a", "b"),
    )
    snapshot_file.write_snapshot(options, tmp_path / "snapshot")
    return load_view(snapshot_file.load_snapshot(tmp_path / "snapshot"), "a", NOON)


PAIRS = [("a", "b/y", "b/x"), ("a", "b/z", "b/é"), ("a", "b/z", "b/y")]


def named_pairs(view: View) -> list[tuple[str, str]]:
    pairs, names = view.pairs, view.functions.names
    return [(names[row], names[column]) for row, column in zip(pairs.victim, pairs.aggressor, strict=True)]


@pytest.mark.parametrize("others", [False, True])
def test_view_of_a_published_file_has_the_pairs_in_order(tmp_path: Path, others: bool) -> None:
    view = view_from_file(tmp_path, PAIRS, others=others)
    assert named_pairs(view) == [("b/y", "b/x"), ("b/z", "b/y"), ("b/z", "b/é")]


def test_function_codes_are_per_cluster(tmp_path: Path) -> None:
    view = view_from_file(tmp_path, [("b", "b/a", "b/yy"), *PAIRS])
    assert tuple(view.functions.names) == ("b/x", "b/y", "b/z", "b/é", "z")
    assert named_pairs(view) == [("b/y", "b/x"), ("b/z", "b/y"), ("b/z", "b/é")]
