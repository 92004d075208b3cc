"""Robust nonlinear regression by iteratively reweighted least squares (IRLS).

Each iteration computes Huber weights, takes one Gauss-Newton step, and re-estimates the noise and the variances of
the random effects.

References:
    Huber, Robust Statistics (1981), ch. 7. MacKay, Neural Computation 4 (1992) 415, for the variances.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from featurestore.array_types import Floats, Mask
from featurestore.numeric.linalg import Cholesky
from featurestore.numeric.quantiles import sample_quantiles
from interference.functions.regression.end_correction import EndCorrection
from interference.functions.regression.normal_equations import CovariateMatrix, compute_gram, compute_score
from interference.functions.regression.slowdown_model import (
    MIN_SLOWDOWN,
    Exposures,
    SlowdownTerms,
    evaluate_slowdowns,
)
from interference.functions.types import EstimatorOptions, slowdown_prior_precision

_MIN_SCALE = 1e-6
#: Median absolute value of a standard normal variable.
_NORMAL_MAD = 0.6745
#: Weight, in rows, of the null model's noise in the noise estimate.
_NULL_SCALE_ROWS = 10.0
#: Cold and warm starts get separate noise levels if both have at least this many rows.
_MIN_CLASS_ROWS = 20
#: The separate noise levels are estimated once, after this many iterations. Convergence is tested only afterwards.
_WARM_UP_ITERATIONS = 2
#: Prior precision of a fixed effect, and of a dropped one.
_FIXED_PRECISION = 1e-9
_DROPPED_PRECISION = 1e12
#: The slowdown that a partial overlap may cause completely or not at all.
_PARTIAL_OVERLAP_SD = 0.25
#: Fractions of a step that the line search tries, in order.
_STEP_LENGTHS = (1.0, 1 / 2, 1 / 4, 1 / 8, 1 / 16, 1 / 32)
#: Lower bound of the degrees of freedom in the correction weight, as a fraction of the rows.
_MIN_DEGREES_FRACTION = 0.2
#: Upper bound of the correction weight, as a multiple of the null model's variance.
_MAX_CORRECTION_WEIGHT = 1.2
#: A fit has diverged if its residual scale exceeds that of the null model by this factor.
_DIVERGENCE_FACTOR = 1.5


@dataclass(frozen=True, slots=True)
class RandomEffect:
    """A group of regressors whose coefficients share a normal prior, like a ridge penalty that is learned.

    `prior_sd` is the initial guess of the prior's standard deviation. An effect that `must_be_positive` is dropped
    once a coefficient is negative.
    """

    columns: slice
    prior_sd: float
    must_be_positive: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RegressionProblem:
    """The input of the regression ``log_duration = covariates @ beta + log(factor(exposures, slowdowns)) + noise``.

    Attributes:
        log_duration: The response, shape (n,).
        covariates: Shape (n, q).
        exposures: Shape (n, m).
        cold: Whether each activation was a cold start, shape (n,). Cold starts have their own noise level.
        random_effects: The penalised covariates. All others are fixed effects.
        end_correction: None fits without the correction.
        has_input_size: The activations whose input size is a covariate, which lowers their noise, shape (n,).
    """

    log_duration: Floats
    covariates: CovariateMatrix
    exposures: Exposures
    cold: Mask
    random_effects: Sequence[RandomEffect] = ()
    end_correction: EndCorrection | None = None
    has_input_size: Mask | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SolverResult:
    """The coefficients, residuals and noise estimates after the last iteration of `run_irls`.

    Attributes:
        coefficients: Covariate coefficients followed by slowdowns, shape (q + m,).
        prior_precision: Prior precision of each coefficient, shape (q + m,).
        terms: The slowdown model at these coefficients.
        residual: Residuals divided by `relative_noise`, shape (n,).
        relative_noise: Noise of each row relative to the most frequent kind of row, shape (n,).
        scale: Robust standard deviation of `residual`.
        null_scale: The same for a model with only the fixed effects.
        degrees_of_freedom: Residual degrees of freedom.
        correction_weight: The weight of `end_correction`, or 0 without it.
    """

    coefficients: Floats
    prior_precision: Floats
    terms: SlowdownTerms
    residual: Floats
    relative_noise: Floats
    scale: float
    null_scale: float
    degrees_of_freedom: float
    correction_weight: float

    @property
    def is_stable(self) -> bool:
        """Whether the coefficients are finite and the fit has not diverged."""
        return bool(np.all(np.isfinite(self.coefficients))) and self.scale <= _DIVERGENCE_FACTOR * self.null_scale


@dataclass(frozen=True, slots=True)
class _Iterate:
    """The regression coefficients at one solver step, with the slowdown factors and raw residuals that they give."""

    coefficients: Floats
    terms: SlowdownTerms
    residual: Floats


def run_irls(problem: RegressionProblem, options: EstimatorOptions) -> SolverResult:
    """Fit the regression by iteratively reweighted least squares, starting from zero slowdowns.

    It stops when no coefficient moves by much of its standard error, when a fit with `end_correction` has diverged,
    or after `options.iterations`.
    """
    n = len(problem.log_duration)
    q = problem.covariates.n_columns
    is_slowdown = np.arange(q + problem.exposures.matrix.shape[1]) >= q
    prior_precision = np.where(is_slowdown, options.prior_sd**-2.0, _FIXED_PRECISION)
    is_fixed = ~is_slowdown
    for effect in problem.random_effects:
        prior_precision[effect.columns] = effect.prior_sd**-2.0
        is_fixed[effect.columns] = False

    current = _evaluate(problem, _fit_fixed_effects(problem, is_fixed), options)
    residual = current.residual
    relative_noise = np.ones(n)
    scale = null_scale = _robust_scale(residual)
    degrees_of_freedom = float(n)
    correction_weight = 0.0

    for iteration in range(1, options.iterations + 1):
        weight = huber_weights(residual, options.huber * scale)
        penalty = scale**2 * prior_precision
        gram = compute_gram(problem.covariates, current.terms.jacobian, weight / relative_noise**2)
        score = compute_score(problem.covariates, current.terms.jacobian, weight * residual / relative_noise)
        end_score = np.zeros(len(score))
        if problem.end_correction is not None:
            correction_weight = _correction_weight(weight, residual, degrees_of_freedom, null_scale)
            gram[q:, q:] += correction_weight * problem.end_correction.gram(current.terms, np.ones(n))
            end_score = correction_weight * problem.end_correction.score(current.terms)
        score += end_score - penalty * current.coefficients

        cholesky = Cholesky(gram, penalty)
        at_bound = is_slowdown & (current.coefficients <= MIN_SLOWDOWN)
        step = constrained_step(cholesky, score, non_negative=at_bound, frozen=at_bound & (score < 0))
        objective = _Objective(relative_noise, options.huber * scale, penalty, end_score)
        previous = current
        current = _line_search(problem, previous, step, objective, options)
        residual = current.residual / relative_noise

        unit_variance = cholesky.inverse_diagonal()
        prior_precision = _update_prior_precision(
            problem.random_effects, prior_precision, current.coefficients, unit_variance * scale**2, options.pseudo
        )
        prior_precision[q:] = slowdown_prior_precision(current.coefficients[q:], options.prior_sd)
        effective_parameters = len(step) - float(unit_variance @ (penalty + cholesky.ridge))
        degrees_of_freedom = max(n - effective_parameters, 0.0)
        scale = shrunk_scale(n * _robust_scale(residual) ** 2, null_scale, degrees_of_freedom)

        if iteration == _WARM_UP_ITERATIONS:
            relative_noise = _relative_noise(residual, problem.cold)
            if problem.has_input_size is not None:
                relative_noise *= _relative_noise(residual / relative_noise, problem.has_input_size)
            relative_noise *= _partial_overlap_noise(problem.exposures, scale)
            residual = current.residual / relative_noise
            scale = _robust_scale(residual)
        elif iteration > _WARM_UP_ITERATIONS:
            move = np.abs(current.coefficients - previous.coefficients)
            has_converged = np.all(move < options.tolerance * scale * np.sqrt(unit_variance))
            if has_converged or (problem.end_correction is not None and scale > _DIVERGENCE_FACTOR * null_scale):
                break

    return SolverResult(
        coefficients=current.coefficients,
        prior_precision=prior_precision,
        terms=current.terms,
        residual=residual,
        relative_noise=relative_noise,
        scale=scale,
        null_scale=null_scale,
        degrees_of_freedom=degrees_of_freedom,
        correction_weight=correction_weight,
    )


def huber_weights(residual: Floats, threshold: float) -> Floats:
    """Return Huber's weights: 1 up to the threshold, and inversely proportional to the residual beyond it."""
    return np.minimum(1.0, threshold / np.maximum(np.abs(residual), 1e-300))


def shrunk_scale(sum_of_squares: float, null_scale: float, degrees_of_freedom: float) -> float:
    """Estimate the residual standard deviation, shrunk towards that of a model with only fixed effects."""
    variance = (sum_of_squares + _NULL_SCALE_ROWS * null_scale**2) / (degrees_of_freedom + _NULL_SCALE_ROWS)
    return max(float(np.sqrt(variance)), _MIN_SCALE)


def constrained_step(cholesky: Cholesky, score: Floats, non_negative: Mask, frozen: Mask | None = None) -> Floats:
    """Compute a Newton step in which some coefficients must not decrease.

    A coefficient that would decrease is frozen, and the step of the others is solved again under that condition.

    Args:
        cholesky: Factorisation of the penalised Gram matrix.
        score: Right-hand side, shape (p,).
        non_negative: Coefficients whose step must not be negative, shape (p,).
        frozen: Coefficients whose step is zero from the start, shape (p,).
    """
    free_step = cholesky.solve(score)
    frozen = np.zeros(len(score), np.bool_) if frozen is None else frozen
    while True:
        step = free_step
        if frozen.any():
            covariance = cholesky.inverse_columns(frozen)
            step = free_step - covariance @ Cholesky(covariance[frozen]).solve(free_step[frozen])
            step[frozen] = 0.0
        violated = non_negative & (step < 0)
        if not violated.any():
            return step
        frozen = frozen | violated


@dataclass(frozen=True, slots=True)
class _Objective:
    """The loss of one iteration: Huber loss plus a ridge penalty, minus the linear term of `end_correction`."""

    relative_noise: Floats
    threshold: float
    penalty: Floats
    end_score: Floats

    def __call__(self, iterate: _Iterate) -> float:
        size = np.abs(iterate.residual / self.relative_noise)
        clipped = np.minimum(size, self.threshold)
        loss = clipped @ (size - 0.5 * clipped)
        return float(loss + (0.5 * self.penalty * iterate.coefficients - self.end_score) @ iterate.coefficients)


def _evaluate(problem: RegressionProblem, coefficients: Floats, options: EstimatorOptions) -> _Iterate:
    q = problem.covariates.n_columns
    terms = evaluate_slowdowns(problem.exposures, coefficients[q:], correct_exposure=options.stretch)
    residual = problem.log_duration - problem.covariates.dot(coefficients[:q]) - np.log(terms.factor)
    return _Iterate(coefficients, terms, residual)


def _fit_fixed_effects(problem: RegressionProblem, is_fixed: Mask) -> Floats:
    """Return starting coefficients: least squares for the fixed effects, and zero for all others."""
    fixed = np.flatnonzero(is_fixed)
    gram = problem.covariates.gram(np.ones(len(problem.log_duration)))[np.ix_(fixed, fixed)]
    coefficients = np.zeros(len(is_fixed))
    coefficients[fixed] = Cholesky(gram).solve(problem.covariates.transpose_dot(problem.log_duration)[fixed])
    return coefficients


def _line_search(
    problem: RegressionProblem, current: _Iterate, step: Floats, objective: _Objective, options: EstimatorOptions
) -> _Iterate:
    """Halve the step until the objective does not increase, or until the shortest length is reached."""
    q = problem.covariates.n_columns
    initial_value = objective(current)
    for length in _STEP_LENGTHS:
        coefficients = current.coefficients + length * step
        coefficients[q:] = np.maximum(coefficients[q:], MIN_SLOWDOWN)
        candidate = _evaluate(problem, coefficients, options)
        if objective(candidate) <= initial_value:
            break
    return candidate


def _robust_scale(residual: Floats) -> float:
    """Estimate the standard deviation from the median absolute residual, or from the mean square if that is zero."""
    scale = float(sample_quantiles(np.abs(residual), 0.5)) / _NORMAL_MAD
    return max(scale if scale > 0 else float(np.sqrt(np.mean(residual**2))), _MIN_SCALE)


def _relative_noise(residual: Floats, in_class: Mask) -> Floats:
    """Return each row's residual standard deviation relative to the larger of a class and the rest."""
    minority = ~in_class if 2 * np.count_nonzero(in_class) > len(in_class) else in_class
    reference = _robust_scale(residual[~minority])
    if np.count_nonzero(minority) < _MIN_CLASS_ROWS or reference <= _MIN_SCALE:
        return np.ones(len(residual))
    return np.where(minority, np.clip(_robust_scale(residual[minority]) / reference, 0.5, 3.0), 1.0)


def _partial_overlap_noise(exposures: Exposures, scale: float) -> Floats:
    """Return the factor by which partial overlaps raise each row's noise, relative to the median row.

    A partial overlap may hit or miss the part of an activation that is sensitive. If durations hardly vary, the few
    such rows at the edges of a burst would otherwise outweigh the comparison with the bursts that ran alone.
    Noisier durations get equal weights, because their overlaps depend on the response.
    """
    exposure = exposures.matrix.data
    doubt = np.minimum(exposures.sum_rows(exposure * np.maximum(1.0 - exposure, 0.0)), 0.25)
    variance = np.maximum(scale**2, _PARTIAL_OVERLAP_SD**2 * doubt)
    return np.sqrt(variance / sample_quantiles(variance, 0.5))


def _correction_weight(weight: Floats, residual: Floats, degrees_of_freedom: float, null_scale: float) -> float:
    """Estimate E[psi(e) e] for `end_correction`, capped so that a diverging fit cannot reinforce its correction."""
    mean = float(weight @ residual**2) / max(degrees_of_freedom, _MIN_DEGREES_FRACTION * len(residual))
    return min(mean, _MAX_CORRECTION_WEIGHT * null_scale**2)


def _update_prior_precision(
    effects: Sequence[RandomEffect], precision: Floats, coefficients: Floats, variance: Floats, prior_count: float
) -> Floats:
    """Re-estimate the ridge penalty (prior precision) of each random effect with MacKay's update.

    The initial guess counts as much as `prior_count` coefficients.
    """
    updated = precision.copy()
    well_determined = 1.0 - variance * precision
    for effect in effects:
        columns = effect.columns
        own = coefficients[columns]
        if effect.must_be_positive and (own.min() < 0 or precision[columns.start] == _DROPPED_PRECISION):
            updated[columns] = _DROPPED_PRECISION
            continue
        sum_of_squares = own @ own + prior_count * effect.prior_sd**2
        updated[columns] = (max(well_determined[columns].sum(), 0.0) + prior_count) / sum_of_squares
    return updated
