"""Predict whether a function is noisy, or whether it is sensitive. These are the two *sides* of its profile.

A logistic regression learns from the *examples*, which are the functions whose side was measured. Its features are a
function's usage and its first few observed pairs. It abstains unless it has *skill*: usage alone must explain the
side better than chance, and well enough. An example's own pairs would always agree with its label.

High and low examples get equal total weight. Their numbers say little about the other functions, because one found
pair can show that a side is high, whereas a low side needs several cleared pairs.
"""

from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import pandas as pd

from featurestore.array_types import Floats, Mask
from featurestore.profiles.function_profiles import AMOUNTS, RESOURCES, SMALL_AMOUNTS
from featurestore.records.interference_classes import ClassReason

#: A side is predicted only if it is high, or low, with at least this probability.
MIN_CONFIDENCE: Final = 0.8
#: The classifier needs this many examples, and the second number each of high and of low ones.
_MIN_EXAMPLES: Final = 15
_MIN_PER_LABEL: Final = 3
_FOLDS: Final = 5
#: Level of the test of skill, and the number of times that it shuffles the labels.
_SIGNIFICANCE: Final = 0.01
_PERMUTATIONS: Final = 1999
#: In cross-validation, the predictions of a high side need this precision and this recall.
_MIN_PRECISION: Final = 0.5
_MIN_RECALL: Final = 0.5
#: A function whose side is undecided rarely has more observed pairs, so the examples are limited to as many.
_MAX_PAIRS: Final = 2
#: Inverse strength of the penalty on the standardised features.
_INVERSE_PENALTY: Final = 2.0
_LEVELS: Final = {"low": 0.0, "medium": 1.0, "high": 2.0}


@dataclass(frozen=True, slots=True)
class SidePredictions:
    """The classifier's results for one side.

    Attributes:
        probability: The probability that the side is high, by function.
        abstentions: Why the other functions have no probability.
        accuracy: The share of examples that usage alone gets right in cross-validation, or None if it was not tested.
            If functions have different kinds of data, it refers to the most frequent kind, preferably one with skill.
        n_examples: The number of these examples.
        has_skill: Whether the classifier has skill with that kind of data.
    """

    probability: dict[str, float]
    abstentions: dict[str, ClassReason]
    accuracy: float | None = None
    n_examples: int = 0
    has_skill: bool = False


def predict_side(usage: pd.DataFrame, pairs: pd.DataFrame, labels: dict[str, bool]) -> SidePredictions:
    """Predict one side of each function that has no label.

    Args:
        usage: The model's table of functions for all node types, indexed by name.
        pairs: The observed pairs, with the columns ``probability`` and ``effective_overlaps``, indexed by the
            function whose side is predicted.
        labels: Whether the side is high, for the workloads in which it was measured.
    """
    features = _build_usage_features(usage)
    evidence = _build_pair_features(pairs).reindex(features.index, fill_value=0.0)
    is_example = features.index.isin(labels)
    targets = features[~is_example]
    abstentions = dict.fromkeys(usage.index.difference(features.index), ClassReason.NO_USAGE)
    probability: dict[str, float] = {}
    accuracy = None
    n_examples = 0
    had_skill = False

    # The skill is tested only with the kinds of data that the targets have.
    groups = [
        group.dropna(axis="columns") for _, group in targets.groupby([targets[name].isna() for name in targets])
    ]
    for group in sorted(groups, key=len):
        examples = features.loc[is_example, group.columns].dropna(how="all")
        is_high = np.array([labels[name] for name in examples.index], bool)
        if len(examples) < _MIN_EXAMPLES or np.bincount(is_high, minlength=2).min() < _MIN_PER_LABEL:
            abstentions |= dict.fromkeys(group.index, ClassReason.TOO_FEW_EXAMPLES)
            continue
        out_of_fold = _cross_validate(examples.to_numpy(), is_high)
        has_skill = _beats_chance(examples, is_high) and _predicts_well(out_of_fold, is_high)
        if has_skill or not had_skill:
            accuracy = float(np.mean((out_of_fold > 0.5) == is_high))
            n_examples = len(examples)
            had_skill = has_skill
        if not has_skill:
            abstentions |= dict.fromkeys(group.index, ClassReason.NO_SKILL)
            continue
        model = _fit(examples.to_numpy(), evidence.loc[examples.index].to_numpy(), is_high)
        predicted = model.predict_proba(group.join(evidence).to_numpy())[:, 1]
        probability |= dict(zip(group.index, predicted.tolist(), strict=True))
    return SidePredictions(probability, abstentions, accuracy, n_examples, had_skill)


def _build_usage_features(usage: pd.DataFrame) -> pd.DataFrame:
    """Return the log amounts and the levels that were measured or declared, for the functions that have any."""
    usage = usage[usage["source"] != "predicted"]
    # Differences between tiny amounts mean nothing, and must not look large on the log scale.
    features: pd.DataFrame = (usage[list(AMOUNTS)].astype(float) + SMALL_AMOUNTS / 10).apply(np.log)
    for resource in RESOURCES:
        features[resource] = usage[resource].map(_LEVELS).astype(float)
    return features.dropna(how="all")


def _build_pair_features(pairs: pd.DataFrame) -> pd.DataFrame:
    """Return the expected numbers of harmful and of harmless pairs, among those with the most overlaps."""
    ranked = pairs.sort_values("effective_overlaps", ascending=False, kind="stable")
    probability = ranked["probability"].astype(float).groupby(level=0).head(_MAX_PAIRS)
    return pd.DataFrame({"harmful": probability, "harmless": 1.0 - probability}).groupby(level=0).sum()


def _make_model() -> Any:
    # scikit-learn takes seconds to import, and only clusters with many functions need it.
    from sklearn.impute import SimpleImputer
    from sklearn.linear_model import LogisticRegression
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import StandardScaler

    return make_pipeline(
        SimpleImputer(strategy="median", keep_empty_features=True),
        StandardScaler(),
        LogisticRegression(C=_INVERSE_PENALTY, class_weight="balanced"),
    )


def _fit(usage: Floats, evidence: Floats, is_high: Mask) -> Any:
    """Fit each example once with its pairs and once without, because most functions to predict have none."""
    features = np.block([[usage, evidence], [usage, np.zeros_like(evidence)]])
    weight = np.full(len(features), 0.5)
    return _make_model().fit(features, np.tile(is_high, 2), logisticregression__sample_weight=weight)


def _cross_validate(usage: Floats, is_high: Mask) -> Floats:
    """Return each example's probability from a model that has not seen it."""
    from sklearn.model_selection import StratifiedKFold, cross_val_predict

    n_folds = min(_FOLDS, int(np.bincount(is_high).min()))
    folds = StratifiedKFold(n_folds, shuffle=True, random_state=0)
    return np.asarray(cross_val_predict(_make_model(), usage, is_high, cv=folds, method="predict_proba"))[:, 1]


def _predicts_well(out_of_fold: Floats, is_high: Mask) -> bool:
    """A weak link or a few unusual examples can beat chance, although most predictions would then be wrong."""
    is_predicted = out_of_fold >= MIN_CONFIDENCE
    n_right = np.sum(is_predicted & is_high)
    return bool(n_right >= _MIN_PRECISION * is_predicted.sum() and n_right >= _MIN_RECALL * is_high.sum())


def _beats_chance(usage: pd.DataFrame, is_high: Mask) -> bool:
    """Return whether a linear function of usage explains the labels better than it explains shuffled ones.

    A test of the cross-validated predictions would have much less power if only a few examples are high.
    """
    from scipy.linalg import orth

    # A missing value counts as the mean, and so explains nothing.
    basis = orth((usage - usage.mean()).fillna(0.0).to_numpy())
    shuffled = np.random.default_rng(0).permuted(np.tile(is_high, (_PERMUTATIONS, 1)), axis=1)
    explained = np.sum((np.vstack([is_high, shuffled]) @ basis) ** 2, axis=1)
    is_as_good = (explained > explained[0]) | np.isclose(explained, explained[0])
    return bool(is_as_good.mean() <= _SIGNIFICANCE)
