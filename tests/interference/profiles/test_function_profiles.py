"""Test the dominant resource and the level thresholds against hand calculations."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from featurestore.numeric.quantiles import grouped_quantiles
from interference.profiles.function_profiles import classify_levels, find_dominant_resource, fit_level_thresholds

NAN = float("nan")


@pytest.mark.parametrize(
    ("share", "name"),
    [
        ([0.3, 0.2, 0, 0], "cpu"),  # exactly 1.5 times the second
        ([0.29, 0.2, 0, 0], "mixed"),
        ([0.1, 0.1, 0.4, 0.1], "network"),
        ([NAN, 0.1, NAN, NAN], "memory"),  # the only one known
        ([NAN, NAN, NAN, NAN], ""),
        ([0, 0, 0, 0], "none"),
        ([0, 0, 0, 0.01], "disk"),
    ],
)
def test_dominant_is_one_and_a_half_times_the_second(share, name):
    assert find_dominant_resource(share) == name


def test_thresholds_lie_in_the_gaps_between_groups():
    """CPU has three clear groups. Each threshold is the geometric mean of the two values around a gap."""
    cpu = np.array([0.01, 0.011, 0.012, 0.1, 0.11, 0.8, 0.9])
    share = np.full((len(cpu), 4), np.nan)
    share[:, 0] = cpu
    limits = fit_level_thresholds(share)
    assert limits[0] == pytest.approx([np.sqrt(0.012 * 0.1), np.sqrt(0.11 * 0.8)])
    assert limits[1] == pytest.approx([0.1, 1 / 3])  # memory has no measurements
    assert [classify_levels(row, limits)[0] for row in share] == ["low"] * 3 + ["medium"] * 2 + ["high"] * 2


def test_unknown_share_has_no_level():
    assert classify_levels(np.array([0.2, NAN, 0.01, 0.5]), fit_level_thresholds(np.empty((0, 4)))) == [
        "medium",
        "",
        "low",
        "high",
    ]


def cost(groups):
    return sum(np.sum((np.array(group) - np.mean(group)) ** 2) for group in groups)


@pytest.mark.slow
@given(st.lists(st.integers(-40, 0), min_size=3, max_size=12, unique=True))
def test_thresholds_minimise_the_sum_of_squares(exponents):
    values = np.sort(np.exp(np.array(exponents) / 8))
    share = np.full((len(values), 4), np.nan)
    share[:, 0] = values
    low, high = fit_level_thresholds(share)[0]
    logs = np.log(values)
    groups = [logs[values <= low], logs[(values > low) & (values <= high)], logs[values > high]]
    assert all(len(group) for group in groups)
    n = len(values)
    best = min(cost([logs[:a], logs[a:b], logs[b:]]) for a in range(1, n - 1) for b in range(a + 1, n))
    assert cost(groups) == pytest.approx(best, abs=1e-9)


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 3), st.floats(-5, 5)), max_size=40))
def test_grouped_quantiles_match_numpy(rows):
    group = np.array([row[0] for row in rows], np.int64)
    value = np.array([row[1] for row in rows], float)
    quantiles = grouped_quantiles(group, value, 4, (0.5, 0.95))
    for code in range(4):
        values = value[group == code]
        expected = np.percentile(values, [50, 95]) if len(values) else np.full(2, np.nan)
        assert quantiles[code] == pytest.approx(expected, nan_ok=True)
