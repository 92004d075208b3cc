"""Conversions to the times in epoch microseconds that the engines use."""

from datetime import UTC, datetime, timedelta

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)
HOUR_US = 3_600_000_000
DAY_US = 24 * HOUR_US


def to_micros(at: datetime) -> int:
    """Convert a time to epoch microseconds."""
    return (at - EPOCH) // MICROSECOND


def from_micros(us: int) -> datetime:
    """Convert epoch microseconds to a time in UTC."""
    return EPOCH + timedelta(microseconds=us)
