"""Turn the regressions into one corrected record for each pair. Nothing corrects a pair after this stage.

A control that refutes an estimate replaces it. A control that cannot decide widens it. A pair to which the model does
not apply, such as two steps of one workflow, is widened until it says nothing.

Estimates and errors refer to log(1 + slowdown) on the victim's average node.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import scipy

from featurestore.array_types import Floats, Ints, Mask
from featurestore.numeric.linalg import widen_likelihood
from interference.functions.pairs.node_types import Cells, Multipliers, fit_multipliers
from interference.functions.regression.covariates import FULL_NODE
from interference.functions.thresholds import MODEL
from interference.functions.types import EstimatorOptions, RelatedPairs, SparseFit, is_implausible_speedup

#: A record with this variance says nothing.
UNKNOWN_VARIANCE = 100.0
#: On full nodes, the common error adds up over at most this many co-runners. More would let all slowdowns shrink.
_COMMON_ERROR_LOAD = 2.0
#: Beta prior of the share of pairs with an effect on only some activations: this many pairs with one, and without.
_TAIL_PRIOR_PAIRS = (0.2, 20.0)


class Block(NamedTuple):
    """The joint normal likelihood of some `rows` of one victim. `shift` is the precision times the estimates."""

    rows: Ints
    precision: Floats
    shift: Floats


class Tail(NamedTuple):
    """The probability of an effect on only some runs, and the last three columns of `TailEffects.values`."""

    probability: Floats
    log_mean: Floats
    log_sd: Floats
    p95_shift: Floats


@dataclass(frozen=True, slots=True, kw_only=True)
class PairRecords:
    """The evidence, with one row for each pair that ran together, ordered by victim and aggressor.

    Attributes:
        estimate: The regression's estimate before the controls, or NaN if it has none.
        error: Its standard error.
        overlaps: Effective overlaps.
        exposure: Their mean over the victim's runs.
        is_controlled: Whether the victim had enough runs for the controls. If not, its block is that of a linear
            regression, whose coefficients are the slowdowns over the mean factor by which its runs were lengthened.
        activations: Number of the victim's activations that overlapped with the aggressor.
        placebo: Effect of the aggressor's cluster-wide concurrency.
        placebo_se: Its standard error.
        blocks: The corrected likelihood of each regression's columns.
        rare_estimate: The estimate of a pair without a column, which is independent of all others.
        rare_precision: Its inverse variance, or 0.
        is_related: Whether the two work on the same requests, so that their overlaps are no evidence.
        is_excluded: Whether the record says nothing, for that or another reason.
        is_unconfirmed: Whether the direct comparison could have shown the estimate, but does not.
        is_refuted: Whether it even rules out a clear slowdown that the regression shows.
        worst_type: The largest multiplier of the node types on which the pair was measured.
        harms_a_type: Whether its own runs on one of those types clearly show the minimum effect.
        multipliers: The multipliers of each victim.
        runs: The number of each function's runs, or infinity if it has none, like a workload that is no function.
    """

    victim: Ints
    aggressor: Ints
    estimate: Floats
    error: Floats
    overlaps: Floats
    exposure: Floats
    is_controlled: Mask
    activations: Ints
    placebo: Floats
    placebo_se: Floats
    has_column: Mask
    blocks: Sequence[Block]
    rare_estimate: Floats
    rare_precision: Floats
    tail: Tail
    is_related: Mask
    is_excluded: Mask
    is_unconfirmed: Mask
    is_refuted: Mask
    worst_type: Floats
    harms_a_type: Mask
    multipliers: Sequence[Multipliers]
    runs: Floats


def pair_keys(victim: Ints | int, aggressor: Ints | int) -> Ints:
    """Return integers that sort like the (victim, aggressor) pairs."""
    return np.asarray(victim, np.int64) << 32 | aggressor


class _Rows:
    """Joins the fields of the fits into arrays with one element for each pair."""

    def __init__(self, fits: Sequence[SparseFit]) -> None:
        self._fits = fits
        self.victim = np.repeat(np.arange(len(fits)), [len(fit.co_runners) for fit in fits])
        self.aggressor = self.join("co_runners").astype(np.int64)
        self._keys = pair_keys(self.victim, self.aggressor)

    def join(self, name: str) -> Floats:
        return np.concatenate([np.zeros(0), *(getattr(fit, name) for fit in self._fits)])

    def find(self, fit: SparseFit, aggressors: Ints) -> Ints:
        return np.searchsorted(self._keys, pair_keys(fit.victim, aggressors))

    def spread(self, name: str) -> tuple[Floats, Floats]:
        """Return the estimate and the standard error of a field of `PartialEstimates`, or NaN."""
        estimate, error = np.full((2, len(self.victim)), np.nan)
        for fit in self._fits:
            part = getattr(fit, name)
            rows = self.find(fit, part.aggressors)
            estimate[rows], error[rows] = part.estimate, part.precision**-0.5
        return estimate, error

    def collect_cells(self, is_usable: Mask) -> Cells:
        parts = [(self.find(fit, fit.by_node_type.aggressors), fit.by_node_type) for fit in self._fits]
        columns = [np.array([rows, cells.node_types, cells.estimate, cells.precision]) for rows, cells in parts]
        table = np.hstack([np.zeros((4, 0)), *columns])
        table = table[:, is_usable[table[0].astype(np.int64)]]
        row, node_type = table[:2].astype(np.int64)
        return Cells(row, self.victim[row], self.aggressor[row], node_type, table[2], table[3])


def build_records(fits: Sequence[SparseFit], related: RelatedPairs, options: EstimatorOptions) -> PairRecords:
    """Apply the controls to one regression for each function, in order of function code."""
    rows = _Rows(fits)
    estimate = np.log1p(rows.join("slowdown"))
    error = rows.join("se") / np.exp(estimate)
    overlaps = rows.join("effective_overlaps")
    columns = [rows.find(fit, fit.columns) for fit in fits]
    has_column = np.zeros(len(estimate), bool)
    has_column[np.concatenate([np.zeros(0, np.int64), *columns])] = True
    is_related = np.isin(pair_keys(rows.victim, rows.aggressor), [pair_keys(*pair) for pair in related.pairs])
    is_excluded = is_related | is_implausible_speedup(estimate, error)
    for fit, own in zip(fits, columns, strict=True):
        if is_related[own].any():
            remaining, _ = widen_likelihood(
                fit.precision, np.zeros(len(own)), np.where(is_related[own], UNKNOWN_VARIANCE, 0.0)
            )
            is_confounded = remaining.diagonal() < MODEL.min_own_precision * fit.precision.diagonal()
            estimate[own[is_confounded]] = np.nan
            is_excluded[own[is_confounded]] = True

    tail = _weigh_tail_effects(fits, rows, has_column & ~is_excluded)
    has_tail = tail.probability > 0.5
    size = np.log(np.exp(np.maximum(estimate, 0.0)) + has_tail * np.exp(tail.log_mean))
    direct, direct_error = rows.spread("direct")
    # Only the comparison is free of the bias from pods that take turns, so it also limits an effect on itself.
    is_overstated = (rows.victim == rows.aggressor) & (size - direct > MODEL.clear_se * np.hypot(error, direct_error))
    is_shown = (direct >= MODEL.confirmation_se * direct_error) & ~is_overstated
    # A tail effect hardly moves the mean log duration, so the slowest runs can confirm it too.
    fails_in_tail = _fails_comparison(size, *rows.spread("direct_tail")) & ~is_shown
    is_unconfirmed = np.where(has_tail, fails_in_tail, _fails_comparison(size, direct, direct_error) | is_overstated)
    is_contradicted = is_unconfirmed & (size - direct > MODEL.confirmation_se * direct_error)
    correction = np.where(is_contradicted, np.minimum(np.maximum(direct, 0.0) - estimate, 0.0), 0.0)
    added_variance = np.where(is_contradicted, direct_error**2 - error**2, (estimate - direct) ** 2).clip(0.0)
    added_variance = np.where(is_unconfirmed, added_variance, 0.0)
    doubt = np.array([fit.node_doubt for fit in fits])[rows.victim]
    added_variance += doubt * (MODEL.node_doubt_error * np.nan_to_num(estimate)) ** 2
    tail.probability[is_unconfirmed] *= np.where(is_contradicted, 0.0, 0.5)[is_unconfirmed]

    cells = rows.collect_cells(has_column & ~is_excluded & ~is_contradicted)
    multipliers = fit_multipliers(cells, [fit.nodes_by_type for fit in fits])
    on_type = np.array([multipliers[v].get(t, 1.0) for v, t in zip(cells.victim, cells.node_type, strict=True)])
    weight = np.bincount(cells.row, cells.precision, len(estimate))
    multiplier = (np.bincount(cells.row, cells.precision * on_type, len(estimate)) + 1e-9) / (weight + 1e-9)
    is_measured = overlaps[cells.row] * cells.precision / weight[cells.row] >= options.min_overlaps
    worst_type = np.ones(len(estimate))
    np.maximum.at(worst_type, cells.row[is_measured], on_type[is_measured])
    cell_error = np.hypot(cells.precision**-0.5, MODEL.systematic_error)
    is_harmful = is_measured & (cells.estimate - MODEL.confirmation_se * cell_error > np.log1p(options.min_effect))

    # On the nodes where a pair met, its value is slope * (its value on the average node) + offset.
    point = np.maximum(np.nan_to_num(estimate + correction), 0.0)
    average = np.log1p(np.expm1(point) / multiplier)
    slope = multiplier * np.exp(average - point)
    offset = point - slope * average
    # The systematic error is added later, but the conversion from a harmless type enlarges it too.
    added_variance += MODEL.systematic_error**2 * np.maximum(1.0 - slope**2, 0.0)
    added_variance[is_excluded] = UNKNOWN_VARIANCE
    blocks = [
        _correct_block(fit, own, (correction - offset)[own], added_variance[own], slope[own], options)
        for fit, own in zip(fits, columns, strict=True)
        if len(own)
    ]
    rare_estimate, rare_error = rows.spread("rare")
    runs = np.array([fit.rows or np.inf for fit in fits], np.float64)
    return PairRecords(
        victim=rows.victim,
        aggressor=rows.aggressor,
        estimate=(estimate - offset) / slope,
        error=error / slope,
        overlaps=overlaps,
        exposure=overlaps / runs[rows.victim],
        is_controlled=np.array([not fit.reason for fit in fits], bool)[rows.victim],
        activations=rows.join("activations").astype(np.int64),
        placebo=np.where(is_related, np.nan, rows.join("placebo")),
        placebo_se=rows.join("placebo_se"),
        has_column=has_column,
        blocks=blocks,
        rare_estimate=np.nan_to_num(rare_estimate),
        rare_precision=np.nan_to_num(rare_error**-2.0) * ~has_column * ~is_related,
        tail=tail,
        is_related=is_related,
        is_excluded=is_excluded,
        is_unconfirmed=is_unconfirmed,
        is_refuted=is_contradicted & (size - MODEL.confirmation_se * error > np.log1p(options.min_effect)),
        worst_type=worst_type,
        harms_a_type=np.bincount(cells.row, is_harmful, len(estimate)) > 0,
        multipliers=multipliers,
        runs=runs,
    )


def _fails_comparison(size: Floats, direct: Floats, error: Floats) -> Mask:
    required = MODEL.confirmation_se * error
    return np.asarray((direct < required) & (size > required))


def _correct_block(
    fit: SparseFit, rows: Ints, change: Floats, added_variance: Floats, slope: Floats, options: EstimatorOptions
) -> Block:
    """Move, widen and rescale a regression's likelihood, and add the error that all its estimates share."""
    # The regression's weak prior is removed, because the model has its own.
    precision = fit.precision - np.diag(fit.prior_precision)
    shift = fit.precision @ fit.log_slowdown + precision @ change
    load = fit.effective_overlaps.sum() / fit.rows if FULL_NODE in fit.covariate_effects else 0.0
    common_sd = options.common_sd / max(1.0, load / _COMMON_ERROR_LOAD)
    precision, shift = widen_likelihood(precision, shift, added_variance, common_sd * slope)
    return Block(rows, precision * np.outer(slope, slope), shift * slope)


def _weigh_tail_effects(fits: Sequence[SparseFit], rows: _Rows, is_usable: Mask) -> Tail:
    """Estimate the share of pairs with a tail effect by EM, and from that each pair's probability."""
    values = np.tile([-np.inf, 0.0, 0.0, 0.0], (len(is_usable), 1))
    for fit in fits:
        values[rows.find(fit, fit.tail.aggressors)] = fit.tail.values
    log_ratio = np.where(is_usable, values[:, 0], -np.inf)
    examined = log_ratio[np.isfinite(log_ratio)]
    with_effect, without = _TAIL_PRIOR_PAIRS
    share = 0.05
    for _ in range(30):
        n_affected = scipy.special.expit(scipy.special.logit(share) + examined).sum()
        share = (n_affected + with_effect) / (len(examined) + with_effect + without)
    return Tail(scipy.special.expit(scipy.special.logit(share) + log_ratio), *values.T[1:])
