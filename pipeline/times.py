"""Format times in the reader's time zone. That is the browser's on a page of the web UI, and otherwise UTC."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo

from pipeline.formats import format_duration, format_minute

_ZONE = ContextVar[tzinfo]("zone", default=UTC)


@contextmanager
def use_zone(name: str) -> Iterator[str]:
    """Format times in an IANA time zone, or in UTC if it is unknown. Yield the name of the zone in use."""
    zone: tzinfo
    try:
        zone = ZoneInfo(name[:64])
    except (KeyError, ValueError, OSError, TypeError):
        zone = UTC
    token = _ZONE.set(zone)
    try:
        yield str(zone)
    finally:
        _ZONE.reset(token)


def to_local(at: datetime) -> datetime:
    """Convert a time to the reader's zone."""
    return at.astimezone(_ZONE.get())


def format_time(at: datetime, until: datetime | None = None) -> str:
    """Format a time with its zone and date.

    The date is left out, as in "14:05 UTC", if the time is less than a day ago and on the last day of the period.
    """
    is_recent = datetime.now(UTC) - at < timedelta(days=1)
    return _format_on_day(at, until if is_recent else None)


def format_period(since: datetime, until: datetime) -> str:
    """Format a period with its length."""
    length = format_duration((until - since).total_seconds())
    return f"{format_minute(to_local(since))} to {_format_on_day(until, since)} ({length})"


def _format_on_day(at: datetime, day: datetime | None) -> str:
    at = to_local(at)
    if day and at.date() == to_local(day).date():
        return f"{at:%H:%M %Z}"
    return f"{format_minute(at)} {at:%Z}"
