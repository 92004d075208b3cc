"""The solver and its error estimates, checked against general optimisers and textbook formulas."""

import numpy as np
import pytest
from scipy import optimize, sparse

from featurestore.numeric.linalg import Cholesky
from interference.functions.regression.coefficient_estimation import fit_regression
from interference.functions.regression.irls import RandomEffect, RegressionProblem, constrained_step, run_irls
from interference.functions.regression.normal_equations import CovariateMatrix
from interference.functions.regression.slowdown_model import MIN_SLOWDOWN, Exposures
from interference.functions.types import EstimatorOptions
from tests.support.functions.victim_designs import random_exposures, slowdown_factor

P = 8


def make_problem(log_duration, exposure, covariates=None, cold=None, random_effects=()):
    """Build a problem from dense arrays. By default, the only covariate is an intercept."""
    n = len(log_duration)
    return RegressionProblem(
        log_duration=log_duration,
        covariates=CovariateMatrix(sparse.csr_array((n, 0)), np.ones((n, 1)) if covariates is None else covariates),
        exposures=Exposures(sparse.csr_array(exposure)),
        cold=np.zeros(n, bool) if cold is None else cold,
        random_effects=random_effects,
    )


def fit(problem, cluster_size, **options):
    """Fit a problem whose error clusters are consecutive rows."""
    cluster = np.arange(len(problem.log_duration)) // cluster_size
    return fit_regression(problem, cluster, EstimatorOptions(**options))


def huber_loss(residual, threshold):
    size = np.abs(residual)
    return np.sum(np.where(size <= threshold, size**2 / 2, threshold * size - threshold**2 / 2))


def least_squares_problem(seed):
    rng = np.random.default_rng(seed)
    matrix = rng.normal(size=(40, P)) + 0.7 * rng.normal(size=(40, 1))
    return matrix, rng.normal(size=40), rng.random(P) < 0.5


def test_estimate_minimizes_the_huber_loss():
    rng = np.random.default_rng(3)
    exposure = random_exposures(rng, 200, 2)
    y = np.log(slowdown_factor(exposure, [0.5, 0.1])) + rng.normal(0, 0.2, 200)
    y[::20] += 1.5  # Outliers.

    estimate = fit(make_problem(y, exposure), 10, prior_sd=1e3, tolerance=1e-8, iterations=200)

    scale = np.median(np.abs(estimate.residual)) / 0.6745 * np.sqrt(200 / 197)

    def loss(point):
        return huber_loss(y - point[0] - np.log(slowdown_factor(exposure, point[1:])), 2.0 * scale)

    best = optimize.minimize(loss, [0.0, 0.2, 0.2], method="Nelder-Mead", options={"xatol": 1e-7, "fatol": 1e-10})
    np.testing.assert_allclose([estimate.beta[0], *estimate.slowdown], best.x, atol=3e-3)


def test_errors_match_ordinary_least_squares_for_small_slowdowns():
    """With normal noise, the covariance is sigma^2 (X'X)^-1 to within a few per cent."""
    rng = np.random.default_rng(4)
    exposure = (rng.random((4000, 2)) < 0.3).astype(float)
    y = np.log(slowdown_factor(exposure, [0.02, 0.0])) + rng.normal(0, 0.3, 4000)

    estimate = fit(make_problem(y, exposure), 20, prior_sd=1e3, huber=10.0)

    x = np.column_stack([np.ones(4000), exposure])
    np.testing.assert_allclose(np.sqrt(estimate.variance), 0.3 * np.sqrt(np.diag(np.linalg.inv(x.T @ x))), rtol=0.06)
    assert np.all(np.abs(estimate.inflation - 1) < 0.35), "independent noise should need little inflation"


def test_clustered_noise_inflates_the_variance():
    rng = np.random.default_rng(5)
    cluster = np.arange(2000) // 20
    exposure = (rng.random(100) < 0.4).astype(float)[cluster]  # The co-runner stays for a whole cluster.
    y = rng.normal(0, 0.1, 2000) + rng.normal(0, 0.2, 100)[cluster]

    estimate = fit(make_problem(y, exposure[:, None]), 20, huber=10.0)

    # The design effect of equicorrelated errors is 1 + (20 - 1) * 0.04 / 0.05.
    assert estimate.inflation[0] == pytest.approx(16.2, rel=0.4)


def test_default_tolerance_stops_close_to_full_convergence():
    rng = np.random.default_rng(6)
    n = 9_000
    exposure = random_exposures(rng, n, 5)
    truth = np.array([0.3, 0.0, 0.6, 0.1, 0.0])
    cold, node = rng.random(n) < 0.1, rng.integers(0, 3, n)
    noise = rng.normal(0, 0.2, n) * np.where(cold, 1.5, 1.0)
    y = np.log(slowdown_factor(exposure, truth)) + 0.1 * (node == 2) + noise
    y[::30] += 1.0
    covariates = np.column_stack([np.ones(n), node == 1, node == 2])
    problem = make_problem(y, exposure, covariates, cold, [RandomEffect(slice(1, 3), 0.1)])

    estimate, converged = fit(problem, 50), fit(problem, 50, tolerance=1e-7, iterations=200)

    se = np.sqrt(estimate.variance[3:])
    assert np.all(np.abs(estimate.slowdown - converged.slowdown) < 0.02 * se)
    assert np.all(np.abs(estimate.slowdown - truth) < 4 * se)


@pytest.mark.parametrize("seed", range(6))
def test_repeated_constrained_steps_solve_bounded_least_squares(seed):
    matrix, y, bounded = least_squares_problem(seed)
    cholesky, score = Cholesky(matrix.T @ matrix), matrix.T @ y

    point = constrained_step(cholesky, score, bounded, bounded & (score < 0))

    free = point != 0
    assert np.all(bounded[~free])
    assert np.all(point[bounded] >= 0)
    np.testing.assert_allclose(point[free], np.linalg.lstsq(matrix[:, free], y, rcond=None)[0], atol=1e-9)
    for _ in range(P):  # A frozen coefficient can be released after the others have moved.
        score, at_bound = matrix.T @ (y - matrix @ point), bounded & (point <= 0)
        step = constrained_step(cholesky, score, at_bound, at_bound & (score < 0))
        falling = bounded & (step < 0)
        point = point + step * min([1.0, *(-point[falling] / step[falling])])
    best = optimize.lsq_linear(matrix, y, bounds=(np.where(bounded, 0.0, -np.inf), np.inf), tol=1e-12).x
    np.testing.assert_allclose(point, best, atol=1e-6)


@pytest.mark.parametrize("seed", range(6))
def test_constrained_step_freezes_coefficients_that_would_decrease(seed):
    matrix, y, _ = least_squares_problem(seed)
    non_negative = np.arange(P) >= 3
    unconstrained = np.linalg.lstsq(matrix, y, rcond=None)[0]
    assert unconstrained[3:].min() < 0 < unconstrained[3:].max(), "the case must freeze some coefficients but not all"

    step = constrained_step(Cholesky(matrix.T @ matrix), matrix.T @ y, non_negative)

    frozen = non_negative & (step == 0)
    assert np.all(frozen[non_negative & (unconstrained < 0)])
    assert np.all(step[non_negative] >= 0)
    np.testing.assert_allclose(step[~frozen], np.linalg.lstsq(matrix[:, ~frozen], y, rcond=None)[0], atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("n", [900, 7_000])
def test_solution_is_optimal_when_slowdowns_reach_their_lower_bound(n):
    rng = np.random.default_rng(5)
    m, q = 6, 3
    exposure = sparse.random(n, m, 0.4, format="csr", random_state=3, data_rvs=lambda k: rng.uniform(0.2, 0.5, k))
    exposure = exposure.toarray()
    covariates = np.column_stack([np.ones(n), rng.normal(size=(n, q - 1))])

    def predict(point):
        return covariates @ point[:q] + np.log(np.maximum(1.0 + exposure @ point[q:], 0.2))

    y = predict(np.array([1.0, 0.2, -0.1, -0.75, -0.65, 0.0, 0.3, 0.8, -0.2])) + 0.3 * rng.standard_t(4, n)

    result = run_irls(make_problem(y, exposure, covariates), EstimatorOptions(tolerance=1e-4, stretch=False))

    def loss(point):
        size = np.where(point[q:] > 0, np.log1p(point[q:]), point[q:])
        return huber_loss(y - predict(point), 2.0 * result.scale) / result.scale**2 + size @ size / 2

    bounds = [(None, None)] * q + [(MIN_SLOWDOWN, None)] * m
    tolerances = {"ftol": 1e-15, "gtol": 1e-8, "maxiter": 900}
    best = optimize.minimize(loss, np.zeros(q + m), bounds=bounds, options=tolerances).x
    assert np.sum(best[q:] <= MIN_SLOWDOWN) == 2, "the case must put slowdowns at the bound"
    x = np.column_stack([covariates, exposure])
    se = result.scale * np.sqrt(np.diag(np.linalg.inv(x.T @ x)))
    assert np.max(np.abs(result.coefficients - best) / se) < 2e-3
