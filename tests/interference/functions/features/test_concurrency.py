"""Test cluster-wide concurrency against hand calculations and pairwise overlaps."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from interference.functions.features.concurrency import ClusterActivity
from tests.support.functions.concurrency import build_integrals, mean_concurrency


def test_integrals_match_a_hand_calculation():
    # b runs [2, 4] and [3, 8]; over [0, 10] that is 7 activation-seconds, over [3, 4] two at once
    integrals = build_integrals(np.array([1, 1, 0]), np.array([2.0, 3.0, 0.0]), np.array([4.0, 8.0, 10.0]), 2)
    start, end = np.array([0.0, 3.0, 8.0]), np.array([10.0, 4.0, 9.0])
    np.testing.assert_allclose(mean_concurrency(integrals, np.array([1]), start, end)[:, 0], [0.7, 2.0, 0.0])
    np.testing.assert_allclose(mean_concurrency(integrals, np.array([2]), start, end)[:, 0], [1.7, 3.0, 1.0])


def test_integrals_of_no_activations_are_zero():
    integrals = build_integrals(np.zeros(0, int), np.zeros(0), np.zeros(0), 3)
    np.testing.assert_array_equal(
        mean_concurrency(integrals, np.arange(4), np.array([1.0]), np.array([2.0])), np.zeros((1, 4))
    )


def micros(*seconds):
    return [np.rint(1e6 * values).astype(np.int64) for values in seconds]


TIMES = st.integers(0, 60)
ACTIVATIONS = st.lists(st.tuples(st.integers(0, 2), TIMES, TIMES), min_size=1, max_size=25)


@pytest.mark.slow
@given(ACTIVATIONS)
def test_integrals_match_pairwise_overlaps(activations):
    function = np.array([f for f, _, _ in activations])
    start = np.array([min(a, b) for _, a, b in activations], float)
    end = np.array([max(a, b) for _, a, b in activations], float)
    queried = end > start
    means = mean_concurrency(build_integrals(function, start, end, 3), np.arange(4), start[queried], end[queried])
    for row, (s, e) in enumerate(zip(start[queried], end[queried], strict=True)):
        shared = np.maximum(0, np.minimum(end, e) - np.maximum(start, s)) / (e - s)
        expected = [*(shared[function == f].sum() for f in range(3)), shared.sum()]
        np.testing.assert_allclose(means[row], expected, atol=1e-9)


def test_integrals_match_pairwise_overlaps_in_any_order():
    rng = np.random.default_rng(8)
    function, start = rng.integers(0, 3, 400), np.round(rng.uniform(0, 300, 400), 6)
    end = start + np.round(rng.exponential(4.0, 400) + 1e-3, 6)
    means = mean_concurrency(build_integrals(function, start, end, 3), np.arange(4), start, end)
    shared = np.minimum(end, end[:, None]) - np.maximum(start, start[:, None])
    shared = np.maximum(0, shared) / (end - start)[:, None]
    for code in range(3):
        np.testing.assert_allclose(means[:, code], shared[:, function == code].sum(axis=1), atol=1e-9)
    np.testing.assert_allclose(means[:, 3], shared.sum(axis=1), atol=1e-9)


@pytest.mark.parametrize("long", [0.05, 4.0, 500.0])  # one after the other, some at once, nearly all at once
def test_activity_matches_the_integrals(long):
    """Activations are unordered, and some have zero length."""
    rng = np.random.default_rng(9)
    function, start = rng.integers(0, 4, 500).astype(np.int32), np.round(rng.uniform(0, 200, 500), 2)
    end = start + np.where(rng.random(500) < 0.1, 0.0, np.round(rng.exponential(long, 500), 2))
    queried = rng.permutation(500)[:200]
    columns = np.array([1, 3])

    activity = ClusterActivity(function, *micros(start, end))
    measured = activity.measure(*micros(start[queried], end[queried]), columns)

    integrals = build_integrals(function.astype(np.int64), start, end, 4)
    expected = mean_concurrency(integrals, np.arange(5), start[queried], end[queried])
    np.testing.assert_allclose(measured.total, expected[:, 4], rtol=1e-12, atol=0)
    np.testing.assert_array_equal(measured.per_function, expected[:, columns].astype(np.float32))


def test_activity_matches_a_hand_calculation():
    # The activations [2, 4] and [3, 8] average 0.7 during [0, 10]. With that activation itself, the total is 1.7.
    start, end = micros(np.array([0.0, 2.0, 3.0]), np.array([10.0, 4.0, 8.0]))
    measured = ClusterActivity(np.array([0, 1, 1], np.int32), start, end).measure(start[:2], end[:2], np.array([1]))
    np.testing.assert_allclose(measured.total, [1.7, 2.5])
    np.testing.assert_array_equal(measured.per_function.ravel(), np.array([0.7, 1.5], np.float32))


def test_activity_keeps_microsecond_precision_over_years():
    """The integrals are far larger than the integers that a float represents exactly."""
    year, many = 31_536_000_000_000, 2_000
    start = np.concatenate([np.zeros(many, np.int64), [10 * year, 10 * year + 1_500]])
    end = np.concatenate([np.full(many, 11 * year), [10 * year + 2_000, 1 << 62]])  # the last has not ended
    function = np.concatenate([np.zeros(many, np.int32), np.array([1, 2], np.int32)])
    measured = ClusterActivity(function, start, end).measure(start[[many]], end[[many]], np.array([0, 2]))
    np.testing.assert_allclose(measured.per_function.ravel(), [many, 0.25], rtol=1e-15)
    np.testing.assert_allclose(measured.total, [many + 1.25], rtol=1e-15)


def test_many_open_activations_do_not_overflow():
    never = np.full(5_000, (1 << 62) / 1e6)
    integrals = build_integrals(np.zeros(5_000, int), np.full(5_000, 1.7e9), never, 1)
    means = mean_concurrency(integrals, np.array([0, 1]), np.array([1.7e9 + 60]), np.array([1.7e9 + 61]))
    np.testing.assert_array_equal(means, np.full((1, 2), 5_000.0))
