"""Cluster-wide concurrency: how many activations of each function ran anywhere in the cluster during an interval.

The regression uses it as a placebo covariate. If a function seems to slow down a victim even from other nodes, the
two share a cause and do not interfere.
"""

from dataclasses import dataclass

import numpy as np

from featurestore.array_types import Floats, Ids, Ints
from featurestore.numeric.grouping import group_by_code
from featurestore.numeric.step_function import StepFunction
from interference.functions.types import ClusterConcurrency

#: Means are taken over at least this interval, which is the resolution of an activation record.
MIN_DURATION_US = 1_000
#: Open activations end this long after the last start, so that sums of their durations do not overflow.
_YEAR_US = 31_536_000_000_000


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
        per_function = np.zeros(
            (len(columns), len(start)), np.float32
        )  # Filling rows is faster than filling columns.
        for index, code in enumerate(columns.tolist()):
            if code in self._by_function:
                per_function[index] = self._by_function[code].mean(start, end)
        return ClusterConcurrency(self._total.mean(start, end), columns, np.ascontiguousarray(per_function.T))


@dataclass(frozen=True, slots=True)
class ConcurrencyIntegrals:
    """The cumulative running time of each function's activations, as a piecewise linear function of time.

    The difference between two times gives the running time within that interval.

    Attributes:
        functions: Number of functions.
        offsets: Function ``f`` has the points ``offsets[f]:offsets[f + 1]``. Index `functions` is the sum of all.
        times: Times of the points in microseconds, ascending within a function.
        integral: Activation-microseconds up to each point. Only differences within a function are meaningful.
    """

    functions: int
    offsets: Ints
    times: Ints
    integral: Ints


def build_integrals(function: Ints, start: Floats, end: Floats, functions: int) -> ConcurrencyIntegrals:
    """Integrate each function's number of running activations over time. Start and end times are in seconds."""
    start_us, end_us = (np.rint(np.asarray(seconds) * 1e6).astype(np.int64) for seconds in (start, end))
    end_us = np.minimum(end_us, start_us.max(initial=0) + _YEAR_US)
    event_times = np.concatenate([start_us, np.maximum(start_us, end_us)])
    by_time = np.argsort(event_times, kind="stable")
    by_function, _ = group_by_code(np.concatenate([function, function])[by_time].astype(np.int32))
    order = np.concatenate([by_time[by_function], by_time])
    offsets = np.concatenate([[0], np.cumsum(2 * np.bincount(function, minlength=functions)), [len(order)]])

    # The count is zero after a function's last event, so one cumulative sum serves all functions.
    times = event_times[order]
    running = np.cumsum(np.where(order < len(function), 1, -1))
    integral = np.zeros(len(times), np.int64)
    np.cumsum(running[:-1] * np.diff(times), out=integral[1:])
    return ConcurrencyIntegrals(functions, offsets, times, integral)
