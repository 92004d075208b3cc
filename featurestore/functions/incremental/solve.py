"""Solve the normal equations that incremental training accumulates, to obtain slowdown estimates.

The module also compares these estimates with those of a full (non-incremental) fit, and computes the adjustment that
makes both agree.
"""

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from featurestore.array_types import Floats, Mask
from featurestore.functions.incremental.statistics_types import (
    LinearizationPoint,
    SufficientStats,
    lookup_by_code,
    parameter_indices,
)
from featurestore.functions.regression.slowdown_model import MIN_SLOWDOWN
from featurestore.functions.types import EstimatorOptions, SparseFit, VictimFit, is_informative, to_sparse_fit
from featurestore.numeric.linalg import Cholesky


class Correction(NamedTuple):
    """An adjustment that makes incremental training give the same estimates as training from scratch.

    Incremental training solves the accumulated normal equations ``A x = b`` of one function's regression.

    Attributes:
        stats: The term to add to ``b``. Its matrix ``A`` is zero, so it shifts the estimates but not their precision.
        point: The parameters around which the regression is linearised, with factors that scale the incremental
            standard errors to the from-scratch ones.
        gaps: Absolute differences between the two methods' slowdown estimates before adjusting, in standard errors.
    """

    stats: SufficientStats
    point: LinearizationPoint
    gaps: Floats


class _Posterior(NamedTuple):
    """The solution of one function's accumulated normal equations.

    `mean` and `variance` cover all parameters. The other fields have one element per aggressor.
    """

    mean: Floats
    variance: Floats
    slowdown: Floats
    se: Floats
    se_factors: Floats
    enough_overlaps: Mask
    reported: Mask


def solve_stats(
    accumulated: SufficientStats, point: LinearizationPoint, functions: int, options: EstimatorOptions | None = None
) -> SparseFit:
    """Solve one function's accumulated normal equations to estimate how much each other function slows it.

    Args:
        accumulated: The accumulated statistics.
        point: The victim's linearisation point.
        functions: Number of functions in the cluster. The run time does not depend on it.
        options: Estimator options.
    """
    posterior = _solve_posterior(accumulated, point, options or EstimatorOptions())
    has_placebo = accumulated.gram.diagonal()[accumulated.placebos] > 0
    fitted = np.flatnonzero(posterior.enough_overlaps)
    to_log_scale = (1.0 + posterior.slowdown[fitted]) / posterior.se_factors[fitted]
    activations = np.round(accumulated.activations)
    overlapped = (accumulated.overlaps > 0) | (activations > 0)
    co_runners = np.union1d(
        accumulated.co_runners[overlapped], accumulated.columns[posterior.enough_overlaps | has_placebo]
    )

    def by_co_runner(values: Floats, valid: Mask) -> Floats:
        return lookup_by_code(accumulated.columns, np.where(valid, values, np.nan), co_runners, np.nan)

    return SparseFit(
        victim=point.victim,
        functions=functions,
        co_runners=co_runners,
        rows=int(accumulated.rows),
        reason="" if accumulated.rows else "too few activations",
        slowdown=by_co_runner(posterior.slowdown, posterior.reported),
        se=by_co_runner(posterior.se, posterior.reported),
        placebo=by_co_runner(posterior.mean[accumulated.placebos], has_placebo),
        placebo_se=by_co_runner(np.sqrt(posterior.variance[accumulated.placebos]), has_placebo),
        effective_overlaps=lookup_by_code(accumulated.co_runners, accumulated.overlaps, co_runners, 0.0),
        activations=lookup_by_code(accumulated.co_runners, activations, co_runners, 0.0).astype(np.int64),
        columns=accumulated.columns[fitted],
        log_slowdown=np.log1p(posterior.slowdown[fitted]),
        precision=_slowdown_precision(accumulated, point, posterior.enough_overlaps)
        * np.outer(to_log_scale, to_log_scale),
        inflation=lookup_by_code(
            accumulated.columns, posterior.se_factors**2, co_runners, point.default_se_factor**2
        ),
        baselines={
            int(code): float(np.exp(value)) for code, value in zip(accumulated.types, posterior.mean, strict=False)
        },
        noise=point.noise,
        drift=accumulated.drift,
        cluster_load_effect=point.cluster_load_effect,
        end_corrected=point.end_corrected,
        modes=point.modes,
        tail=point.tail,
        node_doubt=point.node_doubt,
    )


def empty_fit(victim: int, functions: int) -> SparseFit:
    """Return a regression result without estimates, for a function that no full fit has covered yet."""
    return solve_stats(SufficientStats(), LinearizationPoint(victim=victim, noise=float("nan")), functions)


def linearize(fit: VictimFit | SparseFit) -> LinearizationPoint:
    """Extract the fitted parameters around which incremental training linearises the model.

    Unknown and negative slowdowns become zero.
    """
    fit = to_sparse_fit(fit)
    types = sorted(fit.baselines)
    estimated = np.isfinite(fit.slowdown) & np.isfinite(fit.se)
    return LinearizationPoint(
        victim=fit.victim,
        types=np.array(types, np.int64),
        log_baselines=np.log([fit.baselines[code] for code in types]),
        columns=fit.co_runners[estimated],
        slowdown=np.maximum(fit.slowdown[estimated], 0.0),
        se_factors=np.sqrt(fit.inflation[estimated]),
        noise=fit.noise,
        cluster_load_effect=fit.cluster_load_effect,
        end_corrected=fit.end_corrected,
        modes=fit.modes,
        tail=fit.tail,
        node_doubt=fit.node_doubt,
    )


def move_point(fit: VictimFit | SparseFit, point: LinearizationPoint) -> LinearizationPoint:
    """Update the parameters around which a function's regression is linearised with the slowdowns in `fit`.

    Incremental training is only accurate near these parameters. The result is a copy, in which the baseline durations
    and the slowdowns that `fit` does not estimate are unchanged.
    """
    target = linearize(fit)
    columns = np.union1d(point.columns, target.columns)

    def merge(old: Floats, new: Floats) -> Floats:
        values = lookup_by_code(target.columns, new, columns, np.nan)
        return np.where(np.isnan(values), lookup_by_code(point.columns, old, columns, np.nan), values)

    return replace(
        point,
        columns=columns,
        slowdown=merge(point.slowdown, target.slowdown),
        se_factors=merge(point.se_factors, target.se_factors),
    )


def distance_from_point(
    fit: VictimFit | SparseFit, point: LinearizationPoint, options: EstimatorOptions | None = None
) -> float:
    """Measure how far the estimated slowdowns have moved from those at which the model was linearised.

    The result is the largest change of log(1 + slowdown) minus three standard errors, and at least 0.

    Only function pairs that ran together often enough to be classified count. Incremental training becomes inaccurate
    when the result reaches about 0.1.
    """
    options, fit = options or EstimatorOptions(), to_sparse_fit(fit)
    decidable = (fit.effective_overlaps >= options.min_overlaps) & np.isfinite(fit.slowdown)
    at_point = np.log1p(lookup_by_code(point.columns, point.slowdown, fit.co_runners[decidable], 0.0))
    estimated = np.log1p(np.maximum(fit.slowdown[decidable], 0.0))
    excess = np.abs(estimated - at_point) - 3 * fit.se[decidable] * np.exp(-at_point)
    return float(np.max(excess, initial=0.0))


def standardized_gaps(incremental: VictimFit | SparseFit, full: VictimFit | SparseFit) -> Floats:
    """Return how far the slowdowns of an incremental fit are from those of a full fit.

    The absolute differences are divided by the full fit's standard errors. Only slowdowns that both estimate count.
    """
    incremental, full = to_sparse_fit(incremental), to_sparse_fit(full)
    gaps = (
        np.abs(lookup_by_code(incremental.co_runners, incremental.slowdown, full.co_runners, np.nan) - full.slowdown)
        / full.se
    )
    return gaps[np.isfinite(gaps)]


def compute_correction(
    accumulated: SufficientStats,
    fit: VictimFit | SparseFit,
    point: LinearizationPoint,
    options: EstimatorOptions | None = None,
) -> Correction:
    """Compute an adjustment that makes the accumulated normal equations give the full fit's estimates.

    The two differ slightly because each partition has its own nuisance parameters. The adjustment changes only the
    right-hand side, so it is forgotten at the same rate as the data that it corrects.
    """
    fit = to_sparse_fit(fit)
    posterior = _solve_posterior(accumulated, point, options or EstimatorOptions())
    baselines = np.array([fit.baselines.get(int(code), np.nan) for code in accumulated.types])
    slowdown, placebo, se = (
        lookup_by_code(fit.co_runners, values, accumulated.columns, np.nan)
        for values in (fit.slowdown, fit.placebo, fit.se)
    )
    target = np.concatenate([np.log(baselines), slowdown, placebo])
    shift = np.where(np.isfinite(target) & (accumulated.gram.diagonal() > 0), target - posterior.mean, 0.0)
    adjustment = SufficientStats(
        types=accumulated.types,
        columns=accumulated.columns,
        gram=np.zeros_like(accumulated.gram),
        rhs=accumulated.gram @ shift + accumulated.prior_precision_at(point) * shift,
    )

    incremental_se = np.sqrt(np.maximum(posterior.variance[accumulated.slowdowns], 1e-300))
    se_ratio = lookup_by_code(accumulated.columns, se / incremental_se, point.columns, np.nan)
    has_ratio = np.isfinite(se_ratio)
    default_factor = float(np.clip(np.median(se_ratio[has_ratio]), 0.5, 3.0)) if has_ratio.any() else 1.0
    se_factors = np.clip(np.where(has_ratio, se_ratio, default_factor), 0.25, 5.0)
    gaps = np.abs(posterior.slowdown - slowdown)[posterior.reported] / se[posterior.reported]
    point = replace(point, se_factors=se_factors, default_se_factor=default_factor)
    return Correction(adjustment, point, gaps[np.isfinite(gaps)])


def restrict_correction(correction: SufficientStats, accumulated: SufficientStats) -> SufficientStats:
    """Drop from an adjustment to the normal equations the parameters for which `accumulated` has no data.

    The adjustment (see `compute_correction`) shifts incremental estimates to match those of training from scratch.
    For a parameter without data, it would produce an arbitrary estimate.
    """
    informed = accumulated.gram.diagonal() > 0
    type_indices = np.flatnonzero(np.isin(correction.types, accumulated.types[informed[: len(accumulated.types)]]))
    column_indices = np.flatnonzero(np.isin(correction.columns, accumulated.columns[informed[accumulated.slowdowns]]))
    types, columns = correction.types[type_indices], correction.columns[column_indices]
    rhs = correction.rhs[
        parameter_indices(type_indices, column_indices, len(correction.types), len(correction.columns))
    ]
    rhs[len(types) + len(columns) :] *= np.isin(columns, accumulated.columns[informed[accumulated.placebos]])
    return replace(correction, types=types, columns=columns, gram=np.zeros((len(rhs), len(rhs))), rhs=rhs)


def _solve_posterior(
    accumulated: SufficientStats, point: LinearizationPoint, options: EstimatorOptions
) -> _Posterior:
    cholesky = Cholesky(accumulated.gram, accumulated.prior_precision_at(point))
    mean, variance = cholesky.solve(accumulated.rhs), cholesky.inverse_diagonal()
    se_factors = lookup_by_code(point.columns, point.se_factors, accumulated.columns, point.default_se_factor)
    slowdown, se = (
        np.maximum(mean[accumulated.slowdowns], MIN_SLOWDOWN),
        np.sqrt(variance[accumulated.slowdowns]) * se_factors,
    )
    enough_overlaps = (
        lookup_by_code(accumulated.co_runners, accumulated.overlaps, accumulated.columns, 0.0)
        >= options.column_overlaps
    )
    reported = enough_overlaps & is_informative(slowdown, se, options)
    return _Posterior(mean, variance, slowdown, se, se_factors, enough_overlaps, reported)


def _slowdown_precision(accumulated: SufficientStats, point: LinearizationPoint, selected: Mask) -> Floats:
    """Return the inverse covariance of the selected slowdown estimates, with other parameters integrated out."""
    is_selected = np.zeros(len(accumulated.rhs), np.bool_)
    is_selected[accumulated.slowdowns] = selected
    precision = accumulated.gram + np.diag(accumulated.prior_precision_at(point))
    others = precision[~is_selected]
    explained = Cholesky(others[:, ~is_selected]).inverse_quadratic_form(others[:, is_selected])
    marginal: Floats = precision[np.ix_(is_selected, is_selected)] - explained
    return marginal
