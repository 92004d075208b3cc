"""Test false discovery control against its published example, and the mixture against quadrature and simulation."""

import numpy as np
import pytest
from scipy import integrate, stats

from interference.functions.pairs.classify import benjamini_hochberg
from interference.functions.pairs.mixture import GRID, Mixture, grid_likelihood, log_normal
from interference.functions.thresholds import MODEL
from testbed.simulation.pair_matrices import estimate_pairs
from tests.interference.functions.pairs.test_classify import make_fit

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


@pytest.mark.parametrize(("estimate", "error"), [(0.3, 0.1), (0.1, 0.1), (0.0, 0.03), (0.8, 0.4), (0.116, 0.041)])
def test_the_grid_matches_quadrature(estimate, error):
    """Bayes' rule with the continuous densities, integrated by SciPy."""
    prior = stats.lognorm(1.0, scale=0.08)

    def density(slowdown):
        true = np.log1p(slowdown)
        sd = np.linalg.norm([error, MODEL.systematic_error, MODEL.relative_error * min(true, estimate)])
        return stats.norm.pdf(estimate, true, sd) * prior.pdf(slowdown)

    below, above = (integrate.quad(density, *ends, limit=400)[0] for ends in ((0, 0.05125), (0.05125, 8)))
    [masses] = grid_likelihood(np.array([estimate]), np.array([error])) * log_normal(np.log([0.08]), np.ones(1))
    assert masses[GRID > 0.05].sum() / masses.sum() == pytest.approx(above / (below + above), abs=0.01)


def simulate_pairs(count, share, seed):
    rng = np.random.default_rng(seed)
    interferes = rng.random(count) < share
    null = np.minimum(np.abs(rng.normal(0, 0.012, count)), 0.049)
    slowdown = np.where(interferes, np.maximum(np.exp(rng.normal(np.log(0.25), 0.45, count)), 0.0501), null)
    error = rng.uniform(0.02, 0.12, count)
    return slowdown, interferes, np.log1p(slowdown) + rng.normal(0, np.hypot(error, MODEL.systematic_error)), error


@pytest.mark.parametrize("is_predictable", [False, True])
def test_a_prediction_counts_as_far_as_it_has_predicted_other_pairs(is_predictable):
    slowdown, _, estimate, error = simulate_pairs(2000, 0.15, 1)
    expected = slowdown + 1e-3 if is_predictable else np.full(2000, 2.0)
    mixture = Mixture(0.05)
    mixture.fit(grid_likelihood(estimate, error), expected, np.zeros(2000))
    [prior] = mixture.masses(np.array([2.0]), np.zeros(1))
    assert prior[GRID > 0.05].sum() == pytest.approx(1.0 if is_predictable else 0.15, abs=0.04)


@pytest.mark.slow
def test_probabilities_and_intervals_are_calibrated():
    slowdown, interferes, estimate, error = (each.reshape(75, 75) for each in simulate_pairs(75**2, 0.15, 2))
    se = error * np.exp(estimate)
    table = estimate_pairs([make_fit(row, np.expm1(estimate[row]), se[row], [100] * 75) for row in range(75)])
    for first, last in ((0.0, 0.1), (0.1, 0.5), (0.5, 0.9), (0.9, 1.01)):
        chosen = (table.probability >= first) & (table.probability < last)
        assert interferes.ravel()[chosen].mean() == pytest.approx(table.probability[chosen].mean(), abs=0.06)
    inside = (slowdown.ravel() >= table.low - 0.005) & (slowdown.ravel() <= table.high + 0.005)
    assert 0.88 <= inside.mean() <= 0.98  # harmless pairs at the edge of the grid are always covered


def test_likelihood_is_finite_far_below_the_grid():
    likelihood = grid_likelihood(np.array([-5.0]), np.array([0.01]))
    assert likelihood[0, 0] == 1.0
    assert np.isfinite(likelihood).all()
