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
from featurestore.model.pairs.calibration import Calibration, calibrate, clipped_logit
from featurestore.model.pairs.mixture import benjamini_hochberg, summarize_posterior
from featurestore.model.pairs.posterior import (
    PairEstimates,
    Posterior,
    calibrate_split_half,
    compute_evidence,
    fit_posterior,
    predicted_probabilities,
    prior_probabilities,
)
from featurestore.model.pairs.unseen_pair_prediction import predict_pairs
from featurestore.model.types import EstimatorOptions, PairPredictions, SparseFit, VictimFit, is_implausible_speedup

OBSERVED, PREDICTED, UNKNOWN, SHARED_CAUSE = "observed", "predicted", "unknown", "shared_cause"

#: Evidence and predictions improve each other, and have converged after this many rounds.
PREDICTION_ROUNDS = 2

#: Added to the log odds of pairs with too little data. Weak effects look harmless in the evidence, so the estimated
#: share of interfering pairs is too low. The value was tuned on simulated clusters.
_UNSEEN_LOG_ODDS_BIAS = 0.2


@dataclass(frozen=True, slots=True)
class PairTable:
    """The estimated slowdown of one function (victim) by another (aggressor), with one row per pair.

    Only pairs that ran together or have a prediction are listed. All other pairs are unknown.

    Attributes:
        victim: Function code of the victim.
        aggressor: Function code of the aggressor.
        status: `OBSERVED`, `PREDICTED`, `SHARED_CAUSE` or `UNKNOWN`. Unknown pairs have NaN estimates.
        slowdown: Posterior median, as a fraction.
        low: Lower end of the credible interval.
        high: Upper end of the credible interval.
        probability: Probability that the slowdown exceeds the minimum effect.
        effective_overlaps: Sum of the victim's exposures to the aggressor.
        activations: Number of the victim's activations that overlapped with the aggressor.
        discovered: Whether the slowdown significantly exceeds the minimum effect, under false discovery control.
        placebo: Effect of the aggressor's cluster-wide concurrency.
        placebo_se: Its standard error.
    """

    victim: Ints
    aggressor: Ints
    status: list[str]
    slowdown: Floats
    low: Floats
    high: Floats
    probability: Floats
    effective_overlaps: Floats
    activations: Ints
    discovered: Mask
    placebo: Floats
    placebo_se: Floats

    def to_dense(self, functions: int) -> "PairTable":
        """Return a table with a row for every pair of functions, ordered by victim and then aggressor."""
        victim, aggressor = np.divmod(np.arange(functions * functions), max(functions, 1))
        rows = self.victim * functions + self.aggressor
        defaults = {"effective_overlaps": 0.0, "activations": 0, "discovered": False}
        columns: dict[str, Any] = {}
        for name in (field.name for field in fields(self) if field.name not in ("victim", "aggressor", "status")):
            values = getattr(self, name)
            columns[name] = np.full(len(victim), defaults.get(name, np.nan), values.dtype)
            columns[name][rows] = values
        status = np.full(len(victim), UNKNOWN, object)
        status[rows] = self.status
        return PairTable(victim, aggressor, status.tolist(), **columns)


def estimate_pairs(
    fits: Sequence[VictimFit | SparseFit], profiles: Floats | None = None, options: EstimatorOptions | None = None
) -> PairTable:
    """Estimate the slowdown and the probability of interference of all function pairs from the regressions.

    This runs `fit_pair_prior`, calibrates the probabilities, and calls `classify_pairs`.

    Args:
        fits: One fit per function, in order of function code.
        profiles: Resource profiles in any non-negative units, shape (n_functions, n_resources), NaN if unknown.
        options: Hyperparameters.
    """
    options = options or EstimatorOptions()
    prior = fit_pair_prior(fits, profiles, options)
    posterior = fit_posterior(fits, options, prior)
    return classify_pairs(fits, options, prior, calibrate_split_half(fits, options, prior, posterior), posterior)


def fit_pair_prior(
    fits: Sequence[VictimFit | SparseFit], profiles: Floats | None = None, options: EstimatorOptions | None = None
) -> PairPredictions | None:
    """Predict each function pair's probability of interfering from resource profiles and the other pairs.

    The probabilities are calibrated and out-of-fold, so they can serve as priors. The result is None if too few pairs
    have data.
    """
    prior: PairPredictions | None = None
    for round_number in range(PREDICTION_ROUNDS):
        evidence, share = compute_evidence(fits, options, prior)
        prior = predict_pairs(evidence, profiles, share, trees=round_number == PREDICTION_ROUNDS - 1)
        if prior is not None:
            calibration = calibrate(prior.lookup(evidence.victim, evidence.aggressor), evidence.log_odds)
            prior = replace(prior, probability=calibration.apply(prior.probability))
    return prior


def measure_calibration(
    fits: Sequence[VictimFit | SparseFit],
    options: EstimatorOptions,
    prior: PairPredictions | None,
    cached: Posterior | None = None,
) -> Mapping[str, Any]:
    """Measure how well calibrated the probabilities of interference are, and return the result as JSON values.

    Observed and predicted pairs each get an entry if their calibration can be measured.
    """
    posterior = fit_posterior(fits, options, prior, cached)
    observed = calibrate_split_half(fits, options, prior, posterior)
    by_status = {} if observed is None else {OBSERVED: observed.to_document()}
    if prior is not None:
        evidence, _ = compute_evidence(fits, options, prior, posterior)
        predicted = calibrate(prior.lookup(evidence.victim, evidence.aggressor), evidence.log_odds)
        by_status[PREDICTED] = predicted.to_document()
    return by_status


def classify_pairs(
    fits: Sequence[VictimFit | SparseFit],
    options: EstimatorOptions | None = None,
    prior: PairPredictions | None = None,
    calibration: Calibration | None = None,
    cached: Posterior | None = None,
) -> PairTable:
    """Compute the slowdown, probability of interference and status of each pair of functions.

    The result covers every pair that ran together or has a prediction.

    Args:
        fits: One fit per victim.
        options: Hyperparameters. A pair with fewer than `min_overlaps` overlaps is predicted or unknown.
        prior: The result of `fit_pair_prior`.
        calibration: Correction for the probabilities of observed pairs.
        cached: An earlier result of `fit_posterior` for the same options and prior.
    """
    options = options or EstimatorOptions()
    posterior = fit_posterior(fits, options, prior, cached)
    pairs, mixture, estimate, error = posterior.pairs, posterior.mixture, posterior.estimate, posterior.error
    if prior is not None:
        pairs, rows = _add_predicted_pairs(pairs, prior)
        estimate, error = np.full((2, len(pairs.victim)), np.nan)
        estimate[rows], error[rows] = posterior.estimate, posterior.error
    has_enough_data = pairs.overlaps >= options.min_overlaps

    # The calibration is applied to the prior, so that the probability and the interval stay consistent.
    pair_prior = mixture.rescale_prior(prior_probabilities(pairs, prior))
    if calibration is not None and (calibration.intercept, calibration.slope) != (0.0, 1.0):
        uncalibrated = summarize_posterior(mixture, estimate, error, pair_prior, options.interval)[0]
        shift = special.logit(calibration.apply(uncalibrated)) - clipped_logit(uncalibrated)
        pair_prior = np.where(has_enough_data, special.expit(clipped_logit(pair_prior) + shift), pair_prior)
    unseen_prior = special.expit(special.logit(pair_prior) + _UNSEEN_LOG_ODDS_BIAS)
    pair_prior = np.where(has_enough_data, pair_prior, unseen_prior)
    probability, slowdown, low, high = summarize_posterior(mixture, estimate, error, pair_prior, options.interval)

    z = (estimate - np.log1p(options.min_effect)) / np.where(error > 0, error * mixture.error_scale, np.nan)
    discovered = benjamini_hochberg(np.where(has_enough_data, special.ndtr(-z), np.nan), options.false_discovery)
    placebo_z = pairs.placebo / np.where(pairs.placebo_se > 0, pairs.placebo_se, np.nan)
    has_placebo_effect = benjamini_hochberg(special.ndtr(-placebo_z), options.placebo_level)

    is_observed = has_enough_data & np.isfinite(pairs.estimate)
    is_predicted = np.isfinite(predicted_probabilities(pairs, prior))
    status = np.select([is_observed, is_predicted], [OBSERVED, PREDICTED], default=UNKNOWN).astype(object)
    status[is_observed & has_placebo_effect & ~discovered & (probability < 0.5)] = SHARED_CAUSE
    # Aggressors that always ran together cannot be separated, and a prediction does not say which one is to blame.
    fitted_victims = [fit.victim for fit in fits if not fit.reason]
    status[has_enough_data & np.isin(pairs.victim, fitted_victims) & ~np.isfinite(pairs.estimate)] = UNKNOWN
    status[has_enough_data & is_implausible_speedup(pairs.estimate, pairs.error)] = UNKNOWN
    is_unknown = status == UNKNOWN
    for values in (probability, slowdown, low, high):
        values[is_unknown] = np.nan
    return PairTable(
        victim=pairs.victim,
        aggressor=pairs.aggressor,
        status=status.tolist(),
        slowdown=slowdown,
        low=low,
        high=high,
        probability=probability,
        effective_overlaps=pairs.overlaps,
        activations=pairs.activations,
        discovered=discovered,
        placebo=pairs.placebo,
        placebo_se=pairs.placebo_se,
    )


def _add_predicted_pairs(pairs: PairEstimates, prior: PairPredictions) -> tuple[PairEstimates, Ints]:
    """Extend the table of slowdown estimates with the function pairs that have only a predicted probability.

    These pairs have no regression result, so their estimates are NaN. Return the sorted table and the new positions
    of the original rows.
    """
    victim, aggressor = prior.pairs()
    width = 1 + max(int(pairs.aggressor.max(initial=0)), int(aggressor.max(initial=0)))
    estimated_keys, predicted_keys = pairs.victim * width + pairs.aggressor, victim * width + aggressor
    is_new = ~np.isin(predicted_keys, estimated_keys)
    order = np.argsort(np.concatenate([estimated_keys, predicted_keys[is_new]]), kind="stable")
    new_rows = {"victim": victim[is_new], "aggressor": aggressor[is_new], "overlaps": 0.0, "activations": 0}
    columns: dict[str, Any] = {}
    for field in fields(pairs):
        values = getattr(pairs, field.name)
        added = np.broadcast_to(np.asarray(new_rows.get(field.name, np.nan), values.dtype), int(is_new.sum()))
        columns[field.name] = np.concatenate([values, added])[order]
    return PairEstimates(**columns), np.argsort(order, kind="stable")[: len(estimated_keys)]
