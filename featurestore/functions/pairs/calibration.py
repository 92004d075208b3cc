"""Measure and correct the calibration of the pairs' probabilities.

True labels are never available, so each probability is checked against data that was not used to compute it. A
prediction from other pairs is checked against the pair's own measurements. An estimate from one half of the
measurements is checked against the other half. Errors that affect both halves alike cannot be detected.

The case "60 k" of the benchmark ``interference`` needs the correction. Without it, the probabilities of pairs that
never met are too cautious in some clusters, and their calibration error exceeds the benchmark's limit there.

References:
    Platt, Advances in Large Margin Classifiers (1999) 61 (intercept and slope of the log odds).
    DeGroot and Fienberg, The Statistician 32 (1983) 12 (reliability).
    Dempster, Laird and Rubin, J. R. Statist. Soc. B 39 (1977) 1 (EM).
    Schwarz, Ann. Statist. 6 (1978) 461 (Bayesian information criterion).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from scipy import special

from featurestore.array_types import Floats
from featurestore.numeric.linalg import invert_positive_definite

BINS = 10
#: With fewer pairs, probabilities are not corrected.
MIN_PAIRS = 200
#: Normal prior on the intercept and the slope.
_PRIOR_MEAN = np.array([0.0, 1.0])
_PRIOR_SD = np.array([0.5, 0.2])
_MAX_LOG_RATIO = 12.0


@dataclass(frozen=True, slots=True)
class Calibration:
    """How well predicted probabilities match observed frequencies, and a Platt scaling that corrects them.

    The reliability curve has bins of equal width. The correction is linear in the log odds.

    Attributes:
        pairs: Number of pairs in each bin.
        predicted: Mean predicted probability in each bin, NaN if the bin is empty.
        observed: Estimated share of interfering pairs in each bin.
    """

    pairs: Floats = field(default_factory=lambda: np.zeros(BINS))
    predicted: Floats = field(default_factory=lambda: np.full(BINS, np.nan))
    observed: Floats = field(default_factory=lambda: np.full(BINS, np.nan))
    intercept: float = 0.0
    slope: float = 1.0

    @property
    def error(self) -> float:
        """The expected calibration error before the correction, or NaN if there are no pairs."""
        if not self.pairs.sum():
            return float("nan")
        return float(np.nansum(self.pairs * np.abs(self.predicted - self.observed)) / self.pairs.sum())

    def apply(self, probability: Floats) -> Floats:
        """Calibrate probabilities by applying the fitted intercept and slope to their log odds."""
        calibrated: Floats = special.expit(self.intercept + self.slope * clipped_logit(probability))
        return calibrated

    def to_document(self) -> Mapping[str, Any]:
        """Return the intercept, slope, error and reliability curve (without empty bins) as JSON values."""
        return {
            "intercept": self.intercept,
            "slope": self.slope,
            "error": self.error if self.pairs.sum() else None,
            "bins": [
                {"pairs": int(pairs), "stated": float(predicted), "found": float(observed)}
                for pairs, predicted, observed in zip(self.pairs, self.predicted, self.observed, strict=True)
                if pairs
            ],
        }


def parse_calibration(document: Mapping[str, Any] | None) -> Calibration:
    """Restore only the intercept and slope from `Calibration.to_document`. None gives the identity."""
    document = document or {}
    return Calibration(intercept=float(document.get("intercept", 0.0)), slope=float(document.get("slope", 1.0)))


def clipped_logit(probability: Floats) -> Floats:
    """Return log odds that stay finite for probabilities of 0 and 1."""
    log_odds: Floats = special.logit(np.clip(probability, 1e-5, 1 - 1e-5))
    return log_odds


def estimate_share(log_ratio: Floats) -> float:
    """Estimate the share of interfering pairs by maximum likelihood, from each pair's log likelihood ratio."""
    excess = np.expm1(np.clip(log_ratio, -_MAX_LOG_RATIO, _MAX_LOG_RATIO))
    low = 0.0
    high = 1.0
    for _ in range(50):  # The log likelihood is concave, so bisect on the sign of its derivative.
        middle = (low + high) / 2
        if np.sum(excess / (1.0 + middle * excess)) > 0:
            low = middle
        else:
            high = middle
    return (low + high) / 2


def calibrate(probability: Floats, log_ratio: Floats) -> Calibration:
    """Fit a reliability curve and a Platt scaling for predicted probabilities.

    `log_ratio` gives each pair's log likelihood ratio of interfering, from independent data. NaN values are ignored.
    The correction is the identity if there are fewer than `MIN_PAIRS` pairs, or if the Bayesian information criterion
    does not favour another one.
    """
    valid = np.isfinite(probability) & np.isfinite(log_ratio)
    probability = probability[valid]
    log_ratio = log_ratio[valid]
    bin_of_pair = np.minimum((probability * BINS).astype(np.int64), BINS - 1)
    pairs = np.bincount(bin_of_pair, minlength=BINS).astype(np.float64)
    predicted = np.full(BINS, np.nan)
    observed = np.full(BINS, np.nan)
    for index in np.flatnonzero(pairs):
        members = bin_of_pair == index
        predicted[index] = probability[members].mean()
        observed[index] = estimate_share(log_ratio[members])
    intercept, slope = _fit_correction(probability, log_ratio) if len(probability) >= MIN_PAIRS else (0.0, 1.0)
    return Calibration(pairs, predicted, observed, intercept, slope)


def _fit_correction(probability: Floats, log_ratio: Floats) -> tuple[float, float]:
    """Return the maximum a posteriori intercept and slope, found by EM with one Newton step per iteration."""
    features = np.stack([np.ones(len(probability)), clipped_logit(probability)], axis=1)
    log_ratio = np.clip(log_ratio, -_MAX_LOG_RATIO, _MAX_LOG_RATIO)
    theta = _PRIOR_MEAN
    prior_precision = 1.0 / _PRIOR_SD**2
    for _ in range(50):
        score = features @ theta
        fitted = special.expit(score)
        label = special.expit(score + log_ratio)
        weight = np.maximum(fitted * (1 - fitted), 1e-4)
        gradient = features.T @ (label - fitted) - prior_precision * (theta - _PRIOR_MEAN)
        hessian = (features * weight[:, None]).T @ features + np.diag(prior_precision)
        step = invert_positive_definite(hessian) @ gradient
        theta = theta + step
        if np.abs(step).max() < 1e-6:
            break
    gain = _log_likelihood(special.expit(features @ theta), log_ratio) - _log_likelihood(probability, log_ratio)
    if gain < np.log(len(log_ratio)):
        return 0.0, 1.0
    return float(theta[0]), float(np.clip(theta[1], 0.3, 2.0))


def _log_likelihood(probability: Floats, log_ratio: Floats) -> float:
    return float(np.sum(np.log1p(probability * np.expm1(log_ratio))))
