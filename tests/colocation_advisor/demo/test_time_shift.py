"""The served demo has the same figures at any time of day."""

from datetime import UTC, datetime, timedelta

import pytest

from colocation_advisor.demo.time_shift import keep_within_hour
from pipeline.records import Period


@pytest.mark.parametrize(("minutes", "kept"), [(6, 6), (7, 6), (16, 6), (17, 17)])
def test_a_short_recording_is_not_split_between_two_hours(minutes: int, kept: int) -> None:
    start = datetime(2026, 1, 1, 17, 43, 30, tzinfo=UTC)
    period = Period(start, start + timedelta(minutes=10))
    assert keep_within_hour(period, timedelta(minutes=minutes)) == timedelta(minutes=kept)
