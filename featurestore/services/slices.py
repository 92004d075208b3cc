"""Summarise the regressions of one slice of time in small tables, and pool the tables of several slices.

The *evidence table* has one row per victim, neighbour and signal. A value per resource takes three columns, such as
``usage_cpu``. Each of `COMPARISONS` has the fields of `Evidence`, such as ``changes_shift_cpu``.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, fields
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
from scipy import sparse

from featurestore.array_types import Floats
from featurestore.arrow_conversion import from_frame
from featurestore.schemas import NODE_CAUSES
from featurestore.services.cluster_fit import ClusterFit
from featurestore.services.comparisons import penalize_coincidence
from featurestore.services.types import (
    CPU_LIMIT,
    CURVATURE,
    OWN_LOAD,
    RESOURCES,
    SHARED_BACKEND,
    Evidence,
    WindowFit,
)
from featurestore.verdicts import Signal

COMPARISONS = ("changes", "levels", "pods")
KEY = ["victim", "aggressor", "signal"]

_OTHER_SLOWDOWNS = {f"{cause}_slowdown": cause for cause in (CPU_LIMIT, OWN_LOAD, SHARED_BACKEND)}
#: A neighbour was idle throughout a slice in which its busy activity was below this share of the usual one.
_IDLE = 0.3


@dataclass(frozen=True, slots=True)
class SliceEstimates:
    """All that is kept of one slice of time.

    Attributes:
        evidence: The evidence table.
        workloads: One row per workload, with its totals and the time for which the slice has data (`observed_s`).
        node_causes: Rows of `NODE_CAUSES`.
    """

    evidence: pd.DataFrame
    workloads: pd.DataFrame
    node_causes: pd.DataFrame


def read_resources(evidence: pd.DataFrame, name: str) -> Floats:
    """Return the three columns of one value, shape (n, 3)."""
    return evidence[[f"{name}_{resource}" for resource in RESOURCES]].to_numpy(np.float64)


def summarize_slice(cluster: ClusterFit) -> SliceEstimates:
    """Convert the regressions of one slice to tables."""
    parts = [_describe_fit(cluster, fit, cluster.signals[code].name) for code, fit in cluster.fits.items()]
    parts += [_describe_fit(cluster, fit, Signal.SLOW_REQUESTS) for fit in cluster.tail_fits.values()]
    evidence = _to_frame({name: np.concatenate([part[name] for part in parts]) for name in parts[0]} if parts else {})
    workloads = pd.DataFrame([_describe_workload(cluster, code) for code in range(len(cluster.panel.workloads))])
    return SliceEstimates(evidence, workloads, pd.DataFrame(cluster.describe_nodes(), columns=NODE_CAUSES.names))


def _describe_fit(cluster: ClusterFit, fit: WindowFit, signal: str) -> dict[str, Any]:
    """Return the columns of the evidence table for each workload that shared a node with one victim."""
    panel = cluster.panel
    overlaps = cluster.overlaps[fit.victim]
    rows = cluster.signals[fit.victim].rows
    neighbours = overlaps.workload
    count = len(overlaps.workload)

    def expand(values: Any) -> Any:
        expanded = np.zeros((count, *values.shape[1:]), np.float32 if values.dtype.kind == "f" else values.dtype)
        expanded[np.searchsorted(neighbours, fit.neighbours.workload)] = values
        return expanded

    is_running = cluster.activity.cluster_pods[neighbours] > 0
    rows_while_running = is_running @ np.bincount(panel.window[rows], minlength=panel.n_windows)
    # In the second fit, other services explain away the part of an effect that reaches all nodes.
    remote = np.array(
        [cluster.first_fits[fit.victim].remote_slowdowns.get(code, 0.0) for code in neighbours.tolist()]
    )
    # Workloads on one schedule have the same remote slowdown, and may reach all replicas only together.
    reached = overlaps.windows.copy()
    for together in (remote == slowdown for slowdown in np.unique(remote[remote > 0])):
        position, other = cluster.activity.find_co_located(rows)
        reached[together] = len(np.unique(position[np.isin(panel.workload[other], neighbours[together])]))
    return {
        "victim": np.full(count, panel.workloads[fit.victim], object),
        "aggressor": np.array(panel.workloads, object)[neighbours],
        "signal": np.full(count, signal, object),
        "is_used": cluster.activity.is_used[neighbours].any(axis=1),
        "is_everywhere": reached >= 0.9 * rows_while_running,
        "has_contrast": overlaps.has_contrast,
        "activations": overlaps.windows,
        "shared_minutes": overlaps.minutes,
        "last_met": np.ceil(panel.window_start[overlaps.last_window] + panel.window_s),
        "effective_overlaps": overlaps.exposure,
        "affected_work": overlaps.affected_share * _measure_work(cluster, fit.victim),
        "burst_windows": overlaps.burst_windows,
        "remote_slowdown": remote,
        "exposed_s": expand(
            fit.exposed_s * panel.total_latency[fit.victim] / max(panel.latency_sum[rows].sum(), 1e-9)
        ),
        "baseline_latency_s": expand(fit.baseline_latency_s),
        "peak_slowdown": expand(fit.peak_slowdown),
        **{name: expand(getattr(fit.neighbours, name)) for name in ("usable", "varies", "usage")},
        **{
            f"{comparison}_{field.name}": expand(getattr(getattr(fit, comparison), field.name))
            for comparison in COMPARISONS
            for field in fields(Evidence)
        },
    }


def _measure_work(cluster: ClusterFit, code: int) -> float:
    panel = cluster.panel
    signal = cluster.signals[code]
    return float((panel.presence if signal.name == Signal.CPU_PRESSURE else panel.requests)[signal.rows].sum())


def _describe_workload(cluster: ClusterFit, code: int) -> dict[str, Any]:
    panel = cluster.panel
    (signal, is_fitted) = cluster.candidates[code]
    fit = cluster.fits.get(code)
    if is_fitted:
        reason = "" if len(cluster.overlaps[code].workload) else "no_neighbours"
    else:
        reason = "too_little_history" if signal else "no_latency_signal"
    requests = panel.total_requests[code]
    others = fit.other_slowdowns if fit and requests else {}
    return {
        "workload": panel.workloads[code],
        "signal": signal.name if signal else "",
        "reason": reason,
        "replicas": int(cluster.activity.replicas[code]),
        "requests": requests,
        "latency_sum_s": panel.total_latency[code],
        "work": _measure_work(cluster, code) if fit else 0.0,
        "window_s": panel.window_s,
        "observed_s": panel.observed_s,
        **{column: others.get(cause, np.nan) for column, cause in _OTHER_SLOWDOWNS.items()},
    }


def _to_frame(columns: dict[str, Any]) -> pd.DataFrame:
    def split() -> Iterator[tuple[str, Any]]:
        for name, values in columns.items():
            if values.ndim == 1:
                yield name, values
            else:
                yield from zip((f"{name}_{resource}" for resource in RESOURCES), values.T, strict=True)

    return pd.DataFrame(dict(split()))


def pool_evidence(rows: pd.DataFrame) -> pd.DataFrame:
    """Pool the rows of several evidence tables into one row for each `KEY`, in sorted order.

    Estimates are weighted by their information. The errors that every slice repeats do not average out.
    """
    pairs = rows.groupby(KEY)
    group = pairs.ngroup().to_numpy()
    summing = sparse.csr_array((np.ones(len(rows)), (group, np.arange(len(rows)))))

    def average(values: Floats, weight: Floats) -> Floats:
        return np.asarray(summing @ (weight * values) / np.maximum(summing @ weight, 1e-300))

    # A slowdown refers to the busy usage in its own slice, so it is converted to that of the informative slices.
    usage = read_resources(rows, "usage")
    usable = read_resources(rows, "usable")
    level = np.nan_to_num(usage, nan=1.0) ** CURVATURE * usable
    weight = sum(read_resources(rows, f"{name}_information") for name in COMPARISONS) * level**2
    reference = average(level, weight)
    scale = level / np.maximum(reference[group], 1e-300)
    activity = np.where(usable.any(axis=1), scale.max(axis=1), 1.0)
    is_measured = summing @ (usable * np.isfinite(usage)) > 0

    pooled = {
        "usable": summing @ usable > 0,
        "varies": summing @ (read_resources(rows, "varies") * (scale > _IDLE)) > 0,
        "usage": np.where(is_measured | is_measured.any(axis=1, keepdims=True), reference ** (1 / CURVATURE), np.nan),
        "exposed_s": summing @ (read_resources(rows, "exposed_s") * scale),
        "effective_overlaps": summing @ (rows["effective_overlaps"].to_numpy() * activity),
        "affected_work": summing @ (rows["affected_work"].to_numpy() * (activity > _IDLE)),
    }
    # Slices that an earlier version stored lack the last two values.
    for name, values in rows.reindex(columns=["burst_windows", "baseline_latency_s", "peak_slowdown"]).items():
        known = values.fillna(0.0).to_numpy() / (np.maximum(activity, _IDLE) if name == "peak_slowdown" else 1)
        pooled[str(name)] = average(known, (weight.max(axis=1) + 1e-12) * (known > 0))
    for name in COMPARISONS:
        information = read_resources(rows, f"{name}_information") * scale**2
        repeated = read_resources(rows, f"{name}_repeated")
        blocks = rows[f"{name}_blocks"].to_numpy(np.float64)
        size = information.max(axis=1)
        total = np.maximum(summing @ information, 1e-300)
        all_blocks = summing @ size / np.maximum(average(size / np.maximum(blocks, 1e-3), size), 1e-300)
        relief = penalize_coincidence(all_blocks)[group] / penalize_coincidence(blocks)
        random = summing @ (information * (1 - repeated) * relief[:, None])
        lasting = (summing @ np.sqrt(information * repeated)) ** 2
        retained = total / np.maximum(random + lasting, 1e-300)
        pooled |= {
            f"{name}_information": total * retained,
            f"{name}_shift": summing @ (read_resources(rows, f"{name}_shift") * scale) * retained,
            f"{name}_blocks": all_blocks,
        }
    totals = pairs.agg(
        {"is_used": "any", "is_everywhere": "all", "has_contrast": "any", "last_met": "max"}
        | {"activations": "sum", "shared_minutes": "sum"}
    )
    # An effect from other nodes counts if it is clear in a third of the slices.
    totals["remote_slowdown"] = pairs["remote_slowdown"].quantile(2 / 3, interpolation="higher")
    return totals.reset_index().join(_to_frame(pooled))


def pool_workloads(slices: Sequence[SliceEstimates]) -> pd.DataFrame:
    """Return the totals of each workload by name, over the slices in which it has its best signal."""
    rows = pd.concat([part.workloads for part in slices], ignore_index=True)
    preference = rows["signal"].map({Signal.LATENCY: 2, Signal.CPU_PRESSURE: 1, "": 0})
    preference += 3 * rows["reason"].map({"": 2, "no_neighbours": 1}).fillna(0)
    is_best = preference == preference.groupby(rows["workload"]).transform("max")
    best = rows[is_best].groupby("workload")
    return best.agg(
        {"signal": "last", "reason": "last", "replicas": "last", "window_s": "max", "work": "sum"}
        | dict.fromkeys(_OTHER_SLOWDOWNS, "max")
    ).join(rows.groupby("workload")[["requests", "latency_sum_s"]].sum())


def measure_observed_s(slices: Sequence[SliceEstimates]) -> Floats:
    """Return the time for which each slice has data."""
    return np.array([part.workloads["observed_s"].max() for part in slices])


def pool_node_causes(slices: Sequence[SliceEstimates]) -> pa.Table:
    """Merge the rows of `NODE_CAUSES` that have the same cause and node and, for replicas, the same victim."""
    observed_s = measure_observed_s(slices)
    parts = [
        part.node_causes.assign(cost=part.node_causes["latency_cost_s_per_day"] * share)
        for part, share in zip(slices, observed_s / observed_s.sum(), strict=True)
        if len(part.node_causes)
    ]
    if not parts:
        return NODE_CAUSES.empty_table()
    rows = pd.concat(parts, ignore_index=True)
    rows["undisturbed"] = rows["cost"] / rows["slowdown"]
    replica = rows["victims"].str[0].where(rows["cause"] == "slow_replica", "")
    causes = rows.groupby(["cause", "node", replica.rename("replica")], sort=False).agg(
        victims=("victims", lambda lists: sorted(set().union(*lists))),
        periods=("periods", lambda lists: _join_periods([period for each in lists for period in each])),
        detail=("detail", "last"),
        latency_cost_s_per_day=("cost", "sum"),
        undisturbed=("undisturbed", "sum"),
    )
    causes["slowdown"] = causes["latency_cost_s_per_day"] / causes["undisturbed"]
    return from_frame(causes.reset_index(), NODE_CAUSES)


def _join_periods(periods: Sequence[Sequence[float]]) -> list[list[float]]:
    """Join the periods, in time order, that only the end of a slice separates."""
    joined: list[list[float]] = []
    for start, end in periods:
        if joined and start <= joined[-1][1]:
            joined[-1][1] = end
        else:
            joined.append([start, end])
    return joined
