"""Test how pairs are classified as observed, predicted, unknown or shared cause."""

from dataclasses import replace

import numpy as np
import pytest

from featurestore.records.verdicts import PairStatus
from interference.functions.regression.victim_fit import fit_victim
from interference.functions.types import EstimatorOptions, VictimFit, to_sparse_fit
from testbed.simulation.pair_matrices import estimate_pairs, to_dense
from tests.support.functions.victim_designs import make_design, random_exposures, slowdown_factor
from tests.support.strict_warnings import warnings_as_errors

NAN = float("nan")


def make_fit(victim, slowdown, se, overlaps, placebo=None, placebo_se=None):
    """Build a fit with independent estimates."""
    slowdown, se, overlaps = (np.array(values, float) for values in (slowdown, se, overlaps))
    columns = np.flatnonzero(np.isfinite(slowdown))
    growth = 1 + slowdown[columns]
    nothing = np.full(len(slowdown), NAN)
    return VictimFit(
        victim=victim,
        rows=1000,
        reason="",
        slowdown=slowdown,
        se=se,
        placebo=nothing if placebo is None else np.array(placebo, float),
        placebo_se=nothing if placebo_se is None else np.array(placebo_se, float),
        effective_overlaps=overlaps,
        activations=(overlaps * 2).astype(np.int64),
        columns=columns,
        log_slowdown=np.log1p(slowdown[columns]),
        precision=np.diag((growth / se[columns]) ** 2),
        prior_precision=np.zeros(len(columns)),
        inflation=np.ones(len(slowdown)),
    )


def classify_dense(fits, *args):
    """Classify the pairs, and return a row for every pair of functions."""
    return to_dense(estimate_pairs(fits, *args), len(fits))


def harmful_cluster(victim_zero, se, overlaps):
    """Build fits of eight functions that all slow each other down by 40 %, except for the given row of the first."""
    others = [make_fit(victim, [0.4] * 8, [0.02] * 8, [200] * 8) for victim in range(1, 8)]
    return [make_fit(0, victim_zero, se, overlaps), *others]


def row(table, victim, aggressor):
    [at] = np.flatnonzero((table.victim == victim) & (table.aggressor == aggressor))
    return at


def test_inseparable_aggressors_are_unknown_despite_a_prediction():
    """If two aggressors always ran together, a prediction does not say how they share the effect."""
    table = classify_dense(harmful_cluster([NAN, NAN, *[0.4] * 6], [NAN, NAN, *[0.02] * 6], [0, 200, *[200] * 6]))
    inseparable = row(table, 0, 1)
    assert table.status[inseparable] == PairStatus.UNKNOWN
    assert np.isnan(
        [table.probability[inseparable], table.slowdown[inseparable], table.low[inseparable], table.high[inseparable]]
    ).all()


def test_interfering_harmless_and_rarely_seen_pairs():
    fits = [
        make_fit(0, [0.8, 0.01, 0.8], [0.05, 0.03, 0.05], [200, 200, 20]),
        make_fit(1, [0.0, 0.02, NAN], [0.03, 0.03, NAN], [150, 150, 0]),
        make_fit(2, [NAN, NAN, NAN], [NAN, NAN, NAN], [0, 0, 0]),
    ]
    table = classify_dense(fits)
    confident, harmless, sparse_pair = (row(table, 0, b) for b in range(3))
    assert table.status[confident] == PairStatus.OBSERVED
    assert table.probability[confident] > 0.99
    assert table.discovered[confident]
    assert table.low[confident] < 0.8 < table.high[confident]
    assert table.status[harmless] == PairStatus.OBSERVED
    assert table.probability[harmless] < 0.05
    assert not table.discovered[harmless]
    assert (table.status[sparse_pair], table.verdict[sparse_pair]) == (PairStatus.PREDICTED, "unknown")
    assert table.low[sparse_pair] < 0.8 < table.high[sparse_pair]
    assert table.status[row(table, 2, 0)] == PairStatus.UNKNOWN
    assert table.effective_overlaps[sparse_pair] == 20


def test_slowdown_below_the_minimum_effect_is_not_interference():
    """A slowdown of 3 % with an error of 0.3 % is significant, but too small to count."""
    table = classify_dense(
        [make_fit(0, [0.03, 0.0], [0.003, 0.003], [5000, 5000]), make_fit(1, [0.0, 0.0], [0.01, 0.01], [500, 500])]
    )
    assert table.probability[row(table, 0, 0)] < 0.05
    assert not table.discovered[row(table, 0, 0)]


@pytest.mark.parametrize(("se", "expected"), [(5.0, 0.4), (0.005, 0.3)])
def test_a_rare_pair_gets_the_product_unless_its_own_runs_are_precise(se, expected):
    rng = np.random.default_rng(0)
    truth = 0.4 * rng.lognormal(-0.045, 0.3, (30, 30))
    errors = np.full((30, 30), 0.01)
    truth[0, 1], errors[0, 1] = 0.3, se
    table = classify_dense([make_fit(victim, truth[victim], errors[victim], [5] * 30) for victim in range(30)])
    assert table.slowdown[row(table, 0, 1)] == pytest.approx(expected, abs=0.05)
    assert table.status[row(table, 0, 1)] == PairStatus.PREDICTED
    assert set(table.verdict) == {"unknown"}


def test_a_pair_is_not_cleared_while_its_interval_allows_a_notable_slowdown():
    # Among mostly harmless pairs, an estimate of 8 +- 10 % makes interference unlikely, but rules out nothing.
    others = [make_fit(victim, [0.0] * 7 + [0.3], [0.02] * 8, [200] * 8) for victim in range(1, 8)]
    table = classify_dense([make_fit(0, [0.0, 0.08] + [0.0] * 6, [0.02, 0.1] + [0.02] * 6, [200] * 8), *others])
    is_unlikely = table.probability <= 0.1
    is_cleared = np.array(table.verdict) == "cleared"
    assert is_cleared[row(table, 0, 2)]
    assert is_unlikely[row(table, 0, 1)] and not is_cleared[row(table, 0, 1)]


def test_prediction_does_not_accuse_a_pair_against_its_own_data():
    table = classify_dense(harmful_cluster([NAN, -0.05, *[0.4] * 6], [NAN, 0.14, *[0.02] * 6], [0, 50, *[200] * 6]))
    assert table.probability[row(table, 0, 1)] < 0.9 < table.probability[row(table, 1, 0)]


def test_an_effect_that_the_placebo_explains_is_a_shared_cause():
    placebo, error = [0.2, 0.0], [0.02, 0.02]
    fits = [
        make_fit(0, [0.02, 0.6], [0.04, 0.04], [200, 200], placebo, error),
        make_fit(1, [0, 0], [0.04, 0.04], [99, 99]),
    ]
    table = classify_dense(fits)
    assert table.status[row(table, 0, 0)] == PairStatus.SHARED_CAUSE
    assert table.status[row(table, 0, 1)] == PairStatus.OBSERVED


def test_bias_common_to_all_of_a_victims_estimates_is_not_interference():
    """Crowding or a shared backend raises all of a victim's estimates. Confident pairs must still be right."""
    rng = np.random.default_rng(11)
    truth = np.where(rng.random((25, 25)) < 0.12, rng.uniform(0.25, 0.8, (25, 25)), 0.0)
    fits = []
    for victim in range(25):
        shift, error = rng.uniform(0.02, 0.14), rng.uniform(0.025, 0.05, 25)
        log_estimate = np.log1p(truth[victim]) + shift + rng.normal(0, error)
        fits.append(make_fit(victim, np.expm1(log_estimate), error * np.exp(log_estimate), [300] * 25))
    table = classify_dense(fits)
    interferes, confident = truth[table.victim, table.aggressor] > 0, table.probability >= 0.9
    assert interferes[confident].mean() >= 0.95
    assert confident[interferes].mean() >= 0.8


def test_no_functions_give_an_empty_table():
    with warnings_as_errors():
        table = classify_dense([])
    assert table.status == []
    assert len(table.victim) == len(table.probability) == 0


@pytest.mark.slow
def test_functions_that_ran_once_get_no_verdict():
    """Of 40 functions, 36 ran once. They cause no warning and accuse nobody."""
    rng = np.random.default_rng(1)
    fits = []
    for victim in range(40):
        n = 400 if victim < 4 else 1
        exposure = np.zeros((n, 40))
        exposure[:, :4] = random_exposures(rng, n, 4)
        exposure[:, victim] = 0
        truth = np.where(np.arange(40) == 1, 0.7, 0.0) * (victim == 0)
        times = slowdown_factor(exposure, truth) * np.exp(rng.normal(0, 0.2, n))
        fits.append((times, exposure, victim))
    with warnings_as_errors():
        victim_fits = [fit_victim(make_design(t, e, victim=v)) for t, e, v in fits]
        table = classify_dense(victim_fits)
    assert table.status[row(table, 0, 1)] == PairStatus.OBSERVED
    assert table.probability[row(table, 0, 1)] > 0.95
    rare = (table.victim >= 4) | (table.aggressor >= 4)
    assert {table.verdict[at] for at in np.flatnonzero(rare)} == {"unknown"}
    assert np.isnan(table.probability[rare]).all()


def test_collinear_aggressors_are_not_blamed_with_confidence():
    rng = np.random.default_rng(2)
    pair = (rng.random((800, 1)) < 0.3).astype(float)
    exposure = np.hstack([np.zeros((800, 1)), pair, pair])
    times = slowdown_factor(pair, [0.5]) * np.exp(rng.normal(0, 0.2, 800))
    fits = [fit_victim(make_design(times, exposure)), *(make_fit(v, [NAN] * 3, [NAN] * 3, [0] * 3) for v in (1, 2))]
    table = classify_dense(fits)
    for aggressor in (1, 2):
        at = row(table, 0, aggressor)
        assert table.status[at] == PairStatus.UNKNOWN or table.probability[at] < 0.9


def test_too_few_overlaps_give_unknown():
    fits = [make_fit(0, [0.8], [0.05], [200])]
    assert classify_dense(fits, replace(EstimatorOptions(), min_overlaps=500)).verdict == ["unknown"]


def sparse_fits(functions, overlapped):
    """Build fits in which each victim overlapped with a few random functions, a quarter of which cause +60 %."""
    rng = np.random.default_rng(8)
    fits = []
    for victim in range(functions):
        others = rng.choice(functions, overlapped, replace=False)
        slowdown, se, overlaps = np.full(functions, NAN), np.full(functions, NAN), np.zeros(functions)
        slowdown[others] = np.where(rng.random(overlapped) < 0.25, 0.6, 0.0) + rng.normal(0, 0.03, overlapped)
        se[others], overlaps[others] = 0.03, rng.uniform(1, 200, overlapped)
        fits.append(make_fit(victim, slowdown, se, overlaps))
    return fits


def test_idle_functions_do_not_change_other_pairs():
    """Adding 270 idle functions to 30 active ones gives the same table."""
    fits = sparse_fits(30, 8)
    few = estimate_pairs(fits)
    assert set(zip(few.victim.tolist(), few.aggressor.tolist(), strict=True)) == {
        (fit.victim, int(aggressor)) for fit in fits for aggressor in np.flatnonzero(fit.effective_overlaps)
    }
    wide = [
        replace(
            make_fit(fit.victim, *(np.pad(getattr(fit, name), (0, 270), constant_values=value) for name, value in
                                 (("slowdown", NAN), ("se", NAN), ("effective_overlaps", 0)))),
        )
        for fit in fits
    ]  # fmt: skip
    wide += [make_fit(victim, *np.full((2, 300), NAN), np.zeros(300)) for victim in range(30, 300)]
    many = estimate_pairs(wide)
    for name in ("victim", "aggressor", "probability", "slowdown", "low", "high", "effective_overlaps"):
        np.testing.assert_allclose(getattr(few, name), getattr(many, name), rtol=1e-9)
    assert many.status == few.status


def test_sparse_fit_keeps_only_the_co_runners():
    wide = replace(make_fit(3, [NAN, 0.2, NAN, 0.1], [NAN, 0.05, NAN, 0.05], [0, 40, 3, 50], [NAN, 0.1, NAN, NAN],
                          [NAN, 0.1, NAN, NAN]), drift=0.7, baselines={0: 1.5})  # fmt: skip
    np.testing.assert_array_equal(to_sparse_fit(wide).slowdown, [0.2, NAN, 0.1])
    assert to_sparse_fit(wide).co_runners.tolist() == [1, 2, 3]
