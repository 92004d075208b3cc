"""The prior and the posterior against direct calculations."""

from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

from interference.functions.pairs.mixture import GRID
from interference.windows.latency.posterior import (
    infer_slowdowns,
    limit_prior,
    spread_prior,
    update_prior,
)
from interference.windows.latency.prior import default_prior, fit_prior, largest_slowdown, sizing_prior
from interference.windows.types import Likelihood
from tests.support.window_model import (
    cpu_users,
)


def measure(estimates, error):
    neighbours = cpu_users(len(estimates))
    information = neighbours.usable / error**2
    prior = spread_prior(default_prior(neighbours))
    return update_prior(prior, information, information * np.array(estimates)[:, None], neighbours.usable)


PRIOR = spread_prior(default_prior(cpu_users(1)))[0, 0]


def infer(precision, estimates, inflation=1.0, assumed=0.0):
    neighbours = cpu_users(len(estimates))
    full = np.kron(precision, np.diag([1.0, 0, 0]))
    likelihood = Likelihood(
        neighbours=neighbours,
        precision=full,
        shift=full @ np.repeat(estimates, 3),
        inflation=np.full(len(estimates), inflation),
        blocks=np.ones(len(estimates)),
        assumed=assumed * neighbours.usable,
    )
    return infer_slowdowns(likelihood, default_prior(neighbours), screen=False)


def test_the_update_is_bayes_rule():
    masses = PRIOR * stats.norm.pdf(0.12, GRID, 0.05)
    masses /= masses.sum()
    posterior = measure([0.12], 0.05)
    assert posterior.probability[0] == pytest.approx(masses[GRID > 0.0501].sum())
    assert posterior.mean[0] == pytest.approx([masses @ GRID, 0, 0])
    assert posterior.sd[0, 0] ** 2 == pytest.approx(np.cov(GRID, aweights=masses, ddof=0))


@pytest.mark.slow
def test_intervals_and_probabilities_are_calibrated_under_the_prior():
    rng = np.random.default_rng(0)
    truth = rng.choice(GRID, 12_000, p=PRIOR)
    posterior = measure(rng.normal(truth, 0.05), 0.05)
    median, low, high = posterior.summarize(0.9, relative_error=0.001)
    clear = posterior.probability > 0.9
    is_covered = (low <= truth) & (truth <= high)
    assert is_covered[clear].mean() == pytest.approx(0.9, abs=0.03)
    assert (truth < median)[clear].mean() == pytest.approx(0.5, abs=0.1)
    assert posterior.probability.mean() == pytest.approx(0.12, abs=0.015)


def test_an_exact_estimate_keeps_the_relative_error():
    sizes = measure([0.4], 0.001).summarize(0.9, relative_error=0.2)
    assert sizes.ravel() == pytest.approx(0.4 * np.exp([0, -0.329, 0.329]), rel=0.03)


def test_competing_neighbours_get_the_exact_posterior(monkeypatch):
    monkeypatch.setattr("interference.windows.latency.posterior._EXPOSURE_ERROR", 0.0)
    precision = np.array([[900.0, 600], [600, 900]])
    grid = np.stack(np.meshgrid(GRID, GRID, indexing="ij"), axis=-1)
    joint = np.outer(PRIOR, PRIOR) * stats.multivariate_normal.pdf(grid, [0.4, 0.2], np.linalg.inv(precision))
    posterior, evidence = infer(precision, [0.4, 0.2])
    assert posterior.mean[:, 0] == pytest.approx(np.tensordot(joint, grid, 2) / joint.sum(), abs=0.01)
    # Each estimate repeats the systematic error, and two thirds of the error in the other one.
    repeated_variance = 0.008**2 + (2 / 3 * posterior.sd[::-1, 0]) ** 2
    assert (evidence.repeated / evidence.information)[:, 0] == pytest.approx(repeated_variance)


def test_inflation_and_the_systematic_error_add_variance():
    _, evidence = infer([[2500.0]], [0.3], inflation=2.0, assumed=0.1)
    variance = 2 / 2500 + 0.008**2
    assert (evidence.information[0, 0], evidence.shift[0, 0]) == pytest.approx((1 / variance, 0.3 / variance))
    assert evidence.repeated[0, 0] == pytest.approx(0.008**2 / variance + 0.1)


def test_part_of_an_aggressors_effect_leaks_to_a_correlated_neighbour():
    _, evidence = infer([[1e6, 1e5], [1e5, 1e6]], [2.0, 0.0])
    assert evidence.information[1, 0] ** -0.5 == pytest.approx(np.hypot(0.08 * 0.1 * 2.0, 0.008), rel=0.03)


def test_usage_shifts_and_limits_the_prior():
    prior = default_prior(cpu_users(1, usage=4.0))[0, 0]
    assert prior[3] / prior[0] == pytest.approx(2 * 0.045 / 0.66)
    assert largest_slowdown(np.array([[0.1, 0.05, np.nan], [np.nan] * 3])) == pytest.approx([0.08, np.inf])
    light = cpu_users(1, usage=0.1)
    assert GRID[limit_prior(default_prior(light), light)[0, 0] > 0].max() == pytest.approx(0.08, abs=0.005)
    sizing = sizing_prior(cpu_users(2), np.array([2, 2]), np.array([True, False]))
    assert sizing.sum(axis=2) == pytest.approx(np.array([[0, 0, 1], [1, 0, 0]]), abs=1e-5)


def test_the_learned_prior_uses_the_other_pairs_of_victim_and_aggressor():
    victim, aggressor = np.divmod(np.arange(64), 8)
    neighbours = replace(cpu_users(64), workload=aggressor)
    slowdowns = np.zeros((8, 8))
    slowdowns[0] = 0.5
    slowdowns[:, 1] = 0.5
    slowdowns[5, 5] = 0.5
    prior = fit_prior(victim, neighbours, measure(slowdowns.ravel(), 0.002).class_likelihood)
    harmful = prior[:, 0, 3:].sum(axis=1).reshape(8, 8)
    assert harmful[0, 3] > 0.6
    assert harmful[3, 1] > 0.3
    assert harmful[5, 5] == pytest.approx(harmful[6, 4], abs=0.005)  # Its own evidence is not counted.
    assert harmful[5, 5] < 0.12
