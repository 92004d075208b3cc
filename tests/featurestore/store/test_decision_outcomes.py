"""Tests of matching decisions to their pods and activations."""

from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from featurestore.store.engine.database import Store
from featurestore.store.tables import decisions, queries
from featurestore.store.tables.decisions import Decision
from featurestore.store.writes import decision_spool as store_spool
from featurestore.store.writes.decision_spool import Spool
from interference.registry import models
from pipeline.collectors.kubernetes_helpers import rows_to_table
from pipeline.collectors.placements import placement_row
from pipeline.function_names import FunctionIndex
from pipeline.objects import pod_from_mapping
from pipeline.schemas import PLACEMENTS
from tests.support.functions.stores import NOON, minutes, put, select

NODES = [{"name": "n1", "score": 90.0}, {"name": "n2", "score": 90.0}, {"name": "n3", "score": 80.0}]


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "s.duckdb")


def decide(
    store: Store, tmp_path: Path, *specs: tuple[str, str, float], nodes: Any = NODES, harm: Any = None, **fields: Any
) -> None:
    """Store decisions, each specified as (ID, pod name, minutes after noon)."""
    spool = Spool(tmp_path / "spool")
    spool.append(
        Decision(name, NOON + minutes(at), "east", "apps", pod, "guest/hello", "prefer", "v1", True, "patched",
                 {"nodes": nodes, "harm": harm, **fields})
        for name, pod, at in specs
    )  # fmt: skip
    spool.close()
    store_spool.flush_spool(store, tmp_path / "spool")


def add_placement(
    store: Store, uid: str, pod: str, node: str, at: float, ended: float | None = None, function: str = "guest/hello"
) -> None:
    end = None if ended is None else NOON + minutes(ended)
    row = ["east", uid, "apps", pod, node, function, NOON + minutes(at), end, NOON + minutes(60), "Running", "{}"]
    store.write(
        lambda con: con.execute(
            "INSERT INTO placements (cluster, uid, namespace, pod, node, function, started, ended, last_seen, phase,"
            " labels) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            row,
        )
    )


def add_activation(store: Store, number: int, node: str, pod: str | None, at: float, latency: float) -> None:
    row = ["east", f"a{number}", NOON + minutes(at), "guest/hello", node, pod, latency]
    store.write(
        lambda con: con.execute(
            'INSERT INTO activation_usage (cluster, activation_id, "start", function, node, pod, latency_ms)'
            " VALUES (?, ?, ?, ?, ?, ?, ?)",
            row,
        )
    )


def update(store: Store, at: float = 60) -> int:
    moment: datetime = NOON + minutes(at)
    return store.write(lambda con: decisions.update_outcomes(con, moment))


def outcomes(store: Store, *columns: str) -> list[tuple[Any, ...]]:
    return select(store, f"SELECT {', '.join(columns)} FROM decision_outcomes ORDER BY decision")


def test_outcome_has_node_latency_and_usual_latency(store: Store, tmp_path: Path) -> None:
    decide(store, tmp_path, ("d1", "hello-1", 0), ("d2", "hello-2", 1))
    add_placement(store, "u1", "hello-1", "n2", 0.1, function="apps/deployment/hello")  # As for a traced function.
    add_placement(store, "u2", "hello-2", "n3", 1.1, ended=30)
    for number, (node, pod, at, latency) in enumerate(
        [("n2", "hello-1", 5, 10.0), ("n2", "hello-1", 6, 30.0), ("n2", "hello-1", 7, 20.0),
         ("n3", "hello-2", 8, 50.0), ("n3", "hello-2", 31, 999.0), ("n1", "hello-9", 9, 999.0)]
    ):  # fmt: skip
        add_activation(store, number, node, pod, at, latency)
    profile = {"function": "guest/hello", "node_type": "", "activations": 9, "p50_ms": 25.0}
    schema = models.TABLES["functions"]
    table = pa.Table.from_pylist(
        [{name: profile.get(name, "" if pa.types.is_dictionary(schema.field(name).type) else None)
          for name in schema.names if name != "cluster"}],
        pa.schema([field for field in schema if field.name != "cluster"]),
    )  # fmt: skip
    store.write(lambda con: models.save_model(con, models.Model("m", "east", NOON), {"functions": table}))
    assert update(store) == 2
    # d2's pod had ended before its last run; n2 is ranked as high as n1, n3 is not.
    assert outcomes(store, "decision", "uid", "node", "compliant", "activations", "p50_ms", "usual_ms") == [
        ("d1", "u1", "n2", True, 3, 20.0, 25.0),
        ("d2", "u2", "n3", False, 1, 50.0, 25.0),
    ]
    listed = store.read(lambda con: store_spool.list_decisions(con, limit=9).to_pylist())
    assert [(row["decision"], row["node"], row["compliant"], row["p50_ms"]) for row in listed] == [
        ("d2", "n3", False, 50.0), ("d1", "n2", True, 20.0),
    ]  # fmt: skip


@pytest.mark.slow
def test_decision_without_matching_pod_has_no_outcome(store: Store, tmp_path: Path) -> None:
    # Never created; named after admission; started before; too long after; in another namespace.
    decide(
        store, tmp_path, ("d1", "gone", 0), ("d2", "", 0), ("d3", "early", 30), ("d4", "late", 0), ("d5", "far", 0)
    )
    add_placement(store, "u3", "early", "n1", 20)
    add_placement(store, "u4", "late", "n1", 25 * 60)
    add_placement(store, "u5", "far", "n1", 1)
    store.write(lambda con: con.execute("UPDATE placements SET namespace = 'other' WHERE pod = 'far'"))
    assert update(store) == 0
    assert outcomes(store, "decision") == []
    listed = store.read(lambda con: store_spool.list_decisions(con, limit=9).to_pylist())
    assert len(listed) == 5
    assert {row["node"] for row in listed} == {None}


@pytest.mark.slow
def test_reused_pod_name_matches_each_decision_separately(store: Store, tmp_path: Path) -> None:
    decide(store, tmp_path, ("d1", "hello-1", 0), ("d2", "hello-1", 10))
    add_placement(store, "u1", "hello-1", "n1", 0.1, ended=9)
    add_placement(store, "u2", "hello-1", "n3", 10.1)
    add_activation(store, 1, "n1", "hello-1", 5, 10.0)
    add_activation(store, 2, "n3", "hello-1", 15, 40.0)
    assert update(store) == 2
    assert outcomes(store, "decision", "uid", "activations", "p50_ms") == [
        ("d1", "u1", 1, 10.0),
        ("d2", "u2", 1, 40.0),
    ]


@pytest.mark.parametrize(
    ("expected", "n_expected", "compliant"), [(["n3"], 1, True), (["n1"], 1, False), (["n1"], 60, None)]
)
def test_pod_on_an_expected_node_is_compliant(
    store: Store, tmp_path: Path, expected: list[str], n_expected: int, compliant: bool | None
) -> None:
    decide(store, tmp_path, ("d1", "hello-1", 0), expected=expected, n_expected=n_expected)
    add_placement(store, "u1", "hello-1", "n3", 0.1)
    update(store)
    assert outcomes(store, "compliant") == [(compliant,)]


def test_search_finds_an_old_decision_by_its_pod_or_its_node(store: Store, tmp_path: Path) -> None:
    decide(store, tmp_path, ("old", "needle-1", 0), *((f"d{number}", "hay", 1) for number in range(5)))
    add_placement(store, "u1", "needle-1", "n3", 0.1)
    update(store)
    for search, found in (("apps/NEEDLE", ["old"]), ("n3", ["old"]), ("%", [])):
        rows = store.read(partial(store_spool.list_decisions, limit=2, search=search))
        assert rows["decision"].to_pylist() == found


def test_activation_without_pod_counts_for_latest_pod(store: Store, tmp_path: Path) -> None:
    decide(store, tmp_path, ("d1", "hello-1", 0), ("d2", "hello-2", 1))
    add_placement(store, "u1", "hello-1", "n1", 0.1)
    add_placement(store, "u2", "hello-2", "n1", 1.1)
    add_activation(store, 1, "n1", None, 0.5, 10.0)
    add_activation(store, 2, "n1", None, 5, 40.0)
    assert update(store) == 2
    assert outcomes(store, "decision", "activations", "p50_ms") == [("d1", 1, 10.0), ("d2", 1, 40.0)]


@pytest.mark.slow
def test_outcome_is_updated_until_pod_has_ended(store: Store, tmp_path: Path) -> None:
    decide(store, tmp_path, ("d1", "hello-1", 0))
    assert update(store, at=1) == 0
    add_placement(store, "u1", "hello-1", "n1", 0.1)
    add_activation(store, 1, "n1", "hello-1", 0.5, 10.0)
    assert update(store, at=2) == 1
    add_activation(store, 2, "n1", "hello-1", 3, 30.0)
    assert update(store, at=4) == 1
    assert outcomes(store, "activations", "p50_ms", "ended") == [(2, 20.0, None)]
    store.write(lambda con: con.execute("UPDATE placements SET ended = ?", [NOON + minutes(10)]))
    assert update(store, at=75) == 1  # the end is recorded now, and is more than an hour old
    assert update(store, at=76) == 0
    assert select(store, "SELECT count(*) FROM decision_outcomes") == [(1,)]


def test_compliant_is_unknown_for_truncated_ranking(store: Store, tmp_path: Path) -> None:
    decide(store, tmp_path, ("d1", "hello-1", 0), nodes=NODES[:2])
    add_placement(store, "u1", "hello-1", "n3", 0.1)
    decide(store, tmp_path, ("d2", "hello-2", 0), nodes=[])
    add_placement(store, "u2", "hello-2", "n1", 0.1)
    assert update(store) == 2
    assert outcomes(store, "decision", "compliant") == [("d1", None), ("d2", None)]


def test_outcomes_expire_with_decisions(store: Store, tmp_path: Path) -> None:
    decide(store, tmp_path, ("d1", "hello-1", 0), ("d2", "hello-2", 60))
    add_placement(store, "u1", "hello-1", "n1", 0.1)
    add_placement(store, "u2", "hello-2", "n1", 60.1)
    assert update(store, at=61) == 2
    retention = queries.Retention(decisions=timedelta(days=1))
    deleted = store.write(lambda con: queries.apply_retention(con, NOON + timedelta(days=1, minutes=30), retention))
    assert (deleted["decisions"], deleted["decision_outcomes"]) == (1, 1)
    assert outcomes(store, "decision") == [("d2",)]


def collect_pods(store: Store, *pods: tuple[str, str, float, str]) -> None:
    """Store pods through the collector, each specified as (name, node, minutes after noon, decision ID or "")."""
    items = [
        {
            "metadata": {"name": name, "uid": name, "namespace": "apps",
                         "annotations": {"colocation.internal/decision": decision} if decision else {}},
            "spec": {"nodeName": node},
            "status": {"phase": "Running", "startTime": (NOON + minutes(at)).isoformat()},
        }
        for name, node, at, decision in pods
    ]  # fmt: skip
    rows = [placement_row(pod_from_mapping(item), NOON + minutes(60), ("", ""), FunctionIndex()) for item in items]
    put(store, "placements", *rows_to_table(PLACEMENTS, rows).to_pylist(), complete=False)


def test_annotation_identifies_the_decision(store: Store, tmp_path: Path) -> None:
    # d3 is a reinvocation for the pod of d2. The pod of d1 was pending for ten minutes.
    decide(store, tmp_path, ("d1", "web-5d-", 0), ("d2", "web-5d-", 1), ("d3", "web-5d-", 1.01), ("d4", "web-5d-", 9))
    collect_pods(store, ("web-5d-aaaaa", "n1", 10, "d1"), ("web-5d-bbbbb", "n2", 1.02, "d2"))
    assert update(store) == 2
    assert outcomes(store, "decision", "uid") == [("d1", "web-5d-aaaaa"), ("d2", "web-5d-bbbbb")]


@pytest.mark.slow
def test_unpatched_pods_are_matched_by_prefix_and_time(store: Store, tmp_path: Path) -> None:
    long = "x" * 60 + "-"
    # The pod of d1 was never created. d2 and d3 are a burst, whose second pod starts after the first update.
    decide(store, tmp_path, ("d1", "web-", 5), ("d2", "web-", 20), ("d3", "web-", 20.001), ("d4", long, 20))
    pods = [("web-older", "n1", 0, ""), ("web-5d-other", "n1", 21, ""), ("web-aaaaa", "n1", 20, "")]
    collect_pods(store, *pods, (long[:58] + "aaaaa", "n1", 20, ""))
    assert update(store) == 2
    collect_pods(store, ("web-bbbbb", "n2", 25, ""))
    assert update(store) == 3
    assert outcomes(store, "decision", "uid") == [
        ("d2", "web-aaaaa"),
        ("d3", "web-bbbbb"),
        ("d4", long[:58] + "aaaaa"),
    ]


def test_avoided_harm_is_the_baseline_minus_the_harm_on_the_bound_node(store: Store, tmp_path: Path) -> None:
    complete = {"baseline": 0.25, "nodes": {"n.1": 0.75}, "sampling_interval": 1}
    sampled = {"baseline": 0.5, "nodes": {"n.1": 0.125}, "sampling_interval": 4}
    decide(store, tmp_path, ("d1", "p1", 0), ("d2", "p2", 0), nodes=[], harm=complete)
    decide(store, tmp_path, ("d3", "p3", 0), ("d4", "p4", 0), nodes=[], harm=sampled)
    decide(store, tmp_path, ("d5", "p5", 0), nodes=[])
    collect_pods(store, *((f"p{number}", "n.1" if number % 2 else "n2", 1, "") for number in range(1, 6)))
    assert update(store) == 5
    assert outcomes(store, "harm") == [(0.75,), (0.0,), (0.125,), (None,), (None,)]
    [summary] = store.read(decisions.summarize_outcomes).to_pylist()
    assert (summary["pods"], summary["estimated_pods"]) == (5, 1 + 1 + 4)
    assert (summary["baseline_harm"], summary["avoided_harm"]) == (0.25 + 0.25 + 4 * 0.5, -0.5 + 0.25 + 4 * 0.375)


def test_a_service_pod_gets_the_latency_of_its_windows(store: Store, tmp_path: Path) -> None:
    decide(store, tmp_path, ("d1", "web-1", 0))
    add_placement(store, "u1", "web-1", "n1", 0, function="apps/deployment/web")
    insert = (
        'INSERT INTO windows (cluster, "time", seconds, workload, pod, node, node_type, requests, latency_sum_s,'
        " collected) VALUES ('east', $at, 60, 'apps/deployment/web', $pod, $node, '', 100, $total_s, $at)"
    )
    rows = [
        {"pod": "apps/web-1", "node": "n1", "total_s": 3.0},
        *[{"pod": "apps/web-2", "node": "n2", "total_s": 1.0}] * 2,
    ]
    store.write(lambda con: con.executemany(insert, [row | {"at": NOON + minutes(5)} for row in rows]))
    update(store)
    assert outcomes(store, "node", "p50_ms", "usual_ms") == [("n1", 30.0, 10.0)]
