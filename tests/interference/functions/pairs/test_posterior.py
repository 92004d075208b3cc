"""Test the marginalisation of other aggressors against exact enumeration."""

import numpy as np
import pytest

from featurestore.numeric.linalg import widen_likelihood
from interference.functions.pairs import posterior
from interference.functions.pairs.mixture import GRID, LOG_GRID, Mixture


def make_prior(probability):
    """Return the default prior's masses with the given probabilities of harm."""
    parts = Mixture(0.05).default * np.array([GRID > 0.05, GRID <= 0.05])
    return np.column_stack([probability, 1 - probability]) @ (parts / parts.sum(axis=1, keepdims=True))


def marginalize(estimate, precision, prior, common_sd):
    widened = widen_likelihood(precision, precision @ estimate, np.zeros(len(estimate)), common_sd)
    return posterior.marginalize(*widened, prior)


@pytest.mark.parametrize("correlation", [0.0, 0.6, -0.6])
@pytest.mark.parametrize("estimate", [(0.3, 0.05), (0.15, 0.2), (0.0, 0.5)])
def test_two_aggressors_match_enumeration(estimate, correlation):
    error = np.array([0.08, 0.1])
    covariance = np.outer(error, error) * np.array([[1, correlation], [correlation, 1]])
    precision, x = np.linalg.inv(covariance), np.array(estimate)
    prior = make_prior(np.array([0.2, 0.4]))
    first, second = np.meshgrid(LOG_GRID, LOG_GRID, indexing="ij")
    residual = np.stack([first - x[0], second - x[1]])
    joint = np.exp(-0.5 * np.einsum("iab,ij,jab->ab", residual, precision, residual)) * np.outer(prior[0], prior[1])
    mean, sd = marginalize(x, precision, prior, common_sd=1e-4)
    for b, exact in enumerate((joint.sum(axis=1), joint.sum(axis=0))):
        mass = prior[b] * np.exp(-0.5 * ((mean[b] - LOG_GRID) / sd[b]) ** 2)
        above = np.log(1.05) < LOG_GRID
        assert mass[above].sum() / mass.sum() == pytest.approx(exact[above].sum() / exact.sum(), abs=0.05)


def test_independent_aggressors_keep_their_own_likelihood():
    prior = make_prior(np.array([0.1, 0.1]))
    mean, sd = marginalize(np.array([0.3, 0.0]), np.diag([100.0, 400.0]), prior, 1e-4)
    np.testing.assert_allclose(mean, [0.3, 0.0], atol=1e-3)
    np.testing.assert_allclose(sd, [0.1, 0.05], rtol=1e-2)


def test_aggressors_that_always_ran_together_have_finite_and_wide_likelihoods():
    """The precision matrix is singular: only the sum of the two slowdowns is known."""
    prior = make_prior(np.array([0.5, 0.5]))
    mean, sd = marginalize(np.array([0.15, 0.15]), np.full((2, 2), 10_000.0), prior, 1e-4)
    assert mean[0] == pytest.approx(mean[1])
    assert np.isfinite(mean).all()
    assert (sd > 0.1).all()  # The sum alone has a standard error of 0.01.
