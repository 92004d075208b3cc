"""Decide whether a victim's duration follows its lasting neighbours, or drifts by itself.

A *lasting* neighbour stays for many consecutive runs of the victim. The controls for time can then explain the same
changes as its slowdown, so they take a part of it, and leave the rest uncertain. That is right if the duration
drifts. If the duration only changes when neighbours come and go, the regression without those controls is better.
"""

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from featurestore.array_types import Floats, Ints
from featurestore.numeric.linalg import widen_likelihood
from interference.functions.regression.coefficient_estimation import RegressionEstimate
from interference.functions.regression.slowdown_model import Exposures

#: A lasting neighbour stays for at least this many runs on average.
_MIN_STAY_ROWS = 10.0
#: Lasting neighbours must come or go this many times in all. A single change may be a coincidence.
_MIN_CHANGES = 1.5
#: The controls for time are left out if the slowdowns are this many times as large as the drift.
_MIN_SLOWDOWN_TO_DRIFT = 3.0
#: Without them, the noise may also rise only by this factor, unless it stays below this share of the spread.
_MAX_NOISE_RISE = 1.1
_SMALL_NOISE_SHARE = 1 / 3


class Lasting(NamedTuple):
    """The columns of the lasting neighbours, and how many separate times each of them stayed."""

    columns: Ints
    stays: Floats


def find_lasting_neighbours(exposures: Exposures, start: Floats, node: Ints) -> Lasting | None:
    """Return the lasting neighbours, or None if they hardly ever came or went."""
    by_time = exposures.matrix[np.lexsort((start, node))]
    by_time.data = np.minimum(by_time.data, 1.0)
    changes = abs(by_time[1:] - by_time[:-1]).sum(axis=0)
    stays = np.maximum(changes / 2, 1.0)
    columns = np.flatnonzero(by_time.sum(axis=0) >= _MIN_STAY_ROWS * stays)
    return Lasting(columns, stays[columns]) if changes[columns].sum() >= _MIN_CHANGES else None


def explains_changes(controlled: RegressionEstimate, free: RegressionEstimate, lasting: Ints, spread: float) -> bool:
    """Return whether the `free` estimate, which has no controls for time, fits well and far exceeds the drift.

    `spread` is the standard deviation of the log durations.
    """
    if free.noise > max(_MAX_NOISE_RISE * controlled.noise, _SMALL_NOISE_SHARE * spread):
        return False
    log_slowdown, variance = _to_log_scale(free, lasting)
    drift = max(_estimate_drift(controlled, free, lasting))
    size = np.mean(np.maximum(log_slowdown, 0.0) ** 2)
    return bool(size > _MIN_SLOWDOWN_TO_DRIFT**2 * (drift + np.median(variance)))


def add_drift(controlled: RegressionEstimate, estimate: RegressionEstimate, lasting: Lasting) -> RegressionEstimate:
    """Widen the errors of the lasting neighbours by the drift that remains. It averages out over several stays."""
    columns = lasting.columns
    _, variance = _to_log_scale(estimate, columns)
    in_runs, in_estimates = _estimate_drift(controlled, estimate, columns)
    drift = np.maximum(in_runs / lasting.stays, in_estimates)
    # Each stay drifts on its own, so this error does not cancel between neighbours as that of the baseline does.
    added = np.zeros(len(estimate.slowdown))
    added[columns] = np.maximum((variance + drift) / estimate.inflation[columns] - variance, 0.0)
    added *= (1.0 + estimate.point) ** 2
    prior = np.diag(estimate.prior_precision)
    precision, _ = widen_likelihood(estimate.precision - prior, np.zeros(len(added)), added)
    return replace(
        estimate, precision=precision + prior, variance=estimate.variance + np.pad(added, (len(estimate.beta), 0))
    )


def _estimate_drift(controlled: RegressionEstimate, estimate: RegressionEstimate, lasting: Ints) -> list[float]:
    """Return two estimates of the variance of the drift in the log duration.

    Drift shows as noise that only the controls remove, and as speed-ups next to lasting neighbours, which are as
    likely as the slowdowns that it feigns.
    """
    log_slowdown, variance = _to_log_scale(estimate, lasting)
    excess = (log_slowdown**2 - variance)[log_slowdown < 0]
    return [max(estimate.noise**2 - controlled.noise**2, 0.0), max(excess.mean() if len(excess) else 0.0, 0.0)]


def _to_log_scale(estimate: RegressionEstimate, columns: Ints) -> tuple[Floats, Floats]:
    variance = estimate.variance[len(estimate.beta) :] / (1.0 + estimate.point) ** 2
    return np.log1p(np.maximum(estimate.slowdown[columns], -0.9)), variance[columns]
