"""Give each pair that ran together its verdict. The checks only read the records and the posterior.

References:
    Benjamini and Hochberg, J. R. Statist. Soc. B 57 (1995) 289.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import scipy

from featurestore.array_types import Floats, Ints, Mask
from featurestore.records.verdicts import THRESHOLDS, PairStatus, Reason, Verdict
from interference.functions.pairs.posterior import Posterior
from interference.functions.pairs.records import PairRecords, pair_keys
from interference.functions.thresholds import MODEL
from interference.functions.types import EstimatorOptions, RelatedPairs, SparseFit, is_implausible_speedup
from interference.verdict_rules import PairChecks, decide


@dataclass(frozen=True, slots=True)
class PairTable:
    """The estimated slowdowns, with one row for each pair that ran together.

    Attributes:
        victim: Function code of the victim.
        aggressor: Function code of the aggressor.
        reason: The rule that decided the verdict. Pairs whose status is unknown or related have NaN estimates.
        slowdown: The effect on the mean duration, as a fraction.
        low: Lower end of the credible interval.
        high: Upper end of the credible interval.
        probability: Probability that the slowdown exceeds the minimum effect. NaN if only the factors predict it.
        effective_overlaps: Sum of the victim's exposures to the aggressor.
        activations: Number of the victim's activations that overlapped with the aggressor.
        discovered: Whether the slowdown significantly exceeds the minimum effect, under false discovery control.
        slowdown_p95: Effect on the 95th percentile of the duration.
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
    slowdown_p95: Floats

    @property
    def verdict(self) -> list[Verdict]:
        """The verdict on each pair."""
        return [reason.verdict for reason in self.reason]

    @property
    def status(self) -> list[PairStatus]:
        """Where each pair's estimate comes from."""
        return [reason.status for reason in self.reason]


def classify_pairs(
    fits: Sequence[SparseFit],
    records: PairRecords,
    posterior: Posterior,
    prediction: Floats,
    options: EstimatorOptions,
    related: RelatedPairs,
    *,
    may_be_full: bool,
    is_sampled: Mask,
) -> PairTable:
    """Decide the verdicts.

    Args:
        fits: One fit for each function.
        records: Their corrected evidence.
        posterior: The result of `fit_posterior`.
        prediction: The slowdown and its interval from the factors alone, or NaN, shape (3, n_pairs).
        options: Hyperparameters. A pair with fewer than `min_overlaps` overlaps is predicted or unknown.
        related: The functions that belong to one workflow.
        may_be_full: Whether the fits may include the effect of full nodes.
        is_sampled: Whether only a part of each function's runs is known, shape (F,).
    """
    probability = posterior.probability
    summary = np.where(np.isnan(probability), prediction, [posterior.slowdown, posterior.low, posterior.high])
    slowdown, _, high = summary
    tail = records.tail
    # The typical slowdown scales all quantiles alike. Only a tail effect sets the 95th percentile apart.
    typical = np.maximum(slowdown - np.exp(tail.log_mean), 0.0)
    slowdown_p95 = np.where(tail.probability > 0.5, (1.0 + typical) * np.exp(tail.p95_shift) - 1.0, slowdown)

    has_overlaps = records.is_controlled & (records.overlaps >= options.min_overlaps)
    is_crowded = np.array([len(fit.columns) >= options.max_columns for fit in fits], bool)[records.victim]
    is_observed = has_overlaps & np.isfinite(records.estimate)
    is_left_out = has_overlaps & is_crowded & ~records.has_column
    placebo_z = records.placebo / np.where(records.placebo_se > 0, records.placebo_se, np.nan)
    has_placebo_effect = benjamini_hochberg(scipy.special.ndtr(-placebo_z), options.placebo_level)
    keys = pair_keys(records.victim, records.aggressor)
    is_linked = np.isin(keys, [pair_keys(*pair) for pair in related.linked])
    is_harmful = is_observed & (probability >= THRESHOLDS.likely) & ~records.is_related
    is_passed_on = _find_passed_on(records, related, is_harmful, slowdown)
    # Other pairs must not clear a pair either, and it must be clear on every type on which it was measured.
    highest = np.maximum(high, posterior.own_high) * records.worst_type
    checks = PairChecks(
        probability=probability,
        is_related=records.is_related | is_passed_on | (is_linked & ~has_overlaps),
        has_shared_cause=is_observed
        & (records.is_refuted | has_placebo_effect & (probability <= THRESHOLDS.unlikely)),
        is_inseparable=has_overlaps & ~is_observed & ~is_left_out,
        is_implausible_speedup=has_overlaps & is_implausible_speedup(records.estimate, records.error),
        has_few_overlaps=~is_observed,
        has_prediction=np.isfinite(slowdown),
        is_unconfirmed=records.is_unconfirmed,
        rests_on_others=posterior.own_probability < MODEL.own_probability,
        may_be_full=np.bool_(may_be_full),
        harms_a_node_type=records.harms_a_type,
        is_sampled=is_sampled[records.aggressor],
        has_wide_interval=(highest > THRESHOLDS.excluded_slowdown) | (tail.probability > MODEL.tail_doubt),
    )
    reasons = decide(checks)
    withheld = {reason for reason in Reason if reason.status in (PairStatus.UNKNOWN, PairStatus.RELATED)}
    is_withheld = np.array([reason in withheld for reason in reasons], bool)
    slowdown, low, high, probability, slowdown_p95 = np.where(
        is_withheld, np.nan, [*summary, probability, slowdown_p95]
    )
    return PairTable(
        victim=records.victim,
        aggressor=records.aggressor,
        reason=reasons,
        slowdown=slowdown,
        low=low,
        high=high,
        probability=probability,
        effective_overlaps=records.overlaps,
        activations=records.activations,
        discovered=benjamini_hochberg(scipy.special.ndtr(-posterior.own_z), options.false_discovery),
        slowdown_p95=slowdown_p95,
    )


def benjamini_hochberg(p_values: Floats, level: float) -> Mask:
    """Return which p-values are discoveries at a false discovery rate of `level`. NaN values are ignored.

    SciPy has this procedure too, but importing ``scipy.stats`` would slow down every training.
    """
    tested = np.sort(p_values[np.isfinite(p_values)])
    passed = tested[tested <= level * np.arange(1, len(tested) + 1) / max(len(tested), 1)]
    return np.asarray(p_values <= passed.max(initial=-1.0))


def _find_passed_on(records: PairRecords, related: RelatedPairs, is_harmful: Mask, slowdown: Floats) -> Mask:
    """Flag the pairs in which a caller only passes on a slowdown of its callee.

    A caller waits for its callee, which often runs on the same node. Whatever slows down the callee then seems to
    slow down the caller too, though by less.
    """
    is_passed_on = np.zeros(len(is_harmful), bool)
    for caller, callee in related.calls:
        rows, sources = (np.flatnonzero(is_harmful & (records.victim == victim)) for victim in (caller, callee))
        _, row, source = np.intersect1d(records.aggressor[rows], records.aggressor[sources], return_indices=True)
        is_passed_on[rows[row][slowdown[rows[row]] < MODEL.max_passed_on * slowdown[sources[source]]]] = True
    return is_passed_on
