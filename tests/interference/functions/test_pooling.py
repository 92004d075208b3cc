"""Pooling of the regressions of consecutive slices, checked against calculations by hand."""

from dataclasses import replace

import numpy as np
import pytest
from scipy.sparse import csr_array

from interference.functions.estimator import InterferenceModel
from interference.functions.pooling import FunctionEvidence, pool_evidence
from interference.functions.regression.slowdown_model import Exposures
from interference.functions.regression.tail_effects import find_tail_effects, pool_tail_effects
from interference.functions.regression.victim_fit import fit_victim
from interference.functions.types import EstimatorOptions, SparseFit, TailEffects, to_sparse_fit
from tests.support.functions.victim_designs import make_design, random_exposures, slowdown_factor

OPTIONS = EstimatorOptions()


def make_slice(day, estimates, overlaps=100.0, **fields):
    """Return evidence on the victim "v", with independent (log slowdown, standard error) estimates by aggressor."""
    mean, error = np.array(list(estimates.values()), float).reshape(-1, 2).T

    def make_fit(victim, n):
        codes = np.arange(1, n + 1)
        return SparseFit(
            victim=victim,
            functions=len(mean) + 1,
            rows=1000,
            reason="" if n else "no neighbours",
            co_runners=codes,
            slowdown=np.expm1(mean[:n]),
            se=(error * np.exp(mean))[:n],
            placebo=np.zeros(n),
            placebo_se=np.full(n, 0.01),
            effective_overlaps=np.full(n, overlaps),
            activations=np.full(n, 200),
            inflation=np.ones(n),
            columns=codes,
            log_slowdown=mean[:n],
            precision=np.diag(error[:n] ** -2.0),
            prior_precision=np.zeros(n),
        )

    fits = [make_fit(0, len(mean)), *(make_fit(code + 1, 0) for code in range(len(mean)))]
    periods = [np.tile([day, day + 1], (len(fit.co_runners), 1)) for fit in fits]
    return FunctionEvidence(functions=("v", *estimates), fits=fits, periods=periods, **fields)


def pool(*slices):
    pooled = FunctionEvidence()
    for evidence in slices:
        pooled = pool_evidence(pooled, evidence, OPTIONS)
    return pooled


def estimate(evidence, aggressor):
    fit = evidence.fits[0]
    [at] = np.flatnonzero(fit.co_runners == evidence.functions.index(aggressor))
    return pytest.approx((np.log1p(fit.slowdown[at]), fit.se[at] / (1 + fit.slowdown[at])))


def test_estimates_are_weighted_by_precision_and_matched_by_name():
    pooled = pool(make_slice(0, {"a": (0.4, 0.05), "b": (0.1, 0.1)}), make_slice(5, {"c": (0, 0.2), "a": (0.3, 0.1)}))
    assert estimate(pooled, "a") == ((400 * 0.4 + 100 * 0.3) / 500, 500**-0.5)
    assert (estimate(pooled, "b"), estimate(pooled, "c")) == ((0.1, 0.1), (0, 0.2))
    assert pooled.fits[0].effective_overlaps.tolist() == [200, 100, 100]
    assert pooled.periods[0].tolist() == [[0, 6], [0, 1], [5, 6]]


def test_contradicted_evidence_counts_as_if_its_error_were_the_difference():
    old = make_slice(0, {"a": (0.5, 0.02)})
    assert estimate(pool(old, make_slice(1, {"a": (0.0, 0.05)})), "a") == (4 * 0.5 / 404, 404**-0.5)
    few_overlaps = make_slice(1, {"a": (0.0, 0.05)}, overlaps=5.0)
    assert estimate(pool(old, few_overlaps), "a") == (2500 * 0.5 / 2900, 2900**-0.5)


@pytest.mark.parametrize(
    "environment",
    [
        lambda day: {"versions": {"v": str(day)}},
        lambda day: {"versions": {"a": str(day)}},
        lambda day: {"os_kernels": frozenset([str(day)])},
    ],
    ids=["victim", "aggressor", "kernel"],
)
def test_any_number_of_changes_widens_the_error_to_a_quarter_of_the_estimate(environment):
    first = make_slice(0, {"a": (0.4, 0.02)}, **environment(0))
    assert estimate(pool(first, make_slice(1, {}, **environment(0))), "a") == (0.4, 0.02)
    assert estimate(pool(first, *(make_slice(day, {}, **environment(day)) for day in range(1, 9))), "a") == (0.4, 0.1)


def test_aggressors_that_always_run_together_stay_unknown():
    """Ten times the weak prior would look like evidence."""
    rng = np.random.default_rng(1)
    exposure = random_exposures(rng, 300, 3)
    exposure[:, 2] = exposure[:, 1]
    fit = to_sparse_fit(fit_victim(make_design(rng.lognormal(0, 0.3, 300), exposure), OPTIONS.for_pooling()))
    others = make_slice(0, {"a": (0, 1), "b": (0, 1)})
    evidence = replace(others, fits=[fit, *others.fits[1:]], periods=[np.zeros((3, 2), int), *others.periods[1:]])
    assert np.isnan(pool(*[evidence] * 10).fits[0].slowdown).tolist() == [False, True, True]


@pytest.mark.slow
def test_many_small_slices_give_unbiased_estimates():
    rng, truth, slices = np.random.default_rng(2), np.array([0.0, 0.5, 0.0, 0.0]), []
    others = make_slice(0, dict.fromkeys("abc", (0, 1)))
    for _ in range(40):
        exposure = random_exposures(rng, 60, 4)
        design = make_design(slowdown_factor(exposure, truth) * rng.lognormal(0, 0.3, 60), exposure)
        fits = [to_sparse_fit(fit_victim(design, OPTIONS.for_pooling())), *others.fits[1:]]
        slices.append(replace(others, fits=fits, periods=[np.zeros((4, 2), int), *others.periods[1:]]))
    fit = pool(*slices).fits[0]
    assert np.all(np.abs(fit.slowdown - truth) < 3 * fit.se) and fit.se.max() < 0.05


def test_modes_are_found_in_a_small_slice_unless_an_aggressor_causes_them():
    rng = np.random.default_rng(3)
    exposure, is_slow = random_exposures(rng, 40, 12), np.arange(40) % 3 == 0
    duration = rng.lognormal(0, 0.2, 40) * np.where(is_slow, 10.0, 1.0)
    fit = fit_victim(make_design(duration, exposure), OPTIONS.for_pooling())
    assert fit.noise == pytest.approx(0.2, rel=0.3)
    exposure[:, 1] = is_slow
    fit = fit_victim(make_design(duration, exposure), OPTIONS.for_pooling())
    assert fit.log_slowdown[1] == pytest.approx(np.log(10.0), abs=0.4)


def test_one_outlier_in_each_small_slice_adds_up_to_a_tail_effect():
    """Eight outliers all fall into the fifth of the activations that met aggressor 0: odds of 5 ** 8 to 1."""
    rng, pooled = np.random.default_rng(4), TailEffects()
    for _ in range(8):
        exposure = np.column_stack([np.arange(60) < 12, np.arange(60) >= 48]).astype(float)
        residual = rng.normal(0, 0.2, 60) + 1.6 * (np.arange(60) == 0)
        exposures = Exposures(csr_array(exposure), np.ones(np.count_nonzero(exposure)))
        effects = find_tail_effects(residual, exposures, np.ones(60), np.zeros(2), np.arange(2), pooled=True)
        pooled = pool_tail_effects(pooled, effects)
    assert pooled.values[0, 0] > 8 and pooled.values[1, 0] < 0


def test_old_evidence_of_a_tail_effect_is_limited_only_if_the_pair_is_examined_again():
    def effects(aggressors, log_ratio):
        grid = np.full((len(aggressors), 10, 4), log_ratio)
        return TailEffects(np.array(aggressors), log_likelihood=grid, p95_shifts=np.zeros((10, 4)))

    pooled = pool_tail_effects(effects([1, 2], 50.0), effects([2, 3], -6.0))
    np.testing.assert_allclose(pooled.values[:, 0], [50.0, 15.0 - 6.0, -6.0])


def test_a_victim_keeps_its_clear_slowdowns_and_then_the_neighbours_that_it_met_most():
    options = replace(OPTIONS, max_columns=2)
    old = make_slice(0, {"harmful": (0.4, 0.05), "rare": (0.0, 0.05)}, overlaps=40.0)
    pooled = pool_evidence(old, make_slice(1, {"frequent": (0.01, 0.02)}), options)
    assert [pooled.functions[code] for code in pooled.fits[0].columns] == ["harmful", "frequent"]
    assert pooled.fits[0].precision == pytest.approx(np.diag([0.05**-2, 0.02**-2]))
    table = InterferenceModel(options).combine(pooled.fits).predict()
    assert table.reason[pooled.functions.index("rare") - 1] == "predicted"
