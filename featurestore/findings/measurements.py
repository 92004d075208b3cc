"""Measure the circumstances of the findings in the windows, for choosing a remedy and for checking it later.

A finding's cause is *active* while the aggressor is busy on any node or, for a CPU limit, while the victim's load is
as high as when it was throttled. A window of the victim is *exposed* if the aggressor is busy on its node, or if it
is throttled. It is *quiet* if there is next to none of that.
"""

from collections.abc import Collection
from datetime import timedelta
from typing import Final

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace
from scipy import stats

from featurestore.arrow_conversion import decode_dictionaries, to_frame
from featurestore.finding_records import Contention, CpuUsage, Reference
from featurestore.findings.ranking import RESOURCE_NAMES, format_change
from featurestore.findings.records import (
    CpuLimit,
    Finding,
    Findings,
    OvercommittedNode,
)
from featurestore.schemas import WINDOW_MIN_EFFECT
from featurestore.services.panel import HEAVY_USAGE, is_plausible_latency
from pipeline.schemas import WINDOWS

#: A window is exposed from the first share of the busy level, and quiet up to the second.
EXPOSED, QUIET = 0.7, 0.1
#: A mean needs this many windows. Its interval comes from at most this many blocks of consecutive ones.
MIN_WINDOWS, _BLOCKS = 4, 8
#: Over a whole window, a node is full from the first utilisation, and has idle cores below the second.
_FULL, _IDLE = 2 / 3, 0.45
#: A rise in the seconds waited per CPU second is clear from the first value, and absent below the second.
_CLEAR_WAIT, _NO_WAIT = 0.2, 0.03
_USAGE_COLUMNS: Final = dict(zip(RESOURCE_NAMES, HEAVY_USAGE, strict=True))
_RECENT: Final = timedelta(minutes=15)
_MAX_UNDERREQUESTED: Final = 8
_SETTINGS: Final = ["cpu_request_cores", "cpu_limit_cores"]


class History:
    """The windows of some workloads, with the `utilisation` of the node in each."""

    def __init__(self, windows: pa.Table, workloads: Collection[str]) -> None:
        summed = [name for name in ("cpu_cores", "cpu_request_cores") if name in windows.column_names]
        totals = to_frame(
            windows.unify_dictionaries().group_by(["time", "node"]).aggregate([(name, "sum") for name in summed])
        )
        selected = windows.filter(pc.is_in(windows["workload"], pa.array(list(workloads), pa.string())))
        rows = to_frame(selected).merge(totals, on=["time", "node"])
        rows = rows.reindex(columns=[*WINDOWS.names, "cpu_cores_sum", "cpu_request_cores_sum"])
        rows = rows.sort_values(["time", *_SETTINGS])
        rows["utilisation"] = rows["cpu_cores_sum"] / rows["node_cpu_cores"] + rows["node_steal_ratio"].fillna(0)
        self._rows = rows
        self._by_workload = dict(iter(rows.groupby("workload")))
        recent = totals[totals["time"] >= totals["time"].max() - _RECENT]
        self.recent_nodes: list[str] = sorted(recent["node"].dropna().unique())

    def rows(self, workload: str) -> pd.DataFrame:
        """Return a workload's windows in the order of time."""
        return self._by_workload.get(workload, self._rows.iloc[:0])

    def find_busy_level(self, finding: Finding) -> float:
        """Return the usage of a busy pod of the aggressor, or the victim's throttled ratio at its worst times."""
        if finding.cause == "cpu_limit":
            return _busy_level(self.rows(finding.victim)["throttled_ratio"])
        return _busy_level(self.rows(finding.aggressor)[_USAGE_COLUMNS[finding.resource or "cpu"]])

    def measure_exposure(self, finding: Finding, busy_level: float) -> pd.DataFrame:
        """Return the victim's windows with their `exposure` as a multiple of the busy level.

        They also get `log_latency`, `log_rate` and, for a neighbour, whether the cause `is_active`.
        """
        rows = self.rows(finding.victim)
        if isinstance(finding, CpuLimit) or finding.signal == "latency":
            rows = rows[is_plausible_latency(rows["requests"].to_numpy(), rows["latency_sum_s"].to_numpy())]
        requests = rows["requests"].where(rows["requests"] > 0)
        rows = rows.assign(
            log_latency=np.log(rows["latency_sum_s"] / requests), log_rate=np.log(requests / rows["seconds"])
        )
        if finding.cause == "cpu_limit":
            return rows.assign(exposure=rows["throttled_ratio"].fillna(0) / busy_level)
        column = _USAGE_COLUMNS[finding.resource or "cpu"]
        other = self.rows(finding.aggressor)
        usage = other.groupby(["time", "node"])[column].sum()
        near = usage.reindex(pd.MultiIndex.from_frame(rows[["time", "node"]]), fill_value=0).to_numpy()
        near = near - (rows[column].fillna(0) if finding.victim == finding.aggressor else 0)
        busy_times = usage[usage >= EXPOSED * busy_level].index.get_level_values("time")
        return rows.assign(exposure=near / busy_level, is_active=rows["time"].isin(busy_times))

    def find_underrequested(self, finding: Finding) -> list[str]:
        """Return the workloads that exceeded their CPU requests most on an overcommitted node, in its periods."""
        rows = self._rows[self._rows["node"] == finding.node]
        rows = rows[np.any([rows["time"].between(*period, "left") for period in finding.periods], axis=0)]
        excess = (rows["cpu_cores"] - rows["cpu_request_cores"].fillna(0)).groupby(rows["workload"]).sum()
        return list(excess[excess > max(excess.max() / 5, 0)].nlargest(_MAX_UNDERREQUESTED).index)

    def find_last_change(self, workload: str) -> "pd.Timestamp | None":
        """Return the last window in which a pod of the workload had another CPU request or limit than it has now."""
        rows = self.rows(workload).dropna(subset="cpu_request_cores")
        settings = rows[_SETTINGS].fillna(0).to_numpy()
        times = rows["time"][(settings != settings[-1:]).any(axis=1)]
        return times.max() if len(times) else None


def estimate_mean(values: "pd.Series[float]", times: "pd.Series[pd.Timestamp]") -> tuple[float, float] | None:
    """Return the mean over time and half the width of its 90 % interval, or None if there are too few windows."""
    by_time = values.groupby(times).mean().dropna().to_numpy()
    if len(by_time) < MIN_WINDOWS:
        return None
    blocks = [block.mean() for block in np.array_split(by_time, np.clip(len(by_time) // 2, MIN_WINDOWS, _BLOCKS))]
    return float(by_time.mean()), float(stats.t.ppf(0.95, len(blocks) - 1) * stats.sem(blocks))


def add_measurements(findings: Findings, windows: pa.Table) -> Findings:
    """Add the CPU usage, the nodes, each finding's contention and reference, and the cost of CPU limits."""
    everything = (*findings.findings, *findings.other_causes)
    crowded = [each.node for each in everything if each.cause == "overcommitted_node"]
    guests = decode_dictionaries(windows.filter(pc.is_in(windows["node"], pa.array(crowded, pa.string()))))
    names = {name for each in everything for name in (each.subject.victim, each.subject.aggressor) if name}
    history = History(windows, names | set(guests["workload"].unique().to_pylist()))
    others = [_measure(finding, history) for finding in findings.other_causes]
    others.sort(key=lambda finding: -(finding.latency_cost_s_per_day or 0))
    names.update(
        name for finding in others if isinstance(finding, OvercommittedNode) for name in finding.underrequested
    )
    return replace(
        findings,
        findings=[_measure(finding, history) for finding in findings.findings],
        other_causes=others,
        cpu_usage=[usage for name in sorted(names) if (usage := _measure_usage(name, history.rows(name)))],
        nodes=history.recent_nodes,
    )


def _busy_level(values: "pd.Series[float]") -> float:
    """Return the 90th percentile of the values that are not idle, or NaN if there are none."""
    return float(values[values > values.quantile(0.99) / 4].quantile(0.9))


def _finite(value: float | np.floating) -> float | None:
    return float(value) if np.isfinite(value) else None


def _divide(above: "pd.Series[float]", below: "pd.Series[float]") -> float:
    """Divide the sums over the rows in which both are positive. Some kernels always report a pressure of zero."""
    is_known = (above > 0) & (below > 0)
    return float(above[is_known].sum() / below[is_known].sum()) if is_known.any() else np.nan


def _measure_usage(workload: str, rows: pd.DataFrame) -> CpuUsage | None:
    if not (busy := _finite(_busy_level(rows["cpu_cores"]))):
        return None
    request, limit = rows[_SETTINGS].iloc[-1]
    recent = rows[rows["time"] >= rows["time"].max() - _RECENT]
    return CpuUsage(
        workload=workload,
        pods=int(rows.groupby("time").size().tail(5).median()),
        mean_cores=float(rows["cpu_cores"].mean()),
        busy_cores=busy,
        request_cores=_finite(request),
        limit_cores=_finite(limit),
        spare_cores=_finite((recent["node_cpu_cores"] - recent["cpu_request_cores_sum"]).min()),
    )


def _measure(finding: Finding, history: History) -> Finding:
    if finding.cause == "overcommitted_node":
        return replace(finding, underrequested=history.find_underrequested(finding))
    if finding.cause not in ("neighbour", "cpu_limit") or not (busy := _finite(history.find_busy_level(finding))):
        return finding
    rows = history.measure_exposure(finding, busy)
    exposed = rows[rows["exposure"] >= EXPOSED]
    finding = replace(finding, reference=_measure_reference(finding, rows, exposed, busy))
    if finding.cause == "neighbour":
        aggressor = history.rows(finding.aggressor)
        return replace(finding, contention=_diagnose(finding, exposed, rows[rows["exposure"] <= QUIET], aggressor))
    stretch = (1 + (finding.slowdown or 0.0)) ** rows["exposure"].clip(upper=1)
    days = rows.groupby("time")["seconds"].max().sum() / 86_400
    return replace(finding, latency_cost_s_per_day=float(rows["latency_sum_s"] @ (1 - 1 / stretch) / days))


def _measure_reference(finding: Finding, rows: pd.DataFrame, exposed: pd.DataFrame, busy: float) -> Reference | None:
    if getattr(finding, "signal", "latency") != "latency" or not (
        level := estimate_mean(exposed["log_latency"], exposed["time"])
    ):
        return None
    design = np.column_stack([rows["log_rate"], rows["exposure"].clip(upper=1), np.ones(len(rows))])
    slope = np.linalg.lstsq(design, rows["log_latency"].to_numpy(), rcond=None)[0][0]
    log_rate = exposed["log_rate"].mean()
    active = rows[rows["is_active"] if finding.subject.aggressor else rows["log_rate"] >= log_rate + np.log(EXPOSED)]
    return Reference(
        busy_level=busy,
        exposed_share=min(exposed["time"].nunique() / active["time"].nunique(), 1.0),
        latency_s=float(np.exp(level[0])),
        margin=level[1],
        request_rate=float(np.exp(log_rate)),
        load_slope=float(np.clip(slope, 0, 2)),
        limit_cores=_finite(exposed["cpu_limit_cores"].astype(float).quantile(0.5)),
    )


def _diagnose(finding: Finding, exposed: pd.DataFrame, quiet: pd.DataFrame, aggressor: pd.DataFrame) -> Contention:
    """Tell waiting for a CPU, which leaves the victim's CPU time unchanged, from running more slowly on it."""
    if finding.resource in ("network", "disk"):
        return Contention(
            kind="other", wait_share=0.0, evidence=f"it follows the aggressor's {finding.resource} usage"
        )

    cpu_time = [_divide(rows["cpu_cores"] * rows["seconds"], rows["requests"]) for rows in (exposed, quiet)]
    waiting = [_divide(rows["cpu_pressure"], rows["cpu_cores"]) for rows in (exposed, quiet)]
    inflation = cpu_time[0] / cpu_time[1] - 1
    wait = waiting[0] - waiting[1]
    # Windows blur the edges of a burst, so the upper quartile is closer to the utilisation within it.
    utilisation = float(exposed["utilisation"].astype(float).quantile(0.75))
    share = float(np.clip(1 - inflation / max(finding.slowdown or 0.0, WINDOW_MIN_EFFECT), 0, 1))

    if share <= 1 / 3 or wait < _NO_WAIT or (utilisation < _IDLE and not (finding.at_least or wait >= _CLEAR_WAIT)):
        kind = "other"
        share = 0.0
    elif (utilisation >= _FULL and share >= 0.6) or (wait >= _CLEAR_WAIT and not share < 0.6):
        kind = "cpu_wait"
        share = 1.0 if np.isnan(share) else share
    else:
        kind = "unknown"
        share = 0.5
    facts = [
        f"the node was {min(utilisation, 1) * 100:.0f} % busy" if utilisation >= 0 else "the node's load is unknown",
        f"CPU time per request changed by {format_change(inflation)}" if np.isfinite(inflation) else "",
        f"waiting changed by {wait:+.2f} s per CPU second" if np.isfinite(wait) else "",
    ]
    then = aggressor[aggressor["time"].isin(exposed["time"])]
    own, other = (_finite(rows["cpu_request_cores"].astype(float).quantile(0.5)) for rows in (exposed, then))
    return Contention(
        kind=kind,
        wait_share=share,
        evidence=", and ".join(filter(None, facts)),
        nodes=sorted(exposed["node"].unique()),
        requests_cores=None if own is None or other is None else (own, other),
    )
