"""Estimate each function's sensitivity and pressure from all its neighbours together.

The slowdown of a victim v by an aggressor a is modelled as::

    log(1 + slowdown) = log(1 + sensitivity[v] * pressure[a]) + deviation[v, a]

The input is each victim's regression with its full precision matrix, so all controls of the regression apply, and
many imprecise pairs add up to a precise factor. The distribution of each factor over the functions and the size of
the deviations are estimated from the data (empirical Bayes). The two factors are updated in turn.

In shapes, F is the number of functions and k that of the regressions' columns, in the order of the fits.

References:
    Mars et al., Bubble-Up, MICRO (2011) 248, for the two factors. Wang and Stephens, J. Mach. Learn. Res. 22 (2021)
    120, for empirical Bayes matrix factorisation.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from typing import NamedTuple

import numpy as np
import scipy

from featurestore.array_types import Floats, Ints, Mask
from interference.functions.pairs.systematic_error import SYSTEMATIC_ERROR
from interference.functions.types import EstimatorOptions, SparseFit, is_implausible_speedup

#: The values of a factor, as multiples of a typical one, and the variance of rounding to them.
_GRID = np.append(0.0, np.geomspace(0.02, 200.0, 79))
_ROUNDING = 0.04**2
_TYPICAL_SENSITIVITY = 0.05
#: The distribution that is assumed before any data is seen: a third is zero, and the rest is log-normal.
_LOG_NORMAL = np.exp(-0.5 * (np.log(_GRID[1:]) / 1.3) ** 2)
_BROAD_PRIOR = np.append(1 / 3, 2 / 3 * _LOG_NORMAL / _LOG_NORMAL.sum())
#: It counts as much as this many functions. Each function also spreads its weight over nearby values.
_BROAD_PRIOR_FUNCTIONS = 5.0
_SMOOTHING = np.exp(-0.5 * (np.subtract.outer(*2 * [np.log(np.maximum(_GRID, 1e-3))]) / 0.2) ** 2)
_SMOOTHING /= _SMOOTHING.sum(axis=1, keepdims=True)
#: Candidates for the deviation relative to the product, and for the weight of the average factors in that product.
#: With a high weight, even a robust function has an occasional harmful neighbour.
_DEVIATIONS = tuple(product(np.geomspace(0.1, 3.0, 11), (0.03, 0.3, 1.0)))
#: The relative error of the assumption that a victim's rare co-runners have their estimated pressures.
_RARE_ERROR = 0.3
#: The variance of a deviation that takes a pair out of the fit.
_UNRELATED_VARIANCE = 100.0
#: Each round linearises the model again, and then updates both factors several times.
_ROUNDS = 4
_UPDATES = 6
_DAMPING = 0.7
_BATCH_ROWS = 2_000


class Factor(NamedTuple):
    """The posterior mean and interval of each function's factor, NaN if it has too few overlaps. Shape (F,)."""

    mean: Floats
    low: Floats
    high: Floats


@dataclass(frozen=True, slots=True, kw_only=True)
class Factors:
    """The factors of all functions, and what they say about each column of the regressions.

    Attributes:
        sensitivity: The slowdown next to one activation of pressure 1.
        pressure: The slowdown that a function causes, relative to the average function.
        expected: The slowdown that the other pairs predict, shape (k,).
        log_sd: The standard deviation of the log of the true slowdown around that prediction, shape (k,).
        estimate: The pair's own estimate of log(1 + slowdown), given the factors of the other columns, shape (k,).
        error: Its standard error, shape (k,).
    """

    sensitivity: Factor
    pressure: Factor
    expected: Floats
    log_sd: Floats
    estimate: Floats
    error: Floats

    def predict_exceeding(self, slowdown: float) -> Floats:
        """Return the probability that each pair's slowdown exceeds a value, before its own runs are seen."""
        log_median = np.log(self.expected) - self.log_sd**2 / 2
        return np.asarray(scipy.special.ndtr((log_median - np.log(slowdown)) / self.log_sd))


class _Factor:
    """One factor of all functions, with a normal likelihood each and a common prior on `_GRID`."""

    def __init__(self, n_functions: int, typical: float) -> None:
        self.values = typical * _GRID
        self.prior = _BROAD_PRIOR
        self.information = np.zeros(n_functions)
        self.shift = np.zeros(n_functions)
        self.mean = np.full(n_functions, typical)
        self.square = self.mean**2

    def update(self, information: Floats, shift: Floats, weight: Floats, step: float = 1.0) -> None:
        """Take a new likelihood, and one EM step for the prior, in which the functions have the given weights."""
        self.information = information
        self.shift = shift
        masses = self._weigh(information, shift)
        self.mean += step * (masses @ self.values - self.mean)
        self.square += step * (masses @ self.values**2 - self.square)
        counts = weight @ masses @ _SMOOTHING + _BROAD_PRIOR_FUNCTIONS * _BROAD_PRIOR
        self.prior = counts / counts.sum()

    def leave_out(self, function: Ints, information: Floats, shift: Floats) -> tuple[Floats, Floats]:
        """Return the mean and mean square of some functions' factors, each without a part of its likelihood."""
        information = np.maximum(self.information[function] - information, 0.0)
        shift = self.shift[function] - shift
        moments = np.empty((len(function), 2))
        for first in range(0, len(function), _BATCH_ROWS):
            rows = slice(first, first + _BATCH_ROWS)
            moments[rows] = self._weigh(information[rows], shift[rows]) @ self.values[:, None] ** [1, 2]
        return moments[:, 0], moments[:, 1]

    def summarize(self, is_known: Mask, interval: float, scale: float) -> Factor:
        masses = self._weigh(self.information, self.shift)
        mean = masses @ self.values
        cumulative = np.cumsum(masses, axis=1)
        low = self.values[np.argmax(cumulative >= (1 - interval) / 2, axis=1)]
        high = self.values[np.argmax(cumulative >= (1 + interval) / 2, axis=1)]
        bounded = (mean, np.minimum(low, mean), np.maximum(high, mean))
        return Factor(*(np.where(is_known, scale * values, np.nan) for values in bounded))

    def _weigh(self, information: Floats, shift: Floats) -> Floats:
        """Return the posterior masses on the grid, shape (n, n_grid)."""
        blur = 1.0 + _ROUNDING * np.maximum(shift, 0.0) ** 2 / np.maximum(information, 1e-12)
        log_masses = np.column_stack([shift / blur, -0.5 * information / blur]) @ self.values ** np.array([[1], [2]])
        masses: Floats = np.exp(np.maximum(log_masses - log_masses.max(axis=1, keepdims=True), -60.0)) * self.prior
        return np.asarray(masses / masses.sum(axis=1, keepdims=True))


class _Likelihood:
    """The regressions' likelihood of the products, linearised at `point`, with the deviations marginalised.

    Attributes:
        diagonal: The diagonal of the precision, shape (k,).
        shift: The precision times the estimates, shape (k,).
    """

    def __init__(self, fits: Sequence[SparseFit], point: Floats, deviation: Floats, common_sd: float) -> None:
        offsets = np.cumsum([0, *(len(fit.columns) for fit in fits)])
        self._blocks = []
        self.diagonal = np.empty(len(point))
        self.shift = np.empty(len(point))
        slope = 1.0 / (1.0 + point)
        intercept = np.log1p(point) - slope * point
        for fit, rows in zip(fits, map(slice, offsets, offsets[1:]), strict=True):
            # The regression's weak prior is removed, because it would count once for each pair.
            precision = fit.precision - np.diag(fit.prior_precision)
            shift = fit.precision @ fit.log_slowdown - precision @ intercept[rows]
            widening = np.eye(len(shift)) + precision * deviation[rows]
            widening += common_sd**2 * precision.sum(axis=1, keepdims=True)
            solved = np.linalg.solve(widening, np.column_stack([shift, precision * slope[rows]]))
            solved *= slope[rows, None]
            self.shift[rows] = solved[:, 0]
            self.diagonal[rows] = np.maximum(solved[:, 1:].diagonal(), 1e-9)
            self._blocks.append((rows, solved[:, 1:]))

    def multiply(self, values: Floats) -> Floats:
        """Return the precision times a vector of shape (k,)."""
        return np.concatenate([np.zeros(0), *(block @ values[rows] for rows, block in self._blocks)])


class _RareNeighbours:
    """The evidence on each victim's sensitivity in its common column for rare co-runners.

    Attributes:
        overlaps: The effective overlaps behind each usable estimate, shape (F,).
        has_met: Whether each function was a co-runner of any victim, shape (F,).
    """

    def __init__(self, fits: Sequence[SparseFit]) -> None:
        self._slowdown, error = np.array([fit.others for fit in fits]).reshape(-1, 2).T
        self._variance = error**2 + SYSTEMATIC_ERROR**2 + (_RARE_ERROR * self._slowdown) ** 2
        self._victim = np.repeat(np.arange(len(fits)), [len(fit.co_runners) for fit in fits])
        self._aggressor = np.concatenate([np.zeros(0, np.int64), *(fit.co_runners for fit in fits)])
        weights = (fit.effective_overlaps * ~np.isin(fit.co_runners, fit.columns) for fit in fits)
        self._weight = np.concatenate([np.zeros(0), *weights])
        self._total = np.bincount(self._victim, self._weight, len(fits))
        self.has_met = np.bincount(self._aggressor, minlength=len(fits)) > 0
        self.overlaps = self._total * np.isfinite(error)

    def measure(self, pressure: Floats) -> tuple[Floats, Floats]:
        """Return the information and the shift of each sensitivity's likelihood, given the pressures."""
        summed = np.bincount(self._victim, self._weight * pressure[self._aggressor], len(pressure))
        mean = summed / np.maximum(self._total, 1e-9)
        return mean**2 / self._variance, mean * self._slowdown / self._variance


def fit_factors(fits: Sequence[SparseFit], options: EstimatorOptions) -> Factors:
    """Fit the factors to one regression per function.

    A function's effect on itself and an implausible speed-up say nothing about other pairs, and are left out. A
    factor is known from `EstimatorOptions.min_overlaps` effective overlaps on, with any neighbours whose effects can
    be separated.
    """
    n = len(fits)
    rare = _RareNeighbours(fits)
    fits = [fit for fit in fits if len(fit.columns)]
    victim = np.repeat([fit.victim for fit in fits], [len(fit.columns) for fit in fits]).astype(np.int64)
    aggressor = np.concatenate([np.zeros(0, np.int64), *(fit.columns for fit in fits)])
    slowdown, se, overlaps = (_by_column(fits, name) for name in ("slowdown", "se", "effective_overlaps"))
    is_left_out = (victim == aggressor) | is_implausible_speedup(np.log1p(slowdown), se / (1.0 + slowdown))
    overlaps = overlaps * (np.isfinite(slowdown) & ~is_left_out)
    # The share of the required overlaps that each factor has.
    as_victim = np.minimum((np.bincount(victim, overlaps, n) + rare.overlaps) / options.min_overlaps, 1.0)
    as_aggressor = np.minimum(np.bincount(aggressor, overlaps, n) / options.min_overlaps, 1.0)

    sensitivity = _Factor(n, _TYPICAL_SENSITIVITY)
    pressure = _Factor(n, 1.0)
    relative_sd, average_weight = 1.0, 1.0

    def scatter(own: Floats, other: Floats, weight: float) -> Floats:
        """Return the variance of a deviation of relative size 1, given the mean squares of both factors."""
        own_floor = weight * (sensitivity.prior @ sensitivity.values) ** 2
        other_floor = weight * (pressure.prior @ pressure.values) ** 2
        return np.asarray((own + own_floor) * (other + other_floor))

    for _ in range(_ROUNDS):
        point = sensitivity.mean[victim] * pressure.mean[aggressor]
        deviation = relative_sd**2 * scatter(sensitivity.square[victim], pressure.square[aggressor], average_weight)
        deviation = np.where(is_left_out, _UNRELATED_VARIANCE, deviation / (1.0 + point) ** 2 + SYSTEMATIC_ERROR**2)
        likelihood = _Likelihood(fits, point, deviation, options.common_sd)
        diagonal = likelihood.diagonal
        for _ in range(_UPDATES):
            mean = pressure.mean[aggressor]
            weighted = likelihood.multiply(mean)
            spread = diagonal * (pressure.square[aggressor] - mean**2)
            information, shift = rare.measure(pressure.mean)
            information += np.bincount(victim, mean * weighted + spread, n)
            sensitivity.update(information, shift + np.bincount(victim, mean * likelihood.shift, n), as_victim)
            square = sensitivity.square[victim]
            shift = sensitivity.mean[victim] * likelihood.shift - square * (weighted - diagonal * mean)
            information = np.bincount(aggressor, square * diagonal, n).astype(np.float64)
            pressure.update(information, np.bincount(aggressor, shift, n).astype(np.float64), as_aggressor, _DAMPING)

        # Predict each pair without its own runs, and choose the deviations that explain the errors best.
        own_information = weighted**2 / diagonal + spread
        own_mean, own_square = sensitivity.leave_out(victim, own_information, weighted * likelihood.shift / diagonal)
        other_mean, other_square = pressure.leave_out(aggressor, square * diagonal, shift)
        expected = own_mean * other_mean
        doubt = own_square * other_square - expected**2
        estimate = (likelihood.shift - sensitivity.mean[victim] * (weighted - diagonal * mean)) / diagonal
        variance = np.maximum(1.0 / diagonal - deviation * (1.0 + point) ** 2, 1e-9)
        unexplained = variance + doubt + (SYSTEMATIC_ERROR * (1.0 + point)) ** 2
        misfits = []
        for sd, weight in _DEVIATIONS:
            total = unexplained + sd**2 * scatter(own_square, other_square, weight)
            misfits.append(
                np.sum(((estimate - expected) ** 2 / total + np.log(total))[~is_left_out]) + np.log(sd) ** 2
            )
        relative_sd, average_weight = _DEVIATIONS[np.argmin(misfits)]

    doubt += relative_sd**2 * scatter(own_square, other_square, average_weight)
    expected = np.maximum(expected, 1e-6)
    scale = float(np.average(pressure.mean, weights=rare.has_met + 1e-9)) if n else 1.0
    return Factors(
        sensitivity=sensitivity.summarize(as_victim == 1.0, options.interval, scale),
        pressure=pressure.summarize(as_aggressor == 1.0, options.interval, 1.0 / scale),
        expected=expected,
        log_sd=np.sqrt(np.log1p(doubt / expected**2)),
        estimate=np.log1p(point) + (estimate - point) / (1.0 + point),
        error=np.sqrt(variance) / (1.0 + point),
    )


def _by_column(fits: Sequence[SparseFit], name: str) -> Floats:
    """Return a per-aggressor field of the fits for their columns, shape (k,)."""
    parts = (getattr(fit, name)[np.searchsorted(fit.co_runners, fit.columns)] for fit in fits)
    return np.concatenate([np.zeros(0), *parts])
