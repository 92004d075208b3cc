"""Estimate how much one function (the victim) is slowed down by each function that shared its node.

One regression of the victim's log durations covers all of these co-runners.

This is the entry point of the package. For activation i on a node of type k, the model is::

    log(execution_i) = log_baseline[k] + covariates_i @ beta + log(1 + sum_b g(E_ib, S_b)) + noise

E_ib is the exposure to aggressor b, and S_b is the slowdown. A slowdown of 0.25 means that the victim takes 25 %
longer while one activation of the aggressor runs on the same node. Victims are independent, so they can be fitted in
any order and in any process.

`slowdown_model` defines g, and `covariates` builds the other regressors. `irls` solves the regression with the terms
from `end_correction`, and `coefficient_estimation` estimates the uncertainty. `duration_modes` removes the distance
between several modes of the duration, and `tail_effects` examines the outliers that the regression down-weights.
`lasting_neighbours` decides whether the controls for time apply, and `direct_comparison` checks each slowdown.
`node_type_cells` tells the node types apart, and `few_overlaps` uses the runs that are too few for all this.
"""

from dataclasses import replace
from functools import partial

import numpy as np

from featurestore.array_types import Floats, Ints
from interference.functions.regression.coefficient_estimation import RegressionEstimate, fit_regression
from interference.functions.regression.covariates import (
    NODE_SLOWNESS,
    PLACEBO,
    PRIOR_SD,
    Covariates,
    baseline_durations,
    build_covariates,
    covariate_effects,
    log_durations,
    rank_codes,
)
from interference.functions.regression.direct_comparison import compare_directly
from interference.functions.regression.duration_modes import scale_durations, separate_modes
from interference.functions.regression.end_correction import build_end_correction
from interference.functions.regression.few_overlaps import estimate_rare_aggressors, fit_rare_victim
from interference.functions.regression.irls import RandomEffect, RegressionProblem
from interference.functions.regression.lasting_neighbours import add_drift, explains_changes, find_lasting_neighbours
from interference.functions.regression.node_type_cells import apply_weights, estimate_cells, weigh_cells
from interference.functions.regression.row_sampling import sample_rows
from interference.functions.regression.slowdown_model import (
    Exposures,
    count_overlaps,
    evaluate_slowdowns,
    select_aggressors,
    select_exposures,
)
from interference.functions.regression.tail_effects import find_tail_effects
from interference.functions.types import (
    EstimatorOptions,
    SparseFit,
    VictimDesign,
    VictimFit,
    is_informative,
    to_sparse_fit,
)

#: Activations are assigned to modes again after a fit without the modes, whose residuals are more precise.
_MODE_ROUNDS = 2
#: A regression explains little if its noise exceeds this share of the spread of the log durations, and no slowdown
#: exceeds this many standard errors.
_MIN_NOISE_SHARE = 0.8
_MAX_CHANCE_SE = 2.5
#: Only slowdowns of this many standard errors are removed from an input size. Removing the others would pass their
#: errors on to the rest of the request.
_CLEAR_SE = 2.0
#: `EstimatorOptions.pseudo` without the controls for time. The fit starts from no slowdowns, and variances that
#: adapt quickly would let the node and the load take over a slowdown that nearly all runs have.
_FIRM_PRIOR_WEIGHT = 100.0


def fit_victim(design: VictimDesign, options: EstimatorOptions | None = None) -> VictimFit:
    """Estimate the victim's slowdown by each of its co-runners.

    The result is deterministic. Insufficient data causes no exception or warning: the estimates are NaN, and
    `VictimFit.reason` says why. The check for shared causes (placebo estimates) needs the cluster-wide concurrency
    and at least two nodes.
    """
    options = options or EstimatorOptions()
    rows = np.flatnonzero(np.isfinite(design.execution) & (design.execution >= 0))
    fit = _fit_without_estimates(design, len(rows))
    if len(rows) > options.max_rows:
        rows = rows[np.linspace(0, len(rows) - 1, options.max_rows).astype(np.int64)]
    aggressors = select_aggressors(fit.effective_overlaps, options.column_overlaps, options.max_columns)
    log_duration = log_durations(design, rows)
    if len(rows) < options.min_rows:
        return fit_rare_victim(replace(fit, reason="too few activations"), design, rows, options)
    if np.ptp(log_duration) < 1e-9:
        return replace(fit, reason="constant duration")
    exposures = unweighted = select_exposures(design, rows, aggressors, pool_others=True)
    if len(aggressors) == 0 and exposures.matrix.sum() < options.min_rows:
        return fit_rare_victim(replace(fit, reason="no neighbours"), design, rows, options)

    estimate, covariates = _regress(design, rows, aggressors, exposures, options)
    node_type = design.node_type[rows]
    weights = weigh_cells(estimate, exposures, node_type, options) if np.ptp(node_type) else None
    if weights is not None and np.any(weights != 1.0):
        exposures = apply_weights(exposures, weights, node_type)
        estimate, covariates = _regress(design, rows, aggressors, exposures, options)
    offset = np.zeros(len(design.execution))
    for _ in range(_MODE_ROUNDS):
        residual = estimate.residual + offset[rows]
        if not np.all(np.isfinite(residual)):
            break
        separated = separate_modes(residual, options.valley_se)
        # With few rows, chance correlations with the regressors blur the modes of the residuals.
        if separated is None and options.pooled and _explains_little(estimate, log_duration):
            separated = separate_modes(log_duration, options.valley_se)
        if separated is None:
            break
        offset[rows] = separated
        estimate, covariates = _regress(scale_durations(design, offset), rows, aggressors, exposures, options)
    if not np.all(np.isfinite(estimate.slowdown)):
        return replace(fit, reason="the fit did not converge")
    tail = find_tail_effects(
        estimate.residual + offset[rows],
        exposures,
        estimate.factor,
        estimate.slowdown,
        aggressors,
        pooled=options.pooled,
    )
    if design.node_draws is not None:
        fit = replace(fit, node_doubt=float(np.mean(design.node_draws != design.node[:, None])))
    fit = replace(fit, tail=tail, effective_overlaps=fit.effective_overlaps / design.work_share)
    if PLACEBO in covariates.groups:
        compare = partial(compare_directly, design, rows, exposures, estimate, aggressors, stretch=options.stretch)
        fit = replace(fit, direct=compare(), direct_tail=compare(modes=offset[rows]))
    scaled = _scale_slowdowns(estimate, design.work_share_of(aggressors))
    fit = _with_estimates(fit, scaled, aggressors, covariates, options)
    if weights is not None:
        fit = replace(fit, by_node_type=estimate_cells(fit, estimate, unweighted, weights, node_type, options))
    return replace(fit, rare=estimate_rare_aggressors(design, rows, aggressors, estimate))


def fit_sparse(design: VictimDesign, options: EstimatorOptions) -> SparseFit:
    """Fit a victim, and keep only the entries of its co-runners, which are cheaper to send between processes."""
    return to_sparse_fit(fit_victim(design, options))


def estimate_input_sizes(design: VictimDesign, options: EstimatorOptions) -> Floats:
    """Return the part of each log duration that neither the node nor an aggressor explains, shape (n,).

    The activations of one request share an input, so this is a covariate for the others. It removes their common
    noise, as in seemingly unrelated regressions (Zellner, J. Am. Statist. Assoc. 57 (1962) 348).
    """
    rows = np.arange(len(design.execution))
    if len(rows) < options.min_rows:
        return np.full(len(rows), np.nan)
    fit = fit_victim(sample_rows(design) if options.samples_rows else design, options)
    log_error = fit.se / (1.0 + fit.slowdown)
    aggressors = np.flatnonzero(np.log1p(fit.slowdown) > _CLEAR_SE * log_error)
    exposures = select_exposures(design, rows, aggressors, pool_others=False)
    slowdown = fit.slowdown / design.work_share
    terms = evaluate_slowdowns(exposures, slowdown[aggressors], correct_exposure=options.stretch)
    log_work = log_durations(design, rows) - np.log(terms.factor)
    _, node_type = rank_codes(design.node_type)
    typical = np.bincount(node_type, log_work) / np.bincount(node_type)
    return log_work - typical[node_type]


def _scale_slowdowns(estimate: RegressionEstimate, factors: Floats) -> RegressionEstimate:
    """Multiply the first slowdowns by `factors`, and convert their uncertainty."""
    scale = np.ones(len(estimate.slowdown))
    scale[: len(factors)] = factors
    squares = np.outer(scale, scale)
    return replace(
        estimate,
        slowdown=estimate.slowdown * scale,
        point=estimate.point * scale,
        variance=estimate.variance * np.append(np.ones(len(estimate.beta)), scale**2),
        precision=estimate.precision / squares,
        prior_precision=estimate.prior_precision / scale**2,
    )


def _explains_little(estimate: RegressionEstimate, log_duration: Floats) -> bool:
    """Return whether neither an aggressor nor a covariate can have caused modes in the durations."""
    error = np.sqrt(estimate.variance[len(estimate.beta) :]) / (1.0 + estimate.point)
    is_chance = np.log1p(estimate.point) < _MAX_CHANCE_SE * error
    return bool(is_chance.all() and estimate.noise > _MIN_NOISE_SHARE * log_duration.std())


def _regress(
    design: VictimDesign, rows: Ints, aggressors: Ints, exposures: Exposures, options: EstimatorOptions
) -> tuple[RegressionEstimate, Covariates]:
    """Fit the regression, without the controls for time if lasting neighbours explain how the duration changes."""
    controlled, covariates = _solve(design, rows, aggressors, exposures, options, follows_time=True)
    lasting = find_lasting_neighbours(exposures, design.start[rows], design.node[rows])
    if lasting is None:
        return controlled, covariates
    free_options = replace(options, pseudo=_FIRM_PRIOR_WEIGHT)
    free, free_covariates = _solve(design, rows, aggressors, exposures, free_options, follows_time=False)
    if explains_changes(controlled, free, lasting.columns, float(log_durations(design, rows).std())):
        return add_drift(controlled, free, lasting), free_covariates
    return add_drift(controlled, controlled, lasting), covariates


def _solve(
    design: VictimDesign,
    rows: Ints,
    aggressors: Ints,
    exposures: Exposures,
    options: EstimatorOptions,
    *,
    follows_time: bool,
) -> tuple[RegressionEstimate, Covariates]:
    covariates = build_covariates(design, rows, aggressors, options.blocks, follows_time=follows_time)
    problem = RegressionProblem(
        log_duration=log_durations(design, rows),
        covariates=covariates.matrix,
        exposures=exposures,
        cold=design.cold[rows],
        random_effects=[
            RandomEffect(columns, PRIOR_SD[name], must_be_positive=name == NODE_SLOWNESS)
            for name, columns in covariates.groups.items()
            if name in PRIOR_SD
        ],
        end_correction=build_end_correction(design, rows, exposures, covariates),
        has_input_size=None if design.input_size is None else np.isfinite(design.input_size[rows]),
    )
    _, error_cluster = rank_codes(design.node[rows] * options.blocks + covariates.time_block)
    return fit_regression(problem, error_cluster, options), covariates


def _fit_without_estimates(design: VictimDesign, n_rows: int) -> VictimFit:
    effective_overlaps, activations = count_overlaps(design)
    node_types, counts = np.unique(design.node_type[np.unique(design.node, return_index=True)[1]], return_counts=True)
    return VictimFit(
        victim=design.victim,
        rows=n_rows,
        nodes_by_type=dict(zip(node_types.tolist(), counts.tolist(), strict=True)),
        reason="",
        slowdown=np.full(design.functions, np.nan),
        se=np.full(design.functions, np.nan),
        placebo=np.full(design.functions, np.nan),
        placebo_se=np.full(design.functions, np.nan),
        effective_overlaps=effective_overlaps,
        activations=activations,
        columns=np.zeros(0, np.int64),
        log_slowdown=np.zeros(0),
        precision=np.zeros((0, 0)),
        inflation=np.ones(design.functions),
    )


def _with_estimates(
    fit: VictimFit, estimate: RegressionEstimate, aggressors: Ints, covariates: Covariates, options: EstimatorOptions
) -> VictimFit:
    """Return a copy of `fit` with the regression's results."""
    m = len(aggressors)
    q = len(estimate.beta)
    point = estimate.point[:m]
    inflation = estimate.inflation[:m]
    log_slowdown = np.log1p(point) + (estimate.slowdown[:m] - point) / (1.0 + point)
    slowdown = np.expm1(log_slowdown)
    se = np.sqrt(estimate.variance[q : q + m] * inflation) * ((1.0 + slowdown) / (1.0 + point))
    reported = is_informative(slowdown, se, options) & (estimate.precision.diagonal()[:m] > 0)

    def by_function(values: Floats, default: float = np.nan, codes: Ints = aggressors) -> Floats:
        expanded = np.full(len(fit.slowdown), default)
        expanded[codes] = values
        return expanded

    if (placebos := covariates.groups.get(PLACEBO)) is not None:
        tested = aggressors[covariates.placebos]
        placebo_se = by_function(np.sqrt(estimate.variance[placebos]), codes=tested)
        fit = replace(fit, placebo=by_function(estimate.beta[placebos], codes=tested), placebo_se=placebo_se)

    # The delta method converts precisions to the scale of log(1 + slowdown).
    derivative = (1.0 + point) / np.sqrt(inflation)
    return replace(
        fit,
        slowdown=by_function(np.where(reported, slowdown, np.nan)),
        se=by_function(np.where(reported, se, np.nan)),
        inflation=by_function(inflation, default=1.0),
        columns=aggressors,
        log_slowdown=log_slowdown,
        precision=estimate.precision[:m, :m] * np.outer(derivative, derivative),
        prior_precision=estimate.prior_precision[:m] * derivative**2,
        baselines=baseline_durations(covariates, estimate.beta),
        noise=estimate.noise,
        drift=_drift(estimate.residual, covariates.time_block),
        covariate_effects=covariate_effects(covariates, estimate.beta),
        end_corrected=estimate.end_corrected,
    )


def _drift(residual: Floats, time_block: Ints) -> float:
    """Return the mean residual of the newest time block, divided by its standard error."""
    newest = residual[time_block == time_block.max()]
    spread = float(np.std(residual))
    return float(np.mean(newest) / spread * np.sqrt(len(newest))) if spread > 0 else 0.0
