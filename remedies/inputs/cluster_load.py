"""Extract from the windows when each pod ran and how much CPU it used, so that the plan can place the pods again."""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Floats, Ints
from featurestore.arrow_conversion import to_frame
from featurestore.records.load_curves import LoadCurve
from pipeline.records import Period

#: A longer period is sampled at this many evenly spaced windows.
_MAX_STEPS: Final = 300
#: The busy times are those from this quantile of the cluster's usage on.
_BUSY_QUANTILE: Final = 0.75
#: Nodes cannot be filled to the last core, and a rollout starts new pods before the old ones end.
_HEADROOM: Final = 1.05
_KEYS: Final = ("time", "workload", "pod", "node")
_NUMBERS: Final = ("seconds", "cpu_cores", "cpu_request_cores", "node_cpu_cores", "latency_sum_s")


@dataclass(frozen=True, kw_only=True, eq=False)
class ClusterLoad:
    """The pods of a period. Each array has one entry for each pod and step, which is a sampled window.

    Attributes:
        curves: The load curve of each service that has one.
        workloads: The names that `workload` indexes.
        requests: The CPU request of each of them when it last ran or, if that is unknown, its mean usage.
        nodes: The CPUs of each node in the last step.
        busy_capacity: The CPUs of all nodes at busy times.
        workload: The pod's workload.
        pod: A number for the pod, from 0.
        step: The step, from 0.
        cores: The pod's CPU usage.
        node_load: The share of its node's CPUs that all pods used.
        other_load: The same without the pod itself.
        latency_s: The latency of its requests, scaled so that the sum over all steps is that of one day.
    """

    curves: Mapping[str, LoadCurve]
    workloads: list[str]
    requests: Floats
    nodes: Mapping[str, float]
    busy_capacity: float
    workload: Ints
    pod: Ints
    step: Ints
    cores: Floats
    node_load: Floats
    other_load: Floats
    latency_s: Floats

    def count_needed_cores(self, without: Collection[str] = ()) -> float:
        """Return the allocatable CPUs that hold the peak requests of all workloads except some."""
        last_step = np.zeros(self.pod.max() + 1, np.int64)
        np.maximum.at(last_step, self.pod, self.step)
        # A pod shares its last window with its successor, so only one of them counts there.
        is_counted = (self.step < last_step[self.pod]) & ~np.isin(self.workloads, list(without))[self.workload]
        return _HEADROOM * float(np.bincount(self.step, self.requests[self.workload] * is_counted).max())


def read_cluster_load(windows: pa.Table, period: Period, curves: Mapping[str, LoadCurve]) -> ClusterLoad | None:
    """Read a period in rows of `pipeline.schemas.WINDOWS`. Return None unless a service with a curve ran in it."""
    if not curves:
        return None
    rows = _sample_steps(windows, period)
    if not (rows["workload"].isin(curves) & (rows["latency_sum_s"] > 0)).any():
        return None
    step, _ = pd.factorize(rows["time"], sort=True)
    workload, names = pd.factorize(rows["workload"], sort=True)
    pod, _ = pd.factorize(rows["pod"])
    rows = rows.assign(step=step)
    used = rows.groupby(["step", "node"])["cpu_cores"].transform("sum")
    by_workload = rows.groupby(workload)
    requests = by_workload["cpu_request_cores"].last().fillna(by_workload["cpu_cores"].mean())
    sizes = rows.groupby(["step", "node"])["node_cpu_cores"].max()
    usage = rows.groupby("step")["cpu_cores"].sum()
    capacity = sizes.groupby("step").sum()
    windows_per_day = 86_400 / rows["seconds"]
    return ClusterLoad(
        curves=curves,
        workloads=list(names),
        requests=requests.to_numpy(),
        nodes={str(node): cores for node, cores in sizes.loc[step.max() :].droplevel("step").items()},
        busy_capacity=float(capacity[usage >= usage.quantile(_BUSY_QUANTILE)].median()),
        workload=workload,
        pod=pod,
        step=step,
        cores=rows["cpu_cores"].to_numpy(),
        node_load=(used / rows["node_cpu_cores"]).to_numpy(),
        other_load=((used - rows["cpu_cores"]) / rows["node_cpu_cores"]).to_numpy(),
        latency_s=(rows["latency_sum_s"].fillna(0) * windows_per_day / len(usage)).to_numpy(),
    )


def _sample_steps(windows: pa.Table, period: Period) -> pd.DataFrame:
    """Return the usable rows of evenly spaced times up to the last one, in the order of time."""
    is_inside = (pc.field("time") >= period.since) & (pc.field("time") < period.until)
    is_usable = (pc.field("cpu_cores") >= 0) & (pc.field("node_cpu_cores") > 0) & (pc.field("node") != "")
    table = windows.select([*_KEYS, *_NUMBERS]).filter(is_inside & is_usable)
    times = table["time"].unique().sort("descending")
    stride = max(math.ceil(len(times) / _MAX_STEPS), 1)
    table = table.filter(pc.is_in(table["time"], times.take(np.arange(0, len(times), stride))))
    return to_frame(table).sort_values(["time", "pod"], ignore_index=True)
