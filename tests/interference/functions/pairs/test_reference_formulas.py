"""Compare the optimised posterior computations with direct implementations of their formulas."""

import numpy as np

from interference.functions.pairs.mixture import LOG_GRID
from interference.functions.types import EstimatorOptions
from tests.interference.functions.pairs.test_posterior import make_prior, marginalize


def random_pairs(count=24, seed=5):
    """Return estimates, standard errors and prior probabilities of pairs, of which a third interfere."""
    rng = np.random.default_rng(seed)
    truth = np.where(np.arange(count) % 3 == 0, rng.uniform(0.2, 0.9, count), 0.0)
    error = rng.uniform(0.02, 0.15, count)
    return truth + rng.normal(0, error), error, rng.uniform(0.02, 0.5, count)


def reference_marginalize(estimate, precision, prior, common_sd, tolerance):
    """Expectation propagation (Minka 2001) with eight iterations at most and a damping of 0.7."""
    precision = np.linalg.inv(np.linalg.inv(precision) + common_sd**2)
    mean, square = prior @ LOG_GRID, prior @ LOG_GRID**2
    site = 1 / np.maximum(square - mean**2, 1e-6)
    site_shift = site * mean
    cavity = cavity_mean = None
    for _ in range(8):
        previous_mean, previous = cavity_mean, cavity
        covariance = np.linalg.inv(precision + np.diag(site))
        variance = np.diag(covariance)
        cavity = np.maximum(1 / variance - site, 1e-6)
        cavity_mean = (covariance @ (precision @ estimate + site_shift) / variance - site_shift) / cavity
        if previous is not None:
            change = np.abs(cavity_mean - previous_mean) * np.sqrt(cavity), np.abs(cavity / previous - 1)
            if np.max(change) < tolerance:
                break
        tilted = prior * np.exp(-0.5 * cavity[:, None] * (cavity_mean[:, None] - LOG_GRID) ** 2)
        tilted /= tilted.sum(axis=1, keepdims=True)
        mean, square = tilted @ LOG_GRID, tilted @ LOG_GRID**2
        new_site = np.maximum(1 / np.maximum(square - mean**2, 1e-6) - cavity, 1e-3)
        site = 0.3 * site + 0.7 * new_site
        site_shift = 0.3 * site_shift + 0.7 * (mean * (cavity + new_site) - cavity_mean * cavity)
    return cavity_mean, 1 / np.sqrt(cavity)


def test_marginalize_matches_the_reference():
    estimate, error, probability = random_pairs()
    mixing = np.random.default_rng(6).normal(size=(len(error), len(error)))
    precision = np.diag(error**-2.0) + 20 * mixing @ mixing.T
    prior = make_prior(probability)
    arguments = (estimate, precision, prior, EstimatorOptions().common_sd)
    mean, sd = marginalize(*arguments)
    # `marginalize` evaluates its exponentials in single precision.
    np.testing.assert_allclose((mean, sd), reference_marginalize(*arguments, tolerance=0.01), rtol=1e-7, atol=1e-9)
    converged_mean, converged_sd = reference_marginalize(*arguments, tolerance=0.0)
    assert np.max(np.abs(mean - converged_mean) / converged_sd) < 0.02
    np.testing.assert_allclose(sd, converged_sd, rtol=0.02)
