"""The CPU usage that the snapshot holds for placement, against worked cases."""

import math

import pytest

from featurestore.store.engine.database import Store
from interference.registry.snapshot_builder import build_snapshot
from tests.support.functions.stores import NOON, minutes, put

pytestmark = pytest.mark.slow

WEB, HOG = "shop/deployment/web", "data/deployment/hog"


def window(minute, workload, node, cores, **values):
    place = {"workload": workload, "pod": f"{workload}-{node}", "node": node, "node_type": "", "node_cpu_cores": 8.0}
    return {"time": NOON + minutes(minute), "seconds": 60.0, "cpu_cores": cores, **place, **values}


def publish(tmp_path, windows, minute):
    store = Store(tmp_path / "store.duckdb")
    put(store, "windows", *windows, at=NOON + minutes(minute))
    return store.read(lambda con: build_snapshot(con, NOON + minutes(minute)))


def test_a_node_has_the_mean_of_the_newest_five_minutes_and_its_work_outside_pods(tmp_path):
    windows = [window(minute, WEB, "n1", 1.0, requests=60.0, node_busy_ratio=0.5) for minute in range(10)]
    windows += [window(0, HOG, "n2", 0.0), window(1, HOG, "n2", 0.0), window(9, HOG, "n1", 3.0)]
    snapshot = publish(tmp_path, windows, 12)
    recent = snapshot["node_cpu"].to_pylist()
    assert [(row["node"], row["workload"], row["pods"], row["cpu_cores"]) for row in recent] == [
        ("n1", "", 0, pytest.approx(2.4)),
        ("n1", HOG, 0.2, pytest.approx(0.6)),
        ("n1", WEB, 1, 1),
    ]
    assert {row["measured_at"] for row in recent} == {NOON + minutes(10)}
    usual = snapshot["workload_cpu"].drop_columns("cluster").to_pylist()
    assert [tuple(row.values()) for row in usual] == [(HOG, 1, 3, False, True, 3), (WEB, 1, 10, True, False, None)]


def test_pace_and_inflation_come_from_the_cpu_time_of_a_request(tmp_path):
    """The old type takes 30 % longer, and a full node exp(0.6) times as long. Traffic differs between replicas."""
    windows = []
    for hour in range(24):
        for number in range(24):
            node_type, pace = (("new", 1.0), ("old", 1.3))[number % 2]
            load = 0.2 + 0.35 * ((number + hour) % 3)
            requests = 60.0 / (0.01 * (1 + hour) * pace * math.exp(0.6 * load))
            windows.append(window(60 * hour, WEB, f"n{number}", 1.0, requests=requests, node_type=node_type))
            windows.append(window(60 * hour, HOG, f"n{number}", 8 * load - 1, node_type=node_type))
    rows = {row["node_type"]: row for row in publish(tmp_path, windows, 60 * 24)["node_paces"].to_pylist()}
    assert rows["old"]["pace"] / rows["new"]["pace"] == pytest.approx(1.3, rel=0.02)
    assert rows["new"]["inflation"] == pytest.approx(0.6, abs=0.01)
