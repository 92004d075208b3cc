"""The prior distribution of a pair's slowdown, which is a mixture of four kinds of pairs.

A pair has the size that its factors predict, or they only give its chance of being harmful, or it is harmless or
harmful whatever they say. The weights are fitted to the cluster's pairs, so the factors count as far as they have
predicted those.

Distributions are probability masses on a fixed grid of slowdowns. Estimates and standard errors refer to
log(1 + slowdown), because the likelihood is closest to normal on that scale.

References:
    Efron, Large-Scale Inference (2010), chapter 2. Stephens, Biostatistics 18 (2017) 275 (components mixed from fixed
    basis distributions, fitted by EM).
"""

from typing import Final

import numpy as np
import scipy

from featurestore.array_types import Floats
from interference.functions.thresholds import MODEL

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
CELL_EDGES = np.concatenate([GRID[:1], (GRID[1:] + GRID[:-1]) / 2, GRID[-1:]])

#: A predicted pair is log-normal, with one of these standard deviations besides that of the prediction.
_PREDICTED_LOG_SDS = np.array([0.2, 0.5, 1.2])
#: A harmless pair is half-normal with one of these standard deviations.
_NULL_SDS = np.geomspace(0.003, 0.04, 12)
#: A harmful pair is log-normal with one of these medians. Large slowdowns are rare, so their distributions are wider.
#: Otherwise one such pair would attract the others' estimates.
_HARMFUL_MEDIANS = np.geomspace(0.11, 40.0, 20)
_HARMFUL_LOG_SDS = np.interp(_HARMFUL_MEDIANS, [1.0, 3.0], [0.25, 0.7])
#: The share of harmful pairs that is assumed before any data is seen.
_TYPICAL_SHARE = 0.12
#: If the factors only give the chance of harm, that is their prediction over this slowdown, up to a limit.
_TYPICAL_HARM = 0.25
_MAX_CHANCE = 0.8
#: Before any data is seen, each kind counts as this many pairs.
_PRIOR_PAIRS = np.array([3.0, 2.0, 1.0, 0.3])
#: The shapes of the harmless and the harmful component count as much as this many pairs.
_SHAPE_PAIRS = (20.0, 15.0)
#: From a doubled duration on, the relative error is a fixed share of the duration.
_RELATIVE_ERROR_UP_TO: Final = np.log(2.0)
#: Relative log likelihoods are clipped here, because `exp` is slow when it underflows.
_MIN_LOG_LIKELIHOOD: Final = -60.0
_EM_ITERATIONS = 100
#: Candidates for the true errors over the stated ones, and the standard deviation of the prior on their logarithm.
_ERROR_SCALES = np.geomspace(0.75, 2.0, 21)
_SCALE_SD = 0.1
#: Every estimate has at least this density, so that a few outliers do not decide the scale.
_OUTLIER_DENSITY = 1e-3


class Mixture:
    """The components and their weights.

    Attributes:
        default: The masses that are assumed without any data or prediction, shape (n_grid,).
    """

    def __init__(self, min_effect: float) -> None:
        """Create the components. `min_effect` divides harmless from harmful slowdowns."""
        null = np.exp(-0.5 * (GRID / _NULL_SDS[:, None]) ** 2) * CELL_WIDTH * (min_effect >= GRID)
        harmful = (log_normal(np.log(_HARMFUL_MEDIANS), _HARMFUL_LOG_SDS) + 1e-300) * (min_effect < GRID)
        self._bases = [basis / basis.sum(axis=1, keepdims=True) for basis in (null, harmful)]
        self._counts = [
            np.ones(len(_PREDICTED_LOG_SDS)),
            _SHAPE_PAIRS[0] * _weigh_around(_NULL_SDS, median=0.012, log_sd=0.5),
            _SHAPE_PAIRS[1] * _weigh_around(_HARMFUL_MEDIANS, median=0.2, log_sd=0.8),
        ]
        self._shapes = list(map(_normalize, self._counts))
        self._weights = _normalize(_PRIOR_PAIRS)
        self.default = np.array([1.0 - _TYPICAL_SHARE, _TYPICAL_SHARE]) @ self._fixed_masses()

    def fit(self, likelihood: Floats, expected: Floats, variance: Floats) -> None:
        """Fit the weights by EM, to the `grid_likelihood` of some pairs and the moments of their predictions."""
        predicted = np.array([np.sum(likelihood * masses, axis=1) for masses in _predict(expected, variance)])
        by_basis = [predicted, *(basis @ likelihood.T for basis in self._bases)]
        shares = _share_components(expected)
        for _ in range(_EM_ITERATIONS):
            by_component = np.array(list(map(np.matmul, self._shapes, by_basis, strict=True)))
            by_kind = np.einsum("kcn,cn->kn", shares, by_component)
            inverse = 1.0 / np.maximum(self._weights @ by_kind, 1e-300)
            weights = np.tensordot(self._weights, shares, 1) * inverse
            self._shapes = [
                _normalize(shape * (marginals @ weight) + counts)
                for shape, marginals, weight, counts in zip(
                    self._shapes, by_basis, weights, self._counts, strict=True
                )
            ]
            self._weights = _normalize(self._weights * (by_kind @ inverse) + _PRIOR_PAIRS)

    def masses(self, expected: Floats, variance: Floats) -> Floats:
        """Return the prior of pairs whose factors predict the given mean and variance, shape (n_pairs, n_grid)."""
        weights = np.tensordot(self._weights, _share_components(expected), 1)
        predicted = np.tensordot(self._shapes[0], _predict(expected, variance), 1)
        return np.asarray(weights[0, :, None] * predicted + weights[1:].T @ self._fixed_masses())

    def _fixed_masses(self) -> Floats:
        return np.array(list(map(np.matmul, self._shapes[1:], self._bases, strict=True)))


def _share_components(expected: Floats) -> Floats:
    """Return the share of the predicted, harmless and harmful component in each kind of pair, shape (4, 3, n)."""
    chance = np.minimum(expected / _TYPICAL_HARM, _MAX_CHANCE)
    zero, one = np.zeros(len(expected)), np.ones(len(expected))
    return np.array([[one, zero, zero], [zero, 1.0 - chance, chance], [zero, one, zero], [zero, zero, one]])


def _normalize(weights: Floats) -> Floats:
    return np.asarray(weights / weights.sum())


def _weigh_around(values: Floats, median: float, log_sd: float) -> Floats:
    return _normalize(np.exp(-0.5 * (np.log(values / median) / log_sd) ** 2) + 1e-3)


def _predict(expected: Floats, variance: Floats) -> Floats:
    log_variances = np.log1p(variance / expected**2) + _PREDICTED_LOG_SDS[:, None] ** 2
    return np.array([log_normal(np.log(expected) - each / 2, np.sqrt(each)) for each in log_variances])


def log_normal(log_median: Floats, log_sd: Floats) -> Floats:
    """Return the masses of log-normal distributions, shape (n, n_grid)."""
    below = scipy.special.ndtr((np.log(CELL_EDGES[1:-1]) - log_median[:, None]) / log_sd[:, None])
    return np.asarray(np.diff(below, axis=1, prepend=0.0, append=1.0))


def normal_log_likelihood(mean: Floats, variance: Floats) -> Floats:
    """Evaluate one normal log likelihood for each pair on `LOG_GRID`, shifted to a maximum of 0."""
    # -(x - mean)^2 / (2 variance), expanded so that one matrix product computes it.
    peak = LOG_GRID[np.searchsorted(_MIDPOINTS, mean)]
    table: Floats = (np.array([peak * (peak / 2 - mean), mean, np.full(len(mean), -0.5)]) / variance).T @ GRID_POWERS
    np.maximum(table, _MIN_LOG_LIKELIHOOD, out=table)
    return table


def grid_likelihood(estimate: Floats, error: Floats) -> Floats:
    """Return the likelihood of each slowdown in `GRID`, shape (n_pairs, n_grid). Each row is scaled by itself."""
    table = _log_density(estimate, error)
    return np.asarray(np.exp(np.maximum(table - table.max(axis=1, keepdims=True), _MIN_LOG_LIKELIHOOD)))


def fit_error_scale(estimate: Floats, error: Floats, masses: Floats) -> float:
    """Return the factor on the errors under which some estimates are most likely, given their priors."""
    scores = -0.5 * (np.log(_ERROR_SCALES) / _SCALE_SD) ** 2
    for index, scale in enumerate(_ERROR_SCALES):
        density = np.exp(np.maximum(_log_density(estimate, scale * error), _MIN_LOG_LIKELIHOOD))
        scores[index] += np.log(np.sum(density * masses, axis=1) + _OUTLIER_DENSITY).sum()
    return float(_ERROR_SCALES[scores.argmax()])


def _log_density(estimate: Floats, error: Floats) -> Floats:
    """Include the systematic errors. The relative one is at most a share of the true value, and so 0 without harm."""
    size = np.minimum(LOG_GRID, np.clip(estimate, 0.0, _RELATIVE_ERROR_UP_TO)[:, None])
    variance = (error**2 + MODEL.systematic_error**2)[:, None] + (MODEL.relative_error * size) ** 2
    return np.asarray(-0.5 * ((LOG_GRID - estimate[:, None]) ** 2 / variance + np.log(variance)))
