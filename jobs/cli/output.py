"""How answers are written: a table for people, JSON, YAML or CSV for programs; what is not finite is null.

Tables for people: as wide as the terminal, and where its columns would not be legible, a block of lines a row.

What goes to a file or another program is not wrapped.
"""

import csv
import io
import re
import shutil
import sys
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from datetime import UTC, datetime
from enum import StrEnum
from typing import Final

import msgspec
from rich.console import Console, JustifyMethod
from rich.table import Table
from rich.text import Text

from jobs.runtime.json import escape_unprintable, to_jsonable
from pipeline.timestamps import format_minute

#: Numbers nearer to nothing are shown as less than this.
_LEAST = 0.0001
#: Characters below which folded text is no longer read.
_LEGIBLE = 10
#: Lines and spaces that each column costs, and one line more.
_BETWEEN = 3
_UNWRAPPED = 1_000_000


def table(
    columns: Sequence[str], records: Sequence[Mapping[str, object]], title: str = "", width: int | None = None
) -> str:
    """Render *records* in *width* characters; default: the terminal's, and no limit where there is none.

    Empty columns are left out. Where all others would be too wide, what is the same in every row stands under the
    table; where even that is too wide, each row is a block of lines.
    """
    if not records:
        return f"{title}: none\n" if title else "none\n"
    width = width or (shutil.get_terminal_size().columns if sys.stdout.isatty() else _UNWRAPPED)
    cells = {column: [_cell(record.get(column)) for record in records] for column in columns}
    shown = {column: held for column, held in cells.items() if any(cell not in ("", "-") for cell in held)}
    numeric = {column for column in shown if any(isinstance(record.get(column), int | float) for record in records)}
    whole = _grid(title, shown, numeric)
    if Console(width=_UNWRAPPED).measure(whole).maximum <= width:
        return _rendered(whole, width)
    same = [column for column, held in shown.items() if len(set(held)) == 1] if len(records) > 1 else []
    kept = {column: held for column, held in shown.items() if column not in same}
    least = {column: min(max(map(len, held)), _LEGIBLE) for column, held in kept.items()}
    if sum(least.values()) + _BETWEEN * len(least) + 1 > width:
        return "\n".join([*([title] if title else []), *_blocks(shown, width)])
    everywhere = "".join(f"{each}\n" for column in same for each in _said(f"{column}: ", shown[column][0], width))
    return f"{_rendered(_grid(title, kept, numeric, least, width), width)}{everywhere}"


def _grid(
    title: str,
    cells: Mapping[str, Sequence[str]],
    numeric: Set[str],
    least: Mapping[str, int] | None = None,
    width: int = 0,
) -> Table:
    """Lay out *cells*; in *width* no column is narrower than *least*, or than its cells where only headings fold."""
    if least is not None:
        longest = {column: max(map(len, held)) for column, held in cells.items()}
        least = longest if sum(longest.values()) + _BETWEEN * len(longest) < width else least
    grid = Table(title=Text(title) if title else None, title_justify="left")
    for column in cells:
        justify: JustifyMethod = "right" if column in numeric else "left"
        grid.add_column(column, justify=justify, overflow="fold", min_width=least[column] if least else None)
    for row in zip(*cells.values(), strict=True):
        grid.add_row(*map(Text, row))
    return grid


def _blocks(cells: Mapping[str, Sequence[str]], width: int) -> Iterator[str]:
    """Yield a block of lines for each row, a name and its value a line; empty values are left out."""
    indent = max(map(len, cells)) + 2
    for row in zip(*cells.values(), strict=True):
        told = ((name, value) for name, value in zip(cells, row, strict=True) if value not in ("", "-"))
        yield "".join(f"{each}\n" for name, value in told for each in _said(f"{name:<{indent}}", value, width))


def _said(head: str, value: str, width: int) -> list[str]:
    indent = " " * min(len(head), width // 2)
    return textwrap.wrap(value, width, initial_indent=head, subsequent_indent=indent, break_on_hyphens=False) or [
        head
    ]


def _rendered(grid: Table, width: int) -> str:
    """Render to text: with colours only where standard output is a terminal."""
    text = io.StringIO()
    Console(file=text, width=width, force_terminal=sys.stdout.isatty()).print(grid)
    return text.getvalue()


def _cell(value: object) -> str:
    if isinstance(value, datetime):
        at = value.astimezone(UTC)
        return f"{format_minute(at)}:{at:%S}Z"
    value = to_jsonable(value)
    if value is None:
        return "-"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int):
        return f"{value:,}"
    if isinstance(value, float):
        if 0 < abs(value) < _LEAST:
            return f"<{_LEAST:g}" if value > 0 else f">-{_LEAST:g}"
        return f"{value:.4g}" if abs(value) < 9999.5 else f"{value:,.0f}"
    return escape_unprintable(str(value))


#: What a terminal may obey: of JSON only such as stands there as it is.
_UNSEEN: Final = re.compile("[\x7f-\x9f]")
_CONTROL: Final = re.compile("[\x00-\x09\x0b-\x1f\x7f-\x9f]")


class Format(StrEnum):
    """The forms of ``-o``."""

    table = "table"
    json = "json"
    yaml = "yaml"
    csv = "csv"


def document(value: object, form: Format) -> str:
    """Render one *value* as JSON or YAML."""
    ready = to_jsonable(value)
    if form is Format.yaml:
        import yaml

        return yaml.safe_dump(ready, sort_keys=False, allow_unicode=True)
    return _UNSEEN.sub(_escaped, msgspec.json.format(msgspec.json.encode(ready), indent=2).decode()) + "\n"


def rows(columns: Sequence[str], records: Iterable[Mapping[str, object]], form: Format, title: str = "") -> str:
    """Render *records* with just *columns*, in their order, in any form for lists.

    A table leaves out empty columns and fits the terminal, see `jobs.cli.output`.
    """
    kept = list(records)
    if form is Format.table:
        # rich takes long to import

        return table(columns, kept, title)
    chosen = [{column: to_jsonable(record.get(column)) for column in columns} for record in kept]
    if form is not Format.csv:
        return document(chosen, form)
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(columns)
    writer.writerows([_field(record[column]) for column in columns] for record in chosen)
    # Programs get what there is; a terminal would obey names of others.
    return _CONTROL.sub(_escaped, text.getvalue()) if sys.stdout.isatty() else text.getvalue()


def _escaped(found: re.Match[str]) -> str:
    return f"\\u{ord(found[0]):04x}"


def _field(value: object) -> object:
    if isinstance(value, bool):
        return str(value).lower()
    return "" if value is None else value
