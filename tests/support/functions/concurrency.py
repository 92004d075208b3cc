"""Reference implementation of cluster-wide concurrency, which looks up each interval separately."""

from dataclasses import dataclass, replace

import numpy as np

from featurestore.array_types import Floats, Ints
from featurestore.numeric.grouping import group_by_code
from interference.functions.types import ClusterConcurrency, VictimDesign

#: Intervals shorter than this (microseconds) are widened to it.
MIN_DURATION_US = 1_000
#: Open activations end this long after the last start, so that sums of their durations do not overflow.
_YEAR_US = 31_536_000_000_000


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


def mean_concurrency(integrals: ConcurrencyIntegrals, functions: Ints, start: Floats, end: Floats) -> Floats:
    """Return each function's mean concurrency over each interval (seconds), shape (n_intervals, n_functions).

    The index ``integrals.functions`` stands for all functions together.
    """
    begin, stop = (np.rint(1e6 * np.asarray(seconds)).astype(np.int64) for seconds in (start, end))
    stop = np.maximum(stop, begin + MIN_DURATION_US)
    means = np.zeros((len(begin), len(functions)))
    for column, function in enumerate(functions):
        low, high = integrals.offsets[function], integrals.offsets[function + 1]
        times, integral = integrals.times[low:high], integrals.integral[low:high]
        if len(times):
            means[:, column] = (_integral_at(times, integral, stop) - _integral_at(times, integral, begin)) / (
                stop - begin
            )
    return means


def add_cluster_concurrency(design: VictimDesign, integrals: ConcurrencyIntegrals) -> VictimDesign:
    """Add the cluster-wide concurrency of all co-runners to a design."""
    columns = np.unique(design.indices)
    total = mean_concurrency(integrals, np.array([integrals.functions]), design.start, design.end)[:, 0]
    per_function = mean_concurrency(integrals, columns, design.start, design.end).astype(np.float32)
    return replace(design, concurrency=ClusterConcurrency(total, columns, per_function))


def _integral_at(times: Ints, integral: Ints, time: Ints) -> Ints:
    """Interpolate the integral in integer arithmetic. It is constant before the first and after the last event."""
    after = np.searchsorted(times, time, side="right")
    last = np.maximum(after - 1, 0)
    following = np.minimum(after, len(times) - 1)
    gap = np.maximum(times[following] - times[last], 1)
    running = (integral[following] - integral[last]) // gap
    values: Ints = integral[last] + np.where(after > 0, running * (time - times[last]), 0)
    return values
