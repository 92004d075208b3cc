"""Metrics that score predicted interference probabilities against the truth, and the subsets of pairs they cover."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from scipy import stats

Floats = NDArray[np.float64]
Bools = NDArray[np.bool_]


@dataclass(frozen=True, slots=True)
class ScoredPairs:
    """One method's predictions for the k pairs of a scenario.

    Attributes:
        probability: The predicted probability of interference [k], or NaN without a prediction.
        interferes: The true labels [k].
        overlaps: The effective number of overlapping activations [k].
    """

    probability: Floats
    interferes: Bools
    overlaps: Floats


def f1(pairs: ScoredPairs, selected: Bools) -> float:
    """Return the F1 score at a threshold of 0.5, or NaN if no selected pair interferes."""
    flagged, truth = np.nan_to_num(pairs.probability[selected]) >= 0.5, pairs.interferes[selected]
    return float(2 * (flagged & truth).sum() / (flagged.sum() + truth.sum())) if truth.any() else float("nan")


def auroc(pairs: ScoredPairs, selected: Bools) -> float:
    """Return the probability that an interfering pair ranks above a harmless one (Mann-Whitney)."""
    truth = pairs.interferes[selected]
    rank = stats.rankdata(np.nan_to_num(pairs.probability[selected], nan=0.12))
    positives, negatives = int(truth.sum()), int((~truth).sum())
    return (
        float((rank[truth].sum() - positives * (positives + 1) / 2) / (positives * negatives))
        if positives and negatives
        else float("nan")
    )


def calibration_error(pairs: ScoredPairs, selected: Bools) -> float:
    """Return the expected calibration error over ten bins of equal width."""
    p, truth = np.nan_to_num(pairs.probability[selected], nan=0.12), pairs.interferes[selected]
    bins = np.minimum((p * 10).astype(np.int64), 9)
    parts = [(bins == b).mean() * abs(p[bins == b].mean() - truth[bins == b].mean()) for b in np.unique(bins)]
    return float(sum(parts))


def precision(pairs: ScoredPairs, selected: Bools) -> float:
    """Return the precision at a threshold of 0.9."""
    confident = selected & (np.nan_to_num(pairs.probability) >= 0.9)
    return float(pairs.interferes[confident].mean()) if confident.any() else float("nan")


def recall(pairs: ScoredPairs, selected: Bools) -> float:
    """Return the recall at a threshold of 0.9."""
    truth = selected & pairs.interferes
    return float((np.nan_to_num(pairs.probability[truth]) >= 0.9).mean()) if truth.any() else float("nan")


def brier_skill(pairs: ScoredPairs, selected: Bools) -> float:
    """Return the Brier skill score (Brier 1950): 0 for predicting the base rate, 1 for perfect predictions.

    It complements the calibration error, which even a constant prediction keeps small.
    """
    truth = pairs.interferes[selected].astype(np.float64)
    p = np.nan_to_num(pairs.probability[selected], nan=0.12)
    variance = float(np.mean((truth - truth.mean()) ** 2))
    return float(1 - np.mean((truth - p) ** 2) / variance) if variance else float("nan")


def frequent_pairs(pairs: ScoredPairs) -> Bools:
    """Select the pairs with at least 100 overlaps."""
    return pairs.overlaps >= 100


def occasional_pairs(pairs: ScoredPairs) -> Bools:
    """Select the pairs with 30 to 100 overlaps."""
    return (pairs.overlaps >= 30) & (pairs.overlaps < 100)


def seen_pairs(pairs: ScoredPairs) -> Bools:
    """Select the pairs with at least 30 overlaps."""
    return pairs.overlaps >= 30


def unseen_pairs(pairs: ScoredPairs) -> Bools:
    """Select the pairs that never overlapped."""
    unseen: Bools = pairs.overlaps == 0
    return unseen
