"""Reading of CSV and Parquet files, with errors that point to the first invalid row."""

import csv
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
import pyarrow.parquet

from pipeline.errors import BadInput

Bools = npt.NDArray[np.bool_]

#: Arrow's CSV block size, which is also the maximum length of a row.
_MAX_ROW_BYTES = 1 << 20
T = TypeVar("T")


class RowError(Exception):
    """A validation error in the row with the zero-based index `row`."""

    def __init__(self, row: int, message: str) -> None:
        super().__init__(message)
        self.row = row


@dataclass(frozen=True, slots=True)
class RawTable:
    """The unvalidated contents of a CSV or Parquet file.

    Attributes:
        table: The columns. All columns of a CSV file are strings.
        locate_row: Converts a row index to a location for messages, such as ``line 3``.
        first_malformed_row: The first CSV row that has the wrong number of values, if any.
    """

    file: Path
    table: pa.Table
    locate_row: Callable[[int], str]
    first_malformed_row: RowError | None = None

    def convert(self, converter: Callable[["RawTable"], T]) -> T:
        """Apply a converter that validates the table column by column, and return its result.

        After a `RowError`, the converter runs again on the preceding rows, because a later column may have an error
        in an earlier row.

        Raises:
            BadInput: For the first invalid row in the file.
        """
        first_error = self.first_malformed_row
        if first_error is None:
            try:
                return converter(self)
            except RowError as error:
                first_error = error
        while first_error.row:
            try:
                converter(replace(self, table=self.table.slice(0, first_error.row)))
            except RowError as error:
                first_error = error
            else:
                break
        raise BadInput(f"{self.file}, {self.locate_row(first_error.row)}: {first_error}") from None

    def reject_rows(self, column: str, bad: Bools, problem: str) -> None:
        """Raise `RowError` for the first row in which the mask `bad` is true, if any."""
        where = np.flatnonzero(bad)
        if len(where):
            row = int(where[0])
            value = _format_value(self.table[column][row]) if column in self.table.column_names else None
            shown = "" if value is None else f" {value[:60]!r}"
            raise RowError(row, f"{column}{shown}: {problem}")

    def column(self, name: str) -> pa.ChunkedArray | None:
        """Return a column with strings trimmed and empty strings as nulls, or None if it is missing or all null."""
        if name not in self.table.column_names:
            return None
        column = self.table[name]
        if pa.types.is_dictionary(column.type):
            column = column.cast(column.type.value_type)
        if is_string_type(column.type):
            column = column.cast(pa.string())
            try:
                column.validate(full=True)
            except pa.ArrowInvalid:
                raise BadInput(f"{self.file}: column {name}: contains invalid UTF-8") from None
            column = pc.utf8_trim_whitespace(column)
            column = pc.if_else(pc.equal(column, ""), pa.scalar(None, pa.string()), column)
        return column if column.null_count < len(column) else None


def read_table(file: Path, required: tuple[str, ...]) -> RawTable:
    """Read a CSV or Parquet file. Raises `BadInput` if it is unreadable or lacks a required column."""
    try:
        with file.open("rb") as content:
            magic = content.read(4)
        raw = _read_parquet(file) if magic == b"PAR1" else _read_csv(file)
    except OSError as error:
        raise BadInput(f"{file}: {error.strerror}") from None
    names = raw.table.column_names
    for name in required:
        if name not in names and len(names) == 1 and (separator := _detect_separator(names[0], required)):
            raise BadInput(f"{file}: values appear to be separated by {separator}; use commas")
        if name not in names and len(names) == 1 and magic != b"PAR1":
            raise BadInput(f"{file}: not a JSON, CSV or Parquet file; it begins with {names[0][:60]!r}")
        if name not in names:
            raise BadInput(f"{file}: missing column {name}; the required columns are {', '.join(required)}")
    return raw


def _detect_separator(header: str, required: tuple[str, ...]) -> str:
    """Return "semicolons", "tabs" or "vertical bars" if a CSV header uses these instead of commas, or else ""."""
    for separator, description in ((";", "semicolons"), ("\t", "tabs"), ("|", "vertical bars")):
        if separator in header and not {name.strip().strip('"') for name in header.split(separator)}.isdisjoint(
            required
        ):
            return description
    return ""


def _read_parquet(file: Path) -> RawTable:
    try:
        return RawTable(file, pa.parquet.read_table(file), lambda row: f"row {row + 1}")
    except (pa.ArrowException, OSError) as error:
        if isinstance(error, OSError) and error.strerror:
            raise
        raise BadInput(f"{file}: corrupt Parquet file") from None


def _read_csv(file: Path) -> RawTable:
    """Read a CSV file with all columns as strings, so that Arrow does not guess types."""
    locate_row: Callable[[int], str] = lambda row: f"line {_line_number(file, row)}"  # noqa: E731
    malformed: list[RowError] = []

    def on_invalid_row(row: pa.csv.InvalidRow) -> str:
        values = f"{row.actual_columns} value{'' if row.actual_columns == 1 else 's'}"
        malformed.append(RowError(row.number - 2, f"{values}, but the header has {row.expected_columns} columns"))
        return "skip"

    try:
        table = _read_csv_as_strings(file, on_invalid_row)
    except (pa.ArrowException, UnicodeDecodeError) as error:
        line = _find_invalid_utf8(file)
        if line is None and "straddl" in str(error):
            raise BadInput(f"{file}{_locate_long_line(file)}: a row is too long; the limit is 1 MiB") from None
        if line is None:
            raise BadInput(f"{file}: {str(error).splitlines()[0]}") from None
        raise BadInput(f"{file}, line {line}: not a Parquet or CSV file; it contains invalid UTF-8") from None
    if (line := _find_unclosed_quote(file)) is not None:
        raise BadInput(f"{file}, line {line}: unclosed quote")
    return RawTable(file, table, locate_row, malformed[0] if malformed else None)


def _read_csv_as_strings(file: Path, on_invalid_row: "Callable[[pa.csv.InvalidRow], str]") -> pa.Table:
    """Parse a CSV file, calling `on_invalid_row` for rows of the wrong length (the header is row 1)."""
    with file.open(encoding="utf-8-sig", newline="") as content:
        header = content.readline()
        names = [name.strip().strip('"') for name in header.rstrip("\r\n").split(",")]
        empty = not content.read(1)
    if not header.strip():
        raise BadInput(f"{file}: empty")
    if len(set(names)) != len(names):
        raise BadInput(f"{file}, line 1: duplicate column name")
    if empty:
        return pa.table({name: pa.array([], pa.string()) for name in names})
    return pa.csv.read_csv(
        pa.OSFile(str(file)),  # given a path, Arrow would infer compression from a suffix such as .gz
        read_options=pa.csv.ReadOptions(
            column_names=names, skip_rows=1, use_threads=False, block_size=_MAX_ROW_BYTES
        ),
        parse_options=pa.csv.ParseOptions(newlines_in_values=True, invalid_row_handler=on_invalid_row),
        convert_options=pa.csv.ConvertOptions(
            column_types=dict.fromkeys(names, pa.string()), strings_can_be_null=True, null_values=[""]
        ),
    )


def _find_unclosed_quote(file: Path) -> int | None:
    """Return the line of the row that has an unclosed quote, which would swallow all later rows."""
    with file.open("rb") as content:
        if sum(part.count(b'"') for part in iter(lambda: content.read(1 << 20), b"")) % 2 == 0:
            return None
    with file.open(encoding="utf-8-sig", newline="") as content:
        csv.field_size_limit(sys.maxsize)
        lines = csv.reader(content, strict=True)
        first_line = 1
        while True:
            try:
                next(lines)
            except StopIteration:
                return None
            except csv.Error as error:
                if str(error) == "unexpected end of data":
                    return first_line
            first_line = lines.line_num + 1


def _find_invalid_utf8(file: Path) -> int | None:
    """Return the number of the first line that is not valid UTF-8, or None."""
    with file.open("rb") as lines:
        for number, line in enumerate(lines, 1):
            try:
                line.decode("utf-8")
            except UnicodeDecodeError:
                return number
    return None


def _locate_long_line(file: Path) -> str:
    """Return ``, line N`` for the first overlong line, or an empty string if there is none."""
    with file.open("rb") as lines:
        return next((f", line {number}" for number, line in enumerate(lines, 1) if len(line) > _MAX_ROW_BYTES), "")


def _line_number(file: Path, row: int) -> int:
    """Return the line on which a CSV row begins, allowing for blank lines and multi-line rows."""
    with file.open(encoding="utf-8-sig", newline="") as content:
        csv.field_size_limit(sys.maxsize)
        lines = csv.reader(content)
        next(lines)  # the names of the columns
        first_line = lines.line_num + 1
        rows = 0
        for values in lines:
            if rows == row and values:
                break
            rows += bool(values)
            first_line = lines.line_num + 1
    return first_line


def is_string_type(kind: pa.DataType) -> bool:
    """Return whether an Arrow type is one of the string types."""
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind) or kind == pa.string_view())


def _format_value(value: pa.Scalar) -> str | None:
    """Format a value for a message. Timestamps are shown in UTC, or as integers if out of range."""
    if pa.types.is_timestamp(value.type):
        value = value.cast(pa.timestamp(value.type.unit, tz="UTC"))
    try:
        converted = value.as_py()
    except (OverflowError, ValueError):
        converted = value.value
    return None if converted is None else str(converted)
