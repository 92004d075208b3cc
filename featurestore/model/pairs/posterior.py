"""What the fits of all victims say, weighed together: of each pair, of how many interfere, of how well that is kept.

Estimates are taken with the victim's other aggressors integrated out (`featurestore.model.pairs.posterior`), and the two
groups of `featurestore.model.pairs.mixture` are fitted to them. `featurestore.model.pairs.classify` decides on it.

All aggressors of one victim at once: what the data say of one when the others are known to be mostly harmless.

The quadratic likelihood of the slowdowns is combined with a two-group prior for each by expectation propagation
(Minka 2001; for spike and slab priors Hernandez-Lobato et al., J. Mach. Learn. Res. 14 (2013) 1891). What it gives
for an aggressor is its likelihood with all others integrated out under their priors.
"""

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import numpy as np
from scipy import special

from featurestore.model.pairs.calibration import Calibration, calibrate
from featurestore.model.pairs.mixture import (
    LOG_GRID,
    TYPICAL_SHARE,
    Mixture,
    class_likelihoods,
    default_mixture,
    fit_mixture,
    grid_likelihood,
    tilted_moments,
)
from featurestore.model.regression.bias_correction import correct_reverse_causation
from featurestore.model.types import (
    EstimatorOptions,
    Floats,
    Ints,
    PairEvidence,
    PairPredictions,
    SparseFit,
    VictimFit,
    is_implausible_speedup,
    to_sparse_fit,
)
from featurestore.numeric.jit import jit
from featurestore.numeric.linalg import dot, invert_positive_definite, inverted, solved, squared

#: Rounds at most, and by what share of its error each aggressor's likelihood may still move in the last.
_ROUNDS = 8
_SETTLED = 1e-2
_DAMPING = 0.7


def marginalize(
    estimate: Floats, precision: Floats, prior: Floats, grid: Floats, common_sd: float
) -> tuple[Floats, Floats]:
    """Return mean and standard deviation [m] of each slowdown's likelihood, the others integrated out.

    *estimate* [m] with inverse covariance *precision* [m, m]; *prior* [m, G] masses on *grid* [G]. *common_sd* is
    the standard deviation of an error that all slowdowns of the victim share (crowding that no control caught).
    Where an estimate is `impossible` it says nothing of what they share: the others are told without it.
    """
    m = len(estimate)
    if m == 0:
        return np.zeros(0), np.zeros(0)
    if is_implausible_speedup(
        estimate, 1.0 / np.sqrt(np.maximum(np.diag(precision), 1e-12))
    ).any():  # less than its own error
        covariance = invert_positive_definite(precision)
        error = np.sqrt(np.diag(covariance))
        out = is_implausible_speedup(estimate, error)
        if out.any():
            kept = np.flatnonzero(~out)
            middle, spread = estimate.copy(), error
            middle[kept], spread[kept] = marginalize(
                estimate[kept], invert_positive_definite(covariance[np.ix_(kept, kept)]), prior[kept], grid, common_sd
            )
            return middle, spread
    return _rounds(*_begun(estimate, np.ascontiguousarray(precision), prior, grid, common_sd), prior, grid)


@jit
def _begun(
    estimate: Floats, precision: Floats, prior: Floats, grid: Floats, common_sd: float
) -> tuple[Floats, Floats, Floats, Floats]:
    """Return the precision [m, m] less what all share, its pull [m], and the first sites (`_rounds`): the priors'."""
    m, squares = len(estimate), grid**2
    weight = precision.sum(axis=1)
    by = 1.0 / (1.0 / common_sd**2 + weight.sum())
    shared, pull, site, lean = np.empty((m, m)), np.empty(m), np.empty(m), np.empty(m)
    for row in range(m):
        for other in range(m):
            shared[row, other] = precision[row, other] - weight[row] * weight[other] * by
        pull[row] = dot(0, shared[row], estimate)
        mean = dot(0, prior[row], grid)
        site[row] = 1.0 / max(dot(0, prior[row], squares) - mean**2, 1e-6)
        lean[row] = site[row] * mean
    return shared, pull, site, lean


@jit
def _rounds(
    shared: Floats, pull: Floats, site: Floats, lean: Floats, prior: Floats, grid: Floats
) -> tuple[Floats, Floats]:
    """Take all rounds over all aggressors [m] and return `integrated`; the sites (precision *site*, precision times
    mean *lean*) are changed in place.

    Compiled as a whole: a round of forty aggressors takes less than the calls of array functions that it would be.
    """
    m = len(site)
    middle, left = np.zeros(m), np.ones(m)
    for turn in range(_ROUNDS):
        centre, variance = _moments(shared, site, pull + lean)
        moved = 0.0
        for row in range(m):
            spread = max(variance[row], 1e-12)
            known, before = max(1.0 / spread - site[row], 1e-6), middle[row]
            middle[row] = (centre[row] / spread - lean[row]) / known
            moved = max(moved, abs(middle[row] - before) * np.sqrt(known), abs(known / left[row] - 1.0))
            left[row] = known
        if turn and moved < _SETTLED:
            break
        for row in range(m):
            mean, square = tilted_moments(middle[row], left[row], prior[row], grid)
            found = max(1.0 / max(square - mean**2, 1e-6) - left[row], 1e-3)
            site[row] = (1 - _DAMPING) * site[row] + _DAMPING * found
            lean[row] = (1 - _DAMPING) * lean[row] + _DAMPING * (mean * (left[row] + found) - middle[row] * left[row])
    return middle, 1.0 / np.sqrt(left)


@jit
def _moments(precision: Floats, more: Floats, pull: Floats) -> tuple[Floats, Floats]:
    """Return mean and variance [m] of the normal with the inverse covariance *precision* [m, m] and *more* [m] on its
    diagonal, and *pull* [m] the precision times the mean.

    As `gaussian.inverse`: scaled to a unit diagonal, with the least ridge that a Cholesky factor exists of. Only the
    diagonal of the inverse is made: a sixth of the work of all of it.
    """
    factor, _ = inverted(precision, more)
    return solved(factor, pull), squared(factor)


#: Classes of slowdowns that predictions learn from.
_CLASSES = 10

#: What of a fit is weighed.
_WEIGHED = (
    *("slowdown", "se", "effective_overlaps", "activations", "placebo", "placebo_se"),
    *("columns", "raw", "precision", "base"),
)

#: Victims that are weighed at once.
_THREADS = min(4, os.cpu_count() or 1)
#: Victims that a thread is handed at a time: one takes hardly longer than to hand it over.
_TOGETHER = 25

#: Pairs that are weighed at once: their likelihoods are 1.5 kB each, and stay in the cache.
_ROWS = 1_000


@dataclass(frozen=True, slots=True)
class PairEstimates:
    """The fits' arrays, one row a pair that is in one; *estimate* and *error* are of log(1 + slowdown)."""

    victim: Ints
    aggressor: Ints
    estimate: Floats
    error: Floats
    overlaps: Floats
    met: Ints
    placebo: Floats
    placebo_se: Floats


def _columns(fits: Sequence[SparseFit]) -> PairEstimates:
    def column(name: str) -> Floats:
        return np.concatenate([getattr(fit, name) for fit in fits]) if fits else np.zeros(0)

    return PairEstimates(
        np.repeat([fit.victim for fit in fits], [len(fit.met) for fit in fits]).astype(np.int64),
        column("met").astype(np.int64),
        np.log1p(column("slowdown")),
        column("se") / (1.0 + column("slowdown")),
        column("effective_overlaps"),
        column("activations").astype(np.int64),
        column("placebo"),
        column("placebo_se"),
    )


@dataclass(frozen=True, slots=True)
class Posterior:
    """All pairs of *fits* weighed together under one prior: what `evidence`, `kept` and `decide` start from.

    *told* are the fits without what is their victims' own doing (`featurestore.model.regression.bias_correction`), *pairs* the
    columns of the pairs that are in one, *beforehand* [k] their prior, then the two *groups*, and of each pair
    *middle* and *spread* [k], estimate and error with the victim's others integrated out.
    """

    fits: Sequence[VictimFit | SparseFit]
    corrected_fits: Sequence[SparseFit]
    pairs: PairEstimates
    prior_probability: Floats
    mixture: Mixture
    estimate: Floats
    error: Floats


def fit_posterior(
    fits: Sequence[VictimFit | SparseFit],
    options: EstimatorOptions,
    prior: PairPredictions | None = None,
    cached: Posterior | None = None,
) -> Posterior:
    """Weigh all pairs of *fits* under *prior*: most of the work of a decision.

    *known* is what was weighed under the same options and prior; it is returned where its fits say the same.
    """
    if cached is not None and _alike(cached.fits, fits):
        return cached
    some = correct_reverse_causation([to_sparse_fit(fit) for fit in fits])
    pairs = _columns(some)
    beforehand = prior_probabilities(pairs, prior)
    enough = pairs.overlaps >= options.min_overlaps
    # Not fitted to the estimates as they are: where something slows all runs that have company (crowding that no
    # control caught, a backend in a burst), most harmless pairs look slowed alike, and the mixture settles on a world
    # in which nearly all pairs interfere. Of a victim's pairs most are harmless: that tells what they share.
    groups = default_mixture(options.min_effect)
    middle, spread = pairs.estimate, pairs.error
    for turn in range(2):
        middle, spread = _marginalize_all(some, groups.rescale_prior(beforehand), groups, options)
        found = np.where(enough, middle, np.nan)
        groups = fit_mixture(found, spread, options.min_effect, beforehand, groups.error_scale if turn else None)
    return Posterior(fits, some, pairs, beforehand, groups, middle, spread)


def _alike(some: Sequence[VictimFit | SparseFit], others: Sequence[VictimFit | SparseFit]) -> bool:
    """Return whether the estimates of both are the very same arrays, whatever else was changed."""
    return len(some) == len(others) and all(
        type(one) is type(other) and getattr(one, name) is getattr(other, name)
        for one, other in zip(some, others, strict=True)
        for name in _WEIGHED
    )


def compute_evidence(
    fits: Sequence[VictimFit | SparseFit],
    options: EstimatorOptions | None = None,
    prior: PairPredictions | None = None,
    cached: Posterior | None = None,
) -> tuple[PairEvidence, float]:
    """Return what the fits say of each pair, and the share of pairs that interfere.

    *prior* is what is believed of a victim's other aggressors; a pair's own prior is not in its evidence. *weighed*
    may hold what `weigh` made of the same prior.
    """
    start = fit_posterior(fits, options or EstimatorOptions(), prior, cached)
    pairs, groups, middle, spread = start.pairs, start.mixture, start.estimate, start.error
    known = np.flatnonzero(np.isfinite(middle))
    classes = np.ones((len(known), 1 + _CLASSES))
    for first in range(0, len(known), _ROWS):
        rows = known[first : first + _ROWS]
        likely = grid_likelihood(middle[rows], spread[rows] * groups.error_scale)
        classes[first : first + _ROWS] = class_likelihoods(likely, groups, _CLASSES)
    trust = 1.0 / (1.0 + (spread[known] / 0.1) ** 2)
    functions = _functions(fits)
    odds = _ratio(middle[known], spread[known], groups)
    return PairEvidence(functions, pairs.victim[known], pairs.aggressor[known], odds, trust, classes), groups.share


def _functions(fits: Sequence[VictimFit | SparseFit]) -> int:
    """Return the number of functions that *fits* speak of."""
    return to_sparse_fit(fits[0]).functions if fits else 0


def calibrate_split_half(
    fits: Sequence[VictimFit | SparseFit],
    options: EstimatorOptions,
    prior: PairPredictions | None = None,
    cached: Posterior | None = None,
) -> Calibration | None:
    """Return how well probabilities from half of the time blocks foretell the evidence of the other half.

    None where no fit tells halves apart. Pairs with enough evidence count, once for each half. *weighed* as for
    `evidence`.
    """
    if not any(fit.halves for fit in fits):
        return None
    start = fit_posterior(fits, options, prior, cached)
    pairs, groups = start.pairs, start.mixture
    base = groups.rescale_prior(start.prior_probability)
    stated, judged = [], []
    for half in (0, 1):
        middle, spread = _marginalize_all(start.corrected_fits, base, groups, options, half)
        known = (pairs.overlaps >= options.min_overlaps) & np.isfinite(middle)
        ratio = np.full(len(base), np.nan)
        ratio[known] = _ratio(middle[known], spread[known], groups)
        judged.append(ratio)
        stated.append(special.expit(special.logit(np.clip(base, 1e-5, 1 - 1e-5)) + ratio))
    return calibrate(np.concatenate(stated), np.concatenate(judged[::-1]))


def prior_probabilities(pairs: PairEstimates, prior: PairPredictions | None) -> Floats:
    """Return each pair's prior probability, the typical share where nothing is predicted."""
    own = predicted_probabilities(pairs, prior)
    return np.where(np.isfinite(own), own, TYPICAL_SHARE)


def predicted_probabilities(pairs: PairEstimates, prior: PairPredictions | None) -> Floats:
    return np.full(len(pairs.victim), np.nan) if prior is None else prior.lookup(pairs.victim, pairs.aggressor)


def _ratio(middle: Floats, spread: Floats, groups: Mixture) -> Floats:
    """Return log likelihood ratios [k] of interfering."""
    found = np.zeros(len(middle))
    for first in range(0, len(middle), _ROWS):
        part = slice(first, first + _ROWS)
        likely = grid_likelihood(middle[part], spread[part] * groups.error_scale)
        found[part] = np.log(likely @ groups.interfering + 1e-12) - np.log(likely @ groups.null + 1e-12)
    return found


def _marginalize_all(
    fits: Sequence[SparseFit],
    base: Floats,
    groups: Mixture,
    options: EstimatorOptions,
    half: int | None = None,
) -> tuple[Floats, Floats]:
    """Return estimate and error [k] of every pair with the victim's other aggressors integrated out.

    Of all evidence, or of one *half* of the time blocks alone.
    """
    middle, spread = np.full(len(base), np.nan), np.full(len(base), np.nan)
    ends = np.cumsum([len(fit.met) for fit in fits])

    def one(fit: SparseFit, end: int) -> None:
        at = end - len(fit.met) + np.searchsorted(fit.met, fit.columns)
        raw, precision = (fit.raw, fit.precision) if half is None else fit.halves[half]
        middle[at], spread[at] = marginalize(
            raw, precision, groups.prior_masses(base[at]), LOG_GRID, options.common_sd
        )

    chosen = [k for k, fit in enumerate(fits) if len(fit.columns) and (half is None or fit.halves)]

    def some(first: int) -> None:
        for k in chosen[first : first + _TOGETHER]:
            one(fits[k], int(ends[k]))

    with ThreadPoolExecutor(_THREADS) as pool:  # most of it is compiled, and holds no lock
        for _ in pool.map(some, range(0, len(chosen), _TOGETHER)):
            pass
    return middle, spread
