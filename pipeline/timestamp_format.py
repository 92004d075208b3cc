"""Timestamp formatting for messages."""

from datetime import datetime


def format_minute(at: datetime) -> str:
    """Format a timestamp as ``YYYY-MM-DD HH:MM``, without a time zone."""
    return f"{at.date()} {at:%H:%M}"
