"""The noise model against statsmodels and dense linear algebra."""

import numpy as np
import pytest
import statsmodels.api as sm
from scipy import signal as filters

from interference.windows.latency.noise import NoiseModel, Whitener, find_gaps, fit_noise_model


def test_the_fit_agrees_with_a_state_space_model():
    rng = np.random.default_rng(0)
    series = 0.1 * (filters.lfilter([1.5], [1, -0.75], rng.normal(size=1500)) + rng.normal(size=1500))
    noise, drift, persistence = sm.tsa.UnobservedComponents(series, "irregular", autoregressive=1).fit(disp=0).params
    model = fit_noise_model(series, find_gaps(np.zeros(1500), np.arange(1500)), np.ones(1500))
    assert model.persistence == pytest.approx(persistence, abs=0.05)
    assert model.drift_ratio == pytest.approx(drift / noise, rel=0.4)


def test_log_determinant():
    whitener = Whitener(NoiseModel(0.6, 0.64), np.array([np.inf, 1]), np.array([1.0, 2.0]))
    assert whitener.log_determinant == pytest.approx(np.log(2 * 3 - 0.6**2))
