"""Accumulating daily statistics: reproducibility, agreement with the full fit, and forgetting."""

import numpy as np
import pytest

from featurestore.functions.incremental import solve as incremental_solve
from featurestore.functions.incremental.partition_statistics import summarize_victim
from featurestore.functions.incremental.solve import compute_correction, linearize, standardized_gaps
from featurestore.functions.incremental.statistics_types import SufficientStats, remap_codes
from featurestore.functions.incremental.update import discount_old_version, update_stats
from featurestore.functions.regression.victim_fit import fit_victim
from tests.support.victim_designs import make_design, random_exposures, slowdown_factor

DAY = 86_400.0
TRUTH = np.array([0.0, 0.4, 0.0, 0.15])


def make_day(number, truth=TRUTH, absent=(), n=400):
    """Return one day's durations, exposures, start times and nodes.

    Absent functions do not overlap with the victim.
    """
    rng = np.random.default_rng([3, number])
    exposure = random_exposures(rng, n, len(truth))
    exposure[:, list(absent)] = 0
    times = 2.0 * slowdown_factor(exposure, truth) * np.exp(rng.normal(0, 0.2, n))
    start = np.sort(rng.uniform(number * DAY, (number + 1) * DAY, n))
    return times, exposure, start, rng.integers(0, 3, n)


def solve_dense(state, point, functions):
    """Solve the statistics and expand the result to all functions."""
    return incremental_solve.solve_stats(state, point, functions).to_dense()


def join_days(parts):
    times, exposure, start, node = (np.concatenate(column) for column in zip(*parts, strict=True))
    return make_design(times, exposure, start=start, node=node)


def accumulate(days, point, memory=1e12):
    state = SufficientStats()
    for part in days:
        state = update_stats(state, summarize_victim(join_days([part]), point), memory)
    return state


@pytest.fixture(scope="module")
def week():
    return [make_day(number) for number in range(7)]


def test_accumulation_is_reproducible(week):
    point = linearize(fit_victim(join_days(week[:3])))
    first, second = accumulate(week, point), accumulate(week, point)
    np.testing.assert_allclose(first.gram, second.gram, rtol=1e-9)
    np.testing.assert_allclose(first.rhs, second.rhs, rtol=1e-9)


def test_adding_one_day_equals_accumulating_all_days(week):
    point = linearize(fit_victim(join_days(week[:3])))
    six = accumulate(week[:6], point, memory=2500)
    one_more = update_stats(six, summarize_victim(join_days(week[6:]), point), 2500)
    np.testing.assert_allclose(one_more.gram, accumulate(week, point, memory=2500).gram, rtol=1e-9)


def test_accumulated_week_is_close_to_the_full_fit(week):
    full_fit = fit_victim(join_days(week))
    point = linearize(fit_victim(join_days(week[:3])))
    fit = solve_dense(accumulate(week, point), point, 4)
    assert standardized_gaps(fit, full_fit).max() < 1.0
    np.testing.assert_allclose(fit.se, full_fit.se, rtol=0.3)
    assert np.all(np.abs(fit.slowdown - TRUTH) < 3.5 * fit.se)
    assert fit.baselines[0] == pytest.approx(2.0, rel=0.03)
    np.testing.assert_allclose(fit.effective_overlaps, full_fit.effective_overlaps)


def test_separated_pair_is_not_forgotten(week):
    """The estimate survives fifty days without the aggressor, although the memory is about three days."""
    point = linearize(fit_victim(join_days(week)))
    before = accumulate(week, point, memory=500)
    after = before
    for number in range(10, 60):
        after = update_stats(after, summarize_victim(join_days([make_day(number, absent=[1])]), point), 500)
    first, last = solve_dense(before, point, 4), solve_dense(after, point, 4)
    assert last.slowdown[1] == pytest.approx(first.slowdown[1], abs=first.se[1])
    assert last.se[1] < 1.2 * first.se[1]
    assert last.effective_overlaps[1] == pytest.approx(first.effective_overlaps[1])


def test_new_data_replaces_old_data(week):
    """Two weeks after the aggressor is fixed, only the statistics with forgetting show it."""
    point = linearize(fit_victim(join_days(week)))
    state, unforgetting = accumulate(week, point, memory=500), accumulate(week, point)
    fixed = np.array([0.0, 0.0, 0.0, 0.15])
    for number in range(10, 24):
        stats = summarize_victim(join_days([make_day(number, fixed)]), point)
        state, unforgetting = update_stats(state, stats, 500), update_stats(unforgetting, stats, 1e12)
    assert solve_dense(state, point, 4).slowdown[1] < 0.05
    assert solve_dense(unforgetting, point, 4).slowdown[1] > 0.08


def test_new_version_keeps_old_data_as_a_weak_prior(week):
    point = linearize(fit_victim(join_days(week)))
    state = accumulate(week, point)
    weak, strong = solve_dense(discount_old_version(state), point, 4), solve_dense(state, point, 4)
    assert weak.slowdown[1] == pytest.approx(strong.slowdown[1], abs=0.1)
    assert weak.se[1] > 2.5 * strong.se[1]
    np.testing.assert_allclose(weak.effective_overlaps, strong.effective_overlaps / 10)


def test_empty_day_changes_nothing(week):
    point = linearize(fit_victim(join_days(week)))
    state = accumulate(week, point)
    same = update_stats(state, summarize_victim(make_design([], np.zeros((0, 4))), point))
    np.testing.assert_allclose(solve_dense(same, point, 4).slowdown, solve_dense(state, point, 4).slowdown, atol=1e-6)


def test_correction_reproduces_the_full_fit(week):
    full_fit = fit_victim(join_days(week))
    state, point = accumulate(week, linearize(full_fit)), linearize(full_fit)
    stats, point, _ = compute_correction(state, full_fit, point)
    fit = solve_dense(update_stats(state, stats), point, 4)
    estimated = np.isfinite(full_fit.se)
    np.testing.assert_allclose(fit.slowdown[estimated], np.maximum(full_fit.slowdown[estimated], -0.5), atol=1e-6)
    np.testing.assert_allclose(fit.se[estimated], full_fit.se[estimated], rtol=1e-6)
    np.testing.assert_allclose(update_stats(state, stats).gram, state.gram)  # The correction adds no information.


def test_correction_reports_the_gaps_to_the_full_fit(week):
    full_fit = fit_victim(join_days(week))
    state, point = accumulate(week[:3], linearize(full_fit)), linearize(full_fit)
    expected = np.abs(solve_dense(state, point, 4).slowdown - full_fit.slowdown) / full_fit.se
    assert np.nanmax(expected) > 0.1
    np.testing.assert_allclose(
        compute_correction(state, full_fit, point).gaps, expected[np.isfinite(expected)], rtol=1e-12
    )


def test_row_order_does_not_matter(week):
    times, exposure, start, node = week[0]
    order = np.random.default_rng(5).permutation(len(times))
    point = linearize(fit_victim(join_days(week[:3])))
    ordered = summarize_victim(make_design(times, exposure, start=start, node=node), point)
    shuffled = summarize_victim(
        make_design(times[order], exposure[order], start=start[order], node=node[order]), point
    )
    np.testing.assert_allclose(ordered.gram, shuffled.gram, rtol=1e-9, atol=1e-6)
    np.testing.assert_allclose(ordered.rhs, shuffled.rhs, rtol=1e-9, atol=1e-6)


def test_an_unrelated_function_changes_no_other_estimate(week):
    point = linearize(fit_victim(join_days(week)))
    rng = np.random.default_rng(8)
    extended = []
    for times, exposure, start, node in week:
        extended.append(
            (times, np.concatenate([exposure, random_exposures(rng, len(times), 1)], axis=1), start, node)
        )
    four, five = solve_dense(accumulate(week, point), point, 4), solve_dense(accumulate(extended, point), point, 5)
    assert np.all(np.abs(five.slowdown[:4] - four.slowdown) < 0.5 * four.se)
    assert abs(five.slowdown[4]) < 3.5 * five.se[4]


def test_statistics_cover_only_co_runners():
    """With one co-runner among 10,000 functions, there is one baseline, one slowdown and one placebo."""
    rng = np.random.default_rng(4)
    exposure = np.zeros((300, 10_000))
    exposure[:, 9] = random_exposures(rng, 300, 1)[:, 0]
    times = 2.0 * (1 + 0.5 * exposure[:, 9]) * np.exp(rng.normal(0, 0.1, 300))
    design = make_design(times, exposure)
    stats = summarize_victim(design, linearize(fit_victim(design)))
    assert stats.gram.shape == (3, 3)
    assert stats.columns.tolist() == stats.co_runners.tolist() == [9]


def test_remapping_codes_is_reversible(week):
    point = linearize(fit_victim(join_days(week[:3])))
    state = accumulate(week, point)
    functions, types = np.array([7, 2, 9, 0]), np.array([3])
    moved = remap_codes(state, functions, types)
    back = remap_codes(moved, np.array([3, -1, 1, -1, -1, -1, -1, 0, -1, 2]), np.array([-1, -1, -1, 0]))
    assert moved.columns.tolist() == [0, 2, 7, 9]
    for name in ("types", "columns", "gram", "rhs", "co_runners", "overlaps", "activations"):
        np.testing.assert_array_equal(getattr(back, name), getattr(state, name))


def test_drift_is_relative_to_daily_variation(week):
    """A 50 % increase in duration gives a drift of about log(1.5) / 0.1."""
    point = linearize(fit_victim(join_days(week)))
    times, exposure, start, node = make_day(8)
    quiet, slow = (
        summarize_victim(join_days([make_day(8)]), point),
        summarize_victim(join_days([(1.5 * times, exposure, start, node)]), point),
    )
    assert abs(quiet.drift) < 1
    assert slow.drift - quiet.drift == pytest.approx(
        np.log(1.5) / np.sqrt(0.1**2 + 1 / slow.residual_weight), rel=0.1
    )
    assert update_stats(quiet, slow).drift == slow.drift


def test_correction_is_restricted_to_parameters_with_data(week):
    """The correction is computed from all days but applied to the committed days, which have fewer aggressors."""
    last = (*make_day(9, absent=(1, 3))[:3], np.full(400, 4))
    full_fit = fit_victim(join_days([*week, last]))
    point = linearize(full_fit)
    correction, point, _ = compute_correction(accumulate([*week, last], point), full_fit, point)
    closed = accumulate([last], point)
    stats = incremental_solve.restrict_correction(correction, closed)
    assert set(stats.columns) == set(closed.columns) < set(correction.columns)
    np.testing.assert_array_equal(stats.types, closed.types)
    moved = solve_dense(update_stats(closed, stats), point, 4)
    assert np.isnan(moved.slowdown[[1, 3]]).all()
    assert len(incremental_solve.restrict_correction(correction, SufficientStats()).rhs) == 0, (
        "empty statistics should get no correction"
    )


def test_update_is_stable_when_a_correction_has_no_information():
    """Two aggressors always ran together, and a correction pulls their slowdowns apart by 0.2.

    After a day with only one of them, the estimates must stay close to those from the plain sum.
    """
    together = np.zeros((5, 5))
    together[0, 0] = together[1:3, 1:3] = 400.0
    rhs = together @ [0.0, 0.1, 0.1, 0.0, 0.0] + [0.0, 0.2, -0.2, 0.0, 0.0]
    state = SufficientStats(types=np.array([0]), columns=np.array([1, 2]), gram=together, rhs=rhs, rows=400.0)
    alone = np.diag([0.0, 4000.0, 0.0])
    new = SufficientStats(
        types=np.array([0]), columns=np.array([1]), gram=alone, rhs=alone @ [0.0, 0.3, 0.0], rows=400.0
    )
    updated = update_stats(state, new)
    prior_precision = np.array([0.01, 1.0, 1.0, 2e4, 2e4])
    estimate = np.linalg.solve(updated.gram + np.diag(prior_precision), updated.rhs)
    summed_gram, summed_rhs = together.copy(), rhs.copy()
    summed_gram[1, 1] += 4000.0
    summed_rhs[1] += 4000.0 * 0.3
    assert estimate == pytest.approx(np.linalg.solve(summed_gram + np.diag(prior_precision), summed_rhs), abs=0.02)
