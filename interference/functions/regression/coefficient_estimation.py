"""Solve the slowdown regression, and estimate the uncertainty of its coefficients.

This covers model-based and cluster-robust variances.

The model is not linear, so the precision of an estimate depends on its value: one that is too low by chance seems
more precise. A fit is therefore linearised at a point that depends less on noise, where negative and uncertain
slowdowns are zero, and reports one Newton step from there. Otherwise an average of several slices, weighted by
precision, would be too low. The prior also moves most slowdowns to zero, so the linear model must hold there. That
matters most if many aggressors run together, as timers do, because their noisy estimates then cancel each other.

References:
    Liang and Zeger, Biometrika 73 (1986) 13, for cluster-robust errors. Bickel, J. Am. Statist. Assoc. 70 (1975) 428,
    for the one-step estimate. Hausman, Econometrica 46 (1978) 1251, for the specification test.
"""

from dataclasses import dataclass, replace

import numpy as np

from featurestore.array_types import Floats, Ints
from featurestore.numeric.linalg import Cholesky
from interference.functions.regression.irls import (
    RegressionProblem,
    SolverResult,
    constrained_step,
    run_irls,
    shrunk_scale,
)
from interference.functions.regression.normal_equations import (
    compute_gram,
    compute_group_scores,
    compute_score,
    indicator_matrix,
)
from interference.functions.regression.slowdown_model import evaluate_slowdowns
from interference.functions.types import EstimatorOptions

#: The end-of-run correction is rejected if a slowdown is larger by this many standard errors without it.
_REJECTION_SE = 3.0
#: At the point of linearisation, a slowdown is zero unless it exceeds this many standard errors.
_LINEARIZATION_SE = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RegressionEstimate:
    """The fitted coefficients of one victim and their uncertainty.

    Attributes:
        beta: Covariate coefficients, shape (q,).
        slowdown: Slowdowns, shape (m,).
        point: The slowdowns at which the model was linearised for all following values, shape (m,).
        variance: Model-based variances of both, shape (q + m,).
        precision: Inverse covariance of the slowdowns with the covariates marginalised, shape (m, m).
        prior_precision: The part of its diagonal that comes from the prior on the slowdowns, shape (m,).
        inflation: Factor of at least 1 by which clustered errors increase each slowdown's variance, shape (m,).
        noise: Standard deviation of the log duration.
        residual: Residuals of the log duration, shape (n,).
        factor: The factor by which co-runners lengthened each activation, shape (n,).
        end_corrected: Whether `end_correction` was applied.
    """

    beta: Floats
    slowdown: Floats
    point: Floats
    variance: Floats
    precision: Floats
    prior_precision: Floats
    inflation: Floats
    noise: float
    residual: Floats
    factor: Floats
    end_corrected: bool


def fit_regression(problem: RegressionProblem, error_cluster: Ints, options: EstimatorOptions) -> RegressionEstimate:
    """Fit the robust (Huber) regression, and estimate the variances of its coefficients.

    A singular problem gives large variances, not a warning. If a fit with `end_correction` diverges or fails a
    Hausman test, it is repeated without the correction.

    `error_cluster` numbers each row's cluster from 0; errors may be correlated within a cluster. Shape (n,).
    """
    result = run_irls(problem, options)
    if problem.end_correction is None or result.is_stable:
        estimate = _estimate_uncertainty(problem, result, error_cluster, options)
        if estimate is not None:
            return estimate
    return fit_regression(replace(problem, end_correction=None), error_cluster, options)


def _shrink(slowdown: Floats, se: Floats) -> Floats:
    """Shrink slowdowns towards zero on the log scale, by the non-negative garrote."""
    log_slowdown = np.log1p(np.maximum(slowdown, 1e-9))
    threshold = _LINEARIZATION_SE * se / (1.0 + slowdown)
    return np.expm1(np.maximum(log_slowdown - threshold**2 / log_slowdown, 0.0))


def _estimate_uncertainty(
    problem: RegressionProblem, result: SolverResult, error_cluster: Ints, options: EstimatorOptions
) -> RegressionEstimate | None:
    """Compute the variances, or return None if the data rejects `end_correction`."""
    q = problem.covariates.n_columns
    threshold = options.huber * result.scale
    inlier = np.abs(result.residual) <= threshold
    psi = np.clip(result.residual, -threshold, threshold)
    noise = shrunk_scale(float(psi @ psi), result.null_scale, result.degrees_of_freedom)
    dispersion = noise**2 / max(float(inlier.mean()), 0.1)
    penalty = result.scale**2 * result.prior_precision
    terms = result.terms
    coefficients = result.coefficients
    correction = problem.end_correction if result.correction_weight > 0.0 else None

    # The derivative of psi is zero for outliers, so only inliers enter the Gram matrices.
    weight = inlier / result.relative_noise**2
    covariate_gram = problem.covariates.gram(weight)
    cholesky = Cholesky(compute_gram(problem.covariates, terms.jacobian, weight, covariate_gram), penalty)
    marginal = cholesky.marginal_precision(q)
    if correction is not None:
        score = compute_score(problem.covariates, terms.jacobian, psi / result.relative_noise)
        if _rejects_end_correction(marginal, cholesky.solve(score - penalty * coefficients)[q:], dispersion):
            return None
        marginal += result.correction_weight * correction.gram(terms, inlier.astype(np.float64))
    if is_moved := result.is_stable:
        point = _shrink(coefficients[q:], np.sqrt(Cholesky(marginal).inverse_diagonal() * dispersion))
        terms = evaluate_slowdowns(problem.exposures, point, correct_exposure=options.stretch)
        coefficients = np.append(coefficients[:q], point)
        psi = psi + inlier * np.log(result.terms.factor / terms.factor) / result.relative_noise
    prior_score = -penalty * coefficients

    jacobian = terms.jacobian
    gram = compute_gram(problem.covariates, jacobian, weight, covariate_gram)
    groups = indicator_matrix(error_cluster, int(error_cluster.max()) + 1)
    scores = compute_group_scores(problem.covariates, jacobian, psi / result.relative_noise, groups)
    if correction is not None:
        scores += result.correction_weight * correction.group_scores(terms, groups)
        gram[q:, q:] += result.correction_weight * correction.gram(terms, inlier.astype(np.float64))

    cholesky = Cholesky(gram, penalty)
    variance = cholesky.inverse_diagonal() * dispersion
    step = cholesky.solve(scores.sum(axis=0) + prior_score) if is_moved else np.zeros(len(penalty))
    cluster_influence = scores @ cholesky.inverse_columns(np.arange(len(penalty)) >= q)
    return RegressionEstimate(
        beta=result.coefficients[:q],
        slowdown=(coefficients + step)[q:],
        point=coefficients[q:],
        variance=variance,
        precision=cholesky.marginal_precision(q) / dispersion,
        prior_precision=penalty[q:] / dispersion,
        inflation=_variance_inflation(cluster_influence, variance[q:]),
        noise=noise,
        residual=result.residual * result.relative_noise,
        factor=result.terms.factor,
        end_corrected=problem.end_correction is not None,
    )


def _rejects_end_correction(gram: Floats, free_step: Floats, dispersion: float) -> bool:
    """Return whether one Newton step without `end_correction` would make some slowdown significantly larger.

    The correction is meant to raise the estimates. Slowdowns may not decrease in that step; otherwise one estimate
    could rise merely because a correlated one falls. The arguments cover only the slowdowns.
    """
    score = gram @ free_step
    if score @ free_step < _REJECTION_SE**2 * dispersion:  # Not even the whole step is that many errors long.
        return False
    uncorrected = Cholesky(gram)
    step = constrained_step(uncorrected, score, non_negative=np.ones(len(gram), np.bool_))
    standard_error = np.sqrt(uncorrected.inverse_diagonal() * dispersion)
    return bool(np.any(step > _REJECTION_SE * standard_error) or not np.all(np.isfinite(step)))


def _variance_inflation(cluster_influence: Floats, model_variance: Floats) -> Floats:
    """Return the sandwich variance over the model variance, reduced by what chance explains, and at least 1."""
    n_clusters = len(cluster_influence)
    squares = cluster_influence**2
    sandwich = squares.sum(axis=0) * n_clusters / max(n_clusters - 1, 1)
    effective_clusters = squares.sum(axis=0) ** 2 / np.maximum(np.sum(squares**2, axis=0), 1e-300)
    chance = 1.0 + np.sqrt(2.0 / np.maximum(effective_clusters, 1.0))
    inflation: Floats = np.maximum(sandwich / np.maximum(model_variance, 1e-300) / chance, 1.0)
    return inflation
