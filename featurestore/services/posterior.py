"""The posterior distribution of one victim's slowdowns in the window model.

Neighbours that are busy at the same times compete to explain the same latency. Expectation propagation finds, for
each neighbour, the likelihood that remains after the others have explained what they plausibly can (the *cavity*).
Unlike in the function model, a neighbour has one coefficient per resource, of which only one is not zero.

References:
    Minka, Uncertainty in Artificial Intelligence (2001) 362.
    Hernandez-Lobato et al., J. Mach. Learn. Res. 14 (2013) 1891 (group spike-and-slab priors).
"""

from dataclasses import dataclass

import numpy as np

from featurestore.array_types import Floats
from featurestore.functions.pairs.mixture import GRID
from featurestore.numeric.linalg import Cholesky
from featurestore.services.prior import CLASS_MASSES, MIN_EFFECT, SIZE_CLASS
from featurestore.services.types import RESOURCES, Likelihood

_ITERATIONS = 8
_DAMPING = 0.6
#: Standard deviation of the error in a slowdown that more data does not reduce.
_SYSTEMATIC_ERROR = 0.008
#: Smallest precision of a site, and smallest variance of a posterior. They keep the matrices positive definite.
_MIN_SITE_PRECISION, _MIN_VARIANCE = 1.0, 1e-6
_IDENTITY = np.eye(len(RESOURCES))
_MASS_IN_CLASS = CLASS_MASSES.sum(axis=0)


@dataclass(frozen=True, slots=True)
class SlowdownPosterior:
    """The distribution of each neighbour's slowdown.

    Attributes:
        masses: Probability of each resource and each slowdown in `GRID`, shape (A, 3, n_grid).
        evidence: Relative likelihood of each resource and size class, shape (A, 3, n_classes).
        error: Standard error of the slowdown through each resource, without the prior, shape (A, 3).
    """

    masses: Floats
    evidence: Floats
    error: Floats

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

    def quantiles(self, levels: tuple[float, ...], relative_error: float) -> Floats:
        """Return quantiles of the slowdown, shape (len(levels), A).

        `relative_error` is the standard deviation of an additional error in the log of the slowdown.
        """
        log_grid = np.log(GRID + 1e-3)
        blur = np.exp(-0.5 * ((log_grid[:, None] - log_grid) / relative_error) ** 2) * np.gradient(log_grid)
        cumulative = np.cumsum(self.masses.sum(axis=1) @ (blur / blur.sum(axis=1, keepdims=True)), axis=1)
        return np.array([GRID[np.argmax(cumulative >= level, axis=1)] for level in levels])


def infer_slowdowns(likelihood: Likelihood, prior: Floats) -> SlowdownPosterior:
    """Combine one victim's regression result with a prior, by expectation propagation.

    Args:
        likelihood: The regression result.
        prior: Probability of each resource and size class, shape (A, 3, n_classes).
    """
    count = len(prior)
    if not count:
        return SlowdownPosterior(np.zeros((0, len(RESOURCES), len(GRID))), prior, np.zeros((0, len(RESOURCES))))
    precision, each = likelihood.precision.astype(np.float64), np.arange(count)
    blocks = (count, len(RESOURCES), count, len(RESOURCES))
    prior_masses = prior[:, :, SIZE_CLASS] * _MASS_IN_CLASS
    # Each neighbour's prior is approximated by a normal "site". A shift is a precision times a mean.
    mean, _ = _moments(prior_masses)
    site_precision = np.tile(_IDENTITY / 0.2**2, (count, 1, 1))
    site_shift = _multiply(site_precision, mean)
    for _ in range(_ITERATIONS):
        joint_precision = precision.copy()
        joint_precision.reshape(blocks)[each, :, each, :] += site_precision
        covariance = Cholesky(joint_precision).inverse()
        joint_mean = (covariance @ (likelihood.shift + site_shift.ravel())).reshape(count, -1)
        marginal_precision = np.linalg.inv(covariance.reshape(blocks)[each, :, each, :]).astype(np.float64)
        cavity_precision = marginal_precision - site_precision
        cavity_shift = _multiply(marginal_precision, joint_mean) - site_shift

        information = np.maximum(np.einsum("arr->ar", cavity_precision), 1e-6)
        inflation = _inflate(likelihood, precision.reshape(blocks), information, mean)[:, None]
        log_likelihood = (cavity_shift / inflation)[:, :, None] * GRID
        log_likelihood -= (information / inflation)[:, :, None] * GRID**2 / 2
        log_likelihood[~likelihood.neighbours.usable] = -np.inf
        relative = np.exp(np.maximum(log_likelihood - log_likelihood.max(axis=(1, 2), keepdims=True), -200))
        masses = prior_masses * relative
        masses /= masses.sum(axis=(1, 2), keepdims=True)

        # Choose each site so that site times cavity has the moments of prior times cavity.
        mean, variance = _moments(masses)
        values, vectors = np.linalg.eigh(np.linalg.inv(variance) - cavity_precision / inflation[:, :, None])
        new_precision = (vectors * np.maximum(values, _MIN_SITE_PRECISION)[:, None, :]) @ vectors.transpose(0, 2, 1)
        new_shift = _multiply(new_precision + cavity_precision, mean) - cavity_shift
        site_precision += _DAMPING * (new_precision - site_precision)
        site_shift += _DAMPING * (new_shift - site_shift)
    return SlowdownPosterior(masses, relative @ CLASS_MASSES.T, np.sqrt(inflation / information))


def _inflate(likelihood: Likelihood, precision: Floats, information: Floats, mean: Floats) -> Floats:
    """Return the factor by which each neighbour's variance exceeds that of the regression, shape (A,).

    If an aggressor's usage is measured imprecisely, part of its effect leaks to the neighbours whose usage is
    correlated with it. These include innocent ones, whose usage merely reacts to the aggressor.
    """
    leak = likelihood.misalignment * np.einsum("arbs,bs->arb", precision, mean)
    leak[np.arange(len(mean)), :, np.arange(len(mean))] = 0.0
    extra = (leak**2).sum(axis=2) / np.maximum(information, 1.0) + _SYSTEMATIC_ERROR**2 * information
    inflation: Floats = likelihood.inflation + extra.max(axis=1)
    return inflation


def _moments(masses: Floats) -> tuple[Floats, Floats]:
    """Return the mean, shape (A, 3), and the covariance, shape (A, 3, 3), of each neighbour's coefficients."""
    mean, square = masses @ GRID, masses @ GRID**2
    return mean, (square + _MIN_VARIANCE)[:, :, None] * _IDENTITY - mean[:, :, None] * mean[:, None, :]


def _multiply(matrices: Floats, vectors: Floats) -> Floats:
    product: Floats = np.einsum("ars,as->ar", matrices, vectors)
    return product
