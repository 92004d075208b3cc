"""Quantiles of a sample, checked against NumPy."""

import numpy as np
import pytest

from featurestore.numeric.quantiles import sample_quantiles


@pytest.mark.parametrize("size", [1, 2, 101])
def test_sample_quantiles_match_numpy(size):
    values, levels = np.random.default_rng(size).normal(size=size), np.linspace(0, 1, 9)
    np.testing.assert_allclose(sample_quantiles(values, levels), np.quantile(values, levels))
