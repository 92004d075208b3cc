"""Compute true slowdowns from slots in which one batch worker at a time was switched on at random."""

from collections.abc import Sequence

import numpy as np

from featurestore.array_types import Floats
from tools.service_recorder.scenario import SLOT_S

#: Requests that start this close to either end of a slot are ignored, because they may overlap with another slot.
MARGIN_S = 0.2

_RESAMPLES = 2_000


def measure_slowdown(requests: Floats, slots: Sequence[tuple[float, str]], worker: str) -> tuple[float, float, float]:
    """Compare the mean latency while a batch worker is busy with the mean latency while all are idle.

    Args:
        requests: Start (epoch seconds) and duration (seconds) of each request, shape (n_requests, 2).
        slots: The start of each slot and the name of the worker that was busy, or "".
        worker: Name of the batch worker.

    Returns:
        The slowdown as a fraction, and the ends of its 90 % interval from a bootstrap over slots.
    """
    rng = np.random.default_rng(0)
    means, resampled_means = [], []
    for name in (worker, ""):
        offsets = requests[:, 0] - np.array([start for start, busy in slots if busy == name])[:, None]
        in_slot = (offsets > MARGIN_S) & (offsets < SLOT_S - MARGIN_S)
        totals, counts = in_slot @ requests[:, 1], in_slot.sum(axis=1)
        means.append(totals.sum() / counts.sum())
        samples = rng.integers(len(totals), size=(_RESAMPLES, len(totals)))
        resampled_means.append(totals[samples].sum(axis=1) / counts[samples].sum(axis=1))
    low, high = np.quantile(resampled_means[0] / resampled_means[1] - 1, [0.05, 0.95])
    return float(means[0] / means[1] - 1), float(low), float(high)
