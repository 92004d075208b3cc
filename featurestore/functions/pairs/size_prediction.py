"""Predict the size of the slowdown for pairs that never shared a node.

Where few pairs interfere, the best guess for a new pair follows from its probability of interfering. Where most pairs
interfere to some degree, it follows from how sensitive the victim and how aggressive the aggressor is in other pairs.
This module fits the second kind of model to the measured pairs::

    log(1 + slowdown) = mean + victim effect + aggressor effect + k * victim effect * aggressor effect

Cross-validation decides which kind is used.

References:
    Tukey, Biometrics 5 (1949) 232, for the product term.
"""

from dataclasses import dataclass

import numpy as np
from scipy import special

from featurestore.array_types import Floats, Ints

#: With fewer measured pairs, nothing is predicted.
_MIN_PAIRS = 30
_FOLDS = 8
_ITERATIONS = 12
#: Each effect is shrunk as if this many average pairs had also been measured.
_PRIOR_PAIRS = 0.3
#: Estimates are weighted as if the model's own error had this standard deviation.
_MODEL_SD = 0.05
#: Degrees of freedom of the Student t distribution of the prediction errors.
_ERROR_DEGREES = 4


@dataclass(frozen=True, slots=True)
class SizeModel:
    """The coefficients of the model, and the scale of its errors in cross-validation."""

    mean: float
    victim_effect: Floats
    aggressor_effect: Floats
    product: float
    error_scale: float = 0.0

    def predict(self, victim: Ints, aggressor: Ints) -> Floats:
        """Return the expected log(1 + slowdown) of each pair."""
        row = self.victim_effect[victim]
        column = self.aggressor_effect[aggressor]
        return self.mean + row + column + self.product * row * column

    def summarize(self, victim: Ints, aggressor: Ints, min_effect: float, interval: float) -> Floats:
        """Return each pair's probability of interfering, slowdown and interval bounds, shape (4, n_pairs)."""
        center = self.predict(victim, aggressor)
        margin = self.error_scale * special.stdtrit(_ERROR_DEGREES, (1 + interval) / 2)
        probability = special.stdtr(_ERROR_DEGREES, (center - np.log1p(min_effect)) / self.error_scale)
        return np.vstack([probability, np.expm1(np.maximum([center, center - margin, center + margin], 0.0))])


def fit_size_model(
    victim: Ints, aggressor: Ints, estimate: Floats, error: Floats, alternative: Floats, n_functions: int
) -> SizeModel | None:
    """Fit the model to the measured pairs, and return it if it predicts them better than the alternative.

    Args:
        victim: Function code of each pair's victim, shape (n_pairs,).
        aggressor: Function code of each pair's aggressor.
        estimate: Estimates of log(1 + slowdown).
        error: Their standard errors.
        alternative: Predictions of the same values that do not use the pair's own data.
        n_functions: Number of functions.
    """
    if len(estimate) < _MIN_PAIRS:
        return None
    weight = 1.0 / (1.0 + (error / _MODEL_SD) ** 2)
    fold = np.random.default_rng(0).permutation(len(estimate)) % _FOLDS
    predicted = np.empty(len(estimate))
    for held_out in (fold == index for index in range(_FOLDS)):
        model = _fit_effects(victim, aggressor, estimate, weight * ~held_out, n_functions)
        predicted[held_out] = np.maximum(model.predict(victim[held_out], aggressor[held_out]), 0.0)
    mean_error = float(np.average(np.abs(predicted - estimate), weights=weight))
    if mean_error >= np.average(np.abs(alternative - estimate), weights=weight):
        return None
    model = _fit_effects(victim, aggressor, estimate, weight, n_functions)
    # With four degrees of freedom, the mean absolute value of a t variable equals its scale.
    return SizeModel(model.mean, model.victim_effect, model.aggressor_effect, model.product, max(mean_error, 1e-3))


def _fit_effects(victim: Ints, aggressor: Ints, estimate: Floats, weight: Floats, n_functions: int) -> SizeModel:
    """Fit the coefficients by alternating weighted ridge regressions."""
    mean = float(np.average(estimate, weights=weight))
    product = 0.0
    row, column = np.zeros((2, n_functions))
    ridge = _PRIOR_PAIRS * weight.mean()

    def fit_side(codes: Ints, other: Floats) -> Floats:
        slope = np.maximum(1.0 + product * other, 0.1)
        score = np.bincount(codes, weight * slope * (estimate - mean - other), n_functions)
        effect: Floats = score / (np.bincount(codes, weight * slope**2, n_functions) + ridge)
        return effect

    for _ in range(_ITERATIONS):
        row = fit_side(victim, column[aggressor])
        column = fit_side(aggressor, row[victim])
        term = row[victim] * column[aggressor]
        rest = estimate - row[victim] - column[aggressor]
        # A product of sensitivity and pressure gives k = 1 / mean, and a sum gives about k = -1.
        slope = (weight * term) @ (rest - mean) / ((weight * term) @ term + 1e-12)
        product = float(np.clip(slope, -1.0, 1.0 / max(mean, 0.01)))
        mean = float(np.average(rest - product * term, weights=weight))
    return SizeModel(mean, row, column, product)
