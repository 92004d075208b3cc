"""Times as people type them. In Berlin, the clocks went back from 03:00 to 02:00 on 2026-10-25."""

from datetime import UTC, datetime

import pytest

from pipeline.errors import BadInput
from pipeline.times import parse_time, use_zone

NOW = datetime(2026, 10, 25, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "in_utc"),
    [
        ("9:30", "25 08:30"),
        ("14:00", "24 12:00"),
        ("14:00 UTC", "24 14:00"),
        ("14:00+05:00", "25 09:00"),
        ("02:30", "25 01:30"),
        ("2026-10-25 02:30", "25 00:30"),
        ("2026-10-25 02:30 CET", "25 01:30"),
        ("2026-10-20", "19 22:00"),
        ("now-90m", "25 10:30"),
    ],
)
def test_a_time_is_read_in_the_zone_in_which_it_is_printed(text: str, in_utc: str) -> None:
    with use_zone("Europe/Berlin"):
        assert f"{parse_time('since', text, NOW):%d %H:%M}" == in_utc


@pytest.mark.parametrize("text", ["", "25:00", "2pm", "2026-01-05 12.30", "14:00 PST", "0001-01-01", "9" * 30 + "d"])
def test_a_bad_time_gets_examples(text: str) -> None:
    with use_zone("Europe/Berlin"), pytest.raises(BadInput, match=r"use 14:00 .*Europe/Berlin"):
        parse_time("since", text, NOW)
