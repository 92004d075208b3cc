"""Formatting of numbers, slowdowns and scores."""

import numpy as np
import pytest

from pipeline.formats import format_number
from rules.framework.message_formatting import describe_slowdown
from rules.framework.score_scaling import CRITERIA, format_score, grades_to_scores, to_display_score


@pytest.mark.parametrize(
    ("value", "expected"),
    [(0.01234, "0.0123"), (1.7, "1.7"), (30.38, "30.4"), (999.4, "999"), (999.6, "1,000"), (12345.6, "12,346")],
)
def test_number_has_three_significant_digits_and_its_whole_integer_part(value, expected):
    assert format_number(value) == expected


@pytest.mark.parametrize(
    ("slowdown", "expected"),
    [
        (0.0, "less than 0.1 %"),
        (0.0005, "+0.1 %"),
        (0.004, "+0.4 %"),
        (0.0099, "+1 %"),
        (0.01, "+1 %"),
        (0.495, "+50 %"),
        (5.426, "+543 %"),
        (float("nan"), "+nan %"),  # Formatting must never raise.
        (float("inf"), "+inf %"),
    ],
)
def test_slowdown_has_tenths_below_one_percent(slowdown, expected):
    assert describe_slowdown(slowdown) == expected


@pytest.mark.parametrize(
    ("first_grade", "expected"), [(1.0, "100.0"), (0.9937, "99.4"), (0.0, "0.0"), (0.001, "0.1")]
)
def test_formatted_score_shows_only_the_first_criterion(first_grade, expected):
    for others in (0.0, 1.0):
        parts = [
            grades_to_scores(criterion, np.array([others if number else first_grade]))
            for number, criterion in enumerate(CRITERIA)
        ]
        assert format_score(float(to_display_score(sum(parts))[0])) == expected
