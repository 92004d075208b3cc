"""A confidence sequence for the difference between the two arms of a trial.

A confidence sequence is a series of intervals, one after each sample, that all contain the true value with a given
probability. Unlike a confidence interval, it may be read at any time and as often as one likes.

This is the asymptotic confidence sequence of Waudby-Smith, Arbour, Sinha, Kennedy and Ramdas, "Time-uniform central
limit theory and asymptotic confidence sequences" (Annals of Statistics, 2024), for a difference of two means.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np

from featurestore.array_types import Floats, Mask

#: Probability that the interval ever lies below the true difference, which could wrongly claim a gain.
FALSE_GAIN_RATE: Final = 0.025
#: The same for the other side, which could wrongly halt a trial. For advice with any real gain it is much lower.
FALSE_HARM_RATE: Final = 0.02


@dataclass(frozen=True, slots=True)
class Tuning:
    """When a sequence begins, and for which differences it is narrowest. The latter does not affect its validity.

    Attributes:
        min_samples: Samples that are needed for the normal approximation.
        min_per_arm: The same for each arm.
        effect: The expected size of the difference, in standard deviations of one sample.
        rho: The uncertainty of `effect`, in the same unit.
    """

    min_samples: int
    min_per_arm: int
    effect: float
    rho: float


#: A gain of 10 % is about half of the standard deviation of a pod's score.
POD_TUNING: Final = Tuning(min_samples=50, min_per_arm=5, effect=0.45, rho=0.2)
#: A period averages over many pods, so it has much less noise.
PERIOD_TUNING: Final = Tuning(min_samples=12, min_per_arm=3, effect=1.5, rho=0.75)


@dataclass(frozen=True, slots=True)
class ArmDifference:
    """The advised arm's mean minus the held-out arm's mean after each sample. All arrays have shape (n_samples,).

    Attributes:
        difference: The estimate. It is NaN until there are enough samples, as are `low`, `high` and `sigma`.
        low: Lower limit of the confidence sequence.
        high: Upper limit.
        sigma: Standard deviation of one sample.
        information: Effective sample size of the difference, whose variance is ``sigma**2 / information``.
    """

    difference: Floats
    low: Floats
    high: Floats
    sigma: Floats
    information: Floats


def compute_radius(t: Floats, alpha: float, tuning: Tuning) -> Floats:
    """Compute the distance from the estimate to one limit of the sequence, in standard deviations of one sample.

    This is Robbins's normal mixture boundary. With ``tuning.effect == 0`` it is the radius in Theorem 2.2 of the
    paper, ``sqrt(2 (t rho^2 + 1) / (t^2 rho^2) * log(sqrt(t rho^2 + 1) / alpha))``. Centring the mixture on the
    expected effect makes the boundary one-sided, and narrower at the sample sizes that matter.

    Args:
        t: Effective sample sizes, positive.
        alpha: Probability that the limit is ever on the wrong side of the true value.
        tuning: Mean and standard deviation of the mixture.
    """
    rho = tuning.rho
    shift = tuning.effect / tuning.rho
    growth = t * rho**2 + 1
    radius: Floats = (np.sqrt(growth * (shift**2 + 2 * np.log(np.sqrt(growth) / alpha))) - shift) / (t * rho)
    return radius


def compare_arms(
    values: Floats, advised: Mask, holdout_share: Floats, tuning: Tuning, *, prior_squares: float = 0.0
) -> ArmDifference:
    """Compute the confidence sequence for the difference between the arms' means.

    Each sample is weighted by the inverse probability of its arm, and by ``p (1 - p)``, where p is its hold-out
    share. The second factor is the same in both arms. It matters only if the share changes: samples from a time
    with hardly any held-out pods then count less, instead of widening the interval.

    Args:
        values: One value per pod or period, shape (n_samples,), in an order that does not depend on the values.
        advised: Whether each sample is in the advised arm.
        holdout_share: The probability of the held-out arm with which each sample was drawn, between 0 and 1.
        tuning: When the sequence begins and where it is narrowest.
        prior_squares: Added to the sum of squares, so that rare events that have not occurred yet leave some doubt.
    """
    n = np.arange(1, len(values) + 1)
    weights = holdout_share * (1 - holdout_share) / np.where(advised, 1 - holdout_share, holdout_share)
    values = values - values[:1]  # avoids cancellation in the sums of squares
    with np.errstate(divide="ignore", invalid="ignore"):
        mean_a, variance_a, size_a = _accumulate(values, weights * advised)
        mean_h, variance_h, size_h = _accumulate(values, weights * ~advised)
        information = 1 / (1 / size_a + 1 / size_h)
        # A few held-out samples often understate their variance, and the variance of all samples understates it if
        # the small arm is the noisier one. The larger of the two estimates is safe in both cases.
        welch = (variance_a / size_a + variance_h / size_h) * information
        pooled = _accumulate(values, holdout_share * (1 - holdout_share))[1] + prior_squares / n
        sigma = np.sqrt(np.maximum(welch, pooled))

        n_advised = np.cumsum(advised)
        enough = (n >= tuning.min_samples) & (np.minimum(n_advised, n - n_advised) >= tuning.min_per_arm)
        difference = np.where(enough, mean_a - mean_h, np.nan)
        sigma = np.where(enough, sigma, np.nan)
        return ArmDifference(
            difference,
            low=difference - sigma * compute_radius(information, FALSE_HARM_RATE, tuning),
            high=difference + sigma * compute_radius(information, FALSE_GAIN_RATE, tuning),
            sigma=sigma,
            information=np.nan_to_num(information),
        )


def find_required_information(effect: float, tuning: Tuning) -> float:
    """Return the effective sample size from which the sequence would exclude zero, or infinity if it is huge.

    `effect` is the difference between the arms, in standard deviations of one sample.
    """
    sizes = np.geomspace(1, 1e7, 2000)
    excludes_zero = compute_radius(sizes, FALSE_HARM_RATE if effect > 0 else FALSE_GAIN_RATE, tuning) < abs(effect)
    return float(np.min(sizes[excludes_zero], initial=np.inf))


def _accumulate(values: Floats, weights: Floats) -> tuple[Floats, Floats, Floats]:
    """Return the running weighted mean, unbiased variance and effective sample size."""
    total = np.cumsum(weights)
    size = total**2 / np.cumsum(weights**2)
    mean = np.cumsum(weights * values) / total
    variance = np.maximum(np.cumsum(weights * values**2) / total - mean**2, 0) * size / (size - 1)
    return mean, variance, size
