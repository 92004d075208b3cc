"""The victim's effect on a co-runner is not mistaken for the co-runner's effect on the victim."""

import numpy as np
import pytest

from benchmarks.simulation.pair_matrices import estimate_pairs
from featurestore.functions.pairs.posterior import fit_posterior
from featurestore.functions.regression.reverse_causation import correct_reverse_causation
from featurestore.functions.regression.victim_fit import fit_victim
from featurestore.functions.types import EstimatorOptions, SparseFit
from tests.support.exact_histories import NODES, SPAN_S, build_designs, sequential_activations, slowed_durations


def test_aggressor_is_not_reported_as_the_victim_of_a_short_function():
    """A function with a median of 3 s and a wide spread slows a 1 s function by a factor of 2.5."""
    rng, series = np.random.default_rng(11), []
    for node in range(NODES):
        aggressor_start, aggressor_end = sequential_activations(
            rng, lambda n: 3 * np.exp(rng.normal(0, 1.3, n)), (5, 60)
        )
        start = np.sort(rng.uniform(0, SPAN_S, 6_000))
        durations = slowed_durations(
            start, np.exp(rng.normal(0, 0.25, len(start))), aggressor_start, aggressor_end, 2.5
        )
        series += [(0, node, aggressor_start, aggressor_end), (1, node, start, start + durations)]
    fits = [fit_victim(design) for design in build_designs(series)]
    # The bias predicted in `bias_correction` is v / 2 * s / (1 + s).
    assert fits[0].slowdown[1] == pytest.approx(1.3**2 / 2 * 1.5 / 2.5, rel=0.3)

    table = estimate_pairs(fits)

    row_of = {pair: k for k, pair in enumerate(zip(table.victim.tolist(), table.aggressor.tolist(), strict=True))}
    assert table.probability[row_of[0, 1]] < 0.5
    assert table.probability[row_of[1, 0]] > 0.99
    assert table.slowdown[row_of[1, 0]] == pytest.approx(1.5, rel=0.1)


def make_fit(victim, noise, base, raw, error):
    """Build a fit over two functions with independent estimates of log(1 + slowdown). NaN means no estimate."""
    raw, error = np.array(raw), np.array(error)
    estimated = np.isfinite(raw)
    growth = np.exp(np.where(estimated, raw, np.nan))
    half = raw[estimated], np.diag(error[estimated] ** -2) / 2
    return SparseFit(
        victim=victim,
        rows=1000,
        reason="",
        slowdown=growth - 1,
        se=error * growth,
        placebo=np.full(2, np.nan),
        placebo_se=np.full(2, np.nan),
        effective_overlaps=np.full(2, 500.0),
        activations=np.full(2, 900),
        columns=np.flatnonzero(estimated),
        log_slowdown=raw[estimated],
        precision=np.diag(error[estimated] ** -2),
        inflation=np.ones(2),
        baselines={0: base},
        noise=noise,
        halves=(half, half),
        functions=2,
        co_runners=np.arange(2),
    )


NAN = float("nan")


@pytest.mark.parametrize(("base", "share"), [(5.0, 1.0), (0.1, 0.1)], ids=["long victim", "short victim"])
def test_bias_is_subtracted_and_its_uncertainty_added(base, share):
    """The co-runner takes 1 s and is slowed by a factor of 2.5, so s / (1 + s) is 0.6 before shrinkage."""
    fits = [make_fit(0, 1.3, base, [NAN, 0.5], [NAN, 0.05]), make_fit(1, 0.0, 1.0, [np.log(2.5), NAN], [0.1, NAN])]
    bias = np.log1p(1.3**2 / 2 * share * 0.6 * (1 - (0.1 / np.log(2.5)) ** 2))

    corrected, other = correct_reverse_causation(fits)

    assert other is fits[1]
    assert corrected.log_slowdown == pytest.approx([0.5 - bias], rel=1e-9)
    assert corrected.slowdown[1] == pytest.approx(np.expm1(0.5 - bias), rel=1e-9)
    bias_sd = 0.3 * bias if 0.3 * bias > 0.05 / 2 else 0.0
    assert corrected.se[1] == pytest.approx(np.exp(0.5 - bias) * np.hypot(0.05, bias_sd), rel=1e-9)
    assert corrected.precision == pytest.approx(np.array([[1 / (0.05**2 + bias_sd**2)]]), rel=1e-9)
    for raw, precision in corrected.halves:
        assert raw == pytest.approx(corrected.log_slowdown)
        assert 1 / precision[0, 0] == pytest.approx(2 * 0.05**2 + bias_sd**2, rel=1e-9)


def test_fits_are_unchanged_without_spread_or_reverse_slowdown():
    narrow = [make_fit(0, 0.1, 5.0, [NAN, 0.2], [NAN, 0.05]), make_fit(1, 0.1, 1.0, [np.log(2.5), NAN], [0.1, NAN])]
    harmless = [make_fit(0, 1.3, 5.0, [NAN, 0.2], [NAN, 0.05]), make_fit(1, 0.1, 1.0, [0.05, NAN], [0.06, NAN])]
    unknown = [make_fit(0, 1.3, 5.0, [NAN, 0.2], [NAN, 0.05]), make_fit(1, 0.1, 1.0, [NAN, 0.0], [NAN, 0.1])]
    for fits in (narrow, harmless, unknown):
        assert all(
            corrected is original for corrected, original in zip(correct_reverse_causation(fits), fits, strict=True)
        )
    assert correct_reverse_causation([]) == []


def test_self_interference_is_corrected_to_a_fixed_point():
    """The slowdown and its bias add up: 0.8 = log((1 + s) (1 + v / 2 * s / (1 + s)))."""
    [corrected] = correct_reverse_causation([make_fit(0, 1.0, 5.0, [0.8, NAN], [0.001, NAN])])
    slowdown = np.expm1(corrected.log_slowdown[0])
    mean_over_median = np.exp(0.5)
    assert np.log1p(slowdown) + np.log1p(0.5 / mean_over_median * slowdown / (1 + slowdown)) == pytest.approx(
        0.8, abs=2e-3
    )


def test_non_finite_noise_or_baseline_disables_the_correction():
    reverse = make_fit(1, 0.2, 1.0, [np.log(2.5), NAN], [0.1, NAN])
    for noise, base in ((np.inf, 5.0), (NAN, 5.0), (1.3, NAN), (1.3, np.inf)):
        original = make_fit(0, noise, base, [NAN, 0.2], [NAN, 0.05])
        corrected, other = correct_reverse_causation([original, reverse])
        assert corrected.log_slowdown == pytest.approx(original.log_slowdown)
        assert other.log_slowdown == pytest.approx(reverse.log_slowdown, rel=0.02)


def test_posterior_uses_the_corrected_estimates():
    fits = [make_fit(0, 1.3, 5.0, [NAN, 0.41], [NAN, 0.05]), make_fit(1, 0.2, 1.0, [np.log(2.5), NAN], [0.05, NAN])]
    posterior = fit_posterior(fits, EstimatorOptions())
    assert posterior.pairs.estimate[1] == pytest.approx(0.0, abs=0.01)
    assert posterior.fits[0] is fits[0]
