"""Wrap sentences for human-readable output."""

import shutil
import textwrap
from collections.abc import Iterable, Sequence

from jobs.runtime.json_conversion import escape_unprintable

_MAX_WIDTH = 100
_MIN_WIDTH = 40
_NO_BREAK_SPACE = "\u00a0"


def wrap_text(text: str, prefix: str = "") -> str:
    """Escape control characters and wrap text to the terminal width, with a hanging indent after `prefix`."""
    width = max(_MIN_WIDTH, min(_MAX_WIDTH, shutil.get_terminal_size((_MAX_WIDTH, 0)).columns))
    wrapped = textwrap.fill(
        escape_unprintable(text).replace(" %", f"{_NO_BREAK_SPACE}%"),
        width,
        initial_indent=prefix,
        subsequent_indent=" " * len(prefix),
        break_long_words=False,
        break_on_hyphens=False,
    )
    return wrapped.replace(_NO_BREAK_SPACE, " ") or prefix.rstrip()


def format_list(items: Iterable[str]) -> str:
    """Format sentences as an indented list."""
    return "\n".join(wrap_text(item, "  - ") for item in items)


def share_width(minimums: Sequence[int], maximums: Sequence[int], available: int) -> list[int] | None:
    """Give each column of a table its minimum width and an equal share of the rest, or return None."""
    widths = list(minimums)
    spare = available - sum(widths)
    if spare < 0:
        return None
    wrapped = [column for column, width in enumerate(widths) if width < maximums[column]]
    wrapped.sort(key=lambda column: maximums[column] - minimums[column])
    for position, column in enumerate(wrapped):
        extra = min(maximums[column] - minimums[column], spare // (len(wrapped) - position))
        widths[column] += extra
        spare -= extra
    return widths
