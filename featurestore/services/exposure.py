"""Measure how active each workload was on each node, and in the whole cluster."""

from dataclasses import dataclass

import numpy as np
import pandas as pd
from scipy import optimize, sparse

from featurestore.array_types import Floats, Ints, Mask, Singles
from featurestore.services.panel import Panel
from featurestore.services.types import CURVATURE, RESOURCES

#: Activity is capped at this multiple of the busy usage, so that a few windows cannot decide a fit.
_MAX_ACTIVITY = 4.0
#: Usage above this multiple is a measurement error, such as a counter reset, if it occurs at most this often.
_SPIKE_ACTIVITY, _MAX_FAULTY_WINDOWS = 10.0, 4
#: The correction of inflated CPU usage is phased in between these correlations. It needs this many rows.
_INFLATION_CORRELATIONS, _MIN_INFLATION_ROWS = (0.2, 0.4), 10
#: The correlation is that of the changes over this time, which excludes daily cycles and sampling errors.
_INFLATION_LAG_S = 120.0
#: A slow node changes the CPU time per request by at most this factor. Larger changes are real work.
_MAX_INFLATION = 1.6
#: A node's log CPU time per request counts as raised from this value, and from this many standard deviations.
_MIN_NODE_INFLATION, _MIN_NODE_INFLATION_Z = 0.08, 3.0
#: A workload's CPU usage follows that inflation with an exponent near 1: its standard deviation, and its maximum.
_ELASTICITY_SD, _MAX_ELASTICITY = 0.3, 1.3


@dataclass(frozen=True, slots=True)
class NodeExposure:
    """The other pods on the node in each of a victim's n rows. N is the number of workloads among them.

    Attributes:
        workload: Workload codes, ascending, shape (N,).
        pods: Number of their pods, shape (n, N).
        activity: Their summed activity for each stored entry of `pods`, shape (n_entries, 3).
    """

    workload: Ints
    pods: sparse.csc_array
    activity: Singles

    def to_dense(self, neighbours: Ints) -> Singles:
        """Return the activity of the workloads at A positions in `workload`, shape (n, A, 3)."""
        dense = np.zeros((self.pods.shape[0], len(neighbours), len(RESOURCES)), np.float32)
        for column, neighbour in enumerate(neighbours):
            entries = slice(*self.pods.indptr[neighbour : neighbour + 2])
            dense[self.pods.indices[entries], column] = self.activity[entries]
        return dense


class Activity:
    """Each pod's usage as a multiple of its workload's busy usage, indexed by node and window.

    Resources that a workload hardly uses have no activity. If its usage was never measured, its presence counts as
    CPU activity.

    Attributes:
        is_used: Whether each workload has activity for each resource, shape (W, 3).
        per_row: Activity of each panel row, shape (n_rows, 3).
        cpu_cores: Its CPU usage during the whole window, as it would be on a healthy node, shape (n_rows,).
        cluster_activity: Each workload's activity on all nodes, averaged over its resources, shape (W, n_windows).
        cluster_pods: Its number of pods, shape (W, n_windows).
        replicas: Its median number of pods while it has any, shape (W,).
    """

    def __init__(self, panel: Panel) -> None:
        self._panel = panel
        n_workloads = len(panel.workloads)
        self.is_used: Mask = panel.busy_usage > 0
        self.is_used[:, 0] |= np.isnan(panel.busy_usage).all(axis=1)
        self.per_row: Singles = np.zeros(panel.usage.shape, np.float32)
        self.cluster_activity: Singles = np.zeros((n_workloads, panel.n_windows), np.float32)
        self.cluster_pods: Singles = np.zeros_like(self.cluster_activity)
        self.replicas: Floats = np.zeros(n_workloads)
        cpu_inflation = _estimate_cpu_inflation(panel)
        self.cpu_cores: Singles = np.nan_to_num(panel.usage[:, 0]) * panel.presence / cpu_inflation
        for workload in range(n_workloads):
            if len(rows := panel.rows_of(workload)):
                self._add_workload(workload, rows, cpu_inflation[rows])
        cells = panel.cells()
        self._rows_by_cell = sparse.csr_array((np.ones(len(cells), bool), (cells, np.arange(len(cells)))))

    def _add_workload(self, workload: int, rows: Ints, cpu_inflation: Singles) -> None:
        panel = self._panel
        used = np.flatnonzero(self.is_used[workload])
        presence = panel.presence[rows]
        window = panel.window[rows]
        usage = panel.usage[rows]
        usage[:, 0] /= cpu_inflation
        for resource in used:
            activity = usage[:, resource] / panel.busy_usage[workload, resource]
            if np.sum(is_spike := activity > _SPIKE_ACTIVITY) <= _MAX_FAULTY_WINDOWS:
                activity[is_spike] = np.nan
            activity = _fill_missing(np.minimum(activity, _MAX_ACTIVITY))
            self.per_row[rows, resource] = activity**CURVATURE * presence
        mean_activity = self.per_row[rows].sum(axis=1) / max(len(used), 1)
        self.cluster_activity[workload] = np.bincount(window, mean_activity, panel.n_windows)
        self.cluster_pods[workload] = pods = np.bincount(window, presence, panel.n_windows)
        self.replicas[workload] = max(np.rint(np.median(pods[pods > 0])), 1)

    def find_co_located(self, rows: Ints) -> tuple[Ints, Ints]:
        """Return each position in `rows` paired with each other panel row on the same node in the same window."""
        nearby = self._rows_by_cell[self._panel.cells(rows)]
        position = np.arange(len(rows)).repeat(np.diff(nearby.indptr))
        other = nearby.indices.astype(np.int64)
        is_other = other != rows[position]
        return position[is_other], other[is_other]

    def measure_exposure(self, rows: Ints) -> NodeExposure:
        """Sum the pods and the activity of each workload next to some panel rows."""
        position, other = self.find_co_located(rows)
        # NumPy sorts small integers in linear time.
        codes = self._panel.workload[other].astype(np.min_scalar_type(len(self._panel.workloads)))
        order = np.argsort(codes, kind="stable")
        position = position[order]
        workload = codes[order].astype(np.int64)
        is_new_workload = np.diff(workload, prepend=-1) != 0
        first = np.flatnonzero(is_new_workload | (np.diff(position, prepend=-1) != 0))
        summing = sparse.csr_array(
            (np.ones(len(other), np.float32), other[order], np.append(first, len(other))),
            (len(first), len(self.per_row)),
        )
        starts = np.append(np.flatnonzero(is_new_workload[first]), len(first))
        pods = sparse.csc_array(
            (summing @ self._panel.presence, position[first], starts), (len(rows), len(starts) - 1)
        )
        return NodeExposure(workload[is_new_workload], pods, summing @ self.per_row)


def _fill_missing(activity: Floats) -> Floats:
    """Interpolate single missing values, and replace longer stretches by the mean, or by 1 if nothing is known."""
    activity = np.where(np.isnan(activity), (np.roll(activity, 1) + np.roll(activity, -1)) / 2, activity)
    is_missing = np.isnan(activity)
    return np.where(is_missing, 1.0 if is_missing.all() else activity[~is_missing].mean(), activity)


def _estimate_cpu_inflation(panel: Panel) -> Singles:
    """Return, for each row, the factor by which CPU usage is raised because the node is slow.

    On a slow node, every pod needs more CPU time for the same work. Its usage then rises whenever its neighbours are
    slow, and it would be blamed for that. Only services show their work, so all pods are corrected by the median
    service on their node. A service's own, smaller changes are corrected too if they follow those of the others.
    """
    excess = np.full(len(panel.pod), np.nan, np.float32)
    rows_by_workload = [panel.rows_of(workload) for workload in range(len(panel.workloads))]
    for rows in rows_by_workload:
        excess[rows] = _measure_excess_cpu(panel, rows)
    cells = panel.cells()
    on_node = pd.Series(excess).groupby(cells).transform("median")
    threshold = max(_MIN_NODE_INFLATION, _MIN_NODE_INFLATION_Z * 1.4826 * np.nan_to_num(on_node.abs().median()))
    node_inflation = np.where(on_node > threshold, on_node, 0.0)

    own = np.nan_to_num(excess).clip(-np.log(_MAX_INFLATION), np.log(_MAX_INFLATION))
    lag = int(np.ceil(_INFLATION_LAG_S / panel.window_s))
    changes = (own - np.roll(own, lag)) * (panel.pod == np.roll(panel.pod, lag))
    node_changes = np.bincount(cells, changes)
    for rows in rows_by_workload:
        cell = np.unique(cells[rows], return_inverse=True)[1]
        others = node_changes[cells[rows]] - np.bincount(cell, changes[rows])[cell]
        correlation = (
            changes[rows] @ others / max(float(np.linalg.norm(changes[rows]) * np.linalg.norm(others)), 1e-6)
        )
        own[rows] *= np.interp(correlation, _INFLATION_CORRELATIONS, (0.0, 1.0))
        if (is_inflated := node_inflation[rows] > 0).any():
            shared = _estimate_elasticity(panel, rows, node_inflation[rows]) * node_inflation[rows]
            own[rows] = np.where(is_inflated, np.maximum(own[rows], shared), own[rows])
    return np.asarray(np.exp(own), np.float32)


def _estimate_elasticity(panel: Panel, rows: Ints, node_inflation: Floats) -> float:
    """Regress one workload's log CPU usage on the log inflation of its nodes, within pods and with a prior."""
    values = pd.DataFrame({"x": node_inflation, "y": np.log(panel.usage[rows, 0] + 1e-3)})
    x, y = np.nan_to_num(values - values.groupby(panel.pod[rows]).transform("mean")).T
    prior_weight = 10 * y.var() / _ELASTICITY_SD**2 + 1e-9  # About ten consecutive errors are alike.
    return float(np.clip((x @ y + prior_weight) / (x @ x + prior_weight), 0, _MAX_ELASTICITY))


def _measure_excess_cpu(panel: Panel, rows: Ints) -> Floats:
    """Return the log of one workload's CPU usage relative to what its requests and I/O explain, or NaN."""
    usage = np.nan_to_num(panel.usage[rows].astype(np.float64))
    excess = np.full(len(rows), np.nan)
    is_known = (panel.request_rate[rows] > 0) & (usage[:, 0] > 0)
    if is_known.sum() >= _MIN_INFLATION_ROWS:
        cpu = usage[is_known, 0]
        work = np.column_stack([np.ones(len(rows)), panel.request_rate[rows], usage[:, 1:]])[is_known]
        work /= np.maximum(work.mean(axis=0), 1e-12)
        expected = work @ optimize.nnls(work, cpu)[0]
        ratio = cpu / np.maximum(expected, 1e-9)
        excess[is_known] = np.log(ratio / np.median(ratio))
    return excess
