"""Test false discovery control against its published example, and the mixture against quadrature and simulation."""

import numpy as np
import pytest
from scipy import integrate, stats

from interference.functions.pairs.mixture import (
    GRID,
    Mixture,
    benjamini_hochberg,
    component_masses,
    fit_mixture,
    grid_likelihood,
    summarize_posterior,
)
from interference.functions.pairs.systematic_error import RELATIVE_ERROR, SYSTEMATIC_ERROR

#: The fifteen p values of Benjamini and Hochberg (1995), section 3.2: at .05 the first four are discoveries.
PUBLISHED = (
    0.0001, 0.0004, 0.0019, 0.0095, 0.0201, 0.0278, 0.0298, 0.0344, 0.0459,
    0.3240, 0.4262, 0.5719, 0.6528, 0.7590, 1.0,
)  # fmt: skip


def test_the_published_example_has_four_discoveries():
    discovered = benjamini_hochberg(np.array(PUBLISHED[::-1]), 0.05)
    assert discovered.tolist() == [False] * 11 + [True] * 4


def test_procedure_steps_up():
    # .03 > .05 / 3 but .05 <= .05: step-up, so all three are discoveries
    assert benjamini_hochberg(np.array([0.03, 0.04, 0.05]), 0.05).all()


def test_nan_p_values_are_ignored():
    assert benjamini_hochberg(np.array([np.nan, 0.04, np.nan]), 0.05).tolist() == [False, True, False]
    assert benjamini_hochberg(np.zeros(0), 0.05).tolist() == []


def make_mixture(share=0.12):
    return Mixture(*component_masses(0.012, np.log(0.25), 0.45, 0.05), share, 1.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("estimate", "error", "prior"),
    [(0.3, 0.1, 0.12), (0.1, 0.1, 0.12), (0.0, 0.03, 0.5), (0.8, 0.4, 0.05), (np.log(1.123), 0.046 / 1.123, 0.2)],
)
def test_posterior_matches_quadrature(estimate, error, prior):
    """Bayes' rule with the continuous densities, integrated by scipy, not on the grid."""
    null = stats.halfnorm(scale=0.012)
    interfering = stats.lognorm(0.45, scale=0.25)

    def likelihood(s):
        return stats.norm.pdf(
            estimate, np.log1p(s), np.linalg.norm([error, SYSTEMATIC_ERROR, RELATIVE_ERROR * estimate])
        )

    below = integrate.quad(lambda s: likelihood(s) * null.pdf(s), 0, 0.05)[0] / null.cdf(0.05)
    above = integrate.quad(lambda s: likelihood(s) * interfering.pdf(s), 0.05, 8, limit=400)[0] / interfering.sf(0.05)
    expected = prior * above / (prior * above + (1 - prior) * below)
    probability, _, _, _ = summarize_posterior(
        make_mixture(), np.array([estimate]), np.array([error]), np.array([prior]), 0.9
    )
    assert probability[0] == pytest.approx(expected, abs=0.01)


def test_posterior_without_an_estimate_is_the_prior():
    probability, median, low, high = summarize_posterior(
        make_mixture(), np.array([np.nan]), np.array([np.nan]), np.array([0.3]), 0.9
    )
    assert probability[0] == pytest.approx(0.3, abs=1e-6)
    assert low[0] <= median[0] <= high[0]


def simulate_pairs(count, share, seed):
    rng = np.random.default_rng(seed)
    interferes = rng.random(count) < share
    null = np.minimum(np.abs(rng.normal(0, 0.012, count)), 0.049)
    slowdown = np.where(interferes, np.maximum(np.exp(rng.normal(np.log(0.25), 0.45, count)), 0.0501), null)
    error = rng.uniform(0.02, 0.12, count)
    return slowdown, interferes, np.log1p(slowdown) + rng.normal(0, np.hypot(error, SYSTEMATIC_ERROR)), error


def test_fit_recovers_the_true_mixture():
    _, _, estimate, error = simulate_pairs(6000, 0.15, 1)
    fitted = fit_mixture(estimate, error, 0.05)
    assert fitted.share == pytest.approx(0.15, abs=0.02)
    median = np.exp(np.sum(fitted.interfering * np.log(np.maximum(GRID, 1e-9))))
    assert median == pytest.approx(0.25, rel=0.1)


def test_probabilities_and_intervals_are_calibrated():
    slowdown, interferes, estimate, error = simulate_pairs(6000, 0.15, 2)
    fitted = fit_mixture(estimate, error, 0.05)
    probability, _, low, high = summarize_posterior(fitted, estimate, error, np.full(6000, fitted.share), 0.9)
    for first, last in ((0.0, 0.1), (0.1, 0.5), (0.5, 0.9), (0.9, 1.01)):
        chosen = (probability >= first) & (probability < last)
        assert interferes[chosen].mean() == pytest.approx(probability[chosen].mean(), abs=0.06)
    inside = (slowdown >= low - 0.005) & (slowdown <= high + 0.005)
    assert 0.88 <= inside.mean() <= 0.98  # harmless pairs at the edge of the grid are always covered


def test_understated_errors_are_widened():
    rng = np.random.default_rng(3)
    fitted = fit_mixture(rng.normal(0, 0.08, 2000), np.full(2000, 0.05), 0.05)
    assert fitted.error_scale == pytest.approx(np.sqrt(0.08**2 - SYSTEMATIC_ERROR**2) / 0.05, abs=0.15)


def test_likelihood_is_finite_far_below_the_grid():
    likelihood = grid_likelihood(np.array([-5.0]), np.array([0.01]))
    assert likelihood[0, 0] == 1.0
    assert np.isfinite(likelihood).all()
