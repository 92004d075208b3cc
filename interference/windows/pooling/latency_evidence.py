"""The evidence table on latency and slow requests, and its pooling.

A value per resource takes three columns, such as ``usage_cpu``, which `read_resources` reads. Each of `COMPARISONS`
has the fields of `MarginalLikelihoods`, such as ``changes_shift_cpu``. The columns ``load_*`` hold the `LoadFit`.
"""

from dataclasses import fields
from typing import Any

import numpy as np
import pandas as pd

from featurestore.array_types import Floats, Mask
from featurestore.records.verdicts import THRESHOLDS, Signal
from interference.windows.cluster_fit import ClusterFit
from interference.windows.least_squares import divide
from interference.windows.pooling.evidence import (
    IDLE_SCALE,
    KEY,
    NormalEvidence,
    PairGroups,
    describe_overlaps,
    fill_unfitted,
    join_columns,
    pool_estimates,
    pool_overlaps,
    show_harm,
    weigh_by_exposure,
)
from interference.windows.types import CURVATURE, RESOURCES, MarginalLikelihoods, WindowFit

#: The fields of `WindowFit` that hold evidence.
COMPARISONS = ("changes", "levels", "pods")


def read_resources(evidence: pd.DataFrame, name: str) -> Floats:
    """Return the three columns of one value, shape (n, 3)."""
    return np.column_stack([evidence[f"{name}_{resource}"].to_numpy(np.float64) for resource in RESOURCES])


def read_comparison(evidence: pd.DataFrame, name: str) -> NormalEvidence:
    """Return the estimates of one of `COMPARISONS`."""
    return NormalEvidence(read_resources(evidence, f"{name}_information"), read_resources(evidence, f"{name}_shift"))


def describe_latency(cluster: ClusterFit) -> pd.DataFrame:
    """Return the evidence table of one slice."""
    parts = [_describe_fit(cluster, fit, Signal.LATENCY) for fit in cluster.fits.values()]
    parts += [_describe_fit(cluster, fit, Signal.SLOW_REQUESTS) for fit in cluster.tail_fits.values()]
    return _to_frame(join_columns(parts))


def _describe_fit(cluster: ClusterFit, fit: WindowFit, signal: Signal) -> dict[str, Any]:
    """Return the columns of the evidence table for each workload that shared a node with one victim."""
    panel = cluster.panel
    overlaps = cluster.overlaps[fit.victim]
    rows = cluster.signals[fit.victim].rows
    neighbours = overlaps.workload

    # In the second fit, other services explain away the part of an effect that reaches all nodes.
    remote_slowdowns = cluster.first_fits[fit.victim].remote_slowdowns
    remote = np.array([remote_slowdowns.get(code, 0.0) for code in neighbours.tolist()])
    columns = describe_overlaps(cluster, fit.victim, overlaps, signal)
    columns["is_everywhere"] = _reaches_all_replicas(cluster, fit.victim, remote)
    columns["remote_slowdown"] = remote
    columns["has_contrast"] = overlaps.has_contrast
    columns |= dict.fromkeys(("load_slowdown", "load_error"), np.zeros(len(neighbours)))
    columns |= dict.fromkeys(("load_is_heavy", "load_is_untested"), np.zeros(len(neighbours), bool))
    if load := cluster.load_fits.get(fit.victim):
        columns["load_slowdown"] = load.slowdown
        columns["load_error"] = load.error
        columns["load_is_heavy"] = load.is_heavy & load.has_settings & (fit.victim in cluster.load_victims)
        columns["load_is_untested"] = load.is_heavy & ~(load.has_settings & cluster.is_load_tested)

    # The fit may have used only some of the victim's rows, but the exposure refers to all.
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
    return columns | fill_unfitted(fitted, fit.neighbours.workload, neighbours)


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


def _to_frame(columns: dict[str, Any]) -> pd.DataFrame:
    flat = {}
    for name, values in columns.items():
        if values.ndim == 1:
            flat[name] = values
        else:
            for index, resource in enumerate(RESOURCES):
                flat[f"{name}_{resource}"] = values[:, index]
    return pd.DataFrame(flat)


def pool_latency(rows: pd.DataFrame) -> pd.DataFrame:
    """Pool the rows of several slices into one row for each `KEY`, in sorted order."""
    groups = PairGroups(rows)
    # level = usage ** CURVATURE, and scale = level / (its mean over the informative slices)
    usage = read_resources(rows, "usage")
    usable = read_resources(rows, "usable")
    level = np.nan_to_num(usage, nan=1.0) ** CURVATURE * usable
    information = sum(read_comparison(rows, name).information for name in COMPARISONS)
    weight = information * level**2
    reference = groups.average(level, weight)
    scale = divide(level, reference[groups.number])
    activity = np.where(usable.any(axis=1), scale.max(axis=1), 1.0)
    n_measurements = groups.sum(usable * np.isfinite(usage))
    is_measured = n_measurements.any(axis=1, keepdims=True)
    varies_while_busy = read_resources(rows, "varies") * (scale > IDLE_SCALE)
    slice_weight = weight.max(axis=1) + 1e-12
    baseline_s = rows["baseline_latency_s"].to_numpy()

    pooled: dict[str, Any] = {}
    pooled["usable"] = groups.sum(usable) > 0
    pooled["varies"] = groups.sum(varies_while_busy) > 0
    pooled["usage"] = np.where(is_measured, reference ** (1 / CURVATURE), np.nan)
    pooled["baseline_latency_s"] = groups.average(baseline_s, slice_weight * (baseline_s > 0))
    pooled |= _pool_load(rows, groups, activity)
    exposure = read_resources(rows, "exposed_s") * scale
    min_size = THRESHOLDS.excluded_slowdown
    for name in COMPARISONS:
        # The levels only give the size of what the changes show.
        is_harmful = show_harm(read_comparison(rows, "changes" if name == "levels" else name), min_size)
        estimates = read_comparison(rows, name).rescale(scale)
        factor = weigh_by_exposure(groups, estimates, exposure, is_harmful, min_size)
        repeated = read_resources(rows, f"{name}_repeated")
        result = pool_estimates(groups, estimates, factor, repeated, rows[f"{name}_blocks"].to_numpy(np.float64))
        pooled[f"{name}_information"] = result.information
        pooled[f"{name}_shift"] = result.shift

    pairs = rows.groupby(KEY)
    totals = pool_overlaps(rows, groups, activity, slice_weight)
    totals["is_everywhere"] = pairs["is_everywhere"].all()
    totals["has_contrast"] = pairs["has_contrast"].any()
    # An effect from other nodes counts if it is clear in a third of the slices.
    totals["remote_slowdown"] = pairs["remote_slowdown"].quantile(2 / 3, interpolation="higher")
    return totals.reset_index().join(_to_frame(pooled))


def _pool_load(rows: pd.DataFrame, groups: PairGroups, activity: Floats) -> dict[str, Floats | Mask]:
    """Average the estimates of the load curves by their exposure.

    Calm slices have no curve. Their pairwise estimate stands in, up to the average of the curves. If most of a
    pair's harm is in slices in which it is heavy, only those count, so that calm days do not undo its finding.
    """
    slowdown, error, exposed_s = rows[["load_slowdown", "load_error", "exposed_s_cpu"]].to_numpy(np.float64).T
    has_curve = error > 0
    weight = exposed_s + 1e-9
    harm = weight * np.maximum(slowdown, 0.0)
    is_heavy = rows["load_is_heavy"].eq(True).to_numpy()
    is_mainly_heavy = groups.average(is_heavy, harm) > 0.5
    weight = weight * (is_heavy | ~is_mainly_heavy[groups.number])
    curve_exposure = groups.sum(weight * activity * has_curve)
    of_curves = divide(groups.sum(weight * slowdown), curve_exposure)
    pairwise = divide(rows["levels_shift_cpu"].to_numpy(np.float64), rows["levels_information_cpu"].to_numpy() + 1e-6)
    stand_in = np.clip(pairwise, 0.0, np.maximum(of_curves[groups.number] * activity, 0.0))
    total = groups.sum(weight * np.where(has_curve, slowdown, stand_in))
    return {
        "load_is_heavy": is_mainly_heavy,
        "load_is_untested": groups.average(rows["load_is_untested"].eq(True).to_numpy(), harm) > 0.5,
        "load_slowdown": divide(total, groups.sum(weight * activity)),
        "load_error": divide(np.sqrt(groups.sum((weight * error) ** 2)), curve_exposure),
    }
