"""Render command results as a table for people, or as JSON, YAML or CSV for programs.

Tables fit the terminal. They are not wrapped when standard output is a file or a pipe.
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
from typing import TYPE_CHECKING, Final

import msgspec

from jobs.runtime.json_conversion import escape_unprintable, to_jsonable
from pipeline.formats import format_minute, format_slowdown

if TYPE_CHECKING:
    from rich.table import Table

#: Table headers for the fields whose published names are not self-explanatory.
_HEADERS: Final = {
    "asked": "request",
    "declared_otherwise": "declaration mismatch",
    "training_rows": "training rows",
    "refused": "rejected",
    "said": "detail",
    "why": "reason",
}
#: Fields that a table shows as signed percentages.
_SLOWDOWN_FIELDS: Final = ("slowdown", "low", "high", "slowdown_p95")
#: A table shows smaller non-zero numbers as "<0.0001".
_SMALLEST_NUMBER = 0.0001
#: Wrapped text is unreadable in narrower columns.
_MIN_COLUMN_WIDTH = 10
#: Width of the border and padding of one column.
_COLUMN_OVERHEAD = 3
_UNLIMITED_WIDTH = 1_000_000

#: Control characters that a terminal may interpret. JSON already escapes those below 0x20.
_JSON_CONTROL_CHARACTERS: Final = re.compile("[\x7f-\x9f]")
_CONTROL_CHARACTERS: Final = re.compile("[\x00-\x09\x0b-\x1f\x7f-\x9f]")


class Format(StrEnum):
    """The values of ``--output``."""

    table = "table"
    json = "json"
    yaml = "yaml"
    csv = "csv"


def render_document(value: object, output: Format) -> str:
    """Render a value as JSON or YAML. Numbers that are not finite become null."""
    plain = to_jsonable(value)
    if output is Format.yaml:
        from pipeline.yaml_output import dump_yaml

        return dump_yaml(plain, allow_unicode=True)
    text = msgspec.json.format(msgspec.json.encode(plain), indent=2).decode()
    return _JSON_CONTROL_CHARACTERS.sub(_escape_character, text) + "\n"


def render_rows(
    columns: Sequence[str], records: Iterable[Mapping[str, object]], output: Format, title: str = ""
) -> str:
    """Render the selected columns of the records in any format. Only a table shows the title."""
    if output is Format.table:
        return render_table(columns, list(records), title)
    rows = [{column: to_jsonable(record.get(column)) for column in columns} for record in records]
    if output is not Format.csv:
        return render_document(rows, output)
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(columns)
    writer.writerows([_csv_field(row[column]) for column in columns] for row in rows)
    # Programs get the exact values, but a terminal must not interpret escape sequences in untrusted names.
    return _CONTROL_CHARACTERS.sub(_escape_character, text.getvalue()) if sys.stdout.isatty() else text.getvalue()


def render_table(
    columns: Sequence[str], records: Sequence[Mapping[str, object]], title: str = "", width: int | None = None
) -> str:
    """Render records as a table that fits `width`, by default the width of the terminal.

    Empty columns are omitted. If the table is too wide, columns with one value in every row are printed below it.
    If it is still too wide, each row is printed as a block of lines.
    """
    from rich.console import Console

    if not records:
        return f"{title}: none\n" if title else "none\n"
    width = width or (shutil.get_terminal_size().columns if sys.stdout.isatty() else _UNLIMITED_WIDTH)
    cells: dict[str, list[str]] = {}
    numeric = set()
    for column in columns:
        header = _HEADERS[column] if column in _HEADERS and _HEADERS[column] not in columns else column
        texts = [_format_cell(column, record.get(column)) for record in records]
        if any(text not in ("", "-") for text in texts):
            cells[header] = texts
        if any(isinstance(record.get(column), int | float) for record in records):
            numeric.add(header)
    full_table = _build_table(title, cells, numeric)
    if Console(width=_UNLIMITED_WIDTH).measure(full_table).maximum <= width:
        return _table_to_text(full_table, width)
    constant = [header for header, texts in cells.items() if len(set(texts)) == 1] if len(records) > 1 else []
    varying = {header: texts for header, texts in cells.items() if header not in constant}
    full_widths = {header: max(map(len, texts)) for header, texts in varying.items()}
    narrow_widths = {header: min(length, _MIN_COLUMN_WIDTH) for header, length in full_widths.items()}
    for min_widths in (full_widths, narrow_widths):
        if sum(min_widths.values()) + _COLUMN_OVERHEAD * len(min_widths) < width:
            footer = "".join(_wrap(f"{header}: ", cells[header][0], width) for header in constant)
            return _table_to_text(_build_table(title, varying, numeric, min_widths), width) + footer
    return "\n".join([*([title] if title else []), *_row_blocks(cells, width)])


def _build_table(
    title: str, cells: Mapping[str, Sequence[str]], numeric: Set[str], min_widths: Mapping[str, int] | None = None
) -> "Table":
    from rich.table import Table
    from rich.text import Text

    table = Table(title=Text(title) if title else None, title_justify="left")
    for header in cells:
        table.add_column(
            header,
            justify="right" if header in numeric else "left",
            overflow="fold",
            min_width=min_widths[header] if min_widths else None,
        )
    for row in zip(*cells.values(), strict=True):
        table.add_row(*map(Text, row))
    return table


def _table_to_text(table: "Table", width: int) -> str:
    from rich.console import Console

    text = io.StringIO()
    Console(file=text, width=width, force_terminal=sys.stdout.isatty()).print(table)
    return text.getvalue()


def _row_blocks(cells: Mapping[str, Sequence[str]], width: int) -> Iterator[str]:
    """Yield each table row as a block of "header value" lines, for tables that are too wide to print."""
    indent = max(map(len, cells)) + 2
    for row in zip(*cells.values(), strict=True):
        yield "".join(
            _wrap(f"{header:<{indent}}", text, width)
            for header, text in zip(cells, row, strict=True)
            if text not in ("", "-")
        )


def _wrap(label: str, text: str, width: int) -> str:
    indent = " " * min(len(label), width // 2)
    lines = textwrap.wrap(text, width, initial_indent=label, subsequent_indent=indent, break_on_hyphens=False)
    return "".join(f"{line}\n" for line in lines or [label])


def _format_cell(column: str, value: object) -> str:
    if isinstance(value, datetime):
        time = value.astimezone(UTC)
        return f"{format_minute(time)}:{time:%S}Z"
    value = to_jsonable(value)
    if value is None:
        return "-"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int):
        return f"{value:,}"
    if not isinstance(value, float):
        return escape_unprintable(str(value))
    if column in _SLOWDOWN_FIELDS:
        return format_slowdown(value)
    if column == "probability":
        return f"{value:.2f}"
    if 0 < abs(value) < _SMALLEST_NUMBER:
        return f"<{_SMALLEST_NUMBER:g}" if value > 0 else f">-{_SMALLEST_NUMBER:g}"
    return f"{value:.4g}" if abs(value) < 9999.5 else f"{value:,.0f}"


def _escape_character(match: re.Match[str]) -> str:
    return f"\\u{ord(match[0]):04x}"


def _csv_field(value: object) -> object:
    if isinstance(value, bool):
        return str(value).lower()
    return "" if value is None else value
