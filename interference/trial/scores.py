"""One latency score per pod of a hold-out, or per period of a switchback.

A score is a log latency minus that of a reference, so 0.1 means about 10 % slower than the reference. The reference
only removes noise. Nothing here knows the arms, so a poor reference widens the interval but cannot fake a gain.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from math import ceil, log, nan
from typing import Final

import numpy as np

from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import factorize_rows

#: Scores are clipped at a factor of four, so that one broken pod cannot dominate a trial.
MAX_SCORE: Final = log(4)
#: The first tenth of a pod's measurements is skipped, because caches and compilers are still warming up.
_WARM_UP_DIVISOR: Final = 10
_REFERENCE_PERIODS: Final = 4
_DAY: Final = timedelta(days=1)


@dataclass(frozen=True, slots=True)
class LatencySeries:
    """Latency measurements, one row per pod and time slot. All arrays have shape (n_rows,).

    Attributes:
        workload: Index of the workload.
        version: Index of the workload's version.
        pod: Index of the pod.
        slot: Number of the time slot. Replicas with the same value are compared with each other.
        start: Start of the measurement in epoch milliseconds.
        end: End of the measurement in epoch milliseconds.
        log_latency: Natural logarithm of the latency, finite.
    """

    workload: Ints
    version: Ints
    pod: Ints
    slot: Ints
    start: Ints
    end: Ints
    log_latency: Floats


def score_pods(series: LatencySeries, pod: Ints, since: Ints, until: Ints, lookback_ms: int) -> tuple[Floats, Mask]:
    """Score each pod by its mean log latency minus that of the other replicas of its version in the same slots.

    A pod that was the only such replica for most of the time is compared with its workload's latency before the pod
    started instead.

    Args:
        series: Measurements of all replicas of the pods' workloads.
        pod: Index of each pod to score, shape (n_pods,).
        since: Start of each pod in epoch milliseconds.
        until: End of each pod's follow-up, or of the pod if that is earlier.
        lookback_ms: Length of the time before a pod's start that serves as a single replica's reference.

    Returns:
        The scores, which are NaN without a measurement or a reference, and whether each pod has a measurement.
    """
    if not len(series.pod):
        return np.full(len(pod), nan), np.zeros(len(pod), bool)
    order = np.argsort(_pack(series.pod, series.start))
    first = np.searchsorted(_pack(series.pod, series.end)[order], _pack(pod, since), side="right")
    stop = np.maximum(first, np.searchsorted(_pack(series.pod, series.start)[order], _pack(pod, until)))
    first += (stop - first) // _WARM_UP_DIVISOR
    own_mean, n_own = _average_ranges(series.log_latency[order], first, stop)
    against_siblings, n_shared = _average_ranges((series.log_latency - _average_siblings(series))[order], first, stop)

    workload = series.workload[order[np.minimum(first, len(order) - 1)]]
    keys = _pack(series.workload, series.end)
    by_workload = np.argsort(keys)
    earlier_mean, n_earlier = _average_ranges(
        series.log_latency[by_workload],
        np.searchsorted(keys[by_workload], _pack(workload, since - lookback_ms), side="right"),
        np.searchsorted(keys[by_workload], _pack(workload, since), side="right"),
    )
    scores = np.where((2 * n_shared >= n_own) | (n_earlier == 0), against_siblings, own_mean - earlier_mean)
    return np.clip(scores, -MAX_SCORE, MAX_SCORE), n_own > 0


def list_reference_lags(period: timedelta) -> list[timedelta]:
    """Return how long before a switchback period its references lie.

    Periods of up to an hour are compared with the preceding ones. Longer periods are compared with the same time of
    day on earlier days, which removes the daily cycle.
    """
    step = period if period <= timedelta(hours=1) else ceil(period / _DAY) * _DAY
    return [step * count for count in range(1, _REFERENCE_PERIODS + 1)]


def score_period(
    log_latency: Mapping[str, float], pods: Mapping[str, float], references: Sequence[Mapping[str, float]]
) -> float:
    """Score a switchback period by how much slower its workloads were than at the reference times.

    Args:
        log_latency: Mean log latency of each workload during the second half of the period.
        pods: Mean number of pods of each workload in that time, which is the workload's weight.
        references: The same as `log_latency` for each of the times from `list_reference_lags`.

    Returns:
        The weighted mean over the workloads, or NaN if none of them has a reference.
    """
    total = weight = 0.0
    for workload, value in log_latency.items():
        if earlier := [reference[workload] for reference in references if workload in reference]:
            total += pods[workload] * max(-MAX_SCORE, min(value - sum(earlier) / len(earlier), MAX_SCORE))
            weight += pods[workload]
    return total / weight if weight else nan


def _average_siblings(series: LatencySeries) -> Floats:
    """Return for each row the mean of the other replicas in its slot, or NaN if there are none.

    Values are clipped around the slot's median, so that one outlier does not spoil the scores of its siblings.
    """
    _, slot = factorize_rows(series.workload, series.version, series.slot)
    sizes = np.bincount(slot)
    ranked = series.log_latency[np.lexsort((series.log_latency, slot))]
    offsets = np.cumsum(sizes) - sizes
    median = ((ranked[offsets + (sizes - 1) // 2] + ranked[offsets + sizes // 2]) / 2)[slot]
    clipped = np.clip(series.log_latency, median - MAX_SCORE, median + MAX_SCORE)
    means: Floats = (np.bincount(slot, clipped)[slot] - clipped) / np.where(sizes > 1, sizes - 1, nan)[slot]
    return means


def _average_ranges(values: Floats, first: Ints, stop: Ints) -> tuple[Floats, Ints]:
    """Return the mean and the number of the values other than NaN in each range [first, stop)."""
    sums = np.concatenate(([0.0], np.cumsum(np.nan_to_num(values))))
    counts = np.concatenate(([0], np.cumsum(~np.isnan(values))))
    n = counts[stop] - counts[first]
    # Rounding removes the error of the running sum, so that equal latencies give equal scores.
    return np.round((sums[stop] - sums[first]) / np.where(n > 0, n, nan), 6), n


def _pack(index: Ints, milliseconds: Ints) -> Ints:
    """Combine an index and a time into one sort key."""
    return (index << 42) + milliseconds
