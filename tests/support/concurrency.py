"""Reference implementation of cluster-wide concurrency, which looks up each interval separately."""

from dataclasses import replace

import numpy as np

from featurestore.array_types import Floats, Ints
from interference.functions.features.concurrency import ConcurrencyIntegrals
from interference.functions.types import ClusterConcurrency, VictimDesign

#: Intervals shorter than this (microseconds) are widened to it.
MIN_DURATION_US = 1_000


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
