"""Solving statistics gives the mean, errors and marginal precision of a Gaussian posterior."""

import numpy as np
import pytest

from featurestore.functions.incremental.solve import compute_correction, move_point, solve_stats
from featurestore.functions.incremental.statistics_types import LinearizationPoint, SufficientStats
from featurestore.functions.types import EstimatorOptions

N_TYPES, M = 2, 4


def test_solution_matches_the_dense_posterior():
    rng = np.random.default_rng(11)
    size = N_TYPES + 2 * M
    root = rng.normal(size=(40, size)) * 20
    rhs = root.T @ rng.normal(0.2, 1, 40)
    columns = np.array([3, 5, 8, 9])
    overlaps = np.array([50.0, 0.9, 40.0, 7.0])  # The second aggressor is too rare to report.
    state = SufficientStats(
        types=np.arange(N_TYPES), columns=columns, gram=root.T @ root, rhs=rhs, rows=40.0,
        co_runners=columns, overlaps=overlaps, activations=np.ceil(overlaps),
    )  # fmt: skip
    se_factors = np.array([1.5, 1.0, 2.0, 1.0])
    point = LinearizationPoint(
        victim=1,
        types=np.arange(N_TYPES),
        log_baselines=np.zeros(N_TYPES),
        columns=columns,
        slowdown=np.zeros(M),
        se_factors=se_factors,
        noise=0.3,
    )

    prior_precision = np.diag([1e-2] * N_TYPES + [EstimatorOptions().prior_sd ** -2] * M + [0.007**-2] * M)
    covariance = np.linalg.inv(root.T @ root + prior_precision)
    theta = covariance @ rhs
    fit = solve_stats(state, point, 20)
    slowdown = np.maximum(theta[N_TYPES : N_TYPES + M], -0.5)
    enough = np.array([True, False, True, True])
    np.testing.assert_array_equal(fit.co_runners, columns)
    np.testing.assert_allclose(fit.slowdown[enough], slowdown[enough], rtol=1e-8)
    errors = np.sqrt(np.diag(covariance))
    np.testing.assert_allclose(fit.se[enough], (errors[N_TYPES : N_TYPES + M] * se_factors)[enough], rtol=1e-8)
    np.testing.assert_allclose(fit.placebo, theta[N_TYPES + M :], rtol=1e-8)
    np.testing.assert_allclose(fit.placebo_se, errors[N_TYPES + M :], rtol=1e-8)
    at = N_TYPES + np.flatnonzero(enough)
    growth = (1 + slowdown[enough]) / se_factors[enough]
    np.testing.assert_allclose(
        fit.precision, np.linalg.inv(covariance[np.ix_(at, at)]) * np.outer(growth, growth), rtol=1e-7
    )

    correction = compute_correction(state, fit, point).stats  # Non-zero only at the lower bound.
    moved = np.linalg.solve(root.T @ root + prior_precision, rhs + correction.rhs) - theta
    expected = np.zeros(size)
    expected[N_TYPES : N_TYPES + M] = np.where(enough, slowdown - theta[N_TYPES : N_TYPES + M], 0)
    np.testing.assert_allclose(moved, expected, atol=1e-9)


def test_point_moves_only_for_estimated_slowdowns():
    """After a new version of the victim, little is known about old aggressors and nothing about baselines."""
    columns = np.array([3, 5, 8])
    size = N_TYPES + 2 * len(columns)
    gram, rhs = np.zeros((size, size)), np.zeros(size)
    for at, (information, slowdown) in enumerate([(1e4, 0.8), (1.0, 0.9), (1e4, -0.2)], start=N_TYPES):
        gram[at, at], rhs[at] = information, information * slowdown
    state = SufficientStats(
        types=np.arange(N_TYPES), columns=columns, gram=gram, rhs=rhs, rows=9.0,
        co_runners=columns, overlaps=np.full(3, 50.0), activations=np.full(3, 60.0),
    )  # fmt: skip
    base, point_columns = np.array([0.4, 1.7]), np.array([5, 7, 8])
    se_factors = np.array([1.5, 1.25, 2.0])
    point = LinearizationPoint(
        victim=1,
        types=np.arange(N_TYPES),
        log_baselines=base,
        columns=point_columns,
        slowdown=np.array([0.3, 0.2, 0.6]),
        se_factors=se_factors,
        noise=0.3,
        default_se_factor=1.1,
    )
    fit = move_point(solve_stats(state, point, 20), point)
    assert fit.columns.tolist() == [3, 5, 7, 8]
    # 3 is well estimated, 5 has a standard error of 0.7, 7 has no data, and 8 is negative and becomes zero.
    np.testing.assert_allclose(fit.slowdown, [0.8, 0.3, 0.2, 0.0], atol=1e-4)
    np.testing.assert_allclose(fit.se_factors, [1.1, 1.5, 1.25, 2.0])
    assert fit.log_baselines is base, "the baselines must not move"
    assert (fit.noise, fit.default_se_factor) == (point.noise, point.default_se_factor)


@pytest.mark.parametrize(("slowdown", "error", "reported"), [(0.1, 0.4, True), (4.0, 0.6, True), (6.0, 0.6, True)])
def test_estimate_is_reported_only_if_informative(slowdown, error, reported):
    """The error must be below half of the prior's (1) or below an eighth of the estimate."""
    n_types, m = 1, 1
    size = n_types + 2 * m
    gram, rhs = np.diag([1e6, error**-2 - 1.0, 1e6]), np.zeros(size)
    rhs[n_types] = slowdown * error**-2
    columns = np.array([4])
    state = SufficientStats(
        types=np.arange(n_types), columns=columns, gram=gram, rhs=rhs, rows=90.0,
        co_runners=columns, overlaps=np.full(m, 50.0), activations=np.full(m, 60.0),
    )  # fmt: skip
    point = LinearizationPoint(
        victim=1,
        types=np.arange(n_types),
        log_baselines=np.zeros(n_types),
        columns=columns,
        slowdown=np.zeros(m),
        se_factors=np.ones(m),
        noise=0.3,
    )

    fit = solve_stats(state, point, 9)

    expected = [slowdown, error] if reported else [np.nan, np.nan]
    np.testing.assert_allclose([fit.slowdown[0], fit.se[0]], expected, rtol=1e-9)
