"""A timeline averages the windows of each step, and keeps the total of the workloads that it does not name."""

from pathlib import Path

import pytest

from featurestore.store.engine.database import Store
from featurestore.store.reads import timelines

WINDOWS = """
INSERT INTO windows BY NAME
SELECT 'c1' AS cluster, to_timestamp(60 * minute) AS "time", 60 AS seconds, workload, workload AS pod, node,
    '' AS node_type, cores * minute AS cpu_cores, minute AS requests, 6 AS latency_sum_s, now() AS collected
FROM range(1, 4) AS minutes(minute),
    (VALUES ('web', 'n1', 1), ('small', 'n1', 2), ('big', 'n1', 4), ('far', 'n2', 8)) AS pods(workload, node, cores)
"""


def test_three_minutes_in_two_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timelines, "MAX_POINTS", 2)
    monkeypatch.setattr(timelines, "MAX_LAYERS", 1)
    store = Store(tmp_path / "store.duckdb")
    store.write(lambda con: con.execute(WINDOWS))
    web = store.read(lambda con: timelines.read_timeline(con, "c1", workload="web", first=["small"]))
    assert web == timelines.Timeline(
        [60, 180], {"small": [3, 6], "": [6, 12]}, [4, 2], {"web on n1": [4, 2]}, [None, None]
    )
    hidden = store.read(lambda con: timelines.read_timeline(con, "c1", workload="web", visible=["web"]))
    assert hidden.cpu_cores == {"": [9, 18]}
    assert store.read(lambda con: timelines.read_usage(con, "c2", node="n1")) is None
    store.write(
        lambda con: con.execute("UPDATE windows SET cpu_request_cores = 4, cpu_limit_cores = 5, node_cpu_cores = 32")
    )
    node = store.read(lambda con: timelines.read_usage(con, "c1", node="n1"))
    assert node["cpu"] == timelines.Usage(
        [60, 180], {"big": [6, 12], "": [4.5, 9]}, [12, 12], [32, 32], [("big", 12, 4), ("small", 6, 4)]
    )
    assert node["memory"].layers == {}
    own = store.read(lambda con: timelines.read_usage(con, "c1", workload="web"))
    assert own["cpu"] == timelines.Usage([60, 180], {"web": [2, 3]}, [4, 4], [5, 5])
