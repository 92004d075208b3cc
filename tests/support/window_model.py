"""Tiny inputs for the parts of the window model."""

from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa

from featurestore.array_types import Floats
from interference.windows.panel.exposure import Activity
from interference.windows.panel.panel import Panel, build_panel
from interference.windows.pooling.latency_evidence import COMPARISONS
from interference.windows.types import RESOURCES, Part, VictimNeighbours, WindowDesign

WINDOW_S = 300
Rows = list[dict[str, Any]]


def pod(workload: str, node: str, first: int = 0, seconds: int = WINDOW_S, **values: Any) -> Rows:
    """Return one row for each element of the values, from window number `first` after the epoch."""
    columns = [column.tolist() for column in np.broadcast_arrays(*values.values())]
    identity = {"workload": workload, "pod": f"{workload}-{node}", "node": node, "seconds": seconds}
    return [
        identity | {"time": window * seconds} | dict(zip(values, row, strict=True))
        for window, row in enumerate(zip(*columns, strict=True), first)
    ]


def service(workload: str, node: str, log_latency: Any, **values: Any) -> Rows:
    """Return a pod with ten requests in each window."""
    return pod(workload, node, requests=10.0, latency_sum_s=10 * np.exp(log_latency), **values)


def to_windows(*pods: Rows) -> pa.Table:
    frame = pd.DataFrame([row for rows in pods for row in rows])
    return pa.Table.from_pandas(frame.assign(time=pd.to_datetime(frame["time"], unit="s", utc=True)))


def to_panel(*pods: Rows, window_s: float | None = None) -> Panel:
    panel = build_panel(to_windows(*pods), window_s)
    assert panel
    return panel


def activity_of(panel: Panel) -> Activity:
    return Activity(panel, np.ones_like(panel.presence))


def cpu_users(count: int, usage: float = 1.0) -> VictimNeighbours:
    usable = np.tile([True, False, False], (count, 1))
    return VictimNeighbours(workload=np.arange(count), usable=usable, varies=usable, usage=usage * usable)


def make_design(pods: int, response: Floats, exposure: Floats, **changes: Any) -> WindowDesign:
    """Return a design of pods that all have the same windows, given the CPU exposure to each neighbour."""
    windows = len(response) // pods
    pod_index, window = np.divmod(np.arange(len(response)), windows)
    fields: dict[str, Any] = {
        "victim": 99,
        "response": response,
        "noise": np.ones(len(response)),
        "latency_sum": np.exp(response).astype(np.float32),
        "pod": pod_index,
        "window": window,
        "node": pod_index,
        "node_classes": (np.zeros_like(pod_index),),
        "windows_per_block": 5,
        "neighbours": cpu_users(exposure.shape[1]),
        "exposure": np.kron(exposure, [1, 0, 0]).astype(np.float32),
        "covariates": {Part.OWN_LOAD: np.zeros((len(response), 1))},
        "peers": np.zeros((windows, 0)),
        "placebos": np.zeros((windows, 0)),
        "placebo_workload": np.zeros(0, np.int64),
        "placebo_sd": np.zeros(0),
    }
    return WindowDesign(**fields | changes)


def evidence_row(slowdown: float, error: float = 0.01, **changes: Any) -> dict[str, Any]:
    """Return a row of an evidence table in which changes and levels measure the same slowdown through the CPU."""
    row: dict[str, Any] = {
        "victim": "web", "aggressor": "hog", "signal": "latency", "is_used": True, "is_everywhere": False,
        "has_contrast": False, "shared_windows": 10, "shared_minutes": 50.0, "last_met": 0.0,
        "effective_overlaps": 4.0, "affected_work": 30.0, "burst_windows": 100.0, "remote_slowdown": 0.0,
        "baseline_latency_s": 0.02, "load_slowdown": 0.0, "load_error": 0.0, "variation": 1.0,
        "crowded_variation": 0.0, "is_one_of_crowd": False, "incident_variation": 0.0, "rose_in_incidents": False,
        "incident_minutes": 0.0, "load_is_heavy": False, "load_is_untested": False,
    }  # fmt: skip
    cpu = {"usable": 1.0, "varies": 1.0, "usage": 1.0, "exposed_s": 100.0}
    for name in COMPARISONS:
        information = 1e-6 if name == "pods" else error**-2
        cpu |= {f"{name}_information": information, f"{name}_shift": slowdown * information, f"{name}_repeated": 0.0}
        row[f"{name}_blocks"] = 1e9
    for name, value in cpu.items():
        row |= {f"{name}_{resource}": 0.0 for resource in RESOURCES}
        row[f"{name}_cpu"] = value
    return row | changes


def waiting_row(rise: float, error: float = 0.01, **changes: Any) -> dict[str, Any]:
    """Return a row of the evidence on waiting, for a neighbour whose usage varies."""
    row: dict[str, Any] = {
        "victim": "web", "aggressor": "hog", "signal": "cpu_pressure", "is_used": True, "shared_windows": 10,
        "shared_minutes": 50.0, "last_met": 0.0, "effective_overlaps": 4.0, "affected_work": 30.0,
        "burst_windows": 100.0, "is_fitted": True, "varies": True, "usage": 1.0, "stretch": 1.5,
        "stretch_rise": rise, "stretch_rise_error": error, "blocks": 1e9, "exposed_cpu_s": 100.0,
        "had_idle_cpus": False, "may_be_pinned": False, "variation": 1.0,
        "crowded_variation": 0.0, "is_one_of_crowd": False, "incident_variation": 0.0, "rose_in_incidents": False,
        "incident_minutes": 0.0,
    }  # fmt: skip
    return row | changes
