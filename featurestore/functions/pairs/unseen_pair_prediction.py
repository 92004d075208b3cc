"""Predict whether one function slows down another, for pairs that have rarely or never shared a node.

Two models learn from each function's resource usage (its profile) and from the pairs that have been measured. For a
measured pair, both predict without its own measurements, so that the prediction can serve as its prior.

* An ordered probit model (`ordered_probit`) has an effect for each victim and each aggressor, a slope for each victim
  on each resource of the aggressor, and the products of both profiles.
* An ExtraTrees model learns non-linear effects from both profiles and the probit score. Its weight in the blend
  maximises the likelihood of the evidence, and is zero if it adds little.

The trees are seeded, so predictions are deterministic.
"""

from dataclasses import dataclass

import numpy as np
from scipy import sparse, special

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
#: Candidate weights of the trees in the blend.
_TREE_WEIGHTS = np.linspace(0.0, 0.5, 6)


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


def predict_pairs(
    evidence: PairEvidence, profiles: Floats | None, share: float, *, trees: bool = True
) -> PairPredictions | None:
    """Predict the pairs' probabilities from resource profiles and the results of other pairs.

    Args:
        evidence: Likelihood ratios of interference for the pairs that ran together.
        profiles: Resource profiles, shape (n_functions, n_resources), NaN if unknown.
        share: Overall share of interfering pairs.
        trees: Whether to blend in the ExtraTrees model.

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
    weight, log_odds = np.zeros((2, len(functions), len(functions)))
    weight[cells] = evidence.weight[rows]
    log_odds[cells] = evidence.log_odds[rows].clip(-_MAX_LOG_ODDS, _MAX_LOG_ODDS)
    observed = np.zeros(weight.shape, bool)
    observed[cells] = True
    if evidence.class_likelihoods is None:
        likelihoods = np.stack([np.ones(len(rows)), np.exp(log_odds[cells])], axis=1)
    else:
        likelihoods = evidence.class_likelihoods[rows]
    resources = standardize_profiles(profiles[functions])
    probability = _predict_probit(likelihoods, weight, observed, resources, share)
    if trees:
        probability = _blend_with_trees(probability, log_odds, weight, observed, resources)
    return PairPredictions(functions, probability)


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


def _blend_with_trees(probit: Floats, log_odds: Floats, weight: Floats, observed: Mask, resources: Floats) -> Floats:
    """Average the log odds of both models, with the weight that has the best Bayesian information criterion."""
    probit_score = special.logit(np.clip(probit, 1e-4, 1 - 1e-4))
    trees = _predict_trees(special.expit(probit_score + log_odds), weight, observed, resources, probit_score)
    tree_score = special.logit(np.clip(trees, 0.003, 0.997))

    def blend(tree_weight: float) -> Floats:
        probability: Floats = special.expit((1 - tree_weight) * probit_score + tree_weight * tree_score)
        return probability

    def criterion(tree_weight: float) -> float:
        log_likelihood = np.sum(np.log1p(blend(tree_weight)[observed] * np.expm1(log_odds[observed])))
        return float(log_likelihood - (tree_weight > 0) * np.log(observed.sum()) / 2)

    return blend(max(_TREE_WEIGHTS, key=criterion))


def _predict_trees(label: Floats, weight: Floats, observed: Mask, resources: Floats, score: Floats) -> Floats:
    """Return each pair's out-of-bag probability. A pair that is in every tree keeps the probit log odds `score`."""
    n_functions = len(label)
    victim, aggressor = np.divmod(np.arange(n_functions**2), n_functions)
    own = resources[victim]
    other = resources[aggressor]
    features = np.concatenate([own, other, own * other, score.reshape(-1, 1)], axis=1).astype(np.float32)
    rows = np.flatnonzero(observed.ravel())
    # With `n_jobs`, scikit-learn's threads race on the warning filters, and can then print a warning for every tree.
    from sklearn.ensemble import ExtraTreesRegressor  # Slow to import, and needed only for functions.

    forest = ExtraTreesRegressor(100, min_samples_leaf=8, max_features=0.5, bootstrap=True, random_state=0)
    forest.fit(features[rows], label.ravel()[rows], sample_weight=weight.ravel()[rows])
    total = np.zeros(len(features))
    n_trees = np.zeros(len(features))
    for tree, bag in zip(forest.estimators_, forest.estimators_samples_, strict=True):
        out_of_bag = np.ones(len(features), bool)
        out_of_bag[rows[bag]] = False
        total += tree.predict(features, check_input=False) * out_of_bag
        n_trees += out_of_bag
    prediction: Floats = np.where(n_trees > 0, total / np.maximum(n_trees, 1), special.expit(score.ravel()))
    return prediction.reshape(label.shape)
