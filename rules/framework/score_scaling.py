"""Scales the rules' 0-to-1 node ratings (grades) to scores whose sum ranks nodes by criteria in priority order.

A rule grades each node from 0 to 1 for one criterion. Grades are rounded to 0.1 % for the first criterion and to 1 %
for the others. One step of a criterion is worth 101 steps of the next, so a later criterion only breaks ties in the
earlier ones. All scores are whole numbers below 2**53, so their sums are exact.
"""

import math
from typing import Final, Literal, get_args

import numpy as np

from rules.framework.result_combination import Scores

#: The criteria in order of priority: interference, the workflow's preferences, open findings, past latency, the
#: node's load and its free resources.
Criterion = Literal["interference", "preferences", "findings", "speed", "load", "free"]
CRITERIA: tuple[Criterion, ...] = get_args(Criterion)
#: Steps per percent of the first criterion. Whole percents would hide small differences, which add up in a full
#: cluster.
_STEPS_PER_PERCENT: Final = 10.0
#: The scores of one step and of one percent of the first criterion.
_STEP: Final = 101.0 ** (len(CRITERIA) - 1)
PERCENT: Final = _STEPS_PER_PERCENT * _STEP
#: The cost of one level of risk. It exceeds all other scores together, of which two rules can give 100 percent each.
RISK_STEP: Final = 201 * PERCENT
#: Tolerance for floating-point errors in rounding.
_EPSILON: Final = 1e-9
#: The same for a display score. It must be smaller than one step of the last criterion.
_DISPLAY_EPSILON: Final = 0.1 / _STEP


def grades_to_scores(
    criterion: Criterion, grades: Scores, *, step: float | None = None, share: float = 1.0
) -> Scores:
    """Scale one grade per node to whole-number scores, weighted by the criterion's priority.

    `step` is the resolution of the grades, by default that of the criterion. `share` is the rule's share of the
    criterion, if several rules contribute to it.
    """
    steps = 100.0 * _STEPS_PER_PERCENT if criterion == CRITERIA[0] else 100.0
    scores = np.minimum(grades, 1.0)
    np.maximum(scores, 0.0, out=scores)
    _round_in_place(np.multiply(scores, steps, out=scores) if step is None else np.divide(scores, step, out=scores))
    if step is not None or share != 1.0:  # Otherwise the values are already in steps of the criterion.
        scores *= 1.0 / steps if step is None else step
        _round_in_place(np.multiply(scores, steps * share, out=scores))
    scores *= _STEP / 101.0 ** CRITERIA.index(criterion)
    return scores


def to_display_score[S: (float, Scores)](score: S) -> S:
    """Scale internal node scores for display, so that the best possible interference rating is 100."""
    return score / PERCENT


def find_deciding_criterion(score: float, other: float) -> Criterion | None:
    """Return the first criterion in which two total scores differ, or None if they are equal."""
    for position, criterion in enumerate(CRITERIA):
        step = _STEP / 101.0**position
        if score // step != other // step:
            return criterion
    return None


def format_score(score: float) -> str:
    """Format a display score with one decimal. Further digits come from the criteria that break ties."""
    return f"{math.floor(score * _STEPS_PER_PERCENT + _DISPLAY_EPSILON) / _STEPS_PER_PERCENT:.1f}"


def _round_in_place(values: Scores) -> None:
    values += 0.5 + _EPSILON
    np.floor(values, out=values)
