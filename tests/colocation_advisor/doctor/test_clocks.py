"""The clock check reports only offsets that latency and truncation cannot explain."""

from datetime import UTC, datetime, timedelta

import pytest

from colocation_advisor.doctor import endpoint_checks

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)


def at(seconds: float) -> datetime:
    return NOON + timedelta(seconds=seconds)


@pytest.mark.parametrize(
    ("before", "server", "after", "resolution", "ahead"),
    [
        (0.0, 0.1, 0.2, 0.0, 0.0),
        (0.0, 5.0, 0.2, 0.0, 4.8),  # the server read its clock at 0.2 at the latest
        (10.0, 4.0, 10.5, 0.0, -6.0),  # the server read its clock at 10 at the earliest
        (0.9, 0.0, 1.0, 1.0, 0.0),  # any time from 0 to 1 is truncated to 0
        (10.5, 4.0, 10.6, 1.0, -5.5),
        (0.0, 3.0, 4.0, 0.0, 0.0),  # a slow answer proves nothing
    ],
)
def test_clock_offset(before: float, server: float, after: float, resolution: float, ahead: float) -> None:
    reading = endpoint_checks.ClockReading(at(before), at(server), at(after), timedelta(seconds=resolution))
    assert endpoint_checks.clock_offset(reading).total_seconds() == pytest.approx(ahead)


@pytest.mark.parametrize(("off", "verdict"), [(1.0, "ok"), (-1.0, "ok"), (1.001, "warning"), (-1.001, "warning")])
def test_offset_beyond_limit_is_a_warning(off: float, verdict: str) -> None:
    reading = endpoint_checks.ClockReading(NOON, at(off), NOON, timedelta(0))
    [finding] = endpoint_checks.check_clock("c", "kubernetes", reading, timedelta(seconds=1))
    assert finding.verdict == verdict
    assert bool(finding.fix) == (verdict == "warning")


def test_large_offset_is_formatted_without_exponent() -> None:
    reading = endpoint_checks.ClockReading(NOON, at(36_000), NOON, timedelta(0))
    [finding] = endpoint_checks.check_clock("c", "kubernetes", reading, timedelta(seconds=1))
    assert finding.said == "at least 10 h ahead of this machine's"


def test_server_without_time_gives_no_finding() -> None:
    assert endpoint_checks.read_server_clock(lambda: None, lambda: NOON) is None
    assert list(endpoint_checks.check_clock("c", "kubernetes", None, timedelta(seconds=1))) == []
