"""The distribution of one factor of all functions, in one dimension.

A function's value is zero with some probability, and otherwise log-normal around a guess from its usage. The measured
functions refine that prior by EM, with a ridge regression on usage. If they fall into a high and a low group that
usage tells apart, the classifier's prior takes over: a function is like the measured ones of its predicted group.

In shapes, F is the number of functions, C that of their candidate guesses, and G that of the values in `GRID`.

References:
    Cragg, Econometrica 39 (1971) 829, for the hurdle model. Van Houwelingen and le Cessie, Stat. Med. 9 (1990) 1303,
    for the weight of the classifier.
"""

from typing import NamedTuple

import numpy as np
import scipy

from featurestore.array_types import Floats, Ints
from featurestore.records.interference_classes import MIN_SCORE

#: The values of a factor, and the variance of rounding to them.
GRID = np.append(0.0, np.geomspace(1e-4, 200.0, 99))
_ROUNDING = 0.05**2
_LOG_GRID = np.log(GRID[1:])
_POWERS = np.array([GRID, GRID**2])
#: A measured function spreads its weight in its group over nearby values.
_SMOOTHING = np.exp(-0.5 * (np.subtract.outer(*2 * [np.log(np.maximum(GRID, 1e-5))]) / 0.1) ** 2)
_SMOOTHING /= _SMOOTHING.sum(axis=1, keepdims=True)
#: All neighbours of one run share its input and its moment, so it shows a value only up to this relative error.
_RUN_ERROR = 1.5
#: The first guess counts as much as this many functions. The classifier needs as many in both groups.
_GUESS_FUNCTIONS = 2.0
#: This share of the functions is expected to differ from all measured ones, and keeps the first guess.
_EXCEPTIONS = 0.02
#: Prior standard deviation of the slope of a log value in the log usage.
_SLOPE_SD = 0.3


class Belief(NamedTuple):
    """The uncertainty of a guess.

    Attributes:
        share: The share of the functions whose value is not zero.
        level_sd: The standard deviation of the error in log values that all functions share.
        log_sd: That of each function's own error.
    """

    share: float
    level_sd: float
    log_sd: float


class Factor:
    """The prior, the normal likelihood and the posterior of each function's value.

    Attributes:
        masses: The posterior on `GRID`, shape (F, G).
        mean: Its means, shape (F,).
        square: Its mean squares.
        average: The mean value of the measured functions.
    """

    def __init__(self, guess: Floats, belief: Belief, features: Floats, runs: Floats) -> None:
        """Start from each function's `guess`, shape (F, C).

        `features` are the logs of its usage, or NaN. `runs` is its number of overlapped runs, plus one.
        """
        self._guess = np.log(guess.clip(GRID[1], GRID[-1]))
        self._belief = belief
        self._features = features
        self._design = np.column_stack([np.ones(len(guess)), np.nan_to_num(features)])
        self._relative_variance = _ROUNDING + _RUN_ERROR**2 / runs
        # A function that met nobody must not change the others.
        self._has_met: Floats = (runs > 1.0).astype(np.float64) + 1e-12
        self._share, _, self._log_sd = belief
        self._first = self._kernel = self._spread(0.0, belief.level_sd**2 + belief.log_sd**2)
        self._choice = np.full(guess.shape, 1 / guess.shape[1])
        self._by_group = np.zeros((len(guess), len(GRID)))
        self._likelihood = np.ones(self._by_group.shape)
        self.masses = self._prior = self._mix(self._kernel, self._share)
        self.mean, self.square = _POWERS @ self.masses.T
        self.average = float(self.mean.max(initial=0.0))

    def update(self, information: Floats, shift: Floats, partner: Factor, step: float = 1.0) -> None:
        """Take a new likelihood, and one EM step for the prior. `partner` is the dimension's other factor."""
        self._information = np.maximum(information, 0.0)  # Rounding can make it negative.
        self._shift = shift
        self._likelihood = _evaluate(self._information, shift, self._relative_variance)
        # With this value, a function would just be noisy, or sensitive.
        self._threshold = MIN_SCORE / _average(partner.mean, self._has_met)
        # The weight of each function must not depend on the outcome.
        strength = self._information * max(self.average, self._threshold) ** 2
        self._weight = strength / (1.0 + strength)
        # Both factors follow from the same cores, so the partner tells which candidates are likely.
        support = partner._share * np.einsum("fcg,fg->fc", partner._kernel, partner._likelihood[:, 1:])
        support += (1.0 - partner._share) * partner._likelihood[:, :1]
        self._choice = support / support.sum(axis=1, keepdims=True)
        self._fit_regression()
        usual = self._by_group + (1.0 - self._by_group.sum(axis=1, keepdims=True)) * self._mix(
            self._kernel, self._share
        )
        self._prior = (1.0 - _EXCEPTIONS) * usual + _EXCEPTIONS * self._mix(self._first, self._belief.share)
        self.masses = _normalize(self._prior * self._likelihood)
        mean, square = _POWERS @ self.masses.T
        self.mean = self.mean + step * (mean - self.mean)
        self.square = self.square + step * (square - self.square)
        self.average = _average(self.mean, self._weight + 1e-3 * self._has_met)

    def leave_out(self, function: Ints, information: Floats, shift: Floats) -> Floats:
        """Return the mean and mean square of some functions' values, each without a part of its likelihood."""
        information = np.maximum(self._information[function] - information, 0.0)
        likelihood = _evaluate(information, self._shift[function] - shift, self._relative_variance[function])
        return np.asarray(_POWERS @ _normalize(likelihood * self._prior[function]).T)

    def classify(self) -> None:
        """Predict each function's group from its usage. It learns from the functions that have its kinds of usage."""
        is_high = self._threshold / 2 < GRID
        in_group = np.array([~is_high, is_high])
        groups = _normalize((self._weight @ self.masses * in_group + 1e-12) @ _SMOOTHING)
        by_regression = np.sum(self._mix(self._kernel, self._share) * self._likelihood, axis=1)
        is_known = np.isfinite(self._features)
        self._by_group = np.zeros(self._by_group.shape)
        for columns in np.unique(is_known[is_known.any(axis=1)], axis=0):
            rows = is_known[:, columns].all(axis=1)
            weights = in_group @ self.masses[rows].T * self._weight[rows]
            if weights.sum(axis=1).min() < _GUESS_FUNCTIONS:
                continue
            from interference.classifier import InterferenceClassifier  # scikit-learn takes a second to import.

            usage = self._features[rows][:, columns]
            model = InterferenceClassifier().fit(
                np.tile(usage, (2, 1)), np.repeat([0, 1], len(usage)), weights.ravel()
            )
            # The classifier gives both groups the same weight.
            log_odds = model.decision_function(usage) + np.log(weights[1].sum() / weights[0].sum())
            prior = scipy.special.expit(np.outer(log_odds, [-1.0, 1.0])) @ groups
            gain = self._weight[rows] @ np.log(np.sum(prior * self._likelihood[rows], axis=1) / by_regression[rows])
            # By chance alone, each column would gain about a half.
            trust = 1.0 - columns.sum() / max(gain, columns.sum())
            is_target = (is_known == columns).all(axis=1)
            self._by_group[is_target] = trust * prior[is_target[rows]]

    def _spread(self, change: Floats | float, variance: Floats | float) -> Floats:
        """Return log-normal masses around the changed guesses, shape (F, C, G - 1)."""
        centre = np.clip(self._guess + np.reshape(change, (-1, 1)), _LOG_GRID[0], _LOG_GRID[-1])
        exponent = (_LOG_GRID - centre[..., None]) ** 2 / np.reshape(-2.0 * variance, (-1, 1, 1))
        return _normalize(np.exp(np.maximum(exponent, -60.0)))

    def _mix(self, kernel: Floats, share: float) -> Floats:
        positive = share * np.einsum("fc,fcg->fg", self._choice, kernel)
        return np.column_stack([np.full(len(kernel), 1.0 - share), positive])

    def _fit_regression(self) -> None:
        """Take one EM step for the share of the values that are not zero, and for their logs."""
        belief = self._belief
        joint = self._choice[..., None] * self._kernel * self._likelihood[:, None, 1:]
        total, first, second = (joint @ _LOG_GRID**power for power in range(3))
        positive = total.sum(axis=1)
        deviation = np.sum(first - total * self._guess, axis=1) / positive
        square = np.sum(second - 2.0 * first * self._guess + total * self._guess**2, axis=1) / positive
        zero = (1.0 - self._share) * self._likelihood[:, 0]
        exception = _EXCEPTIONS * np.sum(self._mix(self._first, belief.share) * self._likelihood, axis=1)
        cases = _normalize(np.column_stack([self._share * positive, zero, exception])) * self._weight[:, None]
        n_positive, n_zero, _ = cases.sum(axis=0)
        self._share = (n_positive + _GUESS_FUNCTIONS * belief.share) / (n_positive + n_zero + _GUESS_FUNCTIONS)

        weight, design = cases[:, 0], self._design
        penalty = np.append(belief.level_sd, np.full(design.shape[1] - 1, _SLOPE_SD)) ** -2.0
        covariance = np.linalg.inv((design.T * weight) @ design / self._log_sd**2 + np.diag(penalty))
        change = design @ covariance @ ((weight * deviation) @ design) / self._log_sd**2
        doubt = np.sum(design @ covariance * design, axis=1)
        misfit = weight @ (square - 2.0 * change * deviation + change**2 + doubt)
        self._log_sd = np.sqrt((misfit + _GUESS_FUNCTIONS * belief.log_sd**2) / (n_positive + _GUESS_FUNCTIONS))
        self._kernel = self._spread(change, self._log_sd**2 + doubt)


def _average(values: Floats, weights: Floats) -> float:
    return float(np.average(values, weights=weights)) if len(values) else 1.0


def _normalize(masses: Floats) -> Floats:
    return np.asarray(masses / masses.sum(axis=-1, keepdims=True))


def _evaluate(information: Floats, shift: Floats, relative_variance: Floats) -> Floats:
    """Return likelihoods on `GRID`, scaled to a maximum of 1, shape (n, G).

    The relative error refers to the estimate, or to half of the value, so that few runs neither prove nor refute one.
    It applies to a negative estimate too, which the largest values would otherwise explain best.
    """
    estimate = shift / np.maximum(information, 1e-12)
    blur = 1.0 + (relative_variance * information)[:, None] * np.maximum(GRID / 2, np.abs(estimate)[:, None]) ** 2
    exponent: Floats = -0.5 * (information[:, None] * (GRID - estimate[:, None]) ** 2 / blur + np.log(blur))
    exponent -= exponent.max(axis=1, keepdims=True)
    return np.exp(exponent.clip(-60.0, 0.0, out=exponent), out=exponent)
