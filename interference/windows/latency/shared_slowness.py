"""Find slowness that several workloads have in common, from the residuals of a first fit.

A node can be slow for all of its pods, and a database for all of its clients. Without these covariates, such periods
add noise and can be blamed on a neighbour whose CPU usage rises with them.
"""

from collections.abc import Iterable, Mapping

import numpy as np

from featurestore.array_types import Floats, Ints, Singles
from interference.windows.panel.exposure import Activity
from interference.windows.panel.panel import Panel

#: Maximum number of other services whose latency explains a victim's.
_MAX_PEERS = 6
#: The correlation with a peer must be this many standard errors above zero.
_MIN_PEER_Z = 4.0
#: A node is clearly slow if the log latency of its other pods is this much too high.
_SLOW_NODE = 0.1


class SharedSlowness:
    """The unexplained slowness of each node and of each service, by window.

    Attributes:
        local: Each panel row's residual minus that of the other replicas in its window.
    """

    def __init__(self, panel: Panel, activity: Activity, residuals: Mapping[int, tuple[Ints, Singles]]) -> None:
        """Split each service's residuals into the part that its replicas share and the part that is local to a pod.

        Args:
            panel: The windows.
            activity: Their index by node.
            residuals: The panel rows and the residuals of the log latency, by workload code.
        """
        self._activity = activity
        self._panel = panel
        self._services = np.array(list(residuals), np.int64)
        self._common = np.zeros((len(residuals), panel.n_windows), np.float32)
        self._changes = np.zeros_like(self._common)
        self.local = np.zeros(len(panel.pod), np.float32)
        self._weight = np.zeros_like(self.local)
        for index, (rows, residual) in enumerate(residuals.values()):
            window = panel.window[rows]
            replicas = np.bincount(window, minlength=panel.n_windows)
            common = np.bincount(window, residual, panel.n_windows) / np.maximum(replicas, 1)
            has_change = replicas * np.roll(replicas, 1) > 0
            self._common[index] = common
            self._changes[index] = _standardize(np.diff(common, prepend=0) * has_change)

            sum_of_others = common[window] * replicas[window] - residual
            n_others = np.maximum(replicas[window] - 1, 1)
            local = residual - sum_of_others / n_others
            mean_deviation = np.abs(local).mean()
            self.local[rows] = local
            self._weight[rows] = 1 / (mean_deviation**2 + 1e-3)

    def measure_node_slowness(self, rows: Ints) -> Floats:
        """Return the mean residual of the other workloads on the node, and its excess when large, shape (n, 2)."""
        position, other = self._activity.find_co_located(rows)
        workload = self._panel.workload
        is_other_workload = workload[other] != workload[rows[0]]
        weight = self._weight[other] * is_other_workload
        total = np.bincount(position, weight * self.local[other], len(rows))
        total_weight = np.bincount(position, weight, len(rows))
        prior_weight = _SLOW_NODE**-2
        slowness = total / (total_weight + prior_weight)
        return np.column_stack([slowness, np.maximum(slowness - _SLOW_NODE, 0)])

    def find_peers(self, victim: int, excluded: Iterable[int]) -> Floats:
        """Return the residuals of the services whose latency changes with the victim's, shape (n_windows, k)."""
        own = self._changes[self._services == victim].sum(axis=0)
        is_excluded = np.isin(self._services, [victim, *excluded])
        correlation = np.where(is_excluded, 0.0, self._changes @ own)
        best = np.argsort(-correlation, kind="stable")[:_MAX_PEERS]
        z_score = correlation[best] * np.sqrt(np.count_nonzero(own))
        peers = best[z_score > _MIN_PEER_Z]
        return np.asarray(self._common[peers].T, np.float64)


def _standardize(changes: Floats) -> Floats:
    """Clip outliers and scale to unit length, so that a dot product is a robust correlation."""
    n_changes = max(np.count_nonzero(changes), 1)
    limit = 3 * np.abs(changes).sum() / n_changes
    clipped: Floats = np.clip(changes, -limit, limit)
    return clipped / max(float(np.linalg.norm(clipped)), 1e-12)
