"""The confidence sequence, the test for an excess of events, and the scores, against hand-computed values."""

from datetime import timedelta
from math import log, sqrt

import numpy as np
import pytest

from interference.trial.confidence_sequence import POD_TUNING, Tuning, compare_arms, compute_radius
from interference.trial.event_excess import compute_log_evidence
from interference.trial.scores import LatencySeries, list_reference_lags, score_period, score_pods

EARLY = Tuning(min_samples=4, min_per_arm=2, effect=0.0, rho=1.0)


def test_radius_of_a_centred_mixture_is_the_published_one() -> None:
    # t rho^2 + 1 = 5, so the radius is sqrt(2 * 5 / 400 * log(sqrt(5) / 0.05)).
    assert compute_radius(np.array([100.0]), 0.05, Tuning(0, 0, 0.0, 0.2)) == pytest.approx([0.308239], abs=1e-6)


def test_mixture_of_likelihood_ratios_is_one_over_alpha_at_the_radius() -> None:
    t, effects = 40.0, np.linspace(-2, 3, 5001)
    total = t * compute_radius(np.array([t]), 0.02, POD_TUNING)[0]
    density = np.exp(-(((effects - POD_TUNING.effect) / POD_TUNING.rho) ** 2) / 2)

    assert np.average(np.exp(effects * total - effects**2 * t / 2), weights=density) == pytest.approx(50)


def test_compares_two_samples_per_arm() -> None:
    result = compare_arms(np.array([1.0, 4, 3, 8]), np.array([True, False, True, False]), np.full(4, 0.2), EARLY)

    assert np.isnan(result.difference[:3]).all()
    assert (result.difference[3], result.information[3]) == pytest.approx((2 - 6, 1))
    assert result.sigma[3] ** 2 == pytest.approx((9 + 0 + 1 + 16) / 3)
    assert result.high[3] == pytest.approx(-4 + sqrt(26 / 3) * sqrt(4 * log(sqrt(2) / 0.025)))


def test_uses_the_variance_of_the_small_arm_if_that_is_noisier() -> None:
    values, advised = np.array([0.0] * 8 + [-3, 3]), np.arange(10) < 8

    # The variance of the difference is 0 / 8 + 18 / 2, and the information is 8 * 2 / 10.
    assert compare_arms(values, advised, np.full(10, 0.2), EARLY).sigma[-1] ** 2 == pytest.approx(9 * 1.6)


def test_a_change_of_share_and_latency_at_the_same_time_is_no_difference() -> None:
    share, values = np.repeat([0.5, 0.1], 10), np.repeat([1.0, 0.0], 10)
    advised = np.array([False] * 5 + [True] * 14 + [False])

    assert compare_arms(values, advised, share, EARLY).difference[-1] == pytest.approx(0)


@pytest.mark.parametrize("occurred", [[True, True], [True, False], [False, False]])
def test_evidence_has_mean_one_if_events_do_not_depend_on_the_arm(occurred: list[bool]) -> None:
    shares, mean = np.array([0.2, 0.6]), 0.0
    for arms, probability in (((1, 1), 0.32), ((1, 0), 0.48), ((0, 1), 0.08), ((0, 0), 0.12)):
        mean += probability * np.exp(compute_log_evidence(np.array(occurred), np.array(arms, bool), shares)[-1])

    assert mean == pytest.approx(1)


def score(log_latencies: dict[int, dict[int, float]], since: int, until: int) -> float:
    """Score pod 0, given the log latency of each replica by slot. Slots last one millisecond."""
    pod, slot = np.array([(pod, slot) for pod, slots in log_latencies.items() for slot in slots]).T
    values = np.array([value for slots in log_latencies.values() for value in slots.values()], float)
    series = LatencySeries(0 * pod, 0 * pod, pod, slot, slot, slot + 1, values)
    return float(score_pods(series, np.array([0]), np.array([since]), np.array([until]), until - since)[0][0])


def test_pod_score_skips_the_warm_up_and_follows_the_siblings() -> None:
    load = {slot: 0.1 * slot for slot in range(12)}
    pod = {slot: value + 0.3 for slot, value in load.items()} | {0: 1.0, 10: 0.0}

    assert score({0: pod, 1: load}, 0, 10) == pytest.approx(0.3)


def test_outliers_are_clipped_in_the_pod_and_in_its_siblings() -> None:
    assert score({0: {0: 9}, 1: {0: 0}, 2: {0: 0}}, 0, 1) == pytest.approx(log(4))
    assert score({0: {0: 0}, 1: {0: 0}, 2: {0: 9}}, 0, 1) == pytest.approx(-log(4) / 2, abs=1e-6)


def test_single_replica_is_compared_with_its_predecessor() -> None:
    predecessor = {0: 9.0, 1: 0.1, 2: 0.2, 3: 0.3, 4: 9.0}

    assert score({0: {4: 0.5, 5: 0.5, 6: 0.5}, 1: predecessor}, 4, 7) == pytest.approx(0.3)


def test_period_score_weights_workloads_by_their_pods() -> None:
    references = [{"a": 1.0, "b": 2.0}, {"a": 0.6}]

    result = score_period({"a": 1.0, "b": 1.6, "new": 5.0}, {"a": 3, "b": 1, "new": 9}, references)

    assert result == pytest.approx((3 * 0.2 - 0.4) / 4)


@pytest.mark.parametrize(("period_h", "lag_h"), [(0.5, 0.5), (6, 24), (24, 24), (36, 48)])
def test_long_periods_are_compared_with_the_same_time_of_day(period_h: float, lag_h: float) -> None:
    assert list_reference_lags(timedelta(hours=period_h))[:2] == [timedelta(hours=lag_h), timedelta(hours=2 * lag_h)]
