"""Test that sensitivity and pressure are recovered from many imprecise pairs."""

import numpy as np
import pytest

from interference.functions.pairs.factors import fit_factors
from interference.functions.types import EstimatorOptions, to_sparse_fit
from tests.interference.functions.pairs.test_classify import make_fit

N = 80


def fit(truth, error=0.1, overlaps=3.0):
    """Each function meets half of the others, with normal errors in log(1 + slowdown)."""
    rng = np.random.default_rng(1)
    has_met = rng.random(truth.shape) < 0.5
    measured = np.where(has_met, np.expm1(np.log1p(truth) + rng.normal(0, error, truth.shape)), np.nan)
    fits = [make_fit(row, measured[row], error * (1 + measured[row]), overlaps * has_met[row]) for row in range(N)]
    return fit_factors([to_sparse_fit(each) for each in fits], EstimatorOptions())


def test_factors_and_their_intervals_match_the_truth():
    rng = np.random.default_rng(0)
    sensitivity, pressure = 0.15 * rng.lognormal(0, 0.7, N), rng.lognormal(0, 0.5, N)
    pressure /= pressure.mean()
    factors = fit(np.outer(sensitivity, pressure) * rng.lognormal(-0.045, 0.3, (N, N)))
    for factor, truth in ((factors.sensitivity, sensitivity), (factors.pressure, pressure)):
        assert np.corrcoef(factor.mean, truth)[0, 1] > 0.9
        assert np.median(factor.mean / truth) == pytest.approx(1, abs=0.12)
        assert np.mean((factor.low <= truth) & (truth <= factor.high)) > 0.8


def test_noise_and_the_effect_on_itself_make_no_function_sensitive():
    factors = fit(np.eye(N))
    assert factors.sensitivity.high.max() < 0.05


def test_a_function_with_few_overlaps_has_no_factor():
    factors = fit(np.full((N, N), 0.3), overlaps=0.5)
    assert np.isnan([factors.sensitivity.mean, factors.pressure.mean]).all()
