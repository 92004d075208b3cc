"""Compute true slowdowns from slots in which the batch programs were switched at random."""

from collections.abc import Sequence

import numpy as np

from featurestore.array_types import Floats

_RESAMPLES = 2_000


def measure_slowdown(replicas: Sequence[tuple[Floats, Floats]]) -> tuple[float, float, float]:
    """Compare a service's mean latency with and without a busy neighbour.

    Args:
        replicas: For each replica, its slots with the neighbour and those without it. Both hold the latency sum and
            the request count, shape (n_slots, 2).

    Returns:
        The slowdown from the geometric mean of the replicas' ratios, and its 90 % bootstrap interval.
    """
    rng = np.random.default_rng(0)

    def resample(slots: Floats) -> Floats:
        samples = np.vstack([np.arange(len(slots)), rng.integers(len(slots), size=(_RESAMPLES, len(slots)))])
        return np.asarray(np.log(np.divide(*slots[samples].sum(axis=1).T)))

    slowdown, *resampled = np.expm1(np.mean([resample(busy) - resample(idle) for busy, idle in replicas], axis=0))
    low, high = np.quantile(resampled, [0.05, 0.95])
    return float(slowdown), float(low), float(high)
