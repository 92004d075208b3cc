"""Plots average the victim's replicas next to the aggressor and elsewhere, weighted by their requests."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pyarrow as pa

from diagnosis.findings.plot_queries import build_plots
from featurestore.records.findings import (
    NoisyNeighbour,
)
from featurestore.store.engine.database import Store
from featurestore.store.writes.ingest import ingest
from pipeline.records import Batch, Period
from pipeline.schemas import WINDOWS

START = datetime(2026, 3, 1, tzinfo=UTC)
#: Minute, pod, node, requests, latency sum, CPU pressure and disk usage. A pod's first letter is its workload.
ROWS = [
    *((0, "v1", "n1", 10, 4.0, 0.5, None), (0, "v2", "n1", 30, 4.0, 0.3, None), (0, "v3", "n2", 10, 1.0, 0.1, None)),
    *((0, "a1", "n1", None, None, None, 5.0), (0, "a2", "n1", None, None, None, 2.0)),
    (0, "a3", "n3", None, None, None, 99.0),
    *((1, "v1", "n1", 10, 3.0, 0.2, None), (1, "v3", "n2", 0, 0.0, None, None)),
]


def store_rows(tmp_path: Path, windows: Sequence[tuple[Any, ...]]) -> Store:
    columns = ("pod", "node", "requests", "latency_sum_s", "cpu_pressure", "disk_bytes_per_s")
    rows = [
        {"time": START + timedelta(minutes=minute), "seconds": 60.0, "workload": values[0][0], "node_type": ""}
        | dict(zip(columns, values, strict=True), cpu_cores=0.5)
        for minute, *values in windows
    ]
    store = Store(tmp_path / "store.duckdb")
    ingest(store, "c", Batch("windows", pa.Table.from_pylist(rows, WINDOWS)), collected=START)
    return store


def test_series_of_a_worked_example(tmp_path: Path) -> None:
    store = store_rows(tmp_path, ROWS)
    common = {"rank": 1, "victim": "v", "slowdown": 1.0}
    findings = [
        NoisyNeighbour(aggressor="a", resource="disk", **common),
        NoisyNeighbour(aggressor="v", signal="cpu_pressure", **common),
    ]
    plots = build_plots(store, "c", Period(START, START + timedelta(hours=1)), findings)
    series = plots["v", "a"].timeline
    assert (series.together, series.elsewhere, series.usage) == ([0.2, None], [0.1, 0.3], [7.0, None])
    series = plots["v", "v"].timeline
    assert (series.together, series.elsewhere) == ([0.8, None], [0.2, 0.4])


def test_leaves_out_the_windows_in_which_another_aggressor_is_busy(tmp_path: Path) -> None:
    rows: list[tuple[Any, ...]] = []
    for minute, (a, b) in enumerate([(0, 0), (1, 0), (0, 1), (1, 1)]):
        rows.append((minute, "v1", "n1", 1, 1.0 + a + 4 * b, None, None))
        rows += [(minute, pod, "n1", None, None, None, usage) for pod, usage in (("a1", a), ("b1", b))]
    findings = [NoisyNeighbour(rank=1, victim="v", aggressor=name, slowdown=1.0, resource="disk") for name in "ab"]
    plots = build_plots(store_rows(tmp_path, rows), "c", Period(START, START + timedelta(hours=1)), findings)
    assert plots["v", "a"].timeline.together == [1, 2, None, None]
    assert plots["v", "a"].timeline.usage == [0, 1, 0, 1]
    assert plots["v", "b"].timeline.together == [1, None, 5, None]
