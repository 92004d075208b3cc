"""The comparisons against statsmodels. Where they must agree closely, the noise has no outliers."""

from dataclasses import replace

import numpy as np
import pytest
import statsmodels.api as sm
from scipy import signal as filters

from interference.windows.latency.comparisons import (
    ComparisonResult,
    compare_over_time,
    compare_pods,
    compare_replicas,
    compare_within_pods,
    estimate_inflation,
)
from tests.support.window_model import (
    cpu_users,
    make_design,
)

PODS = 4
WINDOWS = 100
_rng = np.random.default_rng(0)
POD, WINDOW = np.divmod(np.arange(PODS * WINDOWS), WINDOWS)
X = _rng.random((len(POD), 2))
LOAD = _rng.random((len(POD), 1)) + 0.5 * X[:, :1]
NOISE = _rng.uniform(-0.1, 0.1, len(POD))
POD_DUMMIES = np.eye(PODS)[POD]
WINDOW_DUMMIES = np.eye(WINDOWS)[WINDOW, 1:]
Y = X @ [0.3, 0.1] + 0.2 * LOAD[:, 0] + POD + NOISE
DESIGN = make_design(PODS, Y, X)


def assert_agrees(estimate, reference, tolerance=0.03):
    """Compare the first two coefficients, in standard errors, and these errors."""
    covariance = np.linalg.inv(estimate.precision)
    assert covariance @ estimate.score == pytest.approx(reference.params[:2], abs=5 * tolerance * reference.bse[0])
    assert np.sqrt(covariance.diagonal()) == pytest.approx(reference.bse[:2], rel=tolerance)


def test_levels_within_pods_are_weighted_least_squares_with_pod_effects():
    variance = np.array([0.5, 1, 2, 4])[POD]
    y = NOISE * np.sqrt(variance) + 0.2 * LOAD[:, 0] + POD + 0.02 * X[:, 1]
    comparison = compare_within_pods(replace(DESIGN, noise=variance), LOAD)
    estimate = comparison.estimate_levels(X, y, 0)
    reference = sm.WLS(y, np.hstack([X, LOAD, POD_DUMMIES]), 1 / variance).fit()
    assert_agrees(estimate, reference)
    assert estimate.effects - estimate.projection @ reference.params[:2] == pytest.approx(
        reference.params[2], abs=0.002
    )
    assert estimate.inflation == pytest.approx([1, 1], abs=0.05)
    assert comparison.degrees_of_freedom == 396


def test_levels_between_replicas_are_least_squares_with_pod_and_window_effects():
    y = Y - 0.3 * X[:, 0] + np.sin(WINDOW)
    comparison = compare_replicas(DESIGN, LOAD)
    reference = sm.OLS(y, np.hstack([X, LOAD, POD_DUMMIES, WINDOW_DUMMIES])).fit()
    estimate = comparison.estimate_levels(X, y, 0)
    assert_agrees(estimate, reference)
    assert comparison.degrees_of_freedom == reference.df_resid + 3
    # The scores of the blocks give the cluster-robust standard errors.
    clustered = reference.get_robustcov_results("cluster", groups=WINDOW // 5, use_correction=False)
    influence = estimate.block_scores @ np.linalg.inv(estimate.precision)
    assert np.linalg.norm(influence, axis=0) == pytest.approx(clustered.bse[:2], rel=0.05)
    assert estimate.block_information.sum(axis=0) + estimate.assumed == pytest.approx(estimate.precision.diagonal())


def test_changes_are_generalised_least_squares_and_levels_widen_their_errors_for_drift():
    steps = np.random.default_rng(1).choice([-0.05, 0.05], (PODS, WINDOWS))
    drift = filters.lfilter([1], [1, -0.8], steps).ravel()
    covariance = 0.05**2 / 0.36 * 0.8 ** np.abs(WINDOW[:, None] - WINDOW) * (POD[:, None] == POD)
    bursts = X[::10].repeat(10, axis=0)
    regressors = np.hstack([bursts, POD_DUMMIES])
    comparison = compare_within_pods(DESIGN, 0 * LOAD)
    # The noise is scaled up, because the model assumes a minimum that would widen the errors.
    reference = sm.GLS(4 * drift, regressors, covariance).fit()
    assert_agrees(comparison.estimate_changes(bursts, 4 * drift, 0), reference, tolerance=0.25)
    weights = np.linalg.pinv(regressors)[:2]
    levels = comparison.estimate_levels(bursts, drift, 0)
    true_variance = np.diag(weights @ covariance @ weights.T)
    # On this sample, the widened errors are a fifth too small.
    variance = levels.inflation / levels.precision.diagonal()
    assert np.sqrt(variance / true_variance) == pytest.approx(1, abs=0.25)

    changes, levels = comparison.estimate_separately(bursts.astype(np.float32), 4 * drift)
    # The separate regressions use the sample's autocorrelation.
    persistence = sm.tsa.acf(sm.OLS(drift, POD_DUMMIES).fit().resid)[1]
    reference = sm.GLSAR(4 * drift, regressors, rho=persistence).fit()
    assert changes.precision.diagonal() ** -0.5 == pytest.approx(reference.bse[:2], rel=0.1)
    assert levels.inflation == pytest.approx((1 + persistence) / (1 - persistence), rel=0.1)


def test_separate_estimates_are_one_regression_per_exposure():
    y = NOISE + 0.2 * LOAD[:, 0] + 0.02 * X[:, 0]
    variance = np.array([0.5, 1, 1, 2])[POD]
    comparison = compare_within_pods(replace(DESIGN, noise=variance), LOAD)
    _, levels = comparison.estimate_separately(X.astype(np.float32), y)
    for column, information in enumerate(levels.precision.diagonal()):
        reference = sm.WLS(y, np.column_stack([X[:, column], LOAD, POD_DUMMIES]), 1 / variance).fit()
        assert levels.score[column] / information == pytest.approx(reference.params[0], abs=1e-4)
        assert information**-0.5 == pytest.approx(reference.bse[0], rel=0.02)
    assert levels.block_scores.sum(axis=0) == pytest.approx([0, 0], abs=1e-3)


def test_outliers_are_down_weighted_as_in_huber_regression():
    y = NOISE + 0.2 * LOAD[:, 0] + (LOAD[:, 0] > 1.4)
    estimate = compare_within_pods(DESIGN, LOAD).estimate_changes(X, y, 0)
    reference = sm.RLM(y, np.hstack([LOAD, POD_DUMMIES]), sm.robust.norms.HuberT(1.5)).fit()
    assert estimate.effects[0] == pytest.approx(reference.params[0], abs=0.01)


def test_a_covariate_cannot_make_the_victim_faster():
    assert compare_within_pods(DESIGN, -LOAD).estimate_changes(X, Y, 0).effects == [0]


def test_usage_that_varies_only_by_errors_of_measurement_gives_no_levels():
    exposure = np.column_stack([1 + 0.13 * (-1) ** WINDOW, 1 + 0.07 * np.sign(WINDOW - 49.5)])
    estimate = compare_within_pods(DESIGN, LOAD).estimate_levels(2 * exposure, Y, 0)
    assert (estimate.precision.diagonal() > 0).tolist() == [False, True]


def test_over_time_averages_the_replicas_and_restarts_when_all_are_replaced():
    y = np.array([1.0, 3, 10, 16, 5, 7])
    design = make_design(
        3,
        y,
        X[:6],
        window=np.array([0, 1, 0, 1, 5, 7]),
        peers=np.array([[0.0], [2], [4], [8]]),
        placebos=np.ones((4, 1)),
        placebo_sd=np.array([0.1]),
    )
    comparison = compare_over_time(design, y[:, None])
    assert comparison.covariates.T.tolist() == [[-2, 2, -1, 1], [-1, 1, -2, 2], [0, 0, 0, 0]]
    assert comparison.gap.tolist() == [np.inf, 1, np.inf, 2]
    assert comparison.noise.tolist() == [0.75, 0.75, 1.5, 1.5]
    assert comparison.non_negative.tolist() == [True, True, False]
    assert (comparison.degrees_of_freedom, comparison.block.tolist()) == (2, [0, 0, 1, 1])
    # The third pod has no peer.
    between = compare_pods(design)
    assert between.transform(y).tolist() == [-5.5, 5.5]
    assert (between.degrees_of_freedom, between.noise.tolist()) == (1, [1.5, 1.5])
    assert compare_replicas(design, y[:, None]).covariates.ravel() == pytest.approx([1, -1, -1, 1], abs=1e-3)


def test_few_pods_borrow_the_usual_difference_between_replicas():
    exposure = np.array([[1.0], [1], [0], [0]])
    design = make_design(4, np.array([0.1, -0.1, 0.1, -0.1]), exposure)
    _, levels = compare_pods(design).estimate_separately(exposure, design.response)
    # Each row has the relative variance 2. The prior adds 5 pods to 3 degrees of freedom, and Student's t takes 2.
    variance = (0.04 / 2 + 5 * 0.12**2) / 6
    assert levels.precision.item() == pytest.approx(1 / (2 * variance))


def test_inflation_is_shrunk_to_the_average_and_is_never_below_that_of_the_drift():
    # The squared scores are 4 and 1 times the information, in 4 and 2 blocks. The weighted average is 3.
    information = np.array([[4.0, 4], [4, 4], [4, 0], [4, 0]])
    estimate = ComparisonResult(None, None, None, np.sqrt(information * [4, 1]), information, None, None, None)
    usable = cpu_users(2).usable.ravel()
    inflation, blocks = estimate_inflation([estimate], usable)
    assert blocks == pytest.approx([4, 2])
    assert inflation == pytest.approx([(16 + 24) / 12 * 1.25, (2 + 24) / 10 * 1.5])
    assert estimate_inflation([replace(estimate, inflation=10.0)], usable)[0] == pytest.approx([12.5, 15])
