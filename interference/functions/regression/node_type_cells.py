"""Estimate a victim's slowdowns on each type of node. One aggressor on one type is a *cell*.

The robust regression would take the slow runs of one type for outliers. So if an aggressor's cells clearly differ,
its exposures are weighted by cell, and the regression estimates the mean of the cells.
"""

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from featurestore.array_types import Floats, Ints
from interference.functions.regression.coefficient_estimation import RegressionEstimate
from interference.functions.regression.covariates import rank_codes
from interference.functions.regression.slowdown_model import Exposures, evaluate_slowdowns
from interference.functions.types import EstimatorOptions, PartialEstimates, VictimFit

#: The estimates clip the residuals at the slowdown plus this many standard deviations.
_CLIP_SD = 3.0
#: A cell needs the information of this many full overlaps.
_MIN_INFORMATION = 0.5
#: A cell clearly differs from its aggressor's mean by this many standard errors.
_DIFFERENCE_SE = 4.0
#: A harmless cell keeps this weight, so that it can still be estimated.
_MIN_WEIGHT = 0.01


class _Cells(NamedTuple):
    """One Newton step in each cell's log(1 + slowdown), its variance, and its information. Shape (m, n_types)."""

    step: Floats
    variance: Floats
    information: Floats

    @property
    def share(self) -> Floats:
        return np.asarray(self.information / self.information.sum(axis=1, keepdims=True))


def weigh_cells(
    estimate: RegressionEstimate, exposures: Exposures, node_type: Ints, options: EstimatorOptions
) -> Floats:
    """Return each cell's slowdown over its aggressor's mean, or 1 unless they clearly differ. Shape (m, n_types)."""
    cells = _measure_cells(estimate, exposures, node_type, options, clip_sd=np.inf)
    difference = cells.step - np.sum(cells.share * cells.step, axis=1, keepdims=True)
    variance = cells.variance + np.sum(cells.share**2 * cells.variance, axis=1, keepdims=True)
    slowdown = np.expm1(np.clip(np.log1p(estimate.point)[:, None] + cells.step, 0.0, 4.0))
    mean = np.sum(cells.share * slowdown, axis=1, keepdims=True)
    exceeds_mean = difference > np.maximum(_DIFFERENCE_SE * np.sqrt(variance), options.min_effect)
    differs = np.any(exceeds_mean & (slowdown > options.min_effect), axis=1, keepdims=True)
    return np.where(differs, np.maximum(slowdown / np.maximum(mean, 1e-9), _MIN_WEIGHT), 1.0)


def apply_weights(exposures: Exposures, weights: Floats, node_type: Ints) -> Exposures:
    """Multiply the strength of each exposure by the weight of its cell."""
    weight = weights[exposures.matrix.indices, rank_codes(node_type)[1][exposures.entry_rows]]
    return replace(exposures, strength=exposures.strength * weight, end_strength=exposures.end_strength * weight)


def estimate_cells(
    fit: VictimFit,
    estimate: RegressionEstimate,
    exposures: Exposures,
    weights: Floats,
    node_type: Ints,
    options: EstimatorOptions,
) -> PartialEstimates:
    """Divide each column's estimate and precision among its cells. `exposures` are without the `weights`."""
    m = len(fit.columns)
    cells = _measure_cells(estimate, exposures, node_type, options, clip_sd=_CLIP_SD, weights=weights)
    share = cells.share[:m]
    is_usable = (cells.information[:m] >= _MIN_INFORMATION) & np.isfinite(fit.se[fit.columns, None])
    step = np.where(is_usable, cells.step[:m], 0.0)
    step -= np.sum(share * step, axis=1, keepdims=True)
    log_slowdown = np.log1p(np.maximum(weights[:m] * np.expm1(fit.log_slowdown)[:, None], -0.9)) + step
    pair, kind = np.nonzero(is_usable)
    log_error = (fit.se / (1.0 + fit.slowdown))[fit.columns[pair]]
    return PartialEstimates(
        aggressors=fit.columns[pair],
        node_types=rank_codes(node_type)[0][kind],
        estimate=log_slowdown[is_usable],
        precision=share[is_usable] / np.maximum(log_error, 1e-6) ** 2,
    )


def _measure_cells(
    estimate: RegressionEstimate,
    exposures: Exposures,
    node_type: Ints,
    options: EstimatorOptions,
    *,
    clip_sd: float,
    weights: Floats | None = None,
) -> _Cells:
    node_types, type_index = rank_codes(node_type)
    shape = len(estimate.point), len(node_types)
    weights = np.ones(shape) if weights is None else weights
    cell = exposures.matrix.indices * len(node_types) + type_index[exposures.entry_rows]
    weighted = apply_weights(exposures, weights, node_type)
    terms = evaluate_slowdowns(weighted, np.maximum(estimate.point, 0.0), correct_exposure=options.stretch)
    slope = terms.jacobian.data / weights.flat[cell] * (1.0 + terms.slowdown)
    limit = clip_sd * estimate.noise + np.log1p(terms.slowdown)
    score = slope * np.clip(estimate.residual[exposures.entry_rows], -limit, limit)

    def total(values: Floats) -> Floats:
        return np.bincount(cell, values, weights.size).reshape(shape).astype(np.float64)

    # A neighbour that is always there on a type says nothing, because each type has its own baseline.
    information = np.maximum(total(slope**2) - total(slope) ** 2 / np.bincount(type_index), 1e-9)
    variance = np.maximum(total(score**2) / information, estimate.noise**2) / information
    return _Cells(np.where(information >= _MIN_INFORMATION, total(score) / information, 0.0), variance, information)
