"""Cross-validate the classifier on the functions whose sides were measured, to show how much usage says."""

from collections.abc import Mapping, Sequence

import numpy as np
import pandas as pd

from featurestore.records.interference_classes import CLASS_BY_SIDES, PREDICTED_COUNTS, SIDES

#: A side is tested if this many functions are high, and this many low.
_FOLDS = 3


def score_classifier(usage: pd.DataFrame, labels: Sequence[Mapping[str, bool]]) -> dict[str, float]:
    """Return the figures that `describe_classifier` and `read_class_scores` read.

    A side that was not tested for a function counts as low. A ratio without cases is left out.

    Args:
        usage: The amounts that each function uses, indexed by name.
        labels: For the caused and the suffered side, whether it was measured to be high, by workload.
    """
    figures: dict[str, float] = {}
    guesses = {}
    for side, is_high in zip(SIDES, labels, strict=True):
        examples = usage[usage.index.isin(is_high)].dropna(how="all").astype(float)
        truth = np.array([is_high[name] for name in examples.index], bool)
        if np.bincount(truth, minlength=2).min() >= _FOLDS:
            from sklearn.model_selection import cross_val_predict  # Slow to import.

            from interference.classifier import InterferenceClassifier

            predicted = cross_val_predict(InterferenceClassifier(), examples.to_numpy(), truth, cv=_FOLDS)
            guesses[side] = dict(zip(examples.index, predicted.tolist(), strict=True))
            figures |= {f"{side}/accuracy": float(np.mean(predicted == truth)), f"{side}/examples": len(truth)}
    tested = sorted(set(labels[0]).intersection(labels[1], set().union(*guesses.values())))
    if tested:
        measured, predicted = (
            [CLASS_BY_SIDES[noisy.get(name, False), sensitive.get(name, False)] for name in tested]
            for noisy, sensitive in (labels, [guesses.get(side, {}) for side in SIDES])
        )
        figures |= _score_classes(measured, predicted)
    return figures


def _score_classes(measured: Sequence[str], predicted: Sequence[str]) -> dict[str, float]:
    """Return the confusion matrix, and each class's precision and recall next to those of the most frequent class."""
    from sklearn.metrics import confusion_matrix, precision_recall_fscore_support  # Slow to import.

    names = list(PREDICTED_COUNTS)
    matrix = confusion_matrix(measured, predicted, labels=names)
    columns = dict(zip(PREDICTED_COUNTS.values(), matrix.T, strict=True))
    most_frequent = names[matrix.sum(axis=1).argmax()]
    for prefix, guesses in (("", predicted), ("baseline_", [most_frequent] * len(measured))):
        precision, recall, *_ = precision_recall_fscore_support(
            measured, guesses, labels=names, average=None, zero_division=np.nan
        )
        columns |= {f"{prefix}precision": precision, f"{prefix}recall": recall}
    return {
        f"{name}/{column}": value
        for column, values in columns.items()
        for name, value in zip(names, values.tolist(), strict=True)
        if np.isfinite(value)
    }
