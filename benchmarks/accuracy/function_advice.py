"""The rows for what users get from the model of functions: a class, and a better place."""

from typing import Final

import numpy as np

from benchmarks.accuracy.scoring import SEEDS, Best, Score, ScorecardRow, Scores, score_share
from benchmarks.interference.classes import classify_functions
from benchmarks.placement.policies import share_won_back, simulate_policies

_CLUSTERS: Final = 6
#: By these shares, the mean and the worst cluster vary if the scheduler only breaks its ties in another way.
_CHANCE_OF_MEAN: Final = 0.05
_CHANCE_OF_WORST: Final = 0.1


def _measure_classes(seed: int) -> Scores:
    rows = classify_functions(seed)
    given, truth = rows["interference_class"], rows["truth"]
    has_class = given.ne("unknown")
    return {
        "functions with a class": score_share(has_class),
        "right classes": score_share(given.eq(truth)[has_class]),
        "wrongly neutral": score_share(given[truth.ne("neutral")].eq("neutral"), Best.LOW),
        "naive right classes": score_share(truth[has_class].eq("neutral"), Best.UNCHECKED),
    }


def _measure_placement(seed: int) -> Scores:
    """The nodes are equal, because avoiding slow ones would win time even with a wrong model."""
    policies = ("least-loaded", "least-used", "advised")
    results = [simulate_policies(each, names=policies, equal_nodes=True) for each in range(seed, seed + _CLUSTERS)]
    advised, naive = ([share_won_back(each, name) for each in results] for name in ("advised", "least-used"))
    return {
        "lost time won back": Score(float(np.mean(advised)), Best.HIGH, _CHANCE_OF_MEAN),
        "lost time won back in the worst cluster": Score(min(advised), Best.HIGH, _CHANCE_OF_WORST),
        "naive lost time won back": Score(float(np.mean(naive)), Best.UNCHECKED),
    }


ROWS: Final = (
    ScorecardRow("functions: classes", _measure_classes, SEEDS),
    ScorecardRow("functions: placement", _measure_placement, SEEDS[:1]),
)
