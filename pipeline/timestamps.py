"""Times as sentences tell them."""

from datetime import datetime


def format_minute(at: datetime) -> str:
    """Return *at* to the minute, without its zone; years of before 1000 have four digits in dates alone."""
    return f"{at.date()} {at:%H:%M}"
