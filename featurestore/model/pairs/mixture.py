"""Two groups of pairs, the harmless and the interfering: their mixture, its fit, and what it makes of an estimate.

Sources: Benjamini and Hochberg, J. R. Statist. Soc. B 57 (1995) 289; Efron, Large-Scale Inference (2010), ch. 2
(two groups) and 6 (widened errors); Stephens, Biostatistics 18 (2017) 275 (groups mixed from many parts, by EM).
Estimates and errors are of log(1 + slowdown), on whose scale the likelihood is nearest to a normal one.

Sums over the grid of slowdowns, cell by cell: likelihoods, moments and quantiles of a pair's slowdown.

Compiled, with an exponential that a processor takes of several cells at once: these sums are most of what deciding
over all pairs takes. Cells that are less likely than the best by `NEXT_TO_NONE` count for nothing (1e-26).
"""

from dataclasses import dataclass

import numpy as np
from scipy import special

from featurestore.evaluation.explain import SYSTEMATIC_ERROR
from featurestore.model.types import Bools, Floats, Ints
from featurestore.numeric.jit import jit, span, summed

#: The log of the likelihood of a cell, less that of the best, from which on it counts.
NEXT_TO_NONE = -60.0


@summed
def exponential(level: float) -> float:
    """Return e to the power of *level*, `NEXT_TO_NONE` to 0, within 2e-13 of itself.

    The power of a thousandth, by eight terms of its series, squared ten times: no branch and no table.
    """
    y = level * (1.0 / 1024)
    p = 1 + y * (1 / 6) * (1 + y * (1 / 7) * (1 + y * (1 / 8)))
    p = 1 + y * (1 + y * (1 / 2) * (1 + y * (1 / 3) * (1 + y * (1 / 4) * (1 + y * (1 / 5) * p))))
    for _ in range(10):
        p *= p
    return p


@summed
def likelihoods(estimate: Floats, variance: Floats, grid: Floats) -> Floats:
    """Return the likelihood [k, G] of each cell of *grid*, ascending, under normal *estimate* [k], *variance* [k].

    Scaled to a row maximum of 1.
    """
    found = np.empty((len(estimate), len(grid)))
    for k in range(len(estimate)):
        _likelihood(estimate[k], variance[k], grid, found[k])
    return found


@jit
def posterior_quantiles(
    estimate: Floats,
    variance: Floats,
    chance: Floats,
    null: Floats,
    interfering: Floats,
    grid: Floats,
    levels: Floats,
) -> tuple[Floats, Ints]:
    """Return of the slowdown of each pair [k] the probability of interfering [k], and the cell [k, levels] of *grid*
    up to which its mass is at least each of *levels*.

    *chance* [k] is the pair's prior, *null* and *interfering* [G] are the masses of both groups.
    """
    inside = np.zeros(len(estimate))
    place = np.zeros((len(estimate), len(levels)), np.int64)
    mass = np.empty(len(grid))
    for k in range(len(estimate)):
        _likelihood(estimate[k], variance[k], grid, mass)
        total, above = _weighed(mass, chance[k], null, interfering)
        inside[k] = above / max(total, 1e-300)
        for column in range(len(levels)):
            cell, held = 0, mass[0]
            while held < levels[column] * total and cell < len(grid) - 1:
                cell += 1
                held += mass[cell]
            place[k, column] = cell
    return inside, place


@summed
def mixtures(chance: Floats, null: Floats, interfering: Floats) -> Floats:
    """Return the masses [k, G] of pairs that have those of *interfering* [G] by *chance* [k], else of *null* [G]."""
    found = np.empty((len(chance), len(null)))
    for k in range(len(chance)):
        for cell in range(len(null)):
            found[k, cell] = chance[k] * interfering[cell] + (1 - chance[k]) * null[cell]
    return found


@summed
def tilted_moments(middle: float, precision: float, prior: Floats, grid: Floats) -> tuple[float, float]:
    """Return mean and mean square of *prior* [G] on *grid* [G], ascending, times a normal likelihood."""
    nearest, first, last = _within(middle, 1.0 / precision, grid)
    total, mean, square = 0.0, 0.0, 0.0
    for cell in span(first, last):
        left = middle - grid[cell]
        mass = exponential(-0.5 * precision * (left * left - nearest)) * prior[cell]
        total += mass
        mean += mass * grid[cell]
        square += mass * grid[cell] * grid[cell]
    total = max(total, 1e-300)
    return mean / total, square / total


@summed
def _likelihood(estimate: float, variance: float, grid: Floats, found: Floats) -> None:
    nearest, first, last = _within(estimate, variance, grid)
    each = -0.5 / variance
    found[:] = 0.0
    for cell in span(first, last):
        left = estimate - grid[cell]
        found[cell] = exponential(each * (left * left - nearest))


@jit
def _within(middle: float, variance: float, grid: Floats) -> tuple[float, int, int]:
    """Return `_nearest`, and from which cell of *grid* up to which a normal likelihood counts."""
    nearest = _nearest(middle, grid)
    reach = np.sqrt(nearest - 2 * NEXT_TO_NONE * variance)
    return nearest, int(np.searchsorted(grid, middle - reach)), int(np.searchsorted(grid, middle + reach))


@summed
def _weighed(mass: Floats, chance: float, null: Floats, interfering: Floats) -> tuple[float, float]:
    """Weigh the likelihoods *mass* [G] by the prior; return their sum and that of the interfering."""
    total, above = 0.0, 0.0
    for cell in range(len(mass)):
        mass[cell] *= chance * interfering[cell] + (1 - chance) * null[cell]
        total += mass[cell]
        above += mass[cell] if interfering[cell] > 0 else 0.0
    return total, above


@jit
def _nearest(middle: float, grid: Floats) -> float:
    """Return the squared distance of *middle* to the nearest cell of *grid*, ascending."""
    at = np.searchsorted(grid, middle)
    nearest = np.inf
    if at < len(grid):
        nearest = (middle - grid[at]) ** 2
    if at > 0:
        nearest = min(nearest, (middle - grid[at - 1]) ** 2)
    return nearest


#: The share of interfering pairs that prior probabilities are relative to.
TYPICAL_SHARE = 0.12

#: Slowdowns that are weighed, up to sixty times as long, and the same on the scale of the likelihood.
GRID = np.concatenate(
    [np.linspace(0.0, 0.1, 41), np.linspace(0.105, 0.5, 80), np.geomspace(0.51, 6.0, 50), np.geomspace(6.6, 60.0, 24)]
)
LOG_GRID = np.log1p(GRID)
#: What each point of the grid stands for; the first one only for what lies above it.
CELL_WIDTH = np.gradient(GRID) * np.where(GRID > 0, 1.0, 0.5)

#: The parts that each group is mixed from: half normals of these standard deviations, lognormals about these
#: slowdowns with this standard deviation of the log.
_NULL_SDS = np.geomspace(0.003, 0.04, 12)
_MIDDLES, _NARROW = np.geomspace(0.11, 40.0, 20), 0.25
#: What is believed of the parts beforehand (centre and width of their logs), and how many pairs that is worth.
_NULL_SD, _NULL_SPREAD, _NULL_PAIRS = 0.012, 0.5, 20.0
_MIDDLE, _WIDTH, _SLAB_PAIRS = 0.2, 0.8, 15.0
#: Standard deviation of the common shift of the log odds of interfering.
_SHIFT_SD = 1.0
_ROWS = 1_000
#: So many pairs, evenly taken, tell how wide the errors are.
_MOST = 2000
_TURNS, _ROUNDS = 60, 2
#: By how much errors may be over- or understated, what was usual on simulated clusters (control groups that explain
#: nothing widen them), and how firmly it is believed: so many times the squared log is taken from the log likelihood.
_FACTORS = (0.75, 0.8, 0.85, 0.9, 0.95, 1.0, 1.05, 1.1, 1.2, 1.3, 1.45, 1.6, 1.8, 2.0)
_USUAL, _FIRM = 0.88, 50.0


@dataclass(frozen=True, slots=True)
class Mixture:
    """Masses over `GRID` [G] of the *null* and the *interfering* group, the *share* of the latter.

    *widening* is the factor by which the errors were found to be understated.
    """

    null: Floats
    interfering: Floats
    share: float
    error_scale: float

    def rescale_prior(self, probability: Floats) -> Floats:
        """Return prior probabilities [k] whose odds are moved from a mean of `TYPICAL` to this mixture's share."""
        odds = special.logit(np.clip(probability, 1e-4, 1 - 1e-4)) + special.logit(self.share)
        moved: Floats = special.expit(odds - special.logit(TYPICAL_SHARE))
        return moved

    def prior_masses(self, prior: Floats) -> Floats:
        """Return masses [k, G] of slowdowns that interfere with probability *prior* [k]."""
        return mixtures(prior, self.null, self.interfering)


def benjamini_hochberg(p: Floats, level: float) -> Bools:
    """Return which of the p values [k] are discoveries at false-discovery rate *level*; NaN never is."""
    found = np.zeros(len(p), bool)
    known = np.flatnonzero(np.isfinite(p))
    order = known[np.argsort(p[known], kind="stable")]
    passed = np.flatnonzero(p[order] <= level * np.arange(1, len(order) + 1) / max(len(order), 1))
    if len(passed):
        found[order[: passed[-1] + 1]] = True
    return found


def component_masses(null_sd: float, middle: float, width: float, least: float) -> tuple[Floats, Floats]:
    """Return the masses [G] of half a normal from 0 up to *least* and of a lognormal above it."""
    null = np.where(least >= GRID, np.exp(-0.5 * (GRID / null_sd) ** 2), 0.0) * CELL_WIDTH
    positive = np.maximum(GRID, 1e-3)
    z = (np.log(positive) - middle) / width
    slab = np.where(least < GRID, np.exp(-0.5 * z**2) / positive, 0.0) * CELL_WIDTH
    return null / null.sum(), slab / max(float(slab.sum()), 1e-300)


def basis_masses(least: float) -> tuple[Floats, Floats]:
    """Return the masses [parts, G] that the harmless and the interfering group are mixed from."""
    nulls = [component_masses(float(sd), 0.0, 1.0, least)[0] for sd in _NULL_SDS]
    return np.stack(nulls), np.stack(
        [component_masses(1.0, np.log(middle), _NARROW, least)[1] for middle in _MIDDLES]
    )


def _over(values: Floats, centre: float, width: float, pairs: float) -> Floats:
    """Return how many pairs each part is worth beforehand: a lognormal over *values*, *pairs* in all."""
    worth = np.exp(-0.5 * ((np.log(values) - np.log(centre)) / width) ** 2) + 1e-3
    found: Floats = pairs * worth / worth.sum()
    return found


def grid_likelihood(estimate: Floats, error: Floats) -> Floats:
    """Return the likelihood [k, G] of each grid slowdown, scaled to a row maximum of 1; NaN says nothing.

    Besides its standard *error* an estimate is off by `FLOOR`.
    """
    return likelihoods(*_normal(estimate, error), LOG_GRID)


def _normal(estimate: Floats, error: Floats) -> tuple[Floats, Floats]:
    """Return mean and variance [k] of the likelihood; where nothing is said it is flat."""
    known = np.isfinite(estimate) & np.isfinite(error) & (error > 0)
    return np.where(known, estimate, 0.0), np.square(np.where(known, error, 1e3)) + SYSTEMATIC_ERROR**2


def default_mixture(least: float) -> Mixture:
    """Return the two groups that are believed beforehand, before any estimate is seen; *least* effect that counts."""
    nulls, slabs = basis_masses(least)
    worth0, worth1 = _worth()
    return Mixture(worth0 / worth0.sum() @ nulls, worth1 / worth1.sum() @ slabs, TYPICAL_SHARE, 1.0)


def _worth() -> tuple[Floats, Floats]:
    """Return how many pairs each part of either group is worth beforehand."""
    return (
        _over(_NULL_SDS, _NULL_SD, _NULL_SPREAD, _NULL_PAIRS),
        _over(_MIDDLES, _MIDDLE, _WIDTH, _SLAB_PAIRS),
    )


def fit_mixture(
    estimate: Floats, error: Floats, min_effect: float, prior: Floats, error_scale: float | None = None
) -> Mixture:
    """Fit the two groups to estimates [k] with standard errors by marginal maximum likelihood (EM).

    *prior* [k] are prior probabilities of interfering, pair by pair, relative to a mean of `TYPICAL`; their odds are
    shifted by one common factor. Estimates that are NaN or hardly determined take no part. *widening* is found too,
    unless it is given.
    """
    use = np.isfinite(estimate) & np.isfinite(error) & (error > 0) & (error < 1.0)
    x, s = estimate[use], error[use]
    odds = special.logit(np.clip(prior[use], 1e-4, 1 - 1e-4)) - special.logit(TYPICAL_SHARE)
    nulls, slabs = basis_masses(min_effect)
    worth0, worth1 = _worth()
    weight0, weight1, share, wider = worth0 / worth0.sum(), worth1 / worth1.sum(), TYPICAL_SHARE, error_scale or 1.0
    for turn in range((1 if error_scale else _ROUNDS) if len(x) else 0):
        if turn:
            wider = _widening(x, s, weight0 @ nulls, weight1 @ slabs, special.expit(odds + special.logit(share)))
        below, above = np.empty((len(nulls), len(x))), np.empty((len(slabs), len(x)))
        for first in range(0, len(x), _ROWS):
            part = slice(first, first + _ROWS)
            table = grid_likelihood(x[part], s[part] * wider)
            below[:, part], above[:, part] = nulls @ table.T, slabs @ table.T
        share = _mixed(below, above, odds, worth0, worth1, weight0, weight1, share)
    return Mixture(weight0 @ nulls, weight1 @ slabs, share, wider)


@summed
def _mixed(
    below: Floats,
    above: Floats,
    odds: Floats,
    worth0: Floats,
    worth1: Floats,
    weight0: Floats,
    weight1: Floats,
    share: float,
) -> float:
    """Take all turns of EM and return the share; the parts' weights [parts] are changed in place.

    *below* and *above* [parts, k] are the likelihoods of the pairs in the parts of each group, *odds* [k] their log
    odds less the typical ones, *worth0* and *worth1* what the parts are worth beforehand. Compiled, since a turn is
    little work in many steps.
    """
    against = np.exp(-odds)
    for _ in range(_TURNS):
        level, curve, slope = np.log(share / (1 - share)), 1 / _SHIFT_SD**2, 0.0
        by0, by1 = weight0 @ below, weight1 @ above
        for k in range(len(odds)):
            chance, f0, f1 = share / (share + against[k] * (1 - share)), by0[k], by1[k]
            inside = chance * f1 / max(chance * f1 + (1 - chance) * f0, 1e-300)
            by0[k], by1[k] = (1 - inside) / max(f0, 1e-300), inside / max(f1, 1e-300)
            curve += chance * (1 - chance)
            slope += inside - chance
        weight0[:] = weight0 * (below @ by0) + worth0
        weight1[:] = weight1 * (above @ by1) + worth1
        weight0 /= weight0.sum()
        weight1 /= weight1.sum()
        shift = level - np.log(TYPICAL_SHARE / (1 - TYPICAL_SHARE))
        shift += (slope - shift / _SHIFT_SD**2) / curve
        share = min(max(1.0 / (1.0 + (1 - TYPICAL_SHARE) / TYPICAL_SHARE * np.exp(-shift)), 0.002), 0.6)
    return share


def _widening(estimate: Floats, error: Floats, null: Floats, slab: Floats, chance: Floats) -> float:
    """Return by how much the errors are understated: the factor under which the estimates are most likely."""
    best, found, each = -np.inf, 1.0, max(len(estimate) / _MOST, 1.0)
    if len(estimate) > _MOST:
        some = np.linspace(0, len(estimate) - 1, _MOST).astype(np.int64)
        estimate, error, chance = estimate[some], error[some], chance[some]
    for factor in _FACTORS:
        variance = np.square(error * factor) + SYSTEMATIC_ERROR**2
        fit = each * _marginal(estimate, variance, null, slab, chance, LOG_GRID)
        fit -= _FIRM * float(np.log(factor / _USUAL)) ** 2
        if fit > best:
            best, found = fit, factor
    return found


@jit
def _marginal(estimate: Floats, variance: Floats, null: Floats, slab: Floats, chance: Floats, grid: Floats) -> float:
    """Return the log likelihood of estimates [k] with *variance* [k] under both groups, but for a constant.

    Compiled; cells that are less likely than the best by `NEXT_TO_NONE` are not computed.
    """
    found = 0.0
    for k in range(len(estimate)):
        nearest = np.inf
        for cell in range(len(grid)):
            nearest = min(nearest, (estimate[k] - grid[cell]) ** 2)
        above, below, each = 0.0, 0.0, -0.5 / variance[k]
        for cell in range(len(grid)):
            level = each * ((estimate[k] - grid[cell]) ** 2 - nearest)
            if level > NEXT_TO_NONE:
                mass = np.exp(level)
                above += mass * slab[cell]
                below += mass * null[cell]
        total = (chance[k] * above + (1 - chance[k]) * below) / np.sqrt(variance[k])
        found += np.log(total) + each * nearest
    return found


def class_likelihoods(likely: Floats, groups: Mixture, classes: int) -> Floats:
    """Return the likelihoods [k, 1 + classes] of being harmless and of each class of interfering slowdowns.

    *likely* [k, G] is that of `likelihood`; the classes are equally probable in the interfering group, lowest first.
    """
    middle = np.cumsum(groups.interfering) - groups.interfering / 2
    place = np.minimum((middle * classes).astype(np.int64), classes - 1)
    share = np.zeros((len(GRID), classes))
    share[np.arange(len(GRID)), place] = groups.interfering
    share[:, share.sum(axis=0) == 0] = groups.interfering[:, None]
    found = np.concatenate([(likely @ groups.null)[:, None], likely @ (share / share.sum(axis=0))], axis=1) + 1e-12
    scaled: Floats = found / found.max(axis=1, keepdims=True)
    return scaled


def summarize_posterior(
    groups: Mixture, estimate: Floats, error: Floats, prior: Floats, interval: float
) -> tuple[Floats, Floats, Floats, Floats]:
    """Return probability, median, low and high [k] of the slowdown given estimates [k] and prior [k].

    A NaN estimate leaves the prior as it is. *interval* is the mass between low and high.
    """
    tail = (1 - interval) / 2
    levels = np.minimum(np.array([0.5, tail, 1 - tail]), 1 - 1e-9)
    probability, place = posterior_quantiles(
        *_normal(estimate, error * groups.error_scale),
        np.asarray(prior, np.float64),
        groups.null,
        groups.interfering,
        LOG_GRID,
        levels,
    )
    median, low, high = GRID[place.T]
    return probability, median, low, high
