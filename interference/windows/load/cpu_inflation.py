"""Estimate by how much a slow node raises the CPU usage of its pods.

On a slow node, every pod needs more CPU time for the same work. Its usage then rises whenever its neighbours are
slow, and it would be blamed for that. Only services show their work, so all pods are corrected by the median service
on their node. A service's own, smaller changes are corrected too if they follow those of the others.

The scorecard's case "slow nodes" needs this correction. Without it, more harmless pods are accused.
"""

import numpy as np
import pandas as pd
import scipy

from featurestore.array_types import Floats, Ints, Singles
from interference.windows.panel.panel import Panel
from interference.windows.types import SD_PER_MAD

#: The correction of a service's own changes is phased in between these correlations with those of the others.
_CORRELATIONS = (0.2, 0.4)
#: The correlation is that of the changes over this time, which excludes daily cycles and sampling errors.
_LAG_S = 120.0
#: A service's usual CPU time per request is estimated from at least this many rows.
_MIN_ROWS = 10
#: A slow node changes the CPU time per request by at most this factor. Larger changes are real work.
_MAX_INFLATION = 1.6
#: A node's log CPU time per request counts as raised from this value.
_MIN_NODE_INFLATION = 0.08
#: It must also be this many standard deviations above the usual one.
_MIN_NODE_INFLATION_Z = 3.0
#: A workload's CPU usage follows that inflation with an exponent near 1, which has this prior standard deviation.
_ELASTICITY_SD = 0.3
#: The largest such exponent.
_MAX_ELASTICITY = 1.3


def estimate_cpu_inflation(panel: Panel) -> Singles:
    """Return, for each row, the factor by which CPU usage is raised because the node is slow."""
    excess = np.full_like(panel.presence, np.nan)
    rows_by_workload = [panel.rows_of(workload) for workload in range(len(panel.workloads))]
    for rows in rows_by_workload:
        excess[rows] = _measure_excess_cpu(panel, rows)
    cells = panel.cells()
    on_node = pd.Series(excess).groupby(cells).transform("median")
    usual_sd = SD_PER_MAD * np.nan_to_num(on_node.dropna().abs().median())
    threshold = max(_MIN_NODE_INFLATION, _MIN_NODE_INFLATION_Z * usual_sd)
    node_inflation = np.where(on_node > threshold, on_node, 0.0)

    limit = np.log(_MAX_INFLATION)
    log_inflation = np.nan_to_num(excess).clip(-limit, limit)
    lag = int(np.ceil(_LAG_S / panel.window_s))
    is_same_pod = panel.pod == np.roll(panel.pod, lag)
    changes = (log_inflation - np.roll(log_inflation, lag)) * is_same_pod
    node_changes = np.bincount(cells, changes).astype(np.float64)
    for rows in rows_by_workload:
        _, cell = np.unique(cells[rows], return_inverse=True)
        workload_changes = np.bincount(cell, changes[rows])[cell]
        other_changes = node_changes[cells[rows]] - workload_changes
        correlation = _correlate(changes[rows], other_changes)
        own = log_inflation[rows] * np.interp(correlation, _CORRELATIONS, (0.0, 1.0))
        is_inflated = node_inflation[rows] > 0
        if is_inflated.any():
            elasticity = _estimate_elasticity(panel, rows, node_inflation[rows])
            shared = elasticity * node_inflation[rows]
            own = np.where(is_inflated, np.maximum(own, shared), own)
        log_inflation[rows] = own
    return np.asarray(np.exp(log_inflation), np.float32)


def _correlate(x: Floats, y: Floats) -> float:
    lengths = float(np.linalg.norm(x) * np.linalg.norm(y))
    return float(x @ y) / max(lengths, 1e-6)


def _estimate_elasticity(panel: Panel, rows: Ints, node_inflation: Floats) -> float:
    """Regress one workload's log CPU usage on the log inflation of its nodes, within pods and with a prior."""
    log_cpu = np.log(panel.usage[rows, 0] + 1e-3)
    values = pd.DataFrame({"x": node_inflation, "y": log_cpu})
    pod_means = values.groupby(panel.pod[rows]).transform("mean")
    x, y = np.nan_to_num(values - pod_means).T
    variance = 10 * y.var()  # About ten consecutive errors are alike.
    # Usage that rises far more than a slow node can explain is the cause of the inflation, and is real.
    excess = x @ (y - 2 * _MAX_ELASTICITY * x)
    if excess > 2 * np.sqrt(variance * (x @ x)):
        return 0.0
    prior_weight = variance / _ELASTICITY_SD**2 + 1e-9
    slope = (x @ y + prior_weight) / (x @ x + prior_weight)
    return float(np.clip(slope, 0, _MAX_ELASTICITY))


def _measure_excess_cpu(panel: Panel, rows: Ints) -> Floats:
    """Return the log of one workload's CPU usage relative to what its requests and I/O explain, or NaN."""
    usage = np.nan_to_num(panel.usage[rows].astype(np.float64))
    rate = panel.request_rate[rows]
    excess = np.full(len(rows), np.nan)
    is_known = (rate > 0) & (usage[:, 0] > 0)
    if is_known.sum() < _MIN_ROWS:
        return excess
    cpu = usage[is_known, 0]
    io = usage[is_known, 1:]
    work = np.column_stack([np.ones_like(cpu), rate[is_known], io])
    work /= np.maximum(work.mean(axis=0), 1e-12)
    cpu_per_work, _ = scipy.optimize.nnls(work, cpu)
    ratio = cpu / np.maximum(work @ cpu_per_work, 1e-9)
    excess[is_known] = np.log(ratio / np.median(ratio))
    return excess
