"""Measure how active each workload was on each node, and in the whole cluster."""

from dataclasses import dataclass

import numpy as np
import pandas as pd
from scipy import sparse

from featurestore.array_types import Floats, Ints, Mask, Singles
from featurestore.cpu_weights import measure_priority, round_up
from interference.windows.panel.panel import Panel
from interference.windows.types import BUSY_ACTIVITY, CURVATURE, MAX_ACTIVITY, RESOURCES

#: Usage above this multiple may be a measurement error, such as a counter reset.
_SPIKE_ACTIVITY = 10.0
#: It is real if it occurs in more windows than this.
_MAX_FAULTY_WINDOWS = 4


@dataclass(frozen=True, slots=True)
class NodeExposure:
    """The other pods on the node in each of a victim's n rows. N is the number of workloads among them.

    Attributes:
        workload: Workload codes, ascending, shape (N,).
        pods: Number of their pods, shape (n, N).
        activity: Their summed activity for each stored entry of `pods`, shape (n_entries, 3).
        members: The panel rows that make up each entry, shape (n_entries, n_rows).
    """

    workload: Ints
    pods: sparse.csc_array
    activity: Singles
    members: sparse.csr_array

    def sum_pods(self, values: Singles) -> sparse.csc_array:
        """Sum a value of the panel rows over each workload's pods, shape (n, N)."""
        return sparse.csc_array((self.members @ values, self.pods.indices, self.pods.indptr), self.pods.shape)

    def sum_resources(self) -> sparse.csc_array:
        """Sum each workload's activity over the resources, shape (n, N)."""
        total = self.activity @ np.ones(len(RESOURCES), np.float32)
        return sparse.csc_array((total, self.pods.indices, self.pods.indptr), self.pods.shape)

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
        usage: Its measured usage during the whole window, without gaps and spikes, shape (n_rows, 3).
        node_cores: That CPU usage of all pods on each node, shape (n_nodes, n_windows).
        healthy_node_cores: The same sum of `cpu_cores`.
        capacity: The cores of each node or, if unknown, the highest usage of any node of its type, shape (n_nodes,).
        cluster_activity: Each workload's activity on all nodes, averaged over its resources, shape (W, n_windows).
        cluster_pods: Its number of pods, shape (W, n_windows).
        replicas: Its median number of pods while it has any, shape (W,).
    """

    def __init__(self, panel: Panel, cpu_inflation: Singles) -> None:
        """Index a panel, given the result of `cpu_inflation.estimate_cpu_inflation`."""
        self._panel = panel
        n_workloads = len(panel.workloads)
        self.is_used: Mask = panel.busy_usage > 0
        self.is_used[:, 0] |= np.isnan(panel.busy_usage).all(axis=1)
        self.per_row: Singles = np.zeros(panel.usage.shape, np.float32)
        self.cluster_activity: Singles = np.zeros((n_workloads, panel.n_windows), np.float32)
        self.cluster_pods: Singles = np.zeros_like(self.cluster_activity)
        self.replicas: Floats = np.zeros(n_workloads)
        self.cpu_cores: Singles = np.nan_to_num(panel.usage[:, 0]) * panel.presence / cpu_inflation
        self.usage: Singles = np.asfortranarray(np.nan_to_num(panel.usage) * panel.presence[:, None])
        cpu_inflation = _remove_usual_inflation(panel, cpu_inflation)
        for workload in range(n_workloads):
            if len(rows := panel.rows_of(workload)):
                self._add_workload(workload, rows, cpu_inflation[rows])
        cells = panel.cells()
        node_cores = np.bincount(cells, self.usage[:, 0], len(panel.nodes) * panel.n_windows)
        self.node_cores: Floats = node_cores.reshape(-1, panel.n_windows).astype(np.float64)
        healthy = np.bincount(cells, self.cpu_cores, len(node_cores))
        self.healthy_node_cores: Floats = healthy.reshape(-1, panel.n_windows).astype(np.float64)
        node_peak = pd.Series(self.node_cores.max(axis=1))
        type_peak = node_peak.groupby(panel.node_classes[0]).transform("max")
        self.capacity: Floats = np.where(panel.node_cores > 0, panel.node_cores, type_peak + 1e-9)
        all_rows = np.arange(len(cells))
        self._rows_by_cell = sparse.csr_array((np.ones_like(cells, bool), (cells, all_rows)))

    def _add_workload(self, workload: int, rows: Ints, cpu_inflation: Singles) -> None:
        panel = self._panel
        used = np.flatnonzero(self.is_used[workload])
        presence = panel.presence[rows]
        window = panel.window[rows]
        usage = panel.usage[rows]
        usage[:, 0] /= cpu_inflation
        for resource in used:
            activity = usage[:, resource] / panel.busy_usage[workload, resource]
            activity[usage[:, resource] == 0] = 0.0  # The busy usage may be unknown.
            is_spike = activity > _SPIKE_ACTIVITY
            if is_spike.sum() <= _MAX_FAULTY_WINDOWS:
                activity[is_spike] = np.nan
            activity = _fill_missing(np.minimum(activity, MAX_ACTIVITY))
            self.per_row[rows, resource] = activity**CURVATURE * presence
            self.usage[rows, resource] = activity * presence * np.nan_to_num(panel.busy_usage[workload, resource])
        if self.is_used[workload, 0]:
            self.usage[rows, 0] *= cpu_inflation
        mean_activity = self.per_row[rows].sum(axis=1) / max(len(used), 1)
        self.cluster_activity[workload] = np.bincount(window, mean_activity, panel.n_windows)
        pods = np.bincount(window, presence, panel.n_windows)
        self.cluster_pods[workload] = pods
        usual_pods = np.median(pods[pods > 0])
        self.replicas[workload] = max(np.rint(usual_pods), 1)

    def find_co_located(self, rows: Ints) -> tuple[Ints, Ints]:
        """Return each position in `rows` paired with each other panel row on the same node in the same window."""
        nearby = self._rows_by_cell[self._panel.cells(rows)]
        position = np.arange(len(rows)).repeat(np.diff(nearby.indptr))
        other = nearby.indices.astype(np.int64)
        is_other = other != rows[position]
        return position[is_other], other[is_other]

    def measure_priority(self, nearby: NodeExposure, victim: int) -> Floats:
        """Average `cpu_weights.measure_priority` over each workload's pods next to a victim, shape (W,).

        Pods count by their CPU usage, because an idle replica does not compete with the victim.
        """
        panel = self._panel
        rows = nearby.members.indices
        workload = panel.workload[rows]
        weight = panel.pod_weight[rows]
        weight = np.where(np.isnan(weight), panel.cpu_weight[workload], weight)
        entry = np.arange(len(nearby.activity)).repeat(np.diff(nearby.members.indptr))
        rounded = round_up(weight)
        of_siblings = np.bincount(entry, rounded)[entry] - rounded
        # Adding up can raise a low weight to that of the victim, but not above it.
        joint_weight = np.minimum(weight + of_siblings, panel.cpu_weight[victim])
        may_be_guaranteed = (panel.pod_request[rows] >= panel.pod_limit[rows]) | panel.may_be_guaranteed[victim]
        priority = measure_priority(np.fmax(weight, joint_weight), panel.cpu_weight[victim], may_be_guaranteed)
        cores = self.usage[rows, 0] + 1e-9
        total_cores = np.bincount(workload, cores, len(panel.workloads))
        return np.asarray(np.bincount(workload, cores * priority, len(panel.workloads)) / (total_cores + 1e-30))

    def measure_exposure(self, rows: Ints) -> NodeExposure:
        """Sum the pods and the activity of each workload next to some panel rows."""
        position, other = self.find_co_located(rows)
        # NumPy sorts small integers in linear time.
        smallest_type = np.min_scalar_type(len(self._panel.workloads))
        codes = self._panel.workload[other].astype(smallest_type)
        order = np.argsort(codes, kind="stable")
        position = position[order]
        workload = codes[order].astype(np.int64)
        is_new_workload = np.diff(workload, prepend=-1) != 0
        workloads = workload[is_new_workload]

        # The pods of one workload next to one row are summed to one entry.
        is_new_row = np.diff(position, prepend=-1) != 0
        first = np.flatnonzero(is_new_workload | is_new_row)
        n_entries = len(first)
        entry_starts = np.append(first, len(other))
        ones = np.ones(len(other), np.float32)
        summing = sparse.csr_array((ones, other[order], entry_starts), (n_entries, len(self.per_row)))
        workload_starts = np.append(np.flatnonzero(is_new_workload[first]), n_entries)
        presence = summing @ self._panel.presence
        pods = sparse.csc_array((presence, position[first], workload_starts), (len(rows), len(workloads)))
        return NodeExposure(workloads, pods, summing @ self.per_row, summing)


def _remove_usual_inflation(panel: Panel, cpu_inflation: Singles) -> Singles:
    """The busy usage includes the inflation that a pod itself causes, so only the deviations from that count."""
    is_busy = panel.usage[:, 0] >= BUSY_ACTIVITY * panel.busy_usage[panel.workload, 0]
    usual = pd.Series(cpu_inflation).where(is_busy).groupby(panel.pod).transform("median")
    return np.asarray(cpu_inflation / usual.fillna(1.0), np.float32)


def _fill_missing(activity: Floats) -> Floats:
    """Interpolate single missing values, and replace longer stretches by the mean, or by 1 if nothing is known."""
    previous = np.roll(activity, 1)
    following = np.roll(activity, -1)
    activity = np.where(np.isnan(activity), (previous + following) / 2, activity)
    is_missing = np.isnan(activity)
    if is_missing.all():
        return np.ones_like(activity)
    return np.where(is_missing, activity[~is_missing].mean(), activity)
