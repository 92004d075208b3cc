"""Reduce the posterior to the two *sides* of each function: the mean slowdown that it suffers, and that it causes.

The mean is over all other functions. A pair counts with its own posterior if it has one, and otherwise with the
product of its factors.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import scipy

from featurestore.array_types import Floats, Ints, Mask
from featurestore.records.interference_classes import MIN_SCORE
from interference.functions.pairs.factor_priors import GRID, Factor
from interference.functions.pairs.factors import Factors
from interference.functions.pairs.posterior import Posterior
from interference.functions.pairs.records import PairRecords
from interference.functions.thresholds import MODEL
from interference.functions.types import EstimatorOptions

#: A side's distribution is represented by this many values, in a Latin hypercube with a row for each dimension and
#: one for the rest. The rows are the same for all functions, so no result depends on their names or order.
_DRAWS = 200
_LEVELS = (np.arange(_DRAWS) * np.array([[1], [77], [123], [43], [161]]) % _DRAWS + 0.5) / _DRAWS


class Side(NamedTuple):
    """One side of each function. Shapes are (F,).

    Attributes:
        mean: The mean slowdown.
        low: The lower end of its interval.
        high: The upper end.
        probability: The probability that it reaches `MIN_SCORE`.
        is_high: Whether half of that score is probable enough, and the whole is then expected.
        is_measured: Whether the function's own runs say enough, without its usage.
        factors: Its factor in each dimension, shape (F, D).
        log_sd: Its part of the standard deviation of the log of a predicted pair's slowdown.
    """

    mean: Floats
    low: Floats
    high: Floats
    probability: Floats
    is_high: Mask
    is_measured: Mask
    factors: Floats
    log_sd: Floats


def average_slowdowns(
    records: PairRecords, factors: Factors, posterior: Posterior, is_victim: Mask, options: EstimatorOptions
) -> tuple[Side, Side]:
    """Return the suffered and the caused side. A workload that is no function is no victim."""
    rows = np.isfinite(posterior.slowdown) & (records.victim != records.aggressor) & ~records.is_excluded
    victims, aggressors = zip(*factors.dimensions, strict=True)
    is_aggressor = is_victim | (np.bincount(records.aggressor, minlength=len(is_victim)) > 0)
    roles = (
        _Role(victims, factors.scatter[0], records.victim[rows], is_victim),
        _Role(aggressors, factors.scatter[1], records.aggressor[rows], is_aggressor),
    )
    noise = (factors.error[rows] ** 2 + MODEL.systematic_error**2) * (1.0 + factors.expected[rows]) ** 2
    spread = (posterior.high - posterior.low)[rows] / (2 * scipy.special.ndtri((1.0 + options.interval) / 2))
    overlaps = np.where(np.isfinite(records.estimate), records.overlaps, 0.0)[rows]
    suffered, caused = (
        _average(own, other, posterior.slowdown[rows], spread, noise, overlaps, factors.relative_sd, options)
        for own, other in (roles, roles[::-1])
    )
    return suffered, caused


class _Role:
    """The factors of all functions in one role, shape (F, D), and the `function` in that role in each pair."""

    def __init__(self, factors: Sequence[Factor], scatter: Floats, function: Ints, is_partner: Mask) -> None:
        self.masses = [factor.masses for factor in factors]
        self.means = np.column_stack([factor.mean for factor in factors])
        self.variances = np.maximum(np.column_stack([factor.square for factor in factors]) - self.means**2, 0.0)
        self.scatter = scatter
        self.function = function
        self.is_partner = is_partner


def _average(
    own: _Role,
    other: _Role,
    slowdown: Floats,
    spread: Floats,
    noise: Floats,
    overlaps: Floats,
    relative_sd: float,
    options: EstimatorOptions,
) -> Side:
    """`slowdown` and `spread` describe the posterior of each listed pair, and `noise` is the variance of its runs."""
    n = len(own.is_partner)
    n_partners = np.maximum(other.is_partner.sum() - other.is_partner, 1)

    def average_partners(values: Floats, replaced: Floats) -> Floats:
        """Average values of shape (F, D) over each function's partners, less a share of each listed one."""
        listed = [np.bincount(own.function, replaced * column[other.function], n) for column in values.T]
        total = other.is_partner @ values - other.is_partner[:, None] * values - np.column_stack(listed)
        return np.asarray(np.maximum(total, 0.0) / n_partners[:, None])

    mean = np.sum(own.means * average_partners(other.means, np.ones(len(slowdown))), axis=1)
    mean = np.maximum(mean + np.bincount(own.function, slowdown, n) / n_partners, 1e-6)
    # The share of each pair's uncertainty that its own runs remove.
    deviation = np.sum(own.scatter[own.function] * other.scatter[other.function], axis=1)
    measured = deviation / (deviation + noise)
    weights = average_partners(other.means, measured)
    variance = np.sum(own.means**2 * average_partners(other.variances, measured), axis=1) / n_partners
    variance += np.sum(own.scatter * average_partners(other.scatter, measured), axis=1) / n_partners
    # A pair far above its factors stands on its own runs, however few.
    expected = np.sum(own.means[own.function] * other.means[other.function], axis=1)
    own_share = np.maximum(measured, 1.0 - expected / np.maximum(slowdown, 1e-6))
    variance += np.bincount(own.function, own_share * spread**2, n) / n_partners**2
    variance += (options.common_sd * np.bincount(own.function, measured, n) / n_partners) ** 2

    # A function's own factors may well be either zero or large, so their distributions are kept.
    from_factors = np.sum(own.means * weights, axis=1)
    weights *= np.minimum(mean / np.maximum(from_factors, 1e-12), 1.0)[:, None]
    draws = np.tile(np.maximum(mean - from_factors, 0.0), (_DRAWS, 1))
    for masses, weight, levels in zip(own.masses, weights.T, _LEVELS, strict=False):
        cells = np.sum(np.cumsum(masses, axis=1)[:, :-1] < levels[:, None, None], axis=2)
        draws += weight * GRID[cells]
    shape = np.maximum(mean**2 / (variance + (MODEL.relative_error * mean / 2) ** 2), 1.0)
    draws *= (
        np.maximum(1.0 - 1.0 / (9.0 * shape) + scipy.special.ndtri(_LEVELS[-1:].T) / np.sqrt(9.0 * shape), 0.0) ** 3
    )
    low, high = np.quantile(draws, [(1.0 - options.interval) / 2, (1.0 + options.interval) / 2], axis=0)

    precision = np.bincount(own.function, (overlaps > 0) / (noise + (MIN_SCORE / 2) ** 2), n)
    has_overlaps = np.bincount(own.function, overlaps, n) >= options.min_overlaps
    typical = average_partners(other.means, np.zeros(len(slowdown))) + 1e-12
    relative_variance = np.sum(own.variances * typical**2, axis=1) / np.sum(own.means * typical + 1e-12, axis=1) ** 2
    near_chance = np.mean(draws >= MIN_SCORE / 2, axis=0)
    return Side(
        mean=mean,
        low=np.minimum(low, mean),
        high=np.maximum(high, mean),
        probability=np.mean(draws >= MIN_SCORE, axis=0),
        is_high=(near_chance >= MODEL.high_side) & (mean >= MIN_SCORE * near_chance),
        is_measured=has_overlaps & (precision * np.maximum(MIN_SCORE, mean / 2) ** 2 >= 1.0),
        factors=own.means,
        log_sd=np.sqrt(np.log1p(relative_variance) + np.log1p(relative_sd**2) / 2),
    )
