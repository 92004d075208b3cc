"""Predict whether one function slows down another, for pairs that have rarely or never shared a node.

An ordered probit model (`ordered_probit`) learns from each function's resource usage (its profile) and from the pairs
that have been measured. It has an effect for each victim and each aggressor, a slope for each victim on each resource
of the aggressor, and the products of both profiles. For a measured pair, it predicts without the pair's own
measurements, so that the prediction can serve as its prior.
"""

from dataclasses import dataclass

import numpy as np
from scipy import sparse

from featurestore.array_types import Floats, Ints, Mask
from featurestore.functions.pairs.ordered_probit import fit_ordered_probit, harm_probability
from featurestore.functions.types import PairEvidence, PairPredictions

#: With fewer informative pairs, nothing is predicted.
_MIN_PAIRS = 40
#: Maximum number of functions with their own coefficients. The cost grows with its cube.
_MAX_FUNCTIONS_WITH_EFFECTS = 250
_MAX_PREDICTED_FUNCTIONS = 400
_MAX_LOG_ODDS = 6.0
_BATCH_PAIRS = 20_000
#: Prior standard deviations of the coefficient groups: victim effects, aggressor effects, victim slopes, the victim's
#: profile, the aggressor's profile, products of the same resource, and products of all resources.
_GROUP_SD = np.array([0.8, 0.3, 0.7, 0.2, 0.4, 0.6, 0.1])


def standardize_profiles(profiles: Floats) -> Floats:
    """Standardise each function's usage of resources such as CPU and memory, shape (n_functions, n_resources).

    Values are capped at three times their 90th percentile, and unknown values become the mean. Resources that are
    constant or known for fewer than three functions are dropped.
    """
    columns = []
    for values in profiles.T:
        valid = np.isfinite(values) & (values >= 0)
        if valid.sum() < 3:
            continue
        scale = float(np.quantile(values[valid], 0.9))
        capped = np.minimum(np.where(valid, values, 0.0) / (scale if scale > 0 else 1.0), 3.0)
        centered = np.where(valid, capped - capped[valid].mean(), 0.0)
        if (sd := float(centered[valid].std())) > 1e-9:
            columns.append(centered / sd)
    return np.stack(columns, axis=1) if columns else np.zeros((len(profiles), 0))


def predict_pairs(evidence: PairEvidence, profiles: Floats | None, share: float) -> PairPredictions | None:
    """Predict the pairs' probabilities from resource profiles and the results of other pairs.

    Args:
        evidence: Likelihood ratios of interference for the pairs that ran together.
        profiles: Resource profiles, shape (n_functions, n_resources), NaN if unknown.
        share: Overall share of interfering pairs.

    Returns:
        Probabilities for the functions that have a profile or belong to a well measured pair, or None if too few
        pairs are well measured.
    """
    informative = np.isfinite(evidence.log_odds) & (evidence.weight > 0.02)
    if informative.sum() < _MIN_PAIRS:
        return None
    profiles = np.full((evidence.functions, 1), np.nan) if profiles is None else profiles
    functions = _select_functions(evidence, informative, profiles)
    position = np.full(evidence.functions, -1, np.int64)
    position[functions] = np.arange(len(functions))
    rows = np.flatnonzero(informative & (position[evidence.victim] >= 0) & (position[evidence.aggressor] >= 0))

    # From here on, pairs are cells of victim-by-aggressor matrices.
    cells = (position[evidence.victim[rows]], position[evidence.aggressor[rows]])
    weight = np.zeros((len(functions), len(functions)))
    weight[cells] = evidence.weight[rows]
    observed = np.zeros(weight.shape, bool)
    observed[cells] = True
    if evidence.class_likelihoods is None:
        log_odds = evidence.log_odds[rows].clip(-_MAX_LOG_ODDS, _MAX_LOG_ODDS)
        likelihoods = np.stack([np.ones(len(rows)), np.exp(log_odds)], axis=1)
    else:
        likelihoods = evidence.class_likelihoods[rows]
    resources = standardize_profiles(profiles[functions])
    return PairPredictions(functions, _predict_probit(likelihoods, weight, observed, resources, share))


def _select_functions(evidence: PairEvidence, informative: Mask, profiles: Floats) -> Ints:
    """Choose the functions with a profile or a well measured pair. If there are too many, prefer more data."""
    weight = np.where(informative, evidence.weight, 0.0)
    total = np.bincount(evidence.victim, weight, evidence.functions)
    total += np.bincount(evidence.aggressor, weight, evidence.functions)
    candidates = np.flatnonzero((total > 0) | np.isfinite(profiles).any(axis=1))
    return np.sort(candidates[np.argsort(-total[candidates], kind="stable")[:_MAX_PREDICTED_FUNCTIONS]])


@dataclass(frozen=True, slots=True)
class _PairFeatures:
    """Builds the probit model's feature matrix.

    `resources` holds the standardised profiles. `effect` is each function's one-hot column, or -1 if it has none.
    """

    resources: Floats
    effect: Ints
    n_effects: int

    def build(self, victim: Ints, aggressor: Ints) -> sparse.csr_matrix:
        """Return one feature row per (victim, aggressor) pair.

        The columns are an intercept, one-hot function indicators, resource profiles and their products, in the order
        of `_GROUP_SD`.
        """
        own = self.resources[victim]
        other = self.resources[aggressor]
        victim_effect = self._one_hot(self.effect[victim])
        aggressor_effect = self._one_hot(self.effect[aggressor])
        slopes = [victim_effect.multiply(resource[:, None]).tocsr() for resource in other.T]
        products = (own[:, :, None] * other[:, None, :]).reshape(len(victim), -1)
        profiles = np.concatenate([own, other, own * other, products], axis=1)
        intercept = np.ones((len(victim), 1))
        return sparse.hstack([intercept, victim_effect, aggressor_effect, *slopes, profiles], format="csr")

    def groups(self) -> Ints:
        """Return the index into `_GROUP_SD` of each column except the intercept."""
        effects = self.n_effects
        resources = self.resources.shape[1]
        sizes = [effects, effects, effects * resources, resources, resources, resources, resources**2]
        return np.repeat(np.arange(len(sizes)), sizes)

    def _one_hot(self, effect: Ints) -> sparse.csr_matrix:
        rows = np.flatnonzero(effect >= 0)
        return sparse.csr_matrix((np.ones(len(rows)), (rows, effect[rows])), shape=(len(effect), self.n_effects))


def _predict_probit(likelihoods: Floats, weight: Floats, observed: Mask, resources: Floats, share: float) -> Floats:
    """Fit the probit model and return every pair's probability, leave-one-out for the training pairs."""
    n_functions = len(observed)
    total_weight = weight.sum(axis=0) + weight.sum(axis=1)
    best = np.argsort(-total_weight, kind="stable")[:_MAX_FUNCTIONS_WITH_EFFECTS]
    with_effects = np.sort(best[total_weight[best] > 0])
    effect = np.full(n_functions, -1, np.int64)
    effect[with_effects] = np.arange(len(with_effects))
    features = _PairFeatures(resources, effect, len(with_effects))

    fit = fit_ordered_probit(features.build(*np.nonzero(observed)), features.groups(), _GROUP_SD, likelihoods, share)
    probability = np.empty(observed.shape)
    probability[observed] = harm_probability(fit.loo_mean, fit.loo_variance)
    victims, aggressors = np.nonzero(~observed)
    for first in range(0, len(victims), _BATCH_PAIRS):
        cells = victims[first : first + _BATCH_PAIRS], aggressors[first : first + _BATCH_PAIRS]
        probability[cells] = harm_probability(*fit.predict(features.build(*cells)))
    return probability
