"""Ordered probit regression with uncertain labels, fitted by expectation propagation.

Each pair has a normal latent score u with mean ``features @ theta`` and variance 1. The pair is harmless if u is
below zero. Above zero, its slowdown grows with u. A class is a range of u between two edges. It is not observed; only
the likelihood of each class is. Groups of coefficients have normal priors whose variances are estimated from the
data.

References:
    McCullagh, J. R. Statist. Soc. B 42 (1980) 109 (ordered classes of a latent variable).
    Minka, Uncertainty in Artificial Intelligence (2001) 362 (expectation propagation).
    Opper and Winther, Neural Computation 12 (2000) 2655 (the cavity as a leave-one-out estimate).
    MacKay, Neural Computation 4 (1992) 415 (group variances).
"""

from dataclasses import dataclass

import numpy as np
from scipy import sparse, special

from featurestore.array_types import Floats, Ints
from featurestore.numeric.linalg import invert_positive_definite

_ITERATIONS = 12
_DAMPING = 0.8
#: The prior variance of a group has the weight of this many coefficients.
_PSEUDO_COEFFICIENTS = 10.0
#: Initial standard deviation of the latent harm over all pairs.
_INITIAL_SD = 1.22
_INTERCEPT_PRECISION = 4.0


@dataclass(frozen=True, slots=True)
class ProbitFit:
    """A fitted ordered probit model.

    Attributes:
        theta: Coefficients, shape (n_features,).
        covariance: Their posterior covariance.
        loo_mean: Leave-one-out mean of ``features @ theta`` for each training pair.
        loo_variance: Its variance.
    """

    theta: Floats
    covariance: Floats
    loo_mean: Floats
    loo_variance: Floats

    def predict(self, features: sparse.csr_matrix) -> tuple[Floats, Floats]:
        """Return the mean and variance of the linear predictor ``features @ theta`` for each row."""
        return features @ self.theta, _SplitMatrix(features).quadratic_form(self.covariance)


def harm_probability(mean: Floats, variance: Floats) -> Floats:
    """Return the probability that u is positive, given the mean and variance of ``features @ theta``."""
    probability: Floats = special.ndtr(mean / np.sqrt(1.0 + variance))
    return probability


def class_edges(mean: float, sd: float, n_classes: int) -> Floats:
    """Return the edges that divide the positive values of u into `n_classes` equally probable ranges."""
    harmful_share = special.ndtr(mean / sd)
    inner = mean - sd * special.ndtri(harmful_share * (1.0 - np.arange(1, n_classes) / n_classes))
    return np.concatenate([[-np.inf, 0.0], inner, [np.inf]])


def latent_moments(mean: Floats, variance: Floats, edges: Floats, likelihoods: Floats) -> tuple[Floats, Floats]:
    """Return the posterior mean and variance of each latent score, given its likelihood of each class."""
    mean = mean[:, None]
    sd = np.sqrt(variance)[:, None]
    z = (edges - mean) / sd
    density = np.exp(-0.5 * z**2) / np.sqrt(2 * np.pi)
    # In the upper tail, use the survival function to avoid subtracting two numbers close to one.
    mass = np.where(z[:, :-1] > 0, -np.diff(special.ndtr(-z), axis=1), np.diff(special.ndtr(z), axis=1))
    first = mean * mass - sd * np.diff(density, axis=1)
    finite_edges = np.where(np.isfinite(edges), edges, 0.0)
    second = (mean**2 + sd**2) * mass - sd * np.diff((finite_edges + mean) * density, axis=1)
    total = np.maximum(np.sum(mass * likelihoods, axis=1), 1e-300)
    posterior_mean = np.sum(first * likelihoods, axis=1) / total
    return posterior_mean, np.maximum(np.sum(second * likelihoods, axis=1) / total - posterior_mean**2, 1e-4)


def fit_ordered_probit(
    features: sparse.csr_matrix, group: Ints, prior_sd: Floats, likelihoods: Floats, share: float
) -> ProbitFit:
    """Fit an ordered probit regression to uncertain class labels. The result is deterministic.

    Args:
        features: Shape (n_pairs, n_features). The first column is the intercept.
        group: Group of every other column.
        prior_sd: Prior standard deviation of the coefficients of each group.
        likelihoods: Likelihood of each class, harmless first, shape (n_pairs, 1 + n_classes).
        share: Share of harmful pairs.
    """
    n_pairs, n_features = features.shape
    matrix = _SplitMatrix(features)
    # A feature that no pair has, such as a rare function, keeps its prior. Half of the features can be such.
    is_used = np.bincount(features.indices, minlength=n_features) > 0
    used = np.ix_(is_used, is_used)
    prior_intercept = float(special.ndtri(share)) * _INITIAL_SD
    group_variance = prior_sd**2
    theta = np.zeros(n_features)
    covariance = np.zeros((n_features, n_features))
    # Each pair's likelihood is approximated by a normal "site". Its shift is its precision times its mean.
    site_precision = np.full(n_pairs, 1e-6)
    site_shift = np.zeros(n_pairs)
    loo_mean = np.full(n_pairs, prior_intercept)
    loo_variance = np.full(n_pairs, _INITIAL_SD**2 - 1.0)
    harm_mean = prior_intercept
    harm_sd = _INITIAL_SD
    for iteration in range(_ITERATIONS):
        if iteration:
            prior_precision = np.concatenate([[_INTERCEPT_PRECISION], 1.0 / group_variance[group]])
            precision = matrix.gram(site_precision)[used] + np.diag(prior_precision[is_used])
            covariance = np.diag(1.0 / prior_precision)
            covariance[used] = invert_positive_definite(precision)
            shift = features.T @ site_shift
            shift[0] += _INTERCEPT_PRECISION * prior_intercept
            theta = covariance @ shift
            variance = np.maximum(matrix.quadratic_form(covariance), 1e-9)
            loo_variance = 1.0 / np.maximum(1.0 / variance - site_precision, 1e-3 / variance)
            loo_mean = (features @ theta / variance - site_shift) * loo_variance
            group_variance = _update_group_variances(theta, covariance, group, group_variance, prior_sd)
            harm_mean = float(loo_mean.mean())
            harm_sd = float(np.sqrt(1.0 + loo_mean.var() + loo_variance.mean()))
        edges = class_edges(harm_mean, harm_sd, likelihoods.shape[1] - 1)
        latent_mean, latent_variance = latent_moments(loo_mean, 1.0 + loo_variance, edges, likelihoods)
        gain = loo_variance / (1.0 + loo_variance)
        tilted_mean = loo_mean + gain * (latent_mean - loo_mean)
        tilted_variance = np.maximum(loo_variance * (1 - gain) + gain**2 * latent_variance, 1e-6)
        # The latent harm has unit variance, so one pair cannot contribute a precision above 1.
        new_precision = np.clip(1.0 / tilted_variance - 1.0 / loo_variance, 1e-6, 1.0)
        new_shift = tilted_mean * (new_precision + 1.0 / loo_variance) - loo_mean / loo_variance
        site_precision += _DAMPING * (new_precision - site_precision)
        site_shift += _DAMPING * (new_shift - site_shift)
    return ProbitFit(theta, covariance, loo_mean, loo_variance)


def _update_group_variances(
    theta: Floats, covariance: Floats, group: Ints, variance: Floats, prior_sd: Floats
) -> Floats:
    """Re-estimate the prior variance of each group of coefficients, with one step of MacKay's update."""
    n_groups = len(prior_sd)
    posterior_variance = np.bincount(group, np.diag(covariance)[1:], n_groups)
    determined = np.maximum(np.bincount(group, minlength=n_groups) - posterior_variance / variance, 0.0)
    squares = np.bincount(group, theta[1:] ** 2, n_groups) + _PSEUDO_COEFFICIENTS * prior_sd**2
    updated: Floats = np.clip(squares / (determined + _PSEUDO_COEFFICIENTS), 1e-4, 4.0)
    return updated


class _SplitMatrix:
    """A matrix X with a few dense columns and many one-hot columns. Treating them separately is much faster."""

    def __init__(self, matrix: sparse.csr_matrix) -> None:
        n_rows, n_columns = matrix.shape
        is_dense = np.bincount(matrix.indices, minlength=n_columns) > n_rows / 2
        self._dense_columns = np.flatnonzero(is_dense)
        self._dense = matrix[:, self._dense_columns].toarray()
        self._sparse = sparse.csr_array(matrix.multiply(~is_dense))
        self._sparse.eliminate_zeros()
        # The sparse entries again, with every row padded with zeros to the same length.
        lengths = np.diff(self._sparse.indptr)
        filled = np.arange(lengths.max(initial=0)) < lengths[:, None]
        self._indices = np.zeros(filled.shape, np.int64)
        self._values = np.zeros(filled.shape)
        self._indices[filled] = self._sparse.indices
        self._values[filled] = self._sparse.data

    def gram(self, weight: Floats) -> Floats:
        """Return X' diag(weight) X."""
        dense = self._dense_columns
        weighted = self._dense * weight[:, None]
        gram: Floats = (self._sparse.T @ (sparse.diags_array(weight) @ self._sparse)).toarray()
        gram[:, dense] = self._sparse.T @ weighted
        gram[dense, :] = gram[:, dense].T
        gram[np.ix_(dense, dense)] = self._dense.T @ weighted
        return gram

    def quadratic_form(self, covariance: Floats) -> Floats:
        """Return the diagonal of X covariance X'."""
        dense_part = covariance[:, self._dense_columns]
        product = self._dense @ dense_part[self._dense_columns] + 2 * (self._sparse @ dense_part)
        total = np.einsum("ij,ij->i", product, self._dense)
        for index, value in zip(self._indices.T, self._values.T, strict=True):
            total += value * np.einsum("ij,ij->i", covariance[index[:, None], self._indices], self._values)
        variance: Floats = np.maximum(total, 0.0)
        return variance
