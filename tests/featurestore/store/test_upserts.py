"""Tests of merging nodes, placements, usage, workflows and profiles into the store."""

from pathlib import Path
from typing import Any

import pytest

from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from featurestore.store.writes.ingest import IngestResult, ingest
from pipeline.records import Batch, Rejection
from tests.support.functions.stores import NOON, minutes, put, select

NODE: dict[str, Any] = {
    "node": "n1",
    "uid": "u1",
    "at": NOON,
    "node_type": "big",
    "ready": True,
    "schedulable": True,
    "cpu_cores": 8.0,
    "gpu_count": 0,
    "gpu_model": "",
    "disk_type": "ssd",
    "labels": "{}",
    "taints": "[]",
    "addresses": '{"InternalIP":"10.0.0.1"}',
    "conditions": '{"Ready":"True"}',
    "capacity": "{}",
    "allocatable": "{}",
}
POD: dict[str, Any] = {
    "uid": "p1",
    "namespace": "apps",
    "pod": "web-1",
    "node": "n1",
    "at": NOON,
    "named": False,
    "started": NOON - minutes(5),
    "phase": "Running",
    "labels": "{}",
}


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "s.duckdb")


def node_history(store: Store) -> list[tuple[Any, ...]]:
    return select(store, "SELECT node, valid_from, valid_to, ready FROM node_specs ORDER BY node, valid_from")


def placement(store: Store, uid: str = "p1") -> dict[str, Any]:
    result = store.read(lambda con: queries.read_placements(con, "east", NOON - minutes(600), NOON + minutes(600)))
    [row] = [row for row in result.to_pylist() if row["uid"] == uid]
    assert isinstance(row, dict)
    return row


def test_unchanged_node_keeps_its_row(store: Store) -> None:
    assert put(store, "nodes", NODE) == IngestResult(rows=1)
    assert put(store, "nodes", NODE | {"at": NOON + minutes(1)}) == IngestResult(duplicates=1)
    assert node_history(store) == [("n1", NOON, None, True)]


@pytest.mark.parametrize(
    "changed",
    [
        {"ready": False},
        {"schedulable": False},
        {"labels": '{"a":"b"}'},
        {"conditions": '{"Ready":"Unknown"}'},
        {"cpu_cores": None},
        {"network_bytes_per_s": 1.25e9},
        {"uid": "u2"},
        {"kernel": "6.8.0"},
    ],
)
@pytest.mark.slow
def test_changed_node_gets_new_row(store: Store, changed: dict[str, Any]) -> None:
    put(store, "nodes", NODE)
    later = NODE | {"at": NOON + minutes(1)} | changed
    assert put(store, "nodes", later) == IngestResult(rows=1)
    assert put(store, "nodes", later) == IngestResult(duplicates=1)
    history = [row[1:3] for row in node_history(store)]
    assert history == [(NOON, NOON + minutes(1)), (NOON + minutes(1), None)]


def test_kernel_change_starts_new_row(store: Store) -> None:
    """Rows written before the kernel column was added have a null kernel."""
    kernels = (None, "6.1.0", "6.1.0", "6.8.0", "6.1.0")
    for number, kernel in enumerate(kernels):
        put(store, "nodes", NODE | {"at": NOON + minutes(number), "kernel": kernel})
    result = store.read(lambda con: queries.read_nodes(con, "east", NOON)).to_pylist()
    history = [(row["kernel"], row["valid_from"], row["valid_to"]) for row in result]
    times = [NOON + minutes(number) for number in (0, 1, 3, 4)]
    assert history == list(zip([None, "6.1.0", "6.8.0", "6.1.0"], times, [*times[1:], None], strict=True))


def test_deleted_node_is_closed_and_can_return(store: Store) -> None:
    put(store, "nodes", NODE, NODE | {"node": "n2"})
    put(store, "nodes", NODE | {"at": NOON + minutes(1)})
    put(store, "nodes", NODE | {"at": NOON + minutes(2)}, NODE | {"node": "n2", "at": NOON + minutes(2)})
    assert node_history(store) == [
        ("n1", NOON, None, True),
        ("n2", NOON, NOON + minutes(1), True),
        ("n2", NOON + minutes(2), None, True),
    ]


def test_empty_list_closes_every_node(store: Store) -> None:
    put(store, "nodes", NODE)
    assert put(store, "nodes", at=NOON + minutes(1)) == IngestResult(rows=1)
    assert node_history(store) == [("n1", NOON, NOON + minutes(1), True)]


def test_incomplete_list_closes_no_node(store: Store) -> None:
    put(store, "nodes", NODE)
    put(store, "nodes", NODE | {"node": "n2", "at": NOON + minutes(1)}, complete=False)
    assert [row[2] for row in node_history(store)] == [None, None]
    failed = Batch("nodes", rejected=(Rejection("nodes", "no answer"),))
    assert ingest(store, "east", failed, collected=NOON + minutes(2)) == IngestResult()
    assert [row[2] for row in node_history(store)] == [None, None]


def test_malformed_node_is_not_closed(store: Store) -> None:
    put(store, "nodes", NODE, NODE | {"node": "n2"}, NODE | {"node": "n3"})
    put(store, "nodes", NODE | {"at": NOON + minutes(1)}, refused=(Rejection("nodes/n2", "odd"),))
    assert [(row[0], row[2]) for row in node_history(store)] == [
        ("n1", None),
        ("n2", None),
        ("n3", NOON + minutes(1)),
    ]


@pytest.mark.slow
def test_older_node_list_changes_nothing(store: Store) -> None:
    put(store, "nodes", NODE, NODE | {"node": "n2"})
    put(store, "nodes", NODE | {"at": NOON + minutes(2), "ready": False})
    before = node_history(store)
    older = NOON + minutes(1)
    assert put(store, "nodes", NODE | {"at": older}, NODE | {"node": "n2", "at": older}).rows == 0
    assert node_history(store) == before


@pytest.mark.slow
def test_pod_ends_when_missing_and_reopens_when_seen(store: Store) -> None:
    put(store, "placements", POD)
    assert put(store, "placements", POD) == IngestResult(duplicates=1)
    alive = placement(store)
    assert (alive["started"], alive["ended"], alive["last_seen"]) == (NOON - minutes(5), None, NOON)
    put(store, "placements", POD | {"at": NOON + minutes(1)})
    put(store, "placements", at=NOON + minutes(2))
    ended = placement(store)
    assert (ended["ended"], ended["last_seen"]) == (NOON + minutes(2), NOON + minutes(1))
    put(store, "placements", POD | {"at": NOON + minutes(3)})
    again = placement(store)
    assert (again["ended"], again["last_seen"]) == (None, NOON + minutes(3))


@pytest.mark.slow
def test_terminated_pod_keeps_reported_end(store: Store) -> None:
    put(store, "placements", POD)
    done = POD | {"at": NOON + minutes(9), "phase": "Succeeded", "ended": NOON + minutes(4)}
    assert put(store, "placements", done) == IngestResult(rows=1)
    put(store, "placements", at=NOON + minutes(10))
    assert (placement(store)["ended"], placement(store)["phase"]) == (NOON + minutes(4), "Succeeded")


@pytest.mark.slow
def test_malformed_pod_is_not_ended(store: Store) -> None:
    put(store, "placements", POD, POD | {"uid": "p2", "pod": "web-2"})
    put(store, "placements", at=NOON + minutes(1), refused=(Rejection("pods/apps/web-1", "odd"),))
    assert (placement(store)["ended"], placement(store, "p2")["ended"]) == (None, NOON + minutes(1))


def test_older_list_does_not_end_newer_pod(store: Store) -> None:
    put(store, "placements", POD | {"at": NOON + minutes(1)}, complete=False)
    put(store, "placements", POD | {"uid": "p2"}, at=NOON)
    assert placement(store)["ended"] is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seen", "since"),
    [
        ([{"function": "f", "named": False}], -5),  # labelled when first seen: from its start
        ([{"function": "f", "named": True}], -5),
        ([{}, {}, {"function": "f", "named": False}], 1),  # last seen without the label in minute 1
        ([{}, {}, {"function": "f", "named": True}], -5),  # identified by its name: from its start
        # identified by its name in a later list
        ([{}, {"function": "f", "named": False}, {"function": "f", "named": True}], -5),
        ([{}, {"function": "f", "named": False}, {"function": "g", "named": True}], 0),
        # the first function is kept
        ([{"function": "f", "named": False}, {}, {"function": "g", "named": False}], -5),
    ],
)
def test_function_from_is_derived_from_lists(store: Store, seen: list[dict[str, Any]], since: int) -> None:
    for minute, observation in enumerate(seen):
        put(store, "placements", POD | observation | {"at": NOON + minutes(minute)})
    assert (placement(store)["function"], placement(store)["function_from"]) == ("f", NOON + minutes(since))


@pytest.mark.parametrize(
    ("seen", "since"),
    [
        ([{}, {"function": "f", "named": False}], 0),  # lists only: from when it was last seen unlabelled
        ([{}, {"function": "f", "named": False, "function_from": NOON + minutes(0.5)}], 0.5),
        ([{"function": "f", "named": False, "function_from": NOON - minutes(1)}], -1),  # first seen a batch later
        ([{}, {"function": "f", "named": False}, {"function": "f", "function_from": NOON + minutes(0.5)}], 0.5),
        ([{}, {"function": "f", "named": False}, {"function": "g", "function_from": NOON + minutes(0.5)}], 0),
        ([{"function": "f", "named": False, "function_from": NOON - minutes(9)}], -5),  # never before its start
        # the first function is kept
        ([{"function": "f", "function_from": NOON}, {}, {"function": "f", "named": False}], 0),
    ],
)
@pytest.mark.slow
def test_function_from_prefers_watch_timestamp(store: Store, seen: list[dict[str, Any]], since: float) -> None:
    for minute, observation in enumerate(seen):
        put(store, "placements", POD | observation | {"at": NOON + minutes(minute)}, complete=False)
    assert (placement(store)["function"], placement(store)["function_from"]) == ("f", NOON + minutes(since))


@pytest.mark.slow
def test_earliest_start_wins(store: Store) -> None:
    for minute, started in enumerate((-2, -5, -1)):
        put(store, "placements", POD | {"at": NOON + minutes(minute), "started": NOON + minutes(started)})
    assert placement(store)["started"] == NOON - minutes(5)


@pytest.mark.slow
def test_older_observation_does_not_overwrite_newer(store: Store) -> None:
    put(store, "placements", POD | {"at": NOON + minutes(5), "phase": "Failed", "ended": NOON + minutes(4)})
    put(store, "placements", POD | {"at": NOON + minutes(1)})
    row = placement(store)
    assert (row["phase"], row["ended"], row["last_seen"]) == ("Failed", NOON + minutes(4), NOON + minutes(5))


@pytest.mark.slow
def test_last_usage_value_wins(store: Store) -> None:
    sample = {"scope": "node", "namespace": "", "name": "n1", "metric": "cpu_cores", "at": NOON, "value": 1.0}
    assert put(store, "usage", sample, sample | {"value": 2.0}) == IngestResult(rows=1, duplicates=1)
    assert put(store, "usage", sample | {"value": 2.0}) == IngestResult(duplicates=1)
    others = [{"at": NOON + minutes(5)}, {"metric": "memory_bytes"}, {"name": "n2"}, {"scope": "pod"}]
    assert put(store, "usage", sample | {"value": 3.0}, *(sample | other for other in others)) == IngestResult(rows=5)
    query = """SELECT name, value FROM usage WHERE scope = 'node' AND metric = 'cpu_cores' AND "at" = ? ORDER BY 1"""
    assert store.read(lambda con: con.execute(query, [NOON]).fetchall()) == [("n1", 3.0), ("n2", 1.0)]


def test_rejects_non_finite_usage(store: Store) -> None:
    sample = {"scope": "node", "namespace": "", "name": "n1", "metric": "cpu_cores", "at": NOON, "value": 1.0}
    invalid = [
        sample | {"name": f"x{n}", "value": value} for n, value in enumerate((float("nan"), float("inf"), None))
    ]
    assert put(store, "usage", sample, *invalid) == IngestResult(rows=1, rejected=3)


def test_workflows_follow_latest_list(store: Store) -> None:
    one, two = ({"namespace": "a", "workflow": name, "document": "{}"} for name in ("one", "two"))
    assert put(store, "workflows", one, two) == IngestResult(rows=2)
    assert put(store, "workflows", one, two, at=NOON + minutes(1)) == IngestResult(duplicates=2)
    assert put(store, "workflows", one | {"document": '{"x":1}'}, at=NOON + minutes(2)) == IngestResult(
        rows=2  # one changed, one gone
    )
    assert put(store, "workflows", one, two, at=NOON + minutes(1)).rows == 0  # older
    assert select(store, "SELECT workflow, document FROM workflows") == [("one", '{"x":1}')]


def test_malformed_workflow_is_not_deleted(store: Store) -> None:
    one = {"namespace": "a", "workflow": "one", "document": "{}"}
    put(store, "workflows", one, one | {"namespace": "b"})
    put(store, "workflows", at=NOON + minutes(1), refused=(Rejection("workflows/a/one", "odd"),))
    assert select(store, "SELECT namespace FROM workflows") == [("a",)]


def test_last_declared_profile_wins(store: Store) -> None:
    profile = {"function": "f", "node_type": "", "cpu_cores": 1.0}
    assert put(store, "profiles", profile) == IngestResult(rows=1)
    assert put(store, "profiles", profile) == IngestResult(duplicates=1)
    assert put(store, "profiles", profile | {"cpu_cores": 2.0}, profile | {"node_type": "t"}) == IngestResult(rows=2)
    result = select(store, "SELECT node_type, cpu_cores FROM declared_profiles ORDER BY ALL")
    assert result == [("", 2.0), ("t", 1.0)]
