"""Conversions to the times in epoch microseconds that the engines use."""

from datetime import UTC, datetime, timedelta

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)


def to_micros(at: datetime) -> int:
    """Convert a time to epoch microseconds."""
    return (at - _EPOCH) // MICROSECOND


def from_micros(us: int) -> datetime:
    """Convert epoch microseconds to a time in UTC."""
    return _EPOCH + timedelta(microseconds=us)
