"""Cluster-wide concurrency: how many activations of each function ran anywhere in the cluster during an interval.

The regression uses it as a placebo covariate. If a function seems to slow down a victim even from other nodes, the
two share a cause and do not interfere.
"""

import numpy as np

from featurestore.array_types import Ids, Ints
from featurestore.numeric.grouping import group_by_code
from featurestore.numeric.step_function import StepFunction
from interference.functions.types import ClusterConcurrency

#: Means are taken over at least this interval, which is the resolution of an activation record.
MIN_DURATION_US = 1_000


class ClusterActivity:
    """The number of running activations in a cluster over time, in total and for each function.

    Args:
        function: Function code of each activation, shape (n_activations,).
        start: Start times in microseconds.
        end: End times in microseconds. An end before the start is treated as zero length.
    """

    def __init__(self, function: Ids, start: Ints, end: Ints) -> None:
        end = np.maximum(start, end)
        self._total = StepFunction.from_intervals(start, end, np.ones(len(start)))
        self._by_function: dict[int, StepFunction] = {}
        order, offsets = group_by_code(function)
        for code, rows in enumerate(np.split(order, offsets[1:-1])):
            if len(rows):
                self._by_function[code] = StepFunction.from_intervals(start[rows], end[rows], np.ones(len(rows)))

    def measure(self, start: Ints, end: Ints, columns: Ints) -> ClusterConcurrency:
        """Return the mean concurrency during each interval, of all functions together and of those in `columns`."""
        end = np.maximum(end, start + MIN_DURATION_US)
        per_function = np.zeros((len(columns), len(start)), np.float32)  # Rows are faster to fill than columns.
        for index, code in enumerate(columns.tolist()):
            if code in self._by_function:
                per_function[index] = self._by_function[code].mean(start, end)
        return ClusterConcurrency(self._total.mean(start, end), columns, np.ascontiguousarray(per_function.T))
