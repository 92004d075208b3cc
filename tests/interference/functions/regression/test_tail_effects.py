"""Test that a neighbour that slows every run is not also charged with a tail effect."""

import numpy as np
import pandas as pd
import pytest

from colocation_advisor import FunctionInterferenceModel


@pytest.mark.parametrize("slowdown", [0.9, 3.0])
def test_runs_that_wait_longer_than_they_overlap_add_nothing(slowdown):
    """A run of 0.3 s is delayed for the share of that time in which the neighbour ran, even after its end."""
    rng = np.random.default_rng(0)
    heavy = np.arange(0, 3000, 10) + rng.uniform(0, 6, 300)
    light = np.arange(0, 3000, 2) + rng.uniform(0, 0.6, 1500)
    shared = (np.minimum(heavy[:, None] + 2, light + 0.3) - np.maximum(heavy[:, None], light)).clip(0).sum(axis=0)
    ends = [heavy + 2 * rng.lognormal(0, 0.01, 300), light + (0.3 + slowdown * shared) * rng.lognormal(0, 0.04, 1500)]
    runs = pd.DataFrame(
        {
            "activation_id": np.arange(1800).astype(str),
            "function": ["w/heavy"] * 300 + ["w/light"] * 1500,
            "node": "n1",
            "start": pd.to_datetime(1.79e9 + np.concatenate([heavy, light]), unit="s", utc=True),
            "end": pd.to_datetime(1.79e9 + np.concatenate(ends), unit="s", utc=True),
        }
    )
    pair = FunctionInterferenceModel().fit(runs).pairs_.query("verdict == 'found'").squeeze()
    assert (pair["victim"], pair["aggressor"]) == ("w/light", "w/heavy")
    assert pair["low"] < slowdown < pair["high"]
    assert pair["slowdown"] == pytest.approx(slowdown, rel=0.15)
