"""Estimate the pairs that have too few runs for the regression with its controls.

These estimates only inform the prediction. They never accuse a pair. A single run may be slow for any reason, so its
error grows with the delay that it shows.
"""

from dataclasses import replace

import numpy as np

from featurestore.array_types import Floats, Ints
from featurestore.arrow_conversion import factorize_rows
from featurestore.numeric.linalg import Cholesky
from interference.functions.regression.coefficient_estimation import RegressionEstimate
from interference.functions.regression.covariates import log_durations
from interference.functions.regression.slowdown_model import select_aggressors, select_exposures
from interference.functions.thresholds import MODEL
from interference.functions.types import EstimatorOptions, PartialEstimates, VictimDesign, VictimFit

#: The standard deviation of a log duration before any run is seen, and the number of runs that this guess is worth.
_NOISE = 0.2
_NOISE_RUNS = 3.0
#: The typical log(1 + slowdown) by a co-runner that is not estimated in the same step.
_TYPICAL_EFFECT = 0.3
_OUTLIER_SD = 2.0
#: An estimate with a larger standard error is not stored.
_MAX_ERROR = 1.5


def fit_rare_victim(fit: VictimFit, design: VictimDesign, rows: Ints, options: EstimatorOptions) -> VictimFit:
    """Add the columns of a linear regression without controls to the fit of a victim.

    Only runs of the same node type, version and kind of start are compared with each other.
    """
    version = np.zeros(len(rows), np.int64) if design.version is None else design.version[rows]
    _, group = factorize_rows(design.node_type[rows], version, design.cold[rows].astype(np.int64))
    n_contrasts = len(rows) - len(np.unique(group))
    aggressors = select_aggressors(fit.effective_overlaps, 1e-3, options.min_rows)
    if not n_contrasts or not len(aggressors):
        return fit
    exposure = select_exposures(design, rows, aggressors, pool_others=False).matrix.toarray()
    values = np.column_stack([exposure / design.work_share_of(aggressors), log_durations(design, rows)])
    members = np.eye(group.max() + 1)[group]
    values -= members @ (members.T @ values / members.sum(axis=0)[:, None])
    exposure, delay = values[:, :-1], values[:, -1]

    ridge = Cholesky(exposure.T @ exposure, (_NOISE / _TYPICAL_EFFECT) ** 2)
    residual = delay - exposure @ ridge.solve(exposure.T @ delay)
    degrees_of_freedom = n_contrasts - np.trace(ridge.inverse_quadratic_form(exposure.T))
    variance = (_NOISE_RUNS * _NOISE**2 + residual @ residual) / (_NOISE_RUNS + degrees_of_freedom)
    variance += MODEL.overlap_error**2 * (delay @ delay) / n_contrasts
    prior_precision = np.full(len(aggressors), options.prior_sd**-2.0)
    precision = exposure.T @ exposure / variance + np.diag(prior_precision)
    log_slowdown = Cholesky(precision).solve(exposure.T @ delay / variance)
    return replace(
        fit, columns=aggressors, log_slowdown=log_slowdown, precision=precision, prior_precision=prior_precision
    )


def estimate_rare_aggressors(
    design: VictimDesign, rows: Ints, aggressors: Ints, estimate: RegressionEstimate
) -> PartialEstimates:
    """Estimate each co-runner without a column of its own, from the residuals of the runs that it met."""
    rare = np.setdiff1d(design.indices, aggressors).astype(np.int64)
    if len(estimate.slowdown) == len(aggressors):
        return PartialEstimates()
    exposures = select_exposures(design, rows, rare, pool_others=False)
    row, column = exposures.entry_rows, exposures.matrix.indices
    common = np.log1p(max(float(estimate.slowdown[-1]), 0.0))
    exposure = exposures.matrix.data
    by_common = np.exp(common * np.minimum(exposure, 1.0))
    # A slowdown lengthens the run, so a partial overlap shows less than its share.
    stretch = 1.0 + _TYPICAL_EFFECT / 2 * np.maximum(1.0 - exposure, 0.0)
    slope: Floats = exposure * by_common / estimate.factor[row] / stretch
    # An outlier counts like a run that took twice as long as its noise explains.
    limit = _OUTLIER_SD * estimate.noise + slope * np.log(2.0)
    delay = np.clip(estimate.residual[row], -limit, limit) + slope * common
    by_others = _TYPICAL_EFFECT**2 * (exposures.sum_rows(slope**2)[row] - slope**2)
    weight = 1.0 / (estimate.noise**2 + by_others)
    precision = np.bincount(column, weight * slope**2, len(rare))
    score = np.bincount(column, weight * slope * delay, len(rare))
    is_usable = precision > _MAX_ERROR**-2
    share = design.work_share_of(rare[is_usable])
    return PartialEstimates(
        aggressors=rare[is_usable],
        node_types=np.full(is_usable.sum(), -1),
        estimate=score[is_usable] / precision[is_usable] * share,
        precision=precision[is_usable] / share**2,
    )
