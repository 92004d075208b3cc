"""Test the ordered probit against quadrature, explicit leave-one-out fits and simulated data."""

import numpy as np
import pytest
from scipy import integrate, sparse, special, stats

from featurestore.functions.pairs import ordered_probit


@pytest.mark.slow
@pytest.mark.parametrize("mean", [-3.0, -0.2, 1.5, 7.0])
def test_moments_match_quadrature(mean):
    limits = np.array([-np.inf, 0.0, 0.8, np.inf])
    likelihoods = np.array([0.3, 1.0, 0.6])

    def moment(power):
        def inside(a, b):
            return integrate.quad(lambda u: u**power * stats.norm.pdf(u, mean, 1.3), a, b, limit=200, points=[mean])[
                0
            ]

        return likelihoods @ [inside(-30.0, 0.0), inside(0.0, 0.8), inside(0.8, 40.0)]

    total, first, second = (moment(power) for power in range(3))
    posterior_mean, posterior_variance = ordered_probit.latent_moments(
        np.array([mean]), np.array([1.69]), limits, likelihoods[None]
    )
    assert posterior_mean[0] == pytest.approx(first / total, abs=1e-6)
    assert posterior_variance[0] == pytest.approx(second / total - (first / total) ** 2, abs=1e-6)


def test_the_classes_above_zero_are_equally_likely():
    limits = ordered_probit.class_edges(-1.0, 1.5, 4)
    mass = np.diff(stats.norm.cdf(limits, -1.0, 1.5))
    np.testing.assert_allclose(mass[1:], (1 - stats.norm.cdf(0, -1.0, 1.5)) / 4, rtol=1e-9)


def simulate(seed, n=400):
    rng = np.random.default_rng(seed)
    columns = np.concatenate([np.ones((n, 1)), rng.normal(size=(n, 6))], axis=1)
    theta = np.array([-1.2, 0.9, -0.6, 0.4, 0.0, 0.2, -0.3])
    harmful = columns @ theta + rng.normal(size=n) > 0
    measured = harmful + rng.normal(0, 0.5, n)
    likelihoods = np.exp(-2 * np.square(measured[:, None] - np.array([0.0, 1.0])))
    return sparse.csr_matrix(columns), theta, harmful, likelihoods


GROUP, SD = np.zeros(6, np.int64), np.array([0.7])


def test_fit_recovers_the_true_coefficients():
    columns, theta, _, likelihoods = simulate(1, 4000)
    fit = ordered_probit.fit_ordered_probit(columns, GROUP, SD, likelihoods, 0.15)
    np.testing.assert_allclose(fit.theta, theta, atol=0.15)


def test_leave_one_out_matches_a_fit_without_the_pair():
    columns, _, _, likelihoods = simulate(2)
    full = ordered_probit.fit_ordered_probit(columns, GROUP, SD, likelihoods, 0.15)
    for row in (0, 17, 201):
        others = np.delete(np.arange(400), row)
        without = ordered_probit.fit_ordered_probit(columns[others], GROUP, SD, likelihoods[others], 0.15)
        mean, variance = without.predict(columns[[row]])
        assert full.loo_mean[row] == pytest.approx(mean[0], abs=0.03)
        assert full.loo_variance[row] == pytest.approx(variance[0], rel=0.1)


def test_probabilities_of_new_pairs_are_accurate():
    columns, theta, _, likelihoods = simulate(3, 4000)
    fit = ordered_probit.fit_ordered_probit(columns, GROUP, SD, likelihoods, 0.15)
    new = sparse.csr_matrix(
        np.concatenate([np.ones((4000, 1)), np.random.default_rng(4).normal(size=(4000, 6))], axis=1)
    )
    p, truth = ordered_probit.harm_probability(*fit.predict(new)), special.ndtr(new @ theta)
    assert np.abs(p - truth).mean() < 0.06


def test_flat_likelihoods_keep_the_overall_share():
    columns, _, _, likelihoods = simulate(5)
    fit = ordered_probit.fit_ordered_probit(columns, GROUP, np.array([0.05]), np.ones_like(likelihoods), 0.12)
    assert ordered_probit.harm_probability(fit.loo_mean, fit.loo_variance).mean() == pytest.approx(0.12, abs=0.04)
