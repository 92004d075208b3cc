"""The posterior distribution of each pair's slowdown, from its record and the prior of `mixture`.

A victim's estimates are correlated, because its aggressors often run together. `marginalize` therefore averages over
the other aggressors under their priors before a pair is judged.

References:
    Minka, Uncertainty in Artificial Intelligence (2001) 362 (expectation propagation).
    Hernandez-Lobato et al., J. Mach. Learn. Res. 14 (2013) 1891 (its use with spike-and-slab priors).
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from featurestore.array_types import Floats, Ints
from featurestore.numeric.linalg import Cholesky
from interference.functions.pairs import mixture as grid
from interference.functions.pairs.factors import Factors
from interference.functions.pairs.mixture import GRID, GRID_POWERS, Mixture, grid_likelihood, normal_log_likelihood
from interference.functions.pairs.records import PairRecords, Tail
from interference.functions.types import EstimatorOptions

#: The mixture is fitted to an even sample of at most this many pairs, whose errors are below the second value.
_SAMPLE_PAIRS = 5_000
_MAX_SAMPLE_ERROR = 0.2
#: A record with a larger error leaves the prediction of the factors as it is.
_MAX_ERROR = 0.5
#: Pairs per batch. The tables of a batch fit into the CPU cache.
_BATCH_PAIRS = 500
_EP_MAX_ITERATIONS = 8
#: Expectation propagation stops when no mean moves by this share of its error, and no precision by this share.
_EP_TOLERANCE = 1e-2
_EP_DAMPING = 0.7


@dataclass(frozen=True, slots=True)
class Posterior:
    """The result for each row of `PairRecords`. It is NaN if the record adds nothing to the factors.

    Attributes:
        probability: The probability that the slowdown exceeds the minimum effect.
        slowdown: The slowdown, from the mean of log(1 + slowdown).
        low: The lower end of its credible interval.
        high: The upper end.
        own_probability: The probability under the default prior, to which no other victim contributes.
        own_high: The upper end of the interval under that prior.
        own_z: By how many standard errors the estimate under that prior exceeds the minimum effect.
    """

    probability: Floats
    slowdown: Floats
    low: Floats
    high: Floats
    own_probability: Floats
    own_high: Floats
    own_z: Floats


def fit_posterior(records: PairRecords, factors: Factors, options: EstimatorOptions) -> Posterior:
    """Fit the mixture to all records, and combine it with each."""
    mixture = Mixture(options.min_effect)
    has_overlaps = records.is_controlled & (records.overlaps >= options.min_overlaps)
    is_self = records.victim == records.aggressor

    def get_default(rows: Ints) -> Floats:
        return np.tile(mixture.default, (len(rows), 1))

    def get_prior(rows: Ints) -> Floats:
        masses = mixture.masses(factors.expected[rows], factors.variance[rows])
        # The factors say less about a function's effect on itself.
        masses[is_self[rows]] = (masses[is_self[rows]] + mixture.default) / 2
        return masses

    def separate(get_masses: Callable[[Ints], Floats]) -> tuple[Floats, Floats]:
        """Return each pair's estimate and error. The normal approximation of the factors serves rare victims."""
        estimate, error = factors.estimate.copy(), factors.error.copy()
        for rows, precision, shift in records.blocks:
            if has_overlaps[rows].any():
                estimate[rows], error[rows] = marginalize(precision, shift, get_masses(rows))
        rows = np.flatnonzero((error < _MAX_SAMPLE_ERROR) & ~is_self & ~records.is_excluded)
        few = rows[:: len(rows) // _BATCH_PAIRS + 1]
        error[records.is_controlled] *= grid.fit_error_scale(estimate[few], error[few], get_masses(few))
        rows = rows[:: len(rows) // _SAMPLE_PAIRS + 1]
        mixture.fit(grid_likelihood(estimate[rows], error[rows]), factors.expected[rows], factors.variance[rows])
        return estimate, error

    def summarize(rows: Ints, estimate: Floats, error: Floats, get_masses: Callable[[Ints], Floats]) -> Floats:
        summary = np.full((4, len(estimate)), np.nan)
        for batch in np.array_split(rows, len(rows) // _BATCH_PAIRS + 1):
            masses = grid_likelihood(estimate[batch], error[batch]) * get_masses(batch)
            masses /= masses.sum(axis=1, keepdims=True)
            _add_tail_effects(masses, Tail(*(column[batch] for column in records.tail)))
            summary[:, batch] = _summarize(masses, options)
        return summary

    # If something slows down every run that has co-runners, the factors take that for sensitivity. The default prior
    # expects most pairs to be harmless, and leaves it to the error that a victim's pairs have in common.
    own_estimate, own_error = separate(get_default)
    is_observed = has_overlaps & records.has_column
    own_probability, _, _, own_high = summarize(np.flatnonzero(is_observed), own_estimate, own_error, get_default)
    estimate, error = separate(get_prior)
    rows = np.flatnonzero((error < _MAX_ERROR) | is_observed)
    own_z = (own_estimate - np.log1p(options.min_effect)) / own_error
    probability, slowdown, low, high = summarize(rows, estimate, error, get_prior)
    return Posterior(
        probability, slowdown, low, high, own_probability, own_high, np.where(has_overlaps, own_z, np.nan)
    )


def _summarize(masses: Floats, options: EstimatorOptions) -> Floats:
    """Return the probability, the slowdown and both ends of the interval, shape (4, n_pairs)."""
    cumulative = np.cumsum(masses, axis=1)
    pairs = np.arange(len(masses))
    ends = []
    for level in np.clip([(1 - options.interval) / 2, (1 + options.interval) / 2], 1e-9, 1 - 1e-9):
        cell = np.argmax(cumulative >= level, axis=1)
        beyond = (cumulative[pairs, cell] - level) / masses[pairs, cell]
        ends.append(grid.CELL_EDGES[cell + 1] - beyond * np.diff(grid.CELL_EDGES)[cell])
    low, high = ends
    probability = np.minimum(masses.sum(axis=1, where=options.min_effect < GRID), 1.0)
    # The first cell stands for no slowdown at all, which the interval of a harmless pair must include.
    low = np.where(low < grid.CELL_EDGES[1], 0.0, low)
    return np.array([probability, np.clip(np.expm1(masses @ grid.LOG_GRID), low, high), low, high])


def _add_tail_effects(masses: Floats, tail: Tail) -> None:
    """Mix each posterior, in place, with one in which a log-normal tail effect adds to the typical slowdown."""
    rows = np.flatnonzero(tail.probability > 1e-4)
    typical = masses[rows] @ GRID
    added = np.exp(tail.log_mean[rows])
    spread = np.hypot(tail.log_sd[rows] * added, np.sqrt(np.maximum(masses[rows] @ GRID**2 - typical**2, 0.0)))
    with_tail = grid.log_normal(np.log(typical + added), spread / (typical + added))
    masses[rows] += tail.probability[rows, None] * (with_tail - masses[rows])


def marginalize(precision: Floats, shift: Floats, prior: Floats) -> tuple[Floats, Floats]:
    """Approximate each slowdown's likelihood, with the others marginalised, by expectation propagation.

    Return the means and standard deviations of the cavity distributions. `shift` is the precision matrix times the
    estimates.

    Each prior is approximated by a normal "site". The cavity of a slowdown is its posterior without its own site.
    """
    mean, variance = _grid_moments(prior)
    site_precision = 1.0 / variance
    site_shift = mean / variance
    cavity_mean = np.zeros(len(shift))
    cavity_precision = np.ones(len(shift))
    for iteration in range(_EP_MAX_ITERATIONS):
        cholesky = Cholesky(precision, site_precision)
        variance = np.maximum(cholesky.inverse_diagonal(), 1e-12)
        previous_mean = cavity_mean
        previous_precision = cavity_precision
        cavity_precision = np.maximum(1.0 / variance - site_precision, 1e-6)
        cavity_mean = (cholesky.solve(shift + site_shift) / variance - site_shift) / cavity_precision
        change = np.maximum(
            np.abs(cavity_mean - previous_mean) * np.sqrt(cavity_precision),
            np.abs(cavity_precision / previous_precision - 1.0),
        )
        if iteration == _EP_MAX_ITERATIONS - 1 or (iteration > 0 and change.max() < _EP_TOLERANCE):
            break
        # Choose each site so that site times cavity has the moments of prior times cavity.
        # Single precision is ample here, and makes the exponential, which dominates the cost, several times faster.
        likelihood = np.exp(normal_log_likelihood(cavity_mean, 1.0 / cavity_precision), dtype=np.float32)
        mean, variance = _grid_moments(prior * likelihood)
        new_precision = np.maximum(1.0 / variance - cavity_precision, 1e-3)
        new_shift = mean * (cavity_precision + new_precision) - cavity_mean * cavity_precision
        site_precision += _EP_DAMPING * (new_precision - site_precision)
        site_shift += _EP_DAMPING * (new_shift - site_shift)
    return cavity_mean, 1.0 / np.sqrt(cavity_precision)


def _grid_moments(masses: Floats) -> tuple[Floats, Floats]:
    """Return the mean and variance of log(1 + slowdown) for each row of unnormalised weights over `LOG_GRID`."""
    total, first, second = GRID_POWERS @ masses.T
    total = np.maximum(total, 1e-300)
    mean = first / total
    return mean, np.maximum(second / total - mean**2, 1e-6)
