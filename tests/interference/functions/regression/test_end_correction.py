"""With the end-of-run correction, slowdowns are unbiased even when durations vary widely."""

import numpy as np
import pytest

from interference.functions.regression.victim_fit import fit_victim
from tests.support.functions.exact_histories import (
    NODES,
    SPAN_S,
    build_designs,
    sequential_activations,
    slowed_durations,
)

pytestmark = pytest.mark.slow


def fit_history(seed, spread, median, aggressor_s, slowdown, count=1_500):
    """Fit a victim with log-normal durations that runs next to an aggressor of nearly constant duration."""
    rng, series = np.random.default_rng(seed), []
    for node in range(NODES):
        aggressor_start, aggressor_end = sequential_activations(
            rng, lambda n: rng.uniform(0.8, 1.2, n) * aggressor_s, (0.5 * aggressor_s, 3.5 * aggressor_s)
        )
        start = np.sort(rng.uniform(0, 0.98 * SPAN_S, count))
        work = median * np.exp(rng.normal(0, spread, count))
        series += [
            (0, node, start, start + slowed_durations(start, work, aggressor_start, aggressor_end, 1 + slowdown)),
            (1, node, aggressor_start, aggressor_end),
        ]
    return fit_victim(build_designs(series)[0])


@pytest.mark.extended_cases
@pytest.mark.parametrize(
    ("spread", "median", "aggressor_s", "slowdown"),
    [(0.8, 5, 1, 0.0), (0.8, 5, 1, 1.5), (0.8, 1, 5, 1.5), (0.8, 5, 5, 0.5), (1.3, 2, 1, 0.5)],
)
def test_slowdowns_are_unbiased(spread, median, aggressor_s, slowdown):
    """Without the correction, a slowdown of 1.5 is estimated as 0.6 for spread 0.8 and a short aggressor.

    The prior shrinks the estimates slightly, which the tolerance allows for.
    """
    fits = [fit_history(seed, spread, median, aggressor_s, slowdown) for seed in range(4)]

    mean = np.mean([fit.slowdown[1] for fit in fits])
    error = np.sqrt(np.mean([fit.se[1] ** 2 for fit in fits]) / len(fits))
    assert error < 0.06
    assert mean == pytest.approx(slowdown, abs=3 * error + 0.05 * slowdown)


@pytest.mark.extended
def test_standard_errors_match_the_spread_over_histories():
    """With 24 histories, the observed standard deviation is accurate to about 15 %."""
    fits = [fit_history(seed, 0.8, 5, 1, 0.5, count=300) for seed in range(100, 124)]

    observed_sd = np.std([fit.slowdown[1] for fit in fits], ddof=1)
    reported_se = np.sqrt(np.mean([fit.se[1] ** 2 for fit in fits]))
    assert 0.6 < observed_sd / reported_se < 1.4


@pytest.mark.parametrize("wait", [0.3, 1.0])
def test_correction_is_dropped_when_activations_end_with_a_wait(wait):
    """The aggressor doubles 3 s of work, which is followed by a wait that it does not affect."""
    rng, series = np.random.default_rng(21), []
    for node in range(NODES):
        aggressor_start, aggressor_end = sequential_activations(rng, lambda n: rng.uniform(0.8, 1.2, n), (0.5, 3.5))
        start = np.sort(rng.uniform(0, 0.98 * SPAN_S, 6_000))
        work = 3 * np.exp(rng.normal(0, 0.25, 6_000))
        durations = slowed_durations(start, work, aggressor_start, aggressor_end, 2.0) + wait * np.exp(
            rng.normal(0, 0.25, 6_000)
        )
        series += [(0, node, start, start + durations), (1, node, aggressor_start, aggressor_end)]

    fit = fit_victim(build_designs(series)[0])

    assert not fit.end_corrected
    truth = 3 / (3 + wait)
    assert 0.7 * truth < fit.slowdown[1] < 1.1 * truth  # The corrected estimate would be close to zero.


def test_successor_started_at_the_end_does_not_bias_the_estimates():
    """Each activation starts a harmless successor 10 ms before it ends."""
    rng, series = np.random.default_rng(22), []
    for node in range(NODES):
        aggressor_start, aggressor_end = sequential_activations(rng, lambda n: rng.uniform(8, 12, n), (5, 35))
        start = np.sort(rng.uniform(0, 0.98 * SPAN_S, 1_500))
        end = start + slowed_durations(
            start, 3 * np.exp(rng.normal(0, 0.3, 1_500)), aggressor_start, aggressor_end, 1.5
        )
        successor_start = end - 0.01
        series += [(0, node, start, end), (1, node, aggressor_start, aggressor_end)]
        series.append((2, node, successor_start, successor_start + np.exp(rng.normal(0, 0.3, 1_500))))

    fit = fit_victim(build_designs(series)[0])

    assert fit.reason == ""
    assert fit.slowdown[1] == pytest.approx(0.5, rel=0.15)
    assert not fit.slowdown[2] > 4 * fit.se[2]
