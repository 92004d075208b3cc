"""Reduce one function's activations in one time period to the normal equations of its slowdown regression.

Incremental training adds up these equations, so it does not have to reread old activations. The regression is
linearised around the parameters of the last fit on all data (the full fit).

Baseline durations, slowdowns and placebo effects (controls for shared causes) persist across periods. All other
coefficients, and the period's overall level, are nuisance parameters. They are marginalised with a Schur complement
of the mixed model equations (Henderson, Biometrics 31 (1975) 423).

The effect of cluster-wide load is taken from the full fit and subtracted first. One period has too little data to
estimate it, and the unexplained part would be attributed to the other functions on the node.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from featurestore.array_types import Floats, Ints, Mask
from featurestore.functions.incremental.statistics_types import LinearizationPoint, SufficientStats, lookup_by_code
from featurestore.functions.regression.covariates import (
    PLACEBO,
    PRIOR_SD,
    Covariates,
    apply_cluster_load_effect,
    build_covariates,
    log_durations,
)
from featurestore.functions.regression.duration_modes import scale_durations
from featurestore.functions.regression.end_correction import build_end_correction
from featurestore.functions.regression.irls import huber_weights
from featurestore.functions.regression.normal_equations import compute_gram, compute_score
from featurestore.functions.regression.slowdown_model import (
    count_overlaps,
    evaluate_slowdowns,
    select_aggressors,
    select_exposures,
)
from featurestore.functions.types import EstimatorOptions, VictimDesign
from featurestore.numeric.linalg import Cholesky

#: A co-runner with a smaller sum of exposures in a partition is counted but gets no parameters.
MIN_PARTITION_OVERLAP = 0.5
#: Prior standard deviation of a partition's level. With a narrow prior, daily variation would look like slowdowns.
_LEVEL_SD = 0.3
#: Prior standard deviation of a fixed effect.
_FIXED_EFFECT_SD = 10.0


def summarize_victim(
    design: VictimDesign,
    point: LinearizationPoint,
    options: EstimatorOptions | None = None,
    version: str = "",
    os_kernels: tuple[Sequence[str], Ints] | None = None,
) -> SufficientStats:
    """Compute the normal equations of one function's regression from its activations in one period.

    Args:
        design: The function's activations in the period. Those on node types that have no baseline in `point` are
            ignored; they need a new fit on all data.
        point: Previously fitted parameters, around which the nonlinear regression is linearised.
        options: Estimator options.
        version: The function's version and resource limits, which must be the same for all rows.
        os_kernels: Names of operating system releases, and each row's index into them (-1 if unknown).
    """
    options = options or EstimatorOptions()
    overlaps, activations = count_overlaps(design)
    co_runners = np.flatnonzero(activations)
    stats = SufficientStats(
        co_runners=co_runners,
        overlaps=overlaps[co_runners],
        activations=activations[co_runners].astype(np.float64),
        version=version,
    )
    log_baseline = lookup_by_code(point.types, point.log_baselines, design.node_type, np.nan)
    rows = np.flatnonzero(np.isfinite(design.execution) & (design.execution >= 0) & ~np.isnan(log_baseline))
    if len(rows) == 0:
        return stats

    aggressors = select_aggressors(overlaps, MIN_PARTITION_OVERLAP, options.max_columns)
    exposures = select_exposures(design, rows, aggressors, pool_others=False)
    slowdowns = lookup_by_code(point.columns, point.slowdown, aggressors, 0.0)
    terms = evaluate_slowdowns(exposures, slowdowns, correct_exposure=options.stretch)
    offset = np.zeros(len(design.execution))
    offset[rows] = point.modes.offsets(log_durations(design, rows) - np.log(terms.factor) - log_baseline[rows])
    design = scale_durations(design, offset)
    covariates = build_covariates(design, rows, aggressors, options.blocks)
    response = log_durations(design, rows) - np.log(terms.factor)
    if covariates.cluster_load is not None:
        response -= apply_cluster_load_effect(point.cluster_load_effect, covariates.cluster_load)
    residual, cold = response - log_baseline[rows], design.cold[rows]
    weight, correction_weight = _robust_weights(residual, cold, options.huber * point.noise)
    weight /= point.noise**2

    q = covariates.matrix.n_columns
    gram = compute_gram(covariates.matrix, terms.jacobian, weight)
    rhs = compute_score(covariates.matrix, terms.jacobian, weight * response)
    if point.end_corrected and (end_correction := build_end_correction(design, rows, exposures, covariates)):
        gram[q:, q:] += correction_weight * end_correction.gram(terms, np.ones(len(rows)))
        rhs += correction_weight * end_correction.score(terms)
    rhs += gram[:, q:] @ slowdowns  # Solve for the slowdowns themselves, not for a step from the point.
    gram, rhs = _marginalize_nuisance(gram, rhs, covariates)

    drift_weight = weight if cold.all() else weight * ~cold
    stats = replace(
        stats,
        types=covariates.node_types,
        columns=aggressors,
        gram=gram,
        rhs=rhs,
        rows=float(len(rows)),
        residual_sum=float(drift_weight @ residual),
        residual_weight=float(drift_weight.sum()),
    )
    if os_kernels is None:
        return stats
    names, kernel_index = os_kernels
    return _attribute_to_kernels(
        stats, names, kernel_index[rows], weight * exposures.sum_rows(terms.jacobian.data**2)
    )


def count_unknown_node_types(node_type: Ints, types: Ints) -> int:
    """Count the activations that ran on a node hardware type that is not in `types`, the types the model knows."""
    return int(np.count_nonzero(~np.isin(node_type, types)))


def _robust_weights(residual: Floats, cold: Mask, threshold: float) -> tuple[Floats, float]:
    """Return Huber regression weights that down-weight outlying durations, and a scale factor for a bias correction.

    The correction (see `end_correction`) keeps the regression from underestimating slowdowns.

    Residuals are centred separately for cold and warm starts, because their means in this time period are not fitted
    yet. They still contain more than noise, so the factor is E[psi(e) e] / E[psi(e)^2], where e is the residual and
    psi is Huber's influence function.
    """
    centered = residual.copy()
    for subset in (cold, ~cold):
        if subset.any():
            centered[subset] -= np.median(residual[subset])
    weight = huber_weights(centered, threshold)
    psi = weight * centered
    return weight, float(psi @ centered / (psi @ psi)) if psi @ psi > 0 else 1.0


def _marginalize_nuisance(gram: Floats, rhs: Floats, covariates: Covariates) -> tuple[Floats, Floats]:
    """Eliminate from a regression's normal equations the coefficients that apply only to one time period.

    This uses a Schur complement. The remaining equations can be added up across periods. They cover, in this order,
    the baseline duration per node type, the slowdown per co-located function, and the controls for shared causes
    (placebos).
    """
    n_types, q, p = len(covariates.node_types), covariates.matrix.n_columns, len(rhs)
    first_placebo = covariates.groups[PLACEBO].start if PLACEBO in covariates.groups else q
    persistent = np.concatenate([np.arange(n_types), np.arange(q, p), np.arange(first_placebo, q)])

    # Each column of `basis` expresses a nuisance regressor in terms of the covariates. The node type indicators add
    # up to a constant, which gives the partition's level (column 0) and centres the other regressors.
    basis = np.eye(first_placebo)[:, n_types - 1 :]
    basis[:n_types] = np.concatenate([[1.0], -covariates.means[n_types:first_placebo]])
    prior_sd = np.empty(q)
    for name, columns in covariates.groups.items():
        prior_sd[columns] = PRIOR_SD.get(name, _FIXED_EFFECT_SD)
    penalty = np.concatenate([[_LEVEL_SD], prior_sd[n_types:first_placebo]]) ** -2.0

    nuisance_rows = basis.T @ gram[:first_placebo]
    nuisance = Cholesky(nuisance_rows[:, :first_placebo] @ basis, penalty)
    cross = nuisance_rows[:, persistent]
    schur = gram[persistent][:, persistent] - nuisance.inverse_quadratic_form(cross)

    size, n_persistent = n_types + 2 * (p - q), len(persistent)  # Without placebo columns, their entries stay zero.
    reduced_gram, reduced_rhs = np.zeros((size, size)), np.zeros(size)
    reduced_gram[:n_persistent, :n_persistent] = (schur + schur.T) / 2
    reduced_rhs[:n_persistent] = rhs[persistent] - nuisance.solve(rhs[:first_placebo] @ basis) @ cross
    return reduced_gram, reduced_rhs


def _attribute_to_kernels(
    stats: SufficientStats, names: Sequence[str], kernel_index: Ints, row_information: Floats
) -> SufficientStats:
    """Record how much of the data behind the statistics came from each operating system kernel release.

    This lets later updates down-weight the data from a release that no node runs any more.
    """
    present = sorted(np.unique(kernel_index[kernel_index >= 0]).tolist(), key=names.__getitem__)
    by_kernel = np.array([row_information[kernel_index == index].sum() for index in present])
    return replace(
        stats,
        os_kernels=tuple(names[index] for index in present),
        kernel_information=by_kernel / max(float(row_information.sum()), 1e-300) * stats.information,
    )
