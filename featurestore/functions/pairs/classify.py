"""Decide from the per-function regressions which functions slow down which others, and by how much.

Each pair's slowdown is tested against a minimum size, with false discovery control. A placebo test checks whether
activity anywhere in the cluster has an effect too, which would indicate a shared cause. Empirical Bayes then gives
each pair a probability of interference and a shrunken slowdown. Pairs with too little data are predicted from others.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

import numpy as np
from scipy import special

from featurestore.array_types import Floats, Ints, Mask
from featurestore.functions.pairs.calibration import Calibration, calibrate, clipped_logit
from featurestore.functions.pairs.mixture import Mixture, benjamini_hochberg, summarize_posterior
from featurestore.functions.pairs.posterior import (
    PairEstimates,
    Posterior,
    calibrate_split_half,
    compute_evidence,
    fit_posterior,
    predicted_probabilities,
    prior_probabilities,
)
from featurestore.functions.pairs.size_prediction import fit_size_model
from featurestore.functions.pairs.unseen_pair_prediction import predict_pairs
from featurestore.functions.types import (
    NO_RELATED_PAIRS,
    EstimatorOptions,
    PairPredictions,
    RelatedPairs,
    SparseFit,
    VictimFit,
    is_implausible_speedup,
)
from featurestore.records.verdicts import THRESHOLDS, PairStatus, Reason, Verdict
from featurestore.verdict_rules import PairChecks, decide

#: Evidence and predictions improve each other. Up to this many functions, the predictions get a second round, with
#: the trees. Among more, that round would take most of the time of an update.
_MAX_FUNCTIONS_FOR_SECOND_ROUND = 100

#: Added to the log odds of pairs with too little data. Weak effects look harmless in the evidence, so the estimated
#: share of interfering pairs is too low. The value was tuned on simulated clusters.
_UNSEEN_LOG_ODDS_BIAS = 0.2

#: The prediction from other pairs must not accuse a pair against its own data. With this prior, a probability of 0.9
#: needs a Bayes factor of 3, the least that counts as positive evidence.
#: See Kass and Raftery, J. Am. Statist. Assoc. 90 (1995) 773.
_MAX_OBSERVED_PRIOR = 0.75

_PRIOR_GRID = np.linspace(0.0, 1.0, 2001)

#: A caller's slowdown is attributed to its callee if it is below this fraction of the callee's.
_MAX_PASSED_ON = 0.8

#: `size_prediction` is considered only if at least this share of the measured pairs is expected to interfere.
_MIN_DENSE_SHARE = 0.3

#: Wrongly inferred nodes make slowdowns too low, and more data does not reveal that. Upper bounds therefore grow by
#: this multiple of the root of `VictimFit.node_doubt`.
_DOUBT_WIDENING = 0.8

#: Beta prior of the share of pairs with an effect on only some activations: this many pairs with one, and without.
_TAIL_PRIOR_PAIRS = (0.2, 20.0)
#: Few activations reveal such an effect, so its absence is weak evidence. Upper bounds use odds that are higher by a
#: factor. It rises between these shares of pairs with such an effect, from the first value to the second.
_TAIL_CAUTION_SHARES = (0.005, 0.03)
_TAIL_CAUTION = (8.0, 20.0)


@dataclass(frozen=True, slots=True)
class PairTable:
    """The estimated slowdowns, with one row per pair.

    Only pairs that ran together or have a prediction are listed. All other pairs are unknown.

    Attributes:
        victim: Function code of the victim.
        aggressor: Function code of the aggressor.
        reason: The rule that decided the verdict. Pairs whose status is unknown or related have NaN estimates.
        slowdown: Posterior median of the effect on the mean duration, as a fraction.
        low: Lower end of the credible interval.
        high: Upper end of the credible interval.
        probability: Probability that the slowdown exceeds the minimum effect.
        effective_overlaps: Sum of the victim's exposures to the aggressor.
        activations: Number of the victim's activations that overlapped with the aggressor.
        discovered: Whether the slowdown significantly exceeds the minimum effect, under false discovery control.
        placebo: Effect of the aggressor's cluster-wide concurrency.
        placebo_se: Its standard error.
        slowdown_p95: Effect on the 95th percentile of the duration. None if the estimator does not measure it.
    """

    victim: Ints
    aggressor: Ints
    reason: list[Reason]
    slowdown: Floats
    low: Floats
    high: Floats
    probability: Floats
    effective_overlaps: Floats
    activations: Ints
    discovered: Mask
    placebo: Floats
    placebo_se: Floats
    slowdown_p95: Floats | None = None

    @property
    def verdict(self) -> list[Verdict]:
        """The verdict on each pair."""
        return [reason.verdict for reason in self.reason]

    @property
    def status(self) -> list[PairStatus]:
        """Where each pair's estimate comes from."""
        return [reason.status for reason in self.reason]


def fit_pair_prior(
    fits: Sequence[VictimFit | SparseFit], profiles: Floats | None = None, options: EstimatorOptions | None = None
) -> PairPredictions | None:
    """Predict each pair's probability from resource profiles and the other pairs.

    The probabilities are calibrated and out-of-fold, so they can serve as priors. The result is None if too few pairs
    have data.
    """
    prior: PairPredictions | None = None
    for trees in (False, True) if len(fits) <= _MAX_FUNCTIONS_FOR_SECOND_ROUND else (False,):
        evidence, share = compute_evidence(fits, options, prior)
        prior = predict_pairs(evidence, profiles, share, trees=trees)
        if prior is None:
            return None
        calibration = calibrate(prior.lookup(evidence.victim, evidence.aggressor), evidence.log_odds)
        prior = replace(prior, probability=calibration.apply(prior.probability))
    return prior


def measure_calibration(
    fits: Sequence[VictimFit | SparseFit],
    options: EstimatorOptions,
    prior: PairPredictions | None,
    cached: Posterior | None = None,
) -> Mapping[str, Any]:
    """Return the calibration of the observed and of the predicted pairs as JSON values, each if it is measurable."""
    posterior = fit_posterior(fits, options, prior, cached)
    observed = calibrate_split_half(fits, options, prior, posterior)
    by_status = {} if observed is None else {PairStatus.OBSERVED.value: observed.to_document()}
    if prior is not None:
        evidence, _ = compute_evidence(fits, options, prior, posterior)
        predicted = calibrate(prior.lookup(evidence.victim, evidence.aggressor), evidence.log_odds)
        by_status[PairStatus.PREDICTED.value] = predicted.to_document()
    return by_status


def classify_pairs(
    fits: Sequence[VictimFit | SparseFit],
    options: EstimatorOptions | None = None,
    prior: PairPredictions | None = None,
    calibration: Calibration | None = None,
    cached: Posterior | None = None,
    related: RelatedPairs = NO_RELATED_PAIRS,
    may_be_full: bool = False,
) -> PairTable:
    """Compute the slowdown, probability and verdict of each pair that ran together or has a prediction.

    Args:
        fits: One fit per victim.
        options: Hyperparameters. A pair with fewer than `min_overlaps` overlaps is predicted or unknown.
        prior: The result of `fit_pair_prior`.
        calibration: Correction for the probabilities of observed pairs.
        cached: An earlier result of `fit_posterior` for the same options and prior.
        related: The functions that belong to one workflow. See `exclude_aggressors` for their fits.
        may_be_full: Whether the fits may include the effect of full nodes.
    """
    options = options or EstimatorOptions()
    posterior = fit_posterior(fits, options, prior, cached)
    pairs = posterior.pairs
    mixture = posterior.mixture
    estimate = posterior.estimate
    error = posterior.error
    if prior is not None:
        pairs, rows = _add_predicted_pairs(pairs, prior)
        estimate, error = np.full((2, len(pairs.victim)), np.nan)
        estimate[rows] = posterior.estimate
        error[rows] = posterior.error
    has_enough_data = pairs.overlaps >= options.min_overlaps

    # The calibration is applied to the prior, so that the probability and the interval stay consistent.
    pair_prior = mixture.rescale_prior(prior_probabilities(pairs, prior))
    if calibration is not None and (calibration.intercept, calibration.slope) != (0.0, 1.0):
        rows = np.flatnonzero(has_enough_data)
        uncalibrated, *_ = summarize_posterior(
            mixture, estimate[rows], error[rows], pair_prior[rows], options.interval
        )
        shift = special.logit(calibration.apply(uncalibrated)) - clipped_logit(uncalibrated)
        pair_prior[rows] = special.expit(clipped_logit(pair_prior[rows]) + shift)
    unseen_prior = special.expit(special.logit(pair_prior) + _UNSEEN_LOG_ODDS_BIAS)
    pair_prior = np.where(has_enough_data, np.minimum(pair_prior, _MAX_OBSERVED_PRIOR), unseen_prior)
    tail, cautious_tail = _weigh_tail_effects(posterior.corrected_fits, pairs)
    summary = _summarize_pairs(mixture, estimate, error, pair_prior, options.interval, tail[:, :3])
    # The error scale is fitted mostly to harmless pairs, whose errors are smaller than those of interfering ones.
    rows = np.flatnonzero(np.isfinite(estimate) & (np.maximum(summary[0], cautious_tail[:, 0]) > 0.01))
    unscaled = replace(mixture, error_scale=max(mixture.error_scale, 1.0))
    cautious = summarize_posterior(
        unscaled, estimate[rows], error[rows], pair_prior[rows], options.interval, cautious_tail[rows, :3]
    )
    summary[2, rows] = np.minimum(summary[2, rows], cautious[2])
    summary[3, rows] = np.maximum(summary[3, rows], cautious[3])
    if prior is not None:
        _predict_unmeasured(summary, pairs, estimate, mixture, pair_prior, options)
    probability, slowdown, low, high = summary
    doubt = {fit.victim: fit.node_doubt for fit in fits if fit.node_doubt}
    if doubt:
        high *= 1.0 + _DOUBT_WIDENING * np.sqrt([doubt.get(victim, 0.0) for victim in pairs.victim.tolist()])
    # The typical slowdown scales all quantiles alike. Only a tail effect sets the 95th percentile apart.
    typical = np.maximum(slowdown - np.where(tail[:, 0] > 0.5, np.exp(tail[:, 1]), 0.0), 0.0)
    slowdown_p95 = np.where(tail[:, 0] > 0.5, (1.0 + typical) * np.exp(tail[:, 3]) - 1.0, slowdown)

    z = (estimate - np.log1p(options.min_effect)) / np.where(error > 0, error * mixture.error_scale, np.nan)
    discovered = benjamini_hochberg(np.where(has_enough_data, special.ndtr(-z), np.nan), options.false_discovery)
    placebo_z = pairs.placebo / np.where(pairs.placebo_se > 0, pairs.placebo_se, np.nan)
    has_placebo_effect = benjamini_hochberg(special.ndtr(-placebo_z), options.placebo_level)

    is_observed = has_enough_data & np.isfinite(pairs.estimate)
    has_local_effect = discovered | (probability >= THRESHOLDS.likely)
    is_victim_fitted = np.isin(pairs.victim, [fit.victim for fit in fits if not fit.reason])
    is_left_out = has_enough_data & _find_left_out(fits, pairs, options)
    is_linked = np.isin(_pair_keys(pairs.victim, pairs.aggressor), [_pair_keys(*pair) for pair in related.linked])
    checks = PairChecks(
        probability=probability,
        is_related=_find_related(pairs, related, probability, slowdown) | (is_linked & ~has_enough_data),
        has_shared_cause=is_observed & has_placebo_effect & ~has_local_effect,
        is_inseparable=has_enough_data & is_victim_fitted & ~is_observed & ~is_left_out,
        is_implausible_speedup=has_enough_data & is_implausible_speedup(pairs.estimate, pairs.error),
        has_few_overlaps=~is_observed & ~is_left_out,
        has_prediction=np.isfinite(predicted_probabilities(pairs, prior)),
        may_be_full=np.bool_(may_be_full),
        is_left_out=is_left_out,
    )
    reasons = decide(checks)
    withheld = {reason for reason in Reason if reason.status in (PairStatus.UNKNOWN, PairStatus.RELATED)}
    is_withheld = np.array([reason in withheld for reason in reasons], bool)
    for values in (probability, slowdown, low, high, slowdown_p95):
        values[is_withheld] = np.nan
    return PairTable(
        victim=pairs.victim,
        aggressor=pairs.aggressor,
        reason=reasons,
        slowdown=slowdown,
        low=low,
        high=high,
        probability=probability,
        effective_overlaps=pairs.overlaps,
        activations=pairs.activations,
        discovered=discovered,
        placebo=pairs.placebo,
        placebo_se=pairs.placebo_se,
        slowdown_p95=slowdown_p95,
    )


def _summarize_pairs(
    mixture: Mixture, estimate: Floats, error: Floats, prior: Floats, interval: float, tail: Floats
) -> Floats:
    """Apply `summarize_posterior`. Most pairs have only a prior, so their results are interpolated in a table."""
    no_data = np.full(len(_PRIOR_GRID), np.nan)
    table = summarize_posterior(mixture, no_data, no_data, _PRIOR_GRID, interval)
    summary = np.array([np.interp(prior, _PRIOR_GRID, values) for values in table])
    rows = np.flatnonzero(np.isfinite(estimate) | (tail[:, 0] > 0))
    summary[:, rows] = summarize_posterior(mixture, estimate[rows], error[rows], prior[rows], interval, tail[rows])
    return summary


def _pair_keys(victim: Ints | int, aggressor: Ints | int) -> Ints:
    """Return integers that sort like the (victim, aggressor) pairs."""
    return np.asarray(victim, np.int64) << 32 | aggressor


def _find_left_out(fits: Sequence[VictimFit | SparseFit], pairs: PairEstimates, options: EstimatorOptions) -> Mask:
    """Return a mask of the pairs that have no column because their victim has too many."""
    crowded = [fit for fit in fits if len(fit.columns) >= options.max_columns]
    included = [key for fit in crowded for key in _pair_keys(fit.victim, fit.columns)]
    is_crowded = np.isin(pairs.victim, [fit.victim for fit in crowded])
    return is_crowded & ~np.isin(_pair_keys(pairs.victim, pairs.aggressor), included)


def _find_related(pairs: PairEstimates, related: RelatedPairs, probability: Floats, slowdown: Floats) -> Mask:
    """Return a mask of the related pairs, and of the callers that only pass on a slowdown of their callee.

    A caller waits for its callee, which often runs on the same node. Whatever slows down the callee then seems to
    slow down the caller too, though by less.
    """
    keys = _pair_keys(pairs.victim, pairs.aggressor)
    is_related = np.isin(keys, [_pair_keys(*pair) for pair in related.pairs])
    interferes = (probability >= THRESHOLDS.likely) & np.isfinite(pairs.estimate) & ~is_related
    for caller, callee in related.calls:
        rows, sources = (np.flatnonzero(interferes & (pairs.victim == victim)) for victim in (caller, callee))
        _, row, source = np.intersect1d(pairs.aggressor[rows], pairs.aggressor[sources], return_indices=True)
        is_related[rows[row][slowdown[rows[row]] < _MAX_PASSED_ON * slowdown[sources[source]]]] = True
    return is_related


def _weigh_tail_effects(fits: Sequence[SparseFit], pairs: PairEstimates) -> tuple[Floats, Floats]:
    """Return `TailEffects.values` for every pair, with posterior probabilities in place of the likelihood ratios.

    The prior probability is the share of pairs with such an effect, which is estimated by EM. The second result uses
    the higher prior for upper bounds.
    """
    tail = np.zeros((len(pairs.victim), 4))
    keys = _pair_keys(pairs.victim, pairs.aggressor)
    examined = [fit for fit in fits if len(fit.tail.aggressors)]
    if not examined:
        return tail, tail
    values = np.concatenate([fit.tail.values for fit in examined])
    with_effect, without = _TAIL_PRIOR_PAIRS
    n_pairs = max(sum(len(fit.columns) for fit in fits), len(values))
    share = 0.05
    for _ in range(30):
        probability = special.expit(special.logit(share) + values[:, 0])
        share = (probability.sum() + with_effect) / (n_pairs + with_effect + without)
    values[:, 0] = probability
    examined_keys = np.concatenate([_pair_keys(fit.victim, fit.tail.aggressors) for fit in examined])
    _, rows, sources = np.intersect1d(keys, examined_keys, assume_unique=True, return_indices=True)
    tail[rows] = values[sources]
    cautious = tail.copy()
    odds = np.interp(share, _TAIL_CAUTION_SHARES, _TAIL_CAUTION) * tail[:, 0]
    cautious[:, 0] = odds / (odds + 1.0 - tail[:, 0])
    return tail, cautious


def _predict_unmeasured(
    summary: Floats,
    pairs: PairEstimates,
    estimate: Floats,
    mixture: Mixture,
    pair_prior: Floats,
    options: EstimatorOptions,
) -> None:
    """Improve, in place, the `summarize_posterior` results of the pairs that have no estimate of their own."""
    unmeasured = np.flatnonzero(~np.isfinite(estimate))
    rows = np.flatnonzero(np.isfinite(pairs.estimate) & (pairs.overlaps >= options.min_overlaps))
    if not len(unmeasured):
        return
    levels = np.linspace(0.0, 1.0, 101)
    no_data = np.full(101, np.nan)
    prior_median = np.interp(pair_prior[rows], levels, summarize_posterior(mixture, no_data, no_data, levels, 0.9)[1])
    n_functions = 1 + int(max(pairs.victim.max(), pairs.aggressor.max()))
    # The raw estimates are used, because shrinkage would make every prediction too low.
    measured = (pairs.victim[rows], pairs.aggressor[rows], pairs.estimate[rows], pairs.error[rows])
    is_dense = summary[0, rows].sum() >= _MIN_DENSE_SHARE * len(rows)
    if is_dense and (model := fit_size_model(*measured, np.log1p(prior_median), n_functions)) is not None:
        victim = pairs.victim[unmeasured]
        aggressor = pairs.aggressor[unmeasured]
        summary[:, unmeasured] = model.summarize(victim, aggressor, options.min_effect, options.interval)


def _add_predicted_pairs(pairs: PairEstimates, prior: PairPredictions) -> tuple[PairEstimates, Ints]:
    """Add the pairs that have only a prediction, with NaN estimates.

    Return the sorted table and the new positions of the original rows.
    """
    victim, aggressor = prior.pairs()
    estimated_keys = _pair_keys(pairs.victim, pairs.aggressor)
    predicted_keys = _pair_keys(victim, aggressor)
    is_new = ~np.isin(predicted_keys, estimated_keys)
    order = np.argsort(np.concatenate([estimated_keys, predicted_keys[is_new]]), kind="stable")
    new_rows = {"victim": victim[is_new], "aggressor": aggressor[is_new], "overlaps": 0.0, "activations": 0}
    columns: dict[str, Any] = {}
    for field in fields(pairs):
        values = getattr(pairs, field.name)
        added = np.broadcast_to(np.asarray(new_rows.get(field.name, np.nan), values.dtype), int(is_new.sum()))
        columns[field.name] = np.concatenate([values, added])[order]
    return PairEstimates(**columns), np.argsort(order, kind="stable")[: len(estimated_keys)]
