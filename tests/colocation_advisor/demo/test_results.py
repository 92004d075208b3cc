"""The test for agreement between learned and measured slowdowns."""

import numpy as np
import pytest
from scipy import stats

from colocation_advisor.demo.results import PairComparison, count_consistent, is_consistent
from rules.view.function_arrays import PairSlowdown


def make_pair(learned, measured):
    slowdown, low, high = learned
    evidence = PairSlowdown(
        victim="a", aggressor="b", node_type="", status="observed", slowdown=slowdown, low=low, high=high,
        probability=1.0, effective_overlaps=99.0, period_start=None, period_end=None,
    )  # fmt: skip
    direct = None if measured is None else dict(zip(("slowdown", "low", "high"), measured, strict=True))
    return PairComparison(evidence, True, direct)


@pytest.mark.parametrize(
    ("learned", "measured", "agree"),
    [
        ((0.5, 0.4, 0.6), (0.55, 0.55, 0.55), True),
        ((0.5, 0.4, 0.6), (0.62, 0.62, 0.62), False),
        ((0.5, 0.4, 0.6), (0.62, 0.52, 0.72), True),  # The measurement's interval reaches the learned one.
        ((0.5, 0.4, 0.6), (0.80, 0.70, 0.90), False),
        ((0.0, 0.0, 0.03), (-0.3, -0.4, -0.2), True),  # A speed-up counts as no slowdown.
        ((0.2, 0.1, 0.3), (-0.3, -0.4, -0.2), False),
        ((0.5, 0.4, 0.6), None, None),
        ((float("nan"),) * 3, (0.5, 0.4, 0.6), None),
    ],
)
def test_worked_cases(learned, measured, agree):
    assert is_consistent(make_pair(learned, measured)) is agree


def test_correct_intervals_agree_90_percent_of_the_time():
    rng = np.random.default_rng(4)
    z, trials = stats.norm.ppf(0.95), 4000

    def draw_interval(error):
        middle = 0.6 + rng.normal(0, error)
        return tuple(float(np.expm1(middle + shift * z * error)) for shift in (0, -1, 1))

    inside, compared = count_consistent([make_pair(draw_interval(0.05), draw_interval(0.08)) for _ in range(trials)])
    assert compared == trials
    assert stats.binom.ppf(0.001, trials, 0.9) <= inside <= stats.binom.ppf(0.999, trials, 0.9)
