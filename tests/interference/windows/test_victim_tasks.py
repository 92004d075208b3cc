"""The fits of a slice give the same estimates in one process and in several."""

import multiprocessing
from dataclasses import fields

import pandas as pd
import pyarrow.compute as pc
import pytest

from interference.windows import victim_tasks
from interference.windows.analysis import fit_panel
from interference.windows.panel.panel import build_panel
from testbed.simulation.services import Scenario, simulate_services


@pytest.mark.parametrize("n_groups", [1, 2, 3, 9])
def test_groups_keep_the_order_of_the_victims(n_groups):
    assert victim_tasks.map_in_groups(str.upper, "abcde", n_groups, map) == list("ABCDE")


@pytest.mark.parametrize(
    ("cpus", "victims", "rows", "expected"),
    [(8, 20, 50_000, 1), (1, 200, 300_000, 1), (2, 200, 30_000, 2), (8, 20, 300_000, 4), (8, 900, 1_500_000, 2)],
)
def test_workers_depend_on_the_cpu_limit_and_the_size(monkeypatch, cpus, victims, rows, expected):
    monkeypatch.setattr(victim_tasks, "available_cpus", lambda: cpus)
    assert victim_tasks.count_workers(victims, rows) == expected


@pytest.mark.extended
def test_processes_give_the_same_estimates(monkeypatch):
    windows = simulate_services(Scenario(nodes=4, services=5, duration_s=43_200, window_s=300)).windows
    panel = build_panel(windows.append_column("cpu_pressure", pc.multiply(windows["cpu_cores"], 0.1)))
    monkeypatch.setattr(victim_tasks, "available_cpus", lambda: 2)
    monkeypatch.setattr(victim_tasks, "_MIN_VICTIMS", 0)
    with victim_tasks.open_local_workers(processes=True) as map_victims:
        parallel = fit_panel(panel, map_victims=map_victims)
        assert len(multiprocessing.active_children()) >= 2
    serial = fit_panel(panel)
    assert len(serial.latency) and len(serial.waiting)
    for table in fields(serial):
        pd.testing.assert_frame_equal(getattr(parallel, table.name), getattr(serial, table.name), check_exact=True)
