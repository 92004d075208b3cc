"""Measure the hourly loss of functions in the activations of one slice of time.

A *run* is an activation, or a window of a pod that is no function. Its `level` is 1, or the pod's CPU usage relative
to its busy usage.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa

from featurestore.array_types import Floats
from featurestore.loss.attribution import (
    KnownCause,
    describe_latency_loss,
    describe_slowdown,
    group_causes,
    split_loss,
    sum_hours,
)
from featurestore.numeric.minutes import encode_minutes
from featurestore.records.hourly_loss import Remainder, join_rows
from featurestore.windows.panel.quiet_times import VictimRows
from featurestore.windows.types import BUSY_ACTIVITY

#: A victim with more activations is measured on an even sample of them.
_MAX_ROWS = 50_000
#: Activations that start within this many seconds are compared with each other.
_WINDOW_S = 60


def measure_activations(runs: pd.DataFrame, causes: Sequence[KnownCause]) -> pa.Table:
    """Return a slice's rows of `HOURLY_LOSS`.

    Args:
        runs: The `workload`, `node`, `level` and `latency_s` of each run, with `start` and `end` in epoch seconds.
        causes: The pairs that the function model has found.
    """
    # One time axis on which the nodes follow each other.
    elapsed = runs["start"] - runs["start"].min()
    length = runs["end"] - runs["start"]
    node, _ = pd.factorize(runs["node"], sort=True)
    position = elapsed + node * (elapsed.max() + 2 * length.max() + 1)
    hour, hours = pd.factorize(runs["start"] // 3600 * 3600, sort=True)
    runs = runs.assign(node=node, position=position, length=length, hour=hour).sort_values(["position", "length"])
    by_workload = {str(name): _Runs(rows) for name, rows in runs.groupby("workload", observed=True)}
    parts: list[pd.DataFrame] = []
    for victim, own_causes in group_causes(causes).items():
        if victim in by_workload:
            aggressors = [by_workload.get(cause.aggressor) or _Runs(runs.iloc[:0]) for cause in own_causes]
            parts += _measure_victim(by_workload[victim], own_causes, aggressors, hours.to_numpy())
    return join_rows(parts, "activations")


class _Runs:
    """The runs of one workload, and the integral of their summed levels along the time axis."""

    def __init__(self, rows: pd.DataFrame) -> None:
        self.rows = rows
        edges = np.concatenate([[-1.0], rows["position"], rows["position"] + rows["length"]])
        steps = np.concatenate([[0.0], rows["level"], -rows["level"]])
        order = np.argsort(edges, kind="stable")
        self._edges = edges[order]
        areas = np.cumsum(steps[order])[:-1] * np.diff(self._edges)
        self._integral = np.append(0.0, np.cumsum(areas))

    def average(self, position: Floats, length: float) -> Floats:
        before, after = np.interp([position, position + length], self._edges, self._integral)
        return np.asarray((after - before) / length)


def _measure_victim(
    victim: _Runs, causes: Sequence[KnownCause], aggressors: Sequence[_Runs], hours: Floats
) -> Iterator[pd.DataFrame]:
    timed = victim.rows.dropna(subset="latency_s")
    if timed.empty:
        return
    stride = math.ceil(len(timed) / _MAX_ROWS)
    sample = timed.iloc[::stride]
    window, _ = pd.factorize(sample["start"] // _WINDOW_S)
    minute = (sample["start"] % 3600 // 60).to_numpy(np.int64)
    rows = VictimRows(sample["node"].to_numpy(), window, sample["hour"].to_numpy(), len(hours), minute)
    # A long run meets more neighbours, whatever made it long. So the activity is that during a run of usual length.
    length = max(float(sample["length"].median()), 1e-3)
    activity = np.column_stack([each.average(sample["position"].to_numpy(), length) for each in aggressors])
    is_self = np.array([each is victim for each in aggressors])
    activity[:, is_self] -= np.minimum(sample[["length"]].to_numpy() / length, 1.0)
    requests = np.full(len(sample), float(stride))
    latency_s = sample["latency_s"].to_numpy() * stride
    split = split_loss(rows, latency_s, requests, np.zeros((len(sample), 0)), activity, activity)
    totals = {"hour": hours, "requests": rows.sum_by_hour(requests), "latency_s": rows.sum_by_hour(latency_s)}
    usual_s = totals["latency_s"]
    for number, cause in enumerate(causes):
        sums = sum_hours(rows, split, number, activity[:, number])
        usual_s = usual_s - np.nan_to_num(sums.loss)
        is_affected = activity[:, number] >= BUSY_ACTIVITY
        columns: dict[str, Any] = totals | describe_latency_loss(sums)
        columns |= describe_slowdown(rows, sums, is_affected, sample["end"].to_numpy())
        columns["is_measured"] = np.isfinite(sums.loss)
        yield pd.DataFrame(
            columns | {"cause": cause.cause.value, "victim": cause.victim, "aggressor": cause.aggressor}
        )
    traffic = pd.DataFrame(
        totals | {"usual_latency_s": usual_s, "minutes": encode_minutes(rows.sum_by_minute(requests))}
    )
    yield traffic[traffic["requests"] > 0].assign(cause=Remainder.TRAFFIC.value, victim=causes[0].victim)
