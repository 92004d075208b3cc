"""Information from retired operating system kernels is discounted, and information from running ones is kept."""

from dataclasses import replace

import numpy as np
import pytest

from featurestore.functions.incremental.partition_statistics import summarize_victim
from featurestore.functions.incremental.statistics_types import LinearizationPoint, SufficientStats
from featurestore.functions.incremental.training_state import (
    PartitionStats,
    apply_partitions,
    pack_stats,
    unpack_stats,
)
from featurestore.functions.incremental.update import discount_old_version, discount_retired_kernels, update_stats
from featurestore.training.engines.state_carry_over import _find_victims_on_retired_kernels
from tests.support.victim_designs import make_design

MEMORY = 100.0


def two_kernel_stats(**fields):
    """Return statistics with one node type and one aggressor. A quarter of the information is from kernel a."""
    return SufficientStats(
        types=np.array([0]),
        columns=np.array([1]),
        gram=np.array([[4.0, 2.0, 0.0], [2.0, 5.0, 0.0], [0.0, 0.0, 3.0]]),
        rhs=np.array([2.0, 3.0, 1.0]),
        rows=40.0,
        co_runners=np.array([1]),
        overlaps=np.array([20.0]),
        activations=np.array([30.0]),
        os_kernels=("a", "b"),
        kernel_information=np.array([1.25, 3.75]),
        **fields,
    )


def simple_stats(information, **by_kernel):
    """Return statistics with one aggressor, given the information from each kernel."""
    return SufficientStats(
        columns=np.array([1]),
        gram=np.diag([information, 1.0]),
        rhs=np.array([0.3 * information, 0.0]),
        rows=10.0,
        co_runners=np.array([1]),
        overlaps=np.array([10.0]),
        activations=np.array([10.0]),
        os_kernels=tuple(by_kernel),
        kernel_information=np.array(list(by_kernel.values())),
    )


def test_retired_kernel_is_discounted_as_in_a_worked_case():
    """With the baseline marginalised, the information is 5 - 2 * 2 / 4 = 4 and the right-hand side 2.

    A quarter of the statistics is replaced by a tenth of these values.
    """
    result = discount_retired_kernels(two_kernel_stats(), {"b"})
    slow, placebo = 0.75 * 5 + 0.025 * 4, 0.775 * 3
    np.testing.assert_allclose(result.gram, [[3, 1.5, 0], [1.5, slow, 0], [0, 0, placebo]], rtol=1e-12)
    np.testing.assert_allclose(result.rhs, [1.5, 0.75 * 3 + 0.025 * 2, 0.775], rtol=1e-12)
    assert slow - 1.5**2 / 3 == pytest.approx(0.775 * 4, rel=1e-12)  # The marginal precision.
    np.testing.assert_allclose(
        np.linalg.solve(result.gram, result.rhs), np.linalg.solve(two_kernel_stats().gram, two_kernel_stats().rhs)
    )
    assert (result.rows, result.overlaps.tolist(), result.activations.tolist()) == (
        pytest.approx(31.0), [pytest.approx(15.5)], [30.0],
    )  # fmt: skip
    assert (result.os_kernels, result.kernel_information.tolist()) == (("b",), [3.75])


def test_retiring_all_kernels_equals_a_new_version():
    state = replace(two_kernel_stats(), kernel_information=np.array([1.0, 4.0]))
    retired, new_version = discount_retired_kernels(state, {"c"}), discount_old_version(state)
    np.testing.assert_allclose(retired.gram, new_version.gram, rtol=1e-12)
    np.testing.assert_allclose(retired.rhs, new_version.rhs, rtol=1e-12)
    assert (retired.rows, retired.os_kernels) == (pytest.approx(new_version.rows), ())


def test_new_version_keeps_the_kernel_fractions():
    state = discount_old_version(two_kernel_stats())
    np.testing.assert_allclose(state.kernel_information / state.information, [0.25, 0.75], rtol=1e-12)


@pytest.mark.parametrize("running", [("a", "b"), ("a", "b", "c"), ()])
def test_nothing_is_discounted_unless_a_kernel_is_known_to_be_retired(running):
    state = two_kernel_stats()
    assert discount_retired_kernels(state, running) is state
    without_kernels = replace(state, os_kernels=(), kernel_information=np.zeros(0))
    assert discount_retired_kernels(without_kernels, running) is without_kernels


def make_partitions(*days):
    return [
        PartitionStats(n, n + 1, 10.0, stats_by_victim, running) for n, (stats_by_victim, running) in enumerate(days)
    ]


def test_rolling_upgrade_discounts_once_at_its_end():
    """After two days, 100 of 150 units of information are from kernel a, which is then retired.

    The last day halves the remaining information and does not discount it again.
    """
    first, second, third = (
        simple_stats(100.0, a=100.0),
        simple_stats(100.0, a=50.0, b=50.0),
        simple_stats(100.0, b=100.0),
    )
    days = make_partitions(({0: first}, ("a",)), ({0: second}, ("a", "b")), ({}, ("b",)), ({0: third}, ("b",)))
    mixed, retired, after = (apply_partitions({}, days[:n], MEMORY)[0] for n in (2, 3, 4))
    assert (mixed.information, mixed.kernel_information.tolist()) == (
        pytest.approx(150),
        [pytest.approx(100), pytest.approx(50)],
    )
    assert retired.information == pytest.approx(150 * (1 / 3 + 0.1 * 2 / 3))
    assert (retired.os_kernels, retired.kernel_information[0]) == (("b",), pytest.approx(50))
    assert after.information == pytest.approx(60 / 2 + 100)
    assert after.kernel_information[0] == pytest.approx(50 / 2 + 100)


def test_two_running_kernels_cause_no_discount():
    days = [
        simple_stats(100.0, a=100.0),
        simple_stats(100.0, b=100.0),
    ] * 4  # The victim alternates between the kernels.
    with_kernels = apply_partitions({}, make_partitions(*(({0: day}, ("a", "b")) for day in days)), MEMORY)[0]
    without = SufficientStats()
    for day in days:
        without = update_stats(without, replace(day, os_kernels=(), kernel_information=np.zeros(0)), MEMORY)
    assert np.array_equal(with_kernels.gram, without.gram)
    assert np.array_equal(with_kernels.rhs, without.rhs)
    assert with_kernels.kernel_information.sum() == pytest.approx(without.information)


def test_returning_kernel_does_not_restore_its_information():
    days = make_partitions(({0: simple_stats(100.0, a=100.0)}, ("a",)), ({}, ("b",)), ({}, ("a",)))
    assert [apply_partitions({}, days[:n], MEMORY)[0].information for n in (1, 2, 3)] == [
        100,
        *[pytest.approx(10)] * 2,
    ]


def test_victims_with_data_from_retired_kernels_are_identified():
    under_a, under_b = simple_stats(100.0, a=100.0), simple_stats(100.0, b=100.0)
    days = make_partitions(
        ({0: under_a, 1: under_b, 2: simple_stats(9.0)}, ("a", "b")), ({1: under_b}, ()), ({1: under_b}, ("b",))
    )
    assert _find_victims_on_retired_kernels(days[:2]) == set()
    assert _find_victims_on_retired_kernels(days) == {0}


def test_information_is_attributed_to_kernels():
    """Without slowdowns and outliers, an activation's information is the square of its exposure."""
    rng = np.random.default_rng(5)
    exposure = np.stack([np.zeros(60), rng.uniform(0.2, 1.0, 60)], axis=1)
    times = 2.0 * np.exp(rng.normal(0, 0.1, 60))
    kernel_index = rng.integers(-1, 2, 60)
    nothing = np.zeros(0)
    point = LinearizationPoint(
        victim=0,
        types=np.array([0]),
        log_baselines=np.log([2.0]),
        columns=np.zeros(0, np.int64),
        slowdown=nothing,
        se_factors=nothing,
        noise=1.0,
    )
    day = make_design(times, exposure)
    stats, without = (
        summarize_victim(day, point, os_kernels=(("b", "a"), kernel_index)),
        summarize_victim(day, point),
    )
    squares = exposure[:, 1] ** 2
    assert stats.os_kernels == ("a", "b")
    expected = [squares[kernel_index == 1].sum() / squares.sum(), squares[kernel_index == 0].sum() / squares.sum()]
    np.testing.assert_allclose(stats.kernel_information / stats.information, expected, rtol=1e-12)
    assert np.array_equal(stats.gram, without.gram)
    assert (without.os_kernels, len(without.kernel_information)) == ((), 0)


def test_kernels_survive_serialization():
    stats_by_victim = {3: two_kernel_stats(), 5: simple_stats(7.0)}
    result = unpack_stats(pack_stats(stats_by_victim))
    assert [(stats.os_kernels, stats.kernel_information.tolist()) for stats in result.values()] == [
        (("a", "b"), [1.25, 3.75]),
        ((), []),
    ]
