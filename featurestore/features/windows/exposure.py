"""Measure how active each workload was on each node, and in the whole cluster."""

from dataclasses import dataclass

import numpy as np
from scipy import sparse

from featurestore.array_types import Floats, Ints, Mask, Singles
from featurestore.features.windows.panel import Panel
from featurestore.model.windows.types import RESOURCES

#: Activity is capped at this multiple of the busy usage, so that one faulty sample cannot decide a fit.
_MAX_ACTIVITY = 4.0
#: Waiting grows faster than the usage of a shared resource, so the activity is the relative usage to this power.
_CURVATURE = 1.2


@dataclass(frozen=True, slots=True)
class NodeExposure:
    """The other pods on the node in each of a victim's n rows. N is the number of workloads among them.

    Attributes:
        workload: Workload codes, ascending, shape (N,).
        pods: Number of their pods, shape (n, N).
        activity: Their summed activity, shape (n, 3 N). Column ``3 a + r`` belongs to workload a and resource r.
    """

    workload: Ints
    pods: sparse.csr_array
    activity: sparse.csr_array


class Activity:
    """Each pod's usage as a multiple of its workload's busy usage, indexed by node and window.

    Resources that a workload hardly uses have no activity. If its usage was never measured, its presence counts as
    CPU activity.

    Attributes:
        is_used: Whether each workload has activity for each resource, shape (W, 3).
        per_row: Activity of each panel row, shape (n_rows, 3).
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
        for workload in range(n_workloads):
            if len(rows := panel.rows_of(workload)):
                self._add_workload(workload, rows)
        cells = panel.cells()
        self._rows_by_cell = sparse.csr_array((np.ones(len(cells), bool), (cells, np.arange(len(cells)))))

    def _add_workload(self, workload: int, rows: Ints) -> None:
        panel, used = self._panel, np.flatnonzero(self.is_used[workload])
        presence, window = panel.presence[rows], panel.window[rows]
        for resource in used:
            activity = np.minimum(panel.usage[rows, resource] / panel.busy_usage[workload, resource], _MAX_ACTIVITY)
            is_missing = np.isnan(activity)
            activity[is_missing] = 1.0 if is_missing.all() else activity[~is_missing].mean()
            self.per_row[rows, resource] = activity**_CURVATURE * presence
        mean_activity = self.per_row[rows].sum(axis=1) / max(len(used), 1)
        self.cluster_activity[workload] = np.bincount(window, mean_activity, panel.n_windows)
        self.cluster_pods[workload] = pods = np.bincount(window, presence, panel.n_windows)
        self.replicas[workload] = max(np.rint(np.median(pods[pods > 0])), 1)

    def find_co_located(self, rows: Ints) -> tuple[Ints, Ints]:
        """Return each position in `rows` paired with each other panel row on the same node in the same window."""
        position, other = self._rows_by_cell[self._panel.cells(rows)].nonzero()
        is_other = other != rows[position]
        return position[is_other], other[is_other]

    def measure_exposure(self, rows: Ints) -> NodeExposure:
        """Sum the pods and the activity of each workload next to some panel rows."""
        position, other = self.find_co_located(rows)
        workload, column = np.unique(self._panel.workload[other], return_inverse=True)
        width = len(RESOURCES)
        columns = (width * column[:, None] + np.arange(width)).ravel()
        return NodeExposure(
            workload.astype(np.int64),
            sparse.csr_array((self._panel.presence[other], (position, column)), (len(rows), len(workload))),
            sparse.csr_array(
                (self.per_row[other].ravel(), (position.repeat(width), columns)), (len(rows), width * len(workload))
            ),
        )
