"""The two-component mixture prior for slowdowns: harmless pairs and interfering pairs.

Distributions are probability masses on a fixed grid of slowdowns. Estimates and standard errors refer to
log(1 + slowdown), because the likelihood is closest to normal on that scale.

References:
    Benjamini and Hochberg, J. R. Statist. Soc. B 57 (1995) 289.
    Efron, Large-Scale Inference (2010), chapters 2 (two-groups model) and 6 (empirical null).
    Stephens, Biostatistics 18 (2017) 275 (components mixed from fixed basis distributions, fitted by EM).
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np
import scipy

from featurestore.array_types import Floats, Mask
from interference.functions.pairs.systematic_error import RELATIVE_ERROR, RELATIVE_ERROR_UP_TO, SYSTEMATIC_ERROR

#: The share of interfering pairs that is assumed before any data is seen.
TYPICAL_SHARE = 0.12

#: Grid of slowdowns, from 0 to +6,000 %.
GRID = np.concatenate(
    [np.linspace(0.0, 0.1, 41), np.linspace(0.105, 0.5, 80), np.geomspace(0.51, 6.0, 50), np.geomspace(6.6, 60.0, 24)]
)
LOG_GRID = np.log1p(GRID)
_MIDPOINTS = (LOG_GRID[1:] + LOG_GRID[:-1]) / 2
#: `LOG_GRID` to the powers 0, 1 and 2, shape (3, n_grid).
GRID_POWERS = LOG_GRID ** np.arange(3)[:, None]
#: Width of each grid cell. The first cell has only its upper half.
CELL_WIDTH = np.gradient(GRID) * np.where(GRID > 0, 1.0, 0.5)

#: The boundaries of the cells, shape (n_grid + 1,).
_CELL_EDGES = np.concatenate([GRID[:1], (GRID[1:] + GRID[:-1]) / 2, GRID[-1:]])

#: The harmless component is mixed from half-normal distributions with these standard deviations.
_NULL_SDS = np.geomspace(0.003, 0.04, 12)
#: The interfering component is mixed from lognormal distributions with these medians and log-scale deviations. Large
#: slowdowns are rare, so their distributions are wider. Otherwise one such pair would attract the others' estimates.
_INTERFERING_MEDIANS = np.geomspace(0.11, 40.0, 20)
_INTERFERING_LOG_SDS = np.interp(_INTERFERING_MEDIANS, [1.0, 3.0], [0.25, 0.7])
#: Prior standard deviation of the shift that is common to the log odds of all pairs.
_SHIFT_SD = 1.0
_EM_ITERATIONS = 60

#: Candidate factors by which the standard errors may be too small or too large.
_ERROR_SCALES = (0.75, 0.8, 0.85, 0.9, 0.95, 1.0, 1.05, 1.1, 1.2, 1.3, 1.45, 1.6, 1.8, 2.0)
#: The factor that is typical on simulated clusters, and the penalty on the squared log distance from it.
_TYPICAL_ERROR_SCALE = 0.88
_ERROR_SCALE_PENALTY = 50.0
#: The factor is estimated from an evenly spaced sample of at most this many pairs.
_MAX_ERROR_SCALE_PAIRS = 2000

#: Relative log likelihoods are clipped here, because `exp` is slow when it underflows.
_MIN_LOG_LIKELIHOOD: Final = -60.0
#: Pairs per batch. The likelihood table of a batch fits into the CPU cache.
_BATCH_PAIRS = 500


@dataclass(frozen=True, slots=True)
class Mixture:
    """The prior distribution of slowdowns.

    Attributes:
        null: Masses of the harmless component on `GRID`.
        interfering: Masses of the interfering component on `GRID`.
        share: Share of interfering pairs.
        error_scale: Factor by which the standard errors must be multiplied.
    """

    null: Floats
    interfering: Floats
    share: float
    error_scale: float

    def prior_masses(self, prior: Floats) -> Floats:
        """Mix the two components by each pair's `prior` probability, shape (n_pairs, n_grid)."""
        return np.asarray(np.column_stack([prior, 1 - prior]) @ np.array([self.interfering, self.null]))


def benjamini_hochberg(p_values: Floats, level: float) -> Mask:
    """Return which p-values are discoveries at a false discovery rate of `level`. NaN values are ignored.

    SciPy has this procedure too, but importing ``scipy.stats`` would slow down every training.
    """
    discovered = np.zeros(len(p_values), bool)
    tested = np.flatnonzero(np.isfinite(p_values))
    order = tested[np.argsort(p_values[tested], kind="stable")]
    passed = np.flatnonzero(p_values[order] <= level * np.arange(1, len(order) + 1) / max(len(order), 1))
    if len(passed):
        discovered[order[: passed[-1] + 1]] = True
    return discovered


def component_masses(null_sd: float, log_median: float, log_sd: float, min_effect: float) -> tuple[Floats, Floats]:
    """Return a harmless component (half-normal up to `min_effect`) and an interfering one (lognormal above it)."""
    null = np.where(min_effect >= GRID, np.exp(-0.5 * (GRID / null_sd) ** 2), 0.0) * CELL_WIDTH
    positive = np.maximum(GRID, 1e-3)
    z = (np.log(positive) - log_median) / log_sd
    interfering = np.where(min_effect < GRID, np.exp(-0.5 * z**2) / positive, 0.0) * CELL_WIDTH
    return null / null.sum(), interfering / max(float(interfering.sum()), 1e-300)


def basis_masses(min_effect: float) -> tuple[Floats, Floats]:
    """Return the basis distributions, each set of shape (n_basis, n_grid).

    The harmless component is a weighted sum of half-normals, and the interfering one of lognormals.
    """
    null = [component_masses(float(sd), 0.0, 1.0, min_effect)[0] for sd in _NULL_SDS]
    interfering = [
        component_masses(1.0, np.log(median), log_sd, min_effect)[1]
        for median, log_sd in zip(_INTERFERING_MEDIANS, _INTERFERING_LOG_SDS, strict=True)
    ]
    return np.stack(null), np.stack(interfering)


def default_mixture(min_effect: float) -> Mixture:
    """Return the prior distribution of slowdowns that is assumed before any data is seen."""
    null, interfering = (
        counts / counts.sum() @ basis
        for counts, basis in zip(_pseudo_counts(), basis_masses(min_effect), strict=True)
    )
    return Mixture(null, interfering, TYPICAL_SHARE, 1.0)


def normal_log_likelihood(mean: Floats, variance: Floats) -> Floats:
    """Evaluate one normal log likelihood per pair at each candidate log slowdown in `LOG_GRID`.

    The shape is (n_pairs, n_grid), and each row is shifted to a maximum of 0.
    """
    # -(x - mean)^2 / (2 variance), expanded so that one matrix product computes it.
    peak = LOG_GRID[np.searchsorted(_MIDPOINTS, mean)]
    table: Floats = (np.array([peak * (peak / 2 - mean), mean, np.full(len(mean), -0.5)]) / variance).T @ GRID_POWERS
    np.maximum(table, _MIN_LOG_LIKELIHOOD, out=table)
    return table


def grid_likelihood(estimate: Floats, error: Floats) -> Floats:
    """Return the likelihood of each candidate slowdown in `GRID`, given each pair's estimate and error.

    The systematic errors are added to the standard error, and each row is scaled to a maximum of 1.

    A NaN estimate gives a flat row.
    """
    valid = np.isfinite(estimate) & np.isfinite(error) & (error > 0)
    mean = np.where(valid, estimate, 0.0)
    return np.exp(normal_log_likelihood(mean, _total_variance(mean, np.where(valid, error, 1e3))))


def _total_variance(estimate: Floats, error: Floats) -> Floats:
    return error**2 + SYSTEMATIC_ERROR**2 + (RELATIVE_ERROR * np.clip(estimate, 0.0, RELATIVE_ERROR_UP_TO)) ** 2


def marginal_likelihoods(estimate: Floats, error: Floats, masses: Floats) -> Floats:
    """Return the likelihood of each pair's slowdown estimate under each of several prior distributions.

    `masses` has shape (n_distributions, n_grid), and the result (n_pairs, n_distributions).
    """
    marginals = np.empty((len(estimate), len(masses)))
    for rows in _batches(len(estimate)):
        marginals[rows] = grid_likelihood(estimate[rows], error[rows]) @ masses.T
    return marginals


def fit_mixture(estimate: Floats, error: Floats, min_effect: float, error_scale: float | None = None) -> Mixture:
    """Fit the mixture to the estimates of all pairs, maximising the penalised marginal likelihood by EM.

    Args:
        estimate: Estimates, shape (n_pairs,). Pairs with a NaN estimate or an error of 1 or more are ignored.
        error: Their standard errors.
        min_effect: Smallest slowdown that counts as interference.
        error_scale: Factor on the standard errors. It is estimated if it is None.
    """
    usable = np.isfinite(estimate) & np.isfinite(error) & (error > 0) & (error < 1.0)
    estimate = estimate[usable]
    error = error[usable]
    null_basis, interfering_basis = basis_masses(min_effect)
    null_counts, interfering_counts = _pseudo_counts()
    null_weights = null_counts / null_counts.sum()
    interfering_weights = interfering_counts / interfering_counts.sum()
    share = TYPICAL_SHARE
    scale = error_scale or 1.0

    def current() -> Mixture:
        return Mixture(null_weights @ null_basis, interfering_weights @ interfering_basis, share, scale)

    if not len(estimate):
        return current()
    for refit in (False,) if error_scale else (False, True):
        if refit:
            scale = _estimate_error_scale(current(), estimate, error)
        marginals = marginal_likelihoods(estimate, error * scale, np.vstack([null_basis, interfering_basis]))
        by_null_basis, by_interfering_basis = np.split(marginals.T.copy(), [len(null_basis)])
        for _ in range(_EM_ITERATIONS):
            # E step.
            null = null_weights @ by_null_basis
            interfering = interfering_weights @ by_interfering_basis
            marginal = np.maximum(share * interfering + (1 - share) * null, 1e-300)
            # M step for the weights, and one Newton step for the log odds of the share.
            null_weights = null_weights * (by_null_basis @ ((1 - share) / marginal)) + null_counts
            null_weights /= null_weights.sum()
            interfering_weights = interfering_weights * (by_interfering_basis @ (share / marginal))
            interfering_weights += interfering_counts
            interfering_weights /= interfering_weights.sum()
            shift = scipy.special.logit(share) - scipy.special.logit(TYPICAL_SHARE)
            gradient = share * np.sum(interfering / marginal - 1) - shift / _SHIFT_SD**2
            curvature = len(estimate) * share * (1 - share) + 1 / _SHIFT_SD**2
            share = float(
                np.clip(scipy.special.expit(scipy.special.logit(share) + gradient / curvature), 0.002, 0.95)
            )
    return current()


def summarize_posterior(
    mixture: Mixture, estimate: Floats, error: Floats, prior: Floats, interval: float, tail: Floats | None = None
) -> Floats:
    """Summarise the posterior distribution of each pair's slowdown.

    Args:
        mixture: The prior distribution of slowdowns.
        estimate: Estimates, shape (n_pairs,). For a NaN estimate the posterior is the prior.
        error: Their standard errors.
        prior: Each pair's prior probability of interfering.
        interval: Probability mass of the credible interval.
        tail: The probability that a share of the activations suffers an additional slowdown, and the mean and
            standard deviation of the log of what that adds to the mean slowdown, shape (n_pairs, 3).

    Returns:
        The probability of interfering, the median slowdown, and both ends of the interval, shape (4, n_pairs).
    """
    summary = np.empty((4, len(estimate)))
    for rows in _batches(len(estimate)):
        masses = grid_likelihood(estimate[rows], error[rows] * mixture.error_scale)
        masses *= mixture.prior_masses(prior[rows])
        masses /= masses.sum(axis=1, keepdims=True)
        if tail is not None:
            _add_tail_effects(masses, tail[rows])
        summary[:, rows] = _summarize_masses(masses, mixture.interfering > 0, interval)
    return summary


def summarize_prediction(
    expected: Floats, log_sd: Floats, estimate: Floats, error: Floats, min_effect: float, interval: float
) -> Floats:
    """Like `summarize_posterior`, with a log-normal prior for each pair whose mean is `expected`."""
    log_median = np.log(expected) - log_sd**2 / 2
    summary = np.empty((4, len(estimate)))
    for rows in _batches(len(estimate)):
        below = scipy.special.ndtr((np.log(_CELL_EDGES[1:-1]) - log_median[rows, None]) / log_sd[rows, None])
        prior = np.diff(below, axis=1, prepend=0.0, append=1.0) + 1e-12
        masses = grid_likelihood(estimate[rows], error[rows]) * prior
        summary[:, rows] = _summarize_masses(masses / masses.sum(axis=1, keepdims=True), min_effect < GRID, interval)
    return summary


def _summarize_masses(masses: Floats, is_interfering: Mask, interval: float) -> Floats:
    cumulative = np.cumsum(masses, axis=1)
    pairs = np.arange(len(masses))
    quantiles = []
    for level in np.clip([0.5, (1 - interval) / 2, (1 + interval) / 2], 1e-9, 1 - 1e-9):
        cell = np.argmax(cumulative >= level, axis=1)
        beyond = (cumulative[pairs, cell] - level) / masses[pairs, cell]
        quantiles.append(_CELL_EDGES[cell + 1] - beyond * np.diff(_CELL_EDGES)[cell])
    median, low, high = quantiles
    probability = np.minimum(masses.sum(axis=1, where=is_interfering), 1.0)
    # The first cell stands for no slowdown at all, which the interval of a harmless pair must include.
    return np.array([probability, median, np.where(low < _CELL_EDGES[1], 0.0, low), high])


def _add_tail_effects(masses: Floats, tail: Floats) -> None:
    """Mix each posterior, in place, with one in which a log-normal tail effect adds to the typical slowdown."""
    rows = np.flatnonzero(tail[:, 0] > 1e-4)
    probability, log_mean, log_sd = tail[rows].T[:, :, None]
    typical = masses[rows] @ GRID[:, None]
    spread = np.hypot(
        log_sd * np.exp(log_mean), np.sqrt(np.maximum(masses[rows] @ GRID[:, None] ** 2 - typical**2, 0.0))
    )
    total = typical + np.exp(log_mean)
    below = scipy.special.ndtr(np.log(np.maximum(_CELL_EDGES[1:-1], 1e-9) / total) / (spread / total))
    masses[rows] += probability * (np.diff(below, axis=1, prepend=0.0, append=1.0) - masses[rows])


def log_marginal_likelihood(mixture: Mixture, estimate: Floats, error: Floats, prior: Floats) -> float:
    """Return the log likelihood of all estimates up to a constant, without applying `Mixture.error_scale`."""
    null, interfering = marginal_likelihoods(estimate, error, np.stack([mixture.null, mixture.interfering])).T
    # Undo the scaling of each row, which divided by the density at the nearest grid point.
    variance = _total_variance(estimate, error)
    distance = estimate - LOG_GRID[np.searchsorted(_MIDPOINTS, estimate)]
    log_scale = -0.5 * (distance**2 / variance + np.log(variance))
    return float(np.sum(np.log(prior * interfering + (1 - prior) * null) + log_scale))


def _estimate_error_scale(mixture: Mixture, estimate: Floats, error: Floats) -> float:
    """Return the factor on the standard errors, among `_ERROR_SCALES`, with the highest penalised likelihood."""
    sample = np.linspace(0, len(estimate) - 1, min(len(estimate), _MAX_ERROR_SCALE_PAIRS)).astype(np.int64)
    probability = np.full(len(sample), mixture.share)

    def objective(scale: float) -> float:
        log_likelihood = log_marginal_likelihood(mixture, estimate[sample], error[sample] * scale, probability)
        penalty = _ERROR_SCALE_PENALTY * float(np.log(scale / _TYPICAL_ERROR_SCALE)) ** 2
        return len(estimate) / len(sample) * log_likelihood - penalty

    return max(_ERROR_SCALES, key=objective)


def _pseudo_counts() -> tuple[Floats, Floats]:
    """Return the Dirichlet pseudo-counts for the weights of the harmless and the interfering basis distributions."""

    def spread(values: Floats, median: float, log_sd: float, total: float) -> Floats:
        weights = np.exp(-0.5 * (np.log(values / median) / log_sd) ** 2) + 1e-3
        counts: Floats = total * weights / weights.sum()
        return counts

    return (
        spread(_NULL_SDS, median=0.012, log_sd=0.5, total=20.0),
        spread(_INTERFERING_MEDIANS, median=0.2, log_sd=0.8, total=15.0),
    )


def _batches(n_pairs: int) -> Iterator[slice]:
    return (slice(first, first + _BATCH_PAIRS) for first in range(0, n_pairs, _BATCH_PAIRS))
