"""Test the paired comparison of two simulated policies."""

import numpy as np
import pytest

from jobs.simulation.comparison import compare_policies, jackknife_latency


def compare(advised, other):
    """Compare latencies of shape (n_seeds, n_activations), and return the results for the mean and the p95."""
    advised, other = (
        np.array([jackknife_latency(np.array(row, float)) for row in rows]) for rows in (advised, other)
    )
    return compare_policies("other", advised, other)


def test_variation_between_seeds_gives_the_paired_t_interval():
    # The differences are -1, -2 and -3, so the standard error is 1 / sqrt(3). The t quantile is 4.303.
    for result in compare([[1] * 20, [5] * 20, [2] * 20], [[2] * 20, [7] * 20, [5] * 20]):
        assert (result.low, result.high) == pytest.approx((-2 - 4.303 / 3**0.5, -2 + 4.303 / 3**0.5), abs=1e-3)
        assert result.verdict == "within_noise"


@pytest.mark.parametrize(("shift", "verdict"), [(0.0, "within_noise"), (1.0, "slower"), (-1.0, "faster")])
def test_variation_over_time_counts_even_if_all_seeds_agree(shift, verdict):
    # One of ten blocks differs by 1, so the mean and its standard error are both 0.1. The t quantile is 2.262.
    mean, _ = compare([np.array([4] * 5 + [3] * 45) + shift] * 2, [[3] * 50] * 2)
    assert (mean.difference, mean.high - mean.difference) == pytest.approx((0.1 + shift, 0.2262), abs=1e-4)
    assert mean.verdict == verdict


def test_percentile_is_not_compared_if_many_activations_are_unserved():
    mean, p95 = compare([[1] * 20] * 2, [[1] * 10 + [np.inf] * 10] * 2)
    assert (mean.verdict, p95.verdict) == ("within_noise", "not_comparable")


def test_one_activation_is_not_compared():
    assert {result.verdict for result in compare([[1], [1]], [[2], [2]])} == {"not_comparable"}
