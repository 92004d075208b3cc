"""Summarise the regressions of one slice of time in small tables, and pool the tables of several slices.

The *evidence table* has one row per victim, neighbour and signal. A value per resource takes three columns, such as
``usage_cpu``. Each of `COMPARISONS` has the fields of `MarginalLikelihoods`, such as ``changes_shift_cpu``.
In a row on pressure, the changes hold the estimate for a varying neighbour, the pods that for a steady one, and
``baseline_latency_s`` is the stretch. ``lost_s`` is the neighbour's part of the waiting, or of the load curve.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields
from itertools import chain
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
from scipy import sparse

from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import from_frame
from featurestore.finding_records import Cause
from featurestore.schemas import NODE_CAUSES
from featurestore.verdicts import Signal
from featurestore.windows.cluster_fit import ClusterFit
from featurestore.windows.least_squares import penalize_coincidence
from featurestore.windows.panel.overlaps import Overlaps
from featurestore.windows.panel.panel import HEAVY_USAGE
from featurestore.windows.panel.signals import read_pressure
from featurestore.windows.types import (
    CURVATURE,
    OWN_CAUSES,
    RESOURCES,
    MarginalLikelihoods,
    WindowFit,
)
from featurestore.windows.waiting.attribution import RESOURCE_OF, WAIT_PARTS

#: The fields of `WindowFit` that hold evidence.
COMPARISONS = ("changes", "levels", "pods")
#: The columns that identify a row of the evidence table.
KEY = ["victim", "aggressor", "signal"]
#: The columns of the workloads that hold lost seconds. "pods" is the part of all other pods, named or not.
LOSSES = ["latency_pods_s", "latency_unexplained_s", *(f"wait_{part}_s" for part in WAIT_PARTS)]

_OTHER_SLOWDOWNS = {f"{cause}_slowdown": cause for cause in OWN_CAUSES}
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
    columns = [f"{name}_{resource}" for resource in RESOURCES]
    return evidence[columns].to_numpy(np.float64)


def summarize_slice(cluster: ClusterFit) -> SliceEstimates:
    """Convert the regressions of one slice to tables."""
    parts = [_describe_fit(cluster, fit, Signal.LATENCY) for fit in cluster.fits.values()]
    parts += [_describe_fit(cluster, fit, Signal.SLOW_REQUESTS) for fit in cluster.tail_fits.values()]
    for code, fit in cluster.wait_fits.items():
        parts += [_describe_waiting(cluster, code, kind) for kind in fit.effects]
    columns = {}
    if parts:
        for name in parts[0]:
            columns[name] = np.concatenate([part[name] for part in parts])
    n_workloads = len(cluster.panel.workloads)
    workloads = pd.DataFrame([_describe_workload(cluster, code) for code in range(n_workloads)])
    node_causes = pd.DataFrame(cluster.describe_nodes(), columns=NODE_CAUSES.names)
    return SliceEstimates(_to_frame(columns), workloads, node_causes)


def _describe_fit(cluster: ClusterFit, fit: WindowFit, signal: Signal) -> dict[str, Any]:
    """Return the columns of the evidence table for each workload that shared a node with one victim."""
    panel = cluster.panel
    overlaps = cluster.overlaps[fit.victim]
    rows = cluster.signals[fit.victim].rows
    neighbours = overlaps.workload

    # In the second fit, other services explain away the part of an effect that reaches all nodes.
    remote_slowdowns = cluster.first_fits[fit.victim].remote_slowdowns
    remote = np.array([remote_slowdowns.get(code, 0.0) for code in neighbours.tolist()])
    columns = _describe_overlaps(cluster, fit.victim, overlaps, signal)
    columns["is_everywhere"] = _reaches_all_replicas(cluster, fit.victim, remote)
    columns["remote_slowdown"] = remote
    if load := cluster.load_fits.get(fit.victim):
        columns["load_slowdown"] = load.slowdown
        columns["load_error"] = load.error
        columns["lost_s"] = load.lost_share * panel.total_latency[fit.victim]

    # The fit may have used only some of the victim's rows, but the costs refer to all.
    fitted_latency_s = max(panel.latency_sum[rows].sum(), 1e-9)
    exposed_s = fit.exposed_s * panel.total_latency[fit.victim] / fitted_latency_s
    fitted: dict[str, Any] = {
        "exposed_s": exposed_s,
        "baseline_latency_s": fit.baseline_latency_s,
        "usable": fit.neighbours.usable,
        "varies": fit.neighbours.varies,
        "usage": fit.neighbours.usage,
    }
    for comparison in COMPARISONS:
        evidence = getattr(fit, comparison)
        for field in fields(MarginalLikelihoods):
            fitted[f"{comparison}_{field.name}"] = getattr(evidence, field.name)
    return columns | _fill_unfitted(fitted, fit.neighbours.workload, neighbours)


def _describe_waiting(cluster: ClusterFit, victim: int, kind: Signal) -> dict[str, Any]:
    """Like `_describe_fit`, for one kind of pressure."""
    fit = cluster.wait_fits[victim]
    effects = fit.effects[kind]
    usable = np.zeros((len(effects.workload), len(RESOURCES)), bool)
    usable[:, RESOURCE_OF[kind]] = True
    varies = usable & effects.varies[:, None]
    is_steady = usable & ~varies
    usage = cluster.panel.busy_usage[effects.workload] / list(HEAVY_USAGE.values())
    fitted: dict[str, Any] = {
        "exposed_s": np.zeros(usable.shape),
        "lost_s": effects.wait_s,
        "baseline_latency_s": effects.stretch,
        "usable": usable,
        "varies": varies,
        "usage": np.where(usable, usage, 0.0),
    }
    for comparison, applies in zip(COMPARISONS, (varies, np.zeros_like(usable), is_steady), strict=True):
        information = applies / effects.error[:, None] ** 2
        fitted[f"{comparison}_information"] = information
        fitted[f"{comparison}_shift"] = information * effects.slowdown[:, None]
        fitted[f"{comparison}_repeated"] = is_steady.astype(float)
        fitted[f"{comparison}_blocks"] = effects.blocks
    columns = _describe_overlaps(cluster, victim, fit.overlaps, kind)
    return columns | _fill_unfitted(fitted, effects.workload, fit.overlaps.workload)


def _describe_overlaps(cluster: ClusterFit, victim: int, overlaps: Overlaps, signal: Signal) -> dict[str, Any]:
    """Return the columns that need no fit, and zeros for those that only some fits have."""
    panel = cluster.panel
    count = len(overlaps.workload)
    return {
        "victim": np.full(count, panel.workloads[victim], object),
        "aggressor": np.array(panel.workloads, object)[overlaps.workload],
        "signal": np.full(count, signal.value, object),
        "is_used": cluster.activity.is_used[overlaps.workload].any(axis=1),
        "has_contrast": overlaps.has_contrast,
        "activations": overlaps.windows,
        "shared_minutes": overlaps.minutes,
        "last_met": np.ceil(panel.window_start[overlaps.last_window] + panel.window_s),
        "effective_overlaps": overlaps.exposure,
        "affected_work": overlaps.affected_share * _measure_work(cluster, victim),
        "burst_windows": overlaps.burst_windows,
        "is_everywhere": np.zeros(count, bool),
        **dict.fromkeys(("remote_slowdown", "load_slowdown", "load_error", "lost_s"), np.zeros(count)),
    }


def _fill_unfitted(fitted: dict[str, Any], workloads: Ints, neighbours: Ints) -> dict[str, Any]:
    """Extend the values of some workloads to all neighbours, with zeros."""
    positions = np.searchsorted(neighbours, workloads)
    count = len(neighbours)
    columns = {}
    for name, values in fitted.items():
        dtype = bool if values.dtype == bool else np.float32
        columns[name] = np.zeros((count, *values.shape[1:]), dtype)
        columns[name][positions] = values
    return columns


def _reaches_all_replicas(cluster: ClusterFit, victim: int, remote_slowdown: Floats) -> Mask:
    """Flag the neighbours that were next to nearly all of the victim's replicas whenever they ran."""
    panel = cluster.panel
    overlaps = cluster.overlaps[victim]
    rows = cluster.signals[victim].rows
    is_running = cluster.activity.cluster_pods[overlaps.workload] > 0
    replicas = np.bincount(panel.window[rows], minlength=panel.n_windows)
    rows_while_running = is_running @ replicas
    reached = overlaps.windows.copy()
    # Workloads on one schedule have the same remote slowdown, and may reach all replicas only together.
    for slowdown in np.unique(remote_slowdown[remote_slowdown > 0]):
        on_schedule = remote_slowdown == slowdown
        position, other = cluster.activity.find_co_located(rows)
        is_reached = np.isin(panel.workload[other], overlaps.workload[on_schedule])
        reached[on_schedule] = len(np.unique(position[is_reached]))
    return np.asarray(reached >= 0.9 * rows_while_running)


def _measure_work(cluster: ClusterFit, code: int) -> float:
    """Return the fitted requests or, without any, the fitted windows."""
    if signal := cluster.signals.get(code):
        return float(cluster.panel.requests[signal.rows].sum())
    if fit := cluster.wait_fits.get(code):
        return float(cluster.panel.presence[fit.rows].sum())
    return 0.0


def _assess(cluster: ClusterFit, code: int) -> tuple[str, str]:
    """Return a workload's best signal, and the key of `WINDOW_EXPLANATIONS` if it was not assessed."""
    panel = cluster.panel
    if code in cluster.signals:
        return Signal.LATENCY.value, _check_neighbours(cluster.overlaps[code])
    if code in cluster.wait_fits:
        return Signal.CPU_PRESSURE.value, _check_neighbours(cluster.wait_fits[code].overlaps)
    if panel.total_requests[code]:
        return Signal.LATENCY.value, "too_little_history"
    if read_pressure(panel, code):
        return Signal.CPU_PRESSURE.value, "too_little_history"
    if np.isfinite(panel.pressure[panel.rows_of(code)]).any():
        return "", "too_little_usage"
    return "", "no_latency_signal"


def _check_neighbours(overlaps: Overlaps) -> str:
    return "" if len(overlaps.workload) else "no_neighbours"


def _measure_losses(cluster: ClusterFit, code: int) -> dict[str, float]:
    """Return one workload's `LOSSES`."""
    panel = cluster.panel
    rows = panel.rows_of(code)
    losses = dict.fromkeys(LOSSES, 0.0)
    lost_on_slow_nodes = -np.expm1(-panel.look_up(cluster.slow_nodes, rows))
    losses["latency_unexplained_s"] = float(panel.latency_sum[rows] @ lost_on_slow_nodes)
    if load := cluster.load_fits.get(code):
        losses["latency_pods_s"] = load.lost_share.sum() * panel.total_latency[code]
    if waiting := cluster.wait_fits.get(code):
        losses |= {f"wait_{part}_s": seconds for part, seconds in waiting.totals_s.items()}
    return losses


def _describe_workload(cluster: ClusterFit, code: int) -> dict[str, Any]:
    """Return one row of `SliceEstimates.workloads`."""
    panel = cluster.panel
    fit = cluster.fits.get(code)
    signal, reason = _assess(cluster, code)
    requests = panel.total_requests[code]
    others = fit.other_slowdowns if fit and requests else {}
    return {
        "workload": panel.workloads[code],
        "signal": signal,
        "reason": reason,
        "replicas": int(cluster.activity.replicas[code]),
        "requests": requests,
        "latency_sum_s": panel.total_latency[code],
        "work": _measure_work(cluster, code),
        "window_s": panel.window_s,
        "observed_s": panel.observed_s,
        **_measure_losses(cluster, code),
        **{column: others.get(cause, np.nan) for column, cause in _OTHER_SLOWDOWNS.items()},
    }


def _to_frame(columns: dict[str, Any]) -> pd.DataFrame:
    flat = {}
    for name, values in columns.items():
        if values.ndim == 1:
            flat[name] = values
        else:
            for index, resource in enumerate(RESOURCES):
                flat[f"{name}_{resource}"] = values[:, index]
    return pd.DataFrame(flat)


class _Groups:
    """Sums and averages the rows that have the same `number`."""

    def __init__(self, number: Ints) -> None:
        self.number = number
        rows = np.arange(len(number))
        self._summing = sparse.csr_array((np.ones(len(rows)), (number, rows)))

    def sum(self, values: Floats) -> Floats:
        return np.asarray(self._summing @ values)

    def average(self, values: Floats, weight: Floats) -> Floats:
        return _divide(self.sum(weight * values), self.sum(weight))


def _divide(numerator: Floats, denominator: Floats) -> Floats:
    """Divide so that 0 / 0 is 0."""
    return numerator / np.maximum(denominator, 1e-300)


def pool_evidence(rows: pd.DataFrame) -> pd.DataFrame:
    """Pool the rows of several evidence tables into one row for each `KEY`, in sorted order.

    Estimates are weighted by their information. The errors that every slice repeats do not average out.
    """
    pairs = rows.groupby(KEY)
    groups = _Groups(np.asarray(pairs.ngroup(), np.int64))

    # A slowdown refers to the busy usage in its own slice, so it is converted to that of the informative slices.
    usage = read_resources(rows, "usage")
    usable = read_resources(rows, "usable")
    level = np.nan_to_num(usage, nan=1.0) ** CURVATURE * usable
    information = sum(read_resources(rows, f"{name}_information") for name in COMPARISONS)
    weight = information * level**2
    reference = groups.average(level, weight)
    scale = _divide(level, reference[groups.number])
    activity = np.where(usable.any(axis=1), scale.max(axis=1), 1.0)
    n_measurements = groups.sum(usable * np.isfinite(usage))
    is_measured = n_measurements.any(axis=1, keepdims=True)
    varies_while_busy = read_resources(rows, "varies") * (scale > _IDLE)

    pooled: dict[str, Any] = {}
    pooled["usable"] = groups.sum(usable) > 0
    pooled["varies"] = groups.sum(varies_while_busy) > 0
    pooled["usage"] = np.where(is_measured, reference ** (1 / CURVATURE), np.nan)
    pooled["exposed_s"] = groups.sum(read_resources(rows, "exposed_s") * scale)
    pooled["effective_overlaps"] = groups.sum(rows["effective_overlaps"].to_numpy() * activity)
    pooled["affected_work"] = groups.sum(rows["affected_work"].to_numpy() * (activity > _IDLE))
    # Slices that an earlier version stored lack the baseline.
    averaged = rows.reindex(columns=["burst_windows", "baseline_latency_s"]).fillna(0.0)
    slice_weight = weight.max(axis=1) + 1e-12
    for name in averaged.columns:
        values = averaged[name].to_numpy()
        pooled[name] = groups.average(values, slice_weight * (values > 0))
    pooled |= _pool_load(rows, groups, activity)
    for name in COMPARISONS:
        pooled |= _pool_comparison(rows, name, groups, scale)

    totals = pairs[["activations", "shared_minutes"]].sum()
    totals["is_used"] = pairs["is_used"].any()
    totals["is_everywhere"] = pairs["is_everywhere"].all()
    totals["has_contrast"] = pairs["has_contrast"].any()
    totals["last_met"] = pairs["last_met"].max()
    # An effect from other nodes counts if it is clear in a third of the slices.
    totals["remote_slowdown"] = pairs["remote_slowdown"].quantile(2 / 3, interpolation="higher")
    return totals.reset_index().join(_to_frame(pooled))


def _pool_load(rows: pd.DataFrame, groups: _Groups, activity: Floats) -> dict[str, Floats]:
    """Average the estimates of the slices that have a load curve by their exposure, and add up the lost time."""
    values = rows.reindex(columns=["load_slowdown", "load_error", "lost_s"]).fillna(0.0)
    slowdown, error, lost_s = values.to_numpy(np.float64).T
    overlaps = rows["effective_overlaps"].to_numpy() * (error > 0)
    exposure = groups.sum(overlaps * activity)
    variance = groups.sum((overlaps * error) ** 2)
    return {
        "load_slowdown": _divide(groups.sum(overlaps * slowdown), exposure),
        "load_error": _divide(np.sqrt(variance), exposure),
        "lost_s": groups.sum(lost_s),
    }


def _pool_comparison(rows: pd.DataFrame, name: str, groups: _Groups, scale: Floats) -> dict[str, Floats]:
    """Pool one of `COMPARISONS`. `scale` is the busy activity in each slice relative to the pooled one."""
    information = read_resources(rows, f"{name}_information") * scale**2
    shift = read_resources(rows, f"{name}_shift") * scale
    repeated = read_resources(rows, f"{name}_repeated")
    blocks = rows[f"{name}_blocks"].to_numpy(np.float64)

    # An effect that recurs in several slices is less likely to be a coincidence than each slice assumed.
    per_slice = information.max(axis=1)
    per_block = per_slice / np.maximum(blocks, 1e-3)
    all_blocks = _divide(groups.sum(per_slice), groups.average(per_block, per_slice))
    relief = penalize_coincidence(all_blocks)[groups.number] / penalize_coincidence(blocks)

    # In the sum of the shifts, independent errors add their variances, and repeated ones their standard deviations.
    independent_variance = groups.sum(information * (1 - repeated) * relief[:, None])
    repeated_sd = groups.sum(np.sqrt(information * repeated))
    total = np.maximum(groups.sum(information), 1e-300)
    retained = _divide(total, independent_variance + repeated_sd**2)
    return {
        f"{name}_information": total * retained,
        f"{name}_shift": groups.sum(shift) * retained,
        f"{name}_blocks": all_blocks,
    }


def pool_workloads(slices: Sequence[SliceEstimates]) -> pd.DataFrame:
    """Return the totals of each workload by name, over the slices in which it has its best signal."""
    rows = pd.concat([part.workloads for part in slices], ignore_index=True)
    signal_rank = rows["signal"].map({Signal.LATENCY: 2, Signal.CPU_PRESSURE: 1, "": 0})
    assessment_rank = rows["reason"].map({"": 2, "no_neighbours": 1}).fillna(0)
    preference = 3 * assessment_rank + signal_rank
    is_best = preference == preference.groupby(rows["workload"]).transform("max")
    best = rows[is_best].groupby("workload")
    latest = best[["signal", "reason", "replicas"]].last()
    largest = best[["window_s", *_OTHER_SLOWDOWNS]].max()
    work = best[["work"]].sum()
    traffic = rows.groupby("workload")[["requests", "latency_sum_s"]].sum()
    losses = rows.reindex(columns=LOSSES).groupby(rows["workload"]).sum()
    return latest.join([largest, work, traffic, losses])


def measure_observed_s(slices: Sequence[SliceEstimates]) -> Floats:
    """Return the time for which each slice has data."""
    return np.array([part.workloads["observed_s"].max() for part in slices])


def pool_node_causes(slices: Sequence[SliceEstimates]) -> pa.Table:
    """Merge the rows of `NODE_CAUSES` that have the same cause and node and, for replicas, the same victim."""
    observed_s = measure_observed_s(slices)
    parts = []
    for part, share in zip(slices, observed_s / observed_s.sum(), strict=True):
        if len(part.node_causes):
            cost = part.node_causes["latency_cost_s_per_day"] * share
            parts.append(part.node_causes.assign(cost=cost))
    if not parts:
        return NODE_CAUSES.empty_table()
    rows = pd.concat(parts, ignore_index=True)
    rows["undisturbed"] = rows["cost"] / rows["slowdown"]
    is_replica = rows["cause"] == Cause.SLOW_REPLICA
    rows["replica"] = rows["victims"].str[0].where(is_replica, "")
    groups = rows.groupby(["cause", "node", "replica"], sort=False)
    causes = groups.agg(
        victims=("victims", _join_names),
        periods=("periods", _join_periods),
        detail=("detail", "last"),
        latency_cost_s_per_day=("cost", "sum"),
        undisturbed=("undisturbed", "sum"),
    )
    causes["slowdown"] = causes["latency_cost_s_per_day"] / causes["undisturbed"]
    return from_frame(causes.reset_index(), NODE_CAUSES)


def _join_names(slices: Iterable[Sequence[str]]) -> list[str]:
    return sorted(set(chain.from_iterable(slices)))


def _join_periods(slices: Iterable[Sequence[Sequence[float]]]) -> list[list[float]]:
    """Join the periods, in time order, that only the end of a slice separates."""
    joined: list[list[float]] = []
    for start, end in chain.from_iterable(slices):
        if joined and start <= joined[-1][1]:
            joined[-1][1] = end
        else:
            joined.append([start, end])
    return joined
