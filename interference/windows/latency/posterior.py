"""The posterior distribution of one victim's slowdowns in the window model.

Neighbours that are busy at the same times compete to explain the same latency. Expectation propagation finds, for
each neighbour, the likelihood that remains after the others have explained what they plausibly can (the *cavity*).
Unlike in the function model, a neighbour has one coefficient per resource, of which only one is not zero.

References:
    Minka, Uncertainty in Artificial Intelligence (2001) 362.
    Hernandez-Lobato et al., J. Mach. Learn. Res. 14 (2013) 1891 (group spike-and-slab priors).
"""

from dataclasses import dataclass, replace

import numpy as np

from featurestore.array_types import Floats, Mask
from featurestore.numeric.linalg import Cholesky
from featurestore.records.verdicts import THRESHOLDS
from interference.functions.pairs.mixture import GRID
from interference.windows.latency.prior import CLASS_MASSES, MIN_EFFECT, largest_slowdown
from interference.windows.types import RESOURCES, Likelihood, MarginalLikelihoods, VictimNeighbours

#: The largest number of updates of the sites.
_ITERATIONS = 8
#: The share of each update that is applied.
_DAMPING = 0.6
#: The iterations stop when no mean slowdown changes by more than this.
_TOLERANCE = 0.003
#: If no neighbour reaches this probability by itself, there is nothing to compete for.
QUIET = 0.4
#: Exposures whose correlation is above this are alike for a reason, which another slice of time would repeat.
_LASTING_CORRELATION = 0.4
#: Standard deviation of the error in a slowdown that more data does not reduce.
SYSTEMATIC_ERROR = 0.008
#: Share of an exposure's effect that may be misplaced, because usage is measured imprecisely.
_EXPOSURE_ERROR = 0.08
#: Smallest precision of a site, which keeps the joint precision positive definite.
_MIN_SITE_PRECISION = 1.0
#: Added to the variance of a posterior, so that it can be inverted.
_MIN_VARIANCE = 1e-6
_IDENTITY = np.eye(len(RESOURCES))
_GRID_POWERS = np.stack([GRID, GRID**2])


@dataclass(frozen=True, slots=True)
class SlowdownPosterior:
    """The distribution of each neighbour's slowdown.

    Attributes:
        masses: Probability of each resource and each slowdown in `GRID`, shape (A, 3, n_grid).
        class_likelihood: Relative likelihood of each resource and size class, shape (A, 3, n_classes).
        is_quiet: See `infer_slowdowns`.
    """

    masses: Floats
    class_likelihood: Floats
    is_quiet: bool = False

    @property
    def mean(self) -> Floats:
        """The mean slowdown through each resource, shape (A, 3)."""
        return self.masses @ GRID

    @property
    def sd(self) -> Floats:
        """The standard deviation of the slowdown through each resource, shape (A, 3)."""
        sd: Floats = np.sqrt(np.maximum(self.masses @ GRID**2 - self.mean**2, 0.0))
        return sd

    @property
    def probability(self) -> Floats:
        """The probability that the slowdown exceeds `MIN_EFFECT`, shape (A,)."""
        probability: Floats = self.masses.sum(axis=1) @ (GRID > MIN_EFFECT + 1e-9)
        return np.minimum(probability, 1.0)

    @property
    def is_likely(self) -> Mask:
        """Whether each neighbour is a likely aggressor, shape (A,)."""
        return self.probability >= THRESHOLDS.likely

    def summarize(self, interval: float, relative_error: float) -> Floats:
        """Return the slowdown and the ends of an interval with the given probability, shape (3, A).

        The slowdown is the median or, for a likely aggressor, the median given that it is one. `relative_error` is
        the standard deviation of an additional error in its log.
        """
        middle = np.where(self.is_likely, 1 - self.probability / 2, 0.5)
        levels = (middle, (1 - interval) / 2, (1 + interval) / 2)
        log_grid = np.log(GRID + 1e-3)
        distance = (log_grid[:, None] - log_grid) / relative_error
        # Smaller weights would give subnormal products, which processors handle very slowly.
        blur = np.exp(np.maximum(-0.5 * distance**2, -200)) * np.gradient(log_grid)
        blur /= blur.sum(axis=1, keepdims=True)
        blurred_masses = self.masses.sum(axis=1) @ blur
        return np.array([_find_quantile(blurred_masses, level) for level in levels])


def _find_quantile(masses: Floats, level: Floats | float) -> Floats:
    """Interpolate within a cell of `GRID`, so that a size does not jump from one point to the next."""
    excess = np.cumsum(masses, axis=1) - np.reshape(level, (-1, 1))
    cell = np.argmax(excess >= 0, axis=1)
    rows = np.arange(len(masses))
    position = cell + 0.5 - excess[rows, cell] / masses[rows, cell]
    return np.asarray(np.interp(position, np.arange(len(GRID)), GRID))


def update_prior(prior_masses: Floats, information: Floats, shift: Floats, usable: Mask) -> SlowdownPosterior:
    """Multiply the result of `spread_prior` by a normal likelihood. See `MarginalLikelihoods` for the arguments."""
    log_likelihood = np.stack([shift, -information / 2], axis=-1) @ _GRID_POWERS
    log_likelihood[~usable] = -np.inf
    log_likelihood -= log_likelihood.max(axis=(1, 2), keepdims=True)
    relative = np.exp(np.maximum(log_likelihood, -200, out=log_likelihood), out=log_likelihood)
    masses = prior_masses * relative
    masses /= masses.sum(axis=(1, 2), keepdims=True)
    return SlowdownPosterior(masses, np.tensordot(relative, CLASS_MASSES.T, 1))


def spread_prior(prior: Floats) -> Floats:
    """Convert probabilities of size classes, shape (A, 3, n_classes), to those of `GRID`, shape (A, 3, n_grid)."""
    masses: Floats = np.tensordot(prior, CLASS_MASSES, 1)
    return masses


def limit_prior(prior: Floats, neighbours: VictimNeighbours) -> Floats:
    """Like `spread_prior`, without the slowdowns that a neighbour's usage is too small to cause."""
    is_possible = largest_slowdown(neighbours.usage)[:, None, None] >= GRID
    return spread_prior(prior) * is_possible


def infer_slowdowns(
    likelihood: Likelihood, prior: Floats, *, screen: bool
) -> tuple[SlowdownPosterior, MarginalLikelihoods]:
    """Combine one victim's regression result with a prior, by expectation propagation.

    Args:
        likelihood: The regression result.
        prior: Probability of each resource and size class, shape (A, 3, n_classes).
        screen: Whether to stop at once if no neighbour is at all likely by itself. The result is then quiet.

    Returns:
        The posterior, in which no neighbour explains more than its usage can cause, and the cavities.
    """
    count = len(prior)
    usable = likelihood.neighbours.usable
    precision = likelihood.precision.astype(np.float64)
    each = np.arange(count)
    blocks = (count, len(RESOURCES), count, len(RESOURCES))
    prior_masses = limit_prior(prior, likelihood.neighbours)

    def update(information: Floats, shift: Floats, mean: Floats) -> tuple[SlowdownPosterior, Floats]:
        bias = _estimate_bias(precision.reshape(blocks), information, mean)
        inflation = (likelihood.inflation + bias)[:, None]
        posterior = update_prior(prior_masses, information / inflation, shift / inflation, usable)
        return posterior, inflation

    information = np.maximum(precision.diagonal(), 1e-6).reshape(usable.shape)
    shift = likelihood.shift.reshape(usable.shape)
    posterior, inflation = update(information, shift, np.zeros(usable.shape))
    # Each neighbour's prior is approximated by a normal "site". A shift is a precision times a mean.
    mean, _ = _moments(prior_masses)
    site_precision = np.tile(_IDENTITY / 0.2**2, (count, 1, 1))
    site_shift = _multiply(site_precision, mean)
    is_quiet = screen and bool(np.all(posterior.probability < QUIET))
    for _ in range(_ITERATIONS):
        if is_quiet or not count:
            break
        joint_precision = precision.copy()
        joint_precision.reshape(blocks)[each, :, each, :] += site_precision
        covariance = Cholesky(joint_precision).inverse()
        joint_shift = likelihood.shift + site_shift.ravel()
        joint_mean = (covariance @ joint_shift).reshape(count, -1)
        marginal_covariance = covariance.reshape(blocks)[each, :, each, :]
        marginal_precision = np.linalg.inv(marginal_covariance).astype(np.float64)
        cavity_precision = marginal_precision - site_precision
        shift = _multiply(marginal_precision, joint_mean) - site_shift
        information = np.maximum(np.einsum("arr->ar", cavity_precision), 1e-6)
        posterior, inflation = update(information, shift, mean)

        # Choose each site so that site times cavity has the moments of prior times cavity.
        previous = mean
        mean, variance = _moments(posterior.masses)
        if np.abs(mean - previous).max() < _TOLERANCE:
            break
        inflated_cavity = cavity_precision / inflation[:, :, None]
        new_precision = _make_positive_definite(np.linalg.inv(variance) - inflated_cavity)
        new_shift = _multiply(new_precision + cavity_precision, mean) - shift
        site_precision += _DAMPING * (new_precision - site_precision)
        site_shift += _DAMPING * (new_shift - site_shift)

    information = information / inflation
    shift = shift / inflation
    repeated = 1 - likelihood.inflation[:, None] / inflation + likelihood.assumed
    repeated += information * _estimate_confusion(precision, posterior.sd)
    repeated = np.minimum(repeated, 1.0)
    cavities = MarginalLikelihoods(information=information, shift=shift, repeated=repeated, blocks=likelihood.blocks)
    return replace(posterior, is_quiet=is_quiet), cavities


def _make_positive_definite(precisions: Floats) -> Floats:
    values, vectors = np.linalg.eigh(precisions)
    values = np.maximum(values, _MIN_SITE_PRECISION)
    scaled_vectors = vectors * values[:, None, :]
    return np.asarray(scaled_vectors @ vectors.transpose(0, 2, 1))


def _estimate_bias(precision: Floats, information: Floats, mean: Floats) -> Floats:
    """Return the variance of each neighbour's systematic error as a multiple of the regression's, shape (A,).

    If an aggressor's usage is measured imprecisely, part of its effect leaks to the neighbours whose usage is
    correlated with it. These include innocent ones, whose usage merely reacts to the aggressor.
    """
    leak = _EXPOSURE_ERROR * np.einsum("arbs,bs->arb", precision, mean)
    leak[np.arange(len(mean)), :, np.arange(len(mean))] = 0.0
    from_leaks = (leak**2).sum(axis=2) / np.maximum(information, 1.0)
    systematic = SYSTEMATIC_ERROR**2 * information
    bias: Floats = (from_leaks + systematic).max(axis=1)
    return bias


def _estimate_confusion(precision: Floats, sd: Floats) -> Floats:
    """Return the variance of each estimate due to other neighbours that are busy at the same times, shape (A, 3)."""
    diagonal = np.maximum(precision.diagonal(), 1e-6)
    neighbour = np.arange(sd.size) // len(RESOURCES)
    squares = precision**2
    is_correlated = squares > _LASTING_CORRELATION**2 * np.outer(diagonal, diagonal)
    is_other_neighbour = neighbour[:, None] != neighbour
    squares *= is_correlated & is_other_neighbour
    confusion: Floats = squares @ sd.ravel() ** 2 / diagonal**2
    return confusion.reshape(sd.shape)


def _moments(masses: Floats) -> tuple[Floats, Floats]:
    """Return the mean, shape (A, 3), and the covariance, shape (A, 3, 3), of each neighbour's coefficients."""
    mean = masses @ GRID
    square = masses @ GRID**2
    second_moment = (square + _MIN_VARIANCE)[:, :, None] * _IDENTITY
    mean_products = np.einsum("ar,as->ars", mean, mean)
    return mean, second_moment - mean_products


def _multiply(matrices: Floats, vectors: Floats) -> Floats:
    product: Floats = np.einsum("ars,as->ar", matrices, vectors)
    return product
