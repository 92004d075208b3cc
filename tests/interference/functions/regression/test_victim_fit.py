"""Fitting one victim: cases with a known answer, invariances, and degenerate data."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from interference.functions.regression.slowdown_model import count_overlaps
from interference.functions.regression.victim_fit import fit_victim
from interference.functions.types import EstimatorOptions
from tests.support.functions.concurrency import add_cluster_concurrency, build_integrals
from tests.support.functions.victim_designs import make_design, random_exposures, slowdown_factor
from tests.support.strict_warnings import warnings_as_errors


def test_noise_free_durations_recover_slowdowns_and_baselines():
    rng = np.random.default_rng(1)
    exposure = random_exposures(rng, 600, 4)
    truth = np.array([0.0, 0.25, 0.8, 0.1])
    node_type = np.arange(600) % 2
    base = np.where(node_type == 1, 3.0, 2.0)
    cold = np.arange(600) % 10 == 0
    times = base * slowdown_factor(exposure, truth) * np.where(cold, 1.08, 1.0)
    fit = fit_victim(make_design(times, exposure, node_type=node_type, node=np.arange(600) % 4, cold=cold))
    assert fit.reason == ""
    np.testing.assert_allclose(fit.slowdown, truth, atol=2e-3)
    assert fit.baselines[0] == pytest.approx(2.0, rel=5e-3)
    assert fit.baselines[1] == pytest.approx(3.0, rel=5e-3)


def test_exposure_correction_matches_a_worked_case():
    # Half of the duration D runs at half speed, so the work is 3/4 D. With full exposure it is D / 2.
    exposure = np.array([[0.0], [0.5], [1.0]] * 400)
    times = np.array([3.0, 4.0, 6.0] * 400)
    fit = fit_victim(make_design(times, exposure))
    assert fit.slowdown[0] == pytest.approx(1.0, abs=5e-3)


def test_duration_is_linear_in_exposure_without_the_correction():
    exposure = np.array([[0.0], [0.5], [1.0]] * 40)
    fit = fit_victim(make_design(2.0 * (1 + 0.6 * exposure[:, 0]), exposure), options=EstimatorOptions(stretch=False))
    assert fit.slowdown[0] == pytest.approx(0.6, abs=5e-3)


def test_effective_overlaps_are_sums_of_exposures():
    effective, activations = count_overlaps(make_design([1.0, 1.0, 1.0], [[0.5, 0.0], [0.2, 1.0], [0.0, 0.0]]))
    np.testing.assert_allclose(effective, [0.7, 1.0])
    np.testing.assert_array_equal(activations, [2, 1])


def test_bystander_is_not_blamed():
    """The bystander usually runs with the aggressor but has no effect of its own."""
    rng = np.random.default_rng(2)
    aggressor = np.where(rng.random(1500) < 0.35, 1.0, 0.0)
    bystander = np.where(rng.random(1500) < 0.15 + 0.6 * aggressor, 1.0, 0.0)
    exposure = np.stack([aggressor, bystander], axis=1)
    times = slowdown_factor(exposure, [0.8, 0.0]) * np.exp(rng.normal(0, 0.2, 1500))
    naive_ratio = times[bystander > 0].mean() / times[bystander == 0].mean()
    assert naive_ratio > 1.25, "the naive estimate should blame the bystander"
    fit = fit_victim(make_design(times, exposure))
    assert abs(fit.slowdown[1]) < 3 * fit.se[1] < 0.15
    assert fit.slowdown[0] == pytest.approx(0.8, abs=3 * fit.se[0])


@pytest.mark.slow
@settings(max_examples=8, deadline=None)
@given(st.integers(0, 10_000))
def test_row_order_does_not_matter(seed):
    rng = np.random.default_rng(seed)
    exposure = random_exposures(rng, 300, 3)
    times = slowdown_factor(exposure, [0.3, 0.0, 0.6]) * np.exp(rng.normal(0, 0.2, 300))
    start, node = np.sort(rng.uniform(0, 1e5, 300)), rng.integers(0, 3, 300)
    shuffled = rng.permutation(300)
    ordered_fit = fit_victim(make_design(times, exposure, start=start, node=node))
    shuffled_fit = fit_victim(
        make_design(times[shuffled], exposure[shuffled], start=start[shuffled], node=node[shuffled])
    )
    np.testing.assert_allclose(ordered_fit.slowdown, shuffled_fit.slowdown, atol=1e-6)
    np.testing.assert_allclose(ordered_fit.se, shuffled_fit.se, atol=1e-6)


@pytest.mark.parametrize("seed", range(15))
def test_harmless_function_does_not_change_other_estimates(seed):
    rng = np.random.default_rng(seed)
    exposure = random_exposures(rng, 600, 3)
    times = slowdown_factor(exposure, [0.3, 0.0, 0.6]) * np.exp(rng.normal(0, 0.2, 600))
    extended = np.column_stack([exposure, random_exposures(rng, 600, 1)])
    original, with_co_runner = fit_victim(make_design(times, exposure)), fit_victim(make_design(times, extended))
    assert np.all(np.abs(original.slowdown - with_co_runner.slowdown[:3]) < original.se)
    with_absent_function = fit_victim(make_design(times, np.column_stack([exposure, np.zeros(600)])))
    np.testing.assert_allclose(with_absent_function.slowdown[:3], original.slowdown, atol=1e-9)


def test_shared_backend_shows_in_the_placebo():
    """With a shared backend, the victim is slow whenever the other function runs on any node."""
    rng = np.random.default_rng(6)
    n = 3000
    start = np.sort(rng.uniform(0, 30_000, n))
    node = rng.integers(0, 4, n)
    busy = rng.random(1000) < 0.4  # The other function runs for 30 s at a time on one of the nodes.
    busy_node = rng.integers(0, 4, 1000)
    period = (start / 30).astype(int)
    anywhere = busy[period] & (start % 30 < 29)
    exposure = (anywhere & (busy_node[period] == node)).astype(float)[:, None]
    execution = 0.5 * np.where(anywhere, 1.4, 1.0) * np.exp(rng.normal(0, 0.15, n))
    cluster = build_integrals(
        np.concatenate([np.zeros(busy.sum(), int), np.ones(n, int)]),
        np.concatenate([np.flatnonzero(busy) * 30.0, start]),
        np.concatenate([np.flatnonzero(busy) * 30.0 + 30, start + execution]),
        2,
    )
    design = make_design(execution, np.column_stack([exposure, np.zeros(n)]), victim=1, start=start, node=node)
    without_placebo = fit_victim(design)
    fit = fit_victim(add_cluster_concurrency(design, cluster))
    assert without_placebo.slowdown[0] > 0.15, "without the placebo, the co-runner should be blamed"
    assert np.isnan(without_placebo.placebo[0])
    assert fit.placebo[0] > 5 * fit.placebo_se[0]
    assert abs(fit.slowdown[0]) < 0.05


def test_throttling_is_not_blamed_on_co_runners():
    rng = np.random.default_rng(7)
    throttled = rng.uniform(0, 1, 2000)
    exposure = (rng.random((2000, 1)) < 0.2 + 0.6 * throttled[:, None]).astype(float)
    times = (1 + throttled) * np.exp(rng.normal(0, 0.1, 2000))
    with_throttling = fit_victim(make_design(times, exposure, throttled=throttled))
    assert fit_victim(make_design(times, exposure)).slowdown[0] > 0.1
    assert with_throttling.slowdown[0] < 0.05


NOISE = np.exp(np.random.default_rng(8).normal(0, 0.2, 200))
ALWAYS = np.ones((200, 1))
HALF = (np.arange(200) % 2 == 0).astype(float)[:, None]


@pytest.mark.parametrize(
    ("case", "design", "reason"),
    [
        ("an empty window", make_design([], np.zeros((0, 2))), "too few activations"),
        ("one run", make_design([1.0], [[1.0]]), "too few activations"),
        ("no overlaps", make_design(NOISE, np.zeros((200, 1))), "no neighbours"),
        ("a constant duration", make_design(np.full(200, 0.25), HALF), "constant duration"),
        ("durations of 0 ms", make_design(np.zeros(200), HALF), "constant duration"),
        ("unknown durations", make_design(np.full(200, np.nan), HALF), "too few activations"),
        ("negative executions", make_design(np.full(200, -1.0), HALF), "too few activations"),
    ],
)
def test_insufficient_data_gives_a_reason_and_no_estimates(case, design, reason):
    with warnings_as_errors():
        fit = fit_victim(design)
    assert fit.reason == reason, case
    assert np.isnan(fit.slowdown).all()
    assert np.isnan(fit.se).all()


def test_co_runners_that_each_met_the_victim_once_get_an_estimate_each():
    exposure = np.zeros((200, 500))
    exposure[np.random.default_rng(0).permutation(200)[:100], np.arange(1, 101)] = 1.0
    fit = fit_victim(make_design(NOISE * (1 + 0.5 * exposure.sum(axis=1)), exposure))
    assert len(fit.columns) == 0
    assert fit.rare.aggressors.tolist() == list(range(1, 101))
    assert np.expm1(fit.rare.estimate.mean()) == pytest.approx(0.5, abs=0.1)


def test_a_victim_with_six_runs_is_compared_with_its_runs_alone():
    exposure = np.array([[0, 0, 0], [0, 1, 0], [0, 0, 1]] * 2, float)
    fit = fit_victim(make_design(np.array([1.0, 1.0, 1.2] * 2), exposure))
    assert fit.reason == "too few activations" and np.isnan(fit.slowdown).all()
    assert np.expm1(fit.log_slowdown) == pytest.approx([0.0, 0.2], abs=0.02)


@pytest.mark.parametrize(
    ("case", "design"),
    [
        ("the victim never runs alone", make_design(NOISE, ALWAYS)),
        ("two co-runners always run together", make_design(NOISE, np.hstack([HALF, HALF]))),
        ("more co-runners than activations", make_design(NOISE[:30], np.tile(np.eye(30), 2)[:, :60] + 0.1)),
    ],
)
def test_unidentifiable_slowdowns_have_no_precise_estimate(case, design):
    with warnings_as_errors():
        fit = fit_victim(design)
    unsure = np.isnan(fit.slowdown) | (fit.se > 0.2)
    assert unsure.all(), (case, fit.slowdown, fit.se)


@pytest.mark.parametrize(
    ("case", "changes"),
    [
        ("one node", {"node": np.zeros(200, int)}),
        ("all runs cold", {"cold": np.ones(200, bool)}),
        ("throttling never known", {"throttled": np.full(200, np.nan)}),
        ("throttling that never varies", {"throttled": np.zeros(200)}),
        ("identical start times", {"start": np.zeros(200)}),
        ("several durations of 0 ms", {}),
    ],
)
def test_degenerate_data_is_fitted_without_warnings(case, changes):
    times = NOISE * np.where(HALF[:, 0] > 0, 1.5, 1.0)
    if "0 ms" in case:
        times = np.where(np.arange(200) % 40 == 7, 0.0, times)
    with warnings_as_errors():
        fit = fit_victim(make_design(times, HALF, **({"node": np.arange(200) // 2 % 2} | changes)))
    assert fit.reason == "", case
    assert fit.slowdown[0] == pytest.approx(0.5, abs=3.5 * fit.se[0]), case
    assert 0 < fit.se[0] < 0.2, case


def test_rows_beyond_the_limit_are_subsampled():
    rng = np.random.default_rng(9)
    exposure = random_exposures(rng, 5000, 2)
    times = slowdown_factor(exposure, [0.4, 0.0]) * np.exp(rng.normal(0, 0.2, 5000))
    design = make_design(times, exposure)
    fit = fit_victim(design, options=replace(EstimatorOptions(), max_rows=1000))
    assert fit.rows == 5000  # The row count refers to the data before subsampling.
    assert fit.se[0] > 1.5 * fit_victim(design).se[0]  # The expected ratio is sqrt(5).
    assert fit.effective_overlaps[0] == pytest.approx(exposure[:, 0].sum())
    assert fit.slowdown[0] == pytest.approx(0.4, abs=4 * fit.se[0])


def test_a_victim_whose_many_neighbours_are_all_rare():
    exposure = np.eye(60, 40, 1)
    design = make_design(np.exp(np.random.default_rng(0).normal(0, 0.1, 60)), exposure, end_counts=np.ones(39))
    fit = fit_victim(design)
    assert (fit.reason, len(fit.columns), len(fit.rare.aggressors)) == ("", 0, 39)
