"""One CSV or Parquet file as it came: its columns, where in it a row stands, and the first row that is wrong."""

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

#: What Arrow reads of a CSV file at once, in bytes: no row may be longer.
_MAX_ROW_BYTES = 1 << 20
T = TypeVar("T")


class RowError(Exception):
    """What is wrong with the *row* of a number."""

    def __init__(self, row: int, why: str) -> None:
        super().__init__(why)
        self.row = row


@dataclass(frozen=True, slots=True)
class RawTable:
    """A file's columns as they came; *place* says in words where in it the row of a number is.

    *broken* is the first row that is none of these columns.
    """

    file: Path
    table: pa.Table
    locate_row: Callable[[int], str]
    first_malformed_row: RowError | None = None

    def convert(self, convert: Callable[["RawTable"], T]) -> T:
        """Return what *convert* makes of this, which looks at one column after the other.

        Raises `BadInput` for the first row that is wrong in any column: those before a wrong one are looked at again.
        """
        worst = self.first_malformed_row
        if worst is None:
            try:
                return convert(self)
            except RowError as bad:
                worst = bad
        while worst.row:
            try:
                convert(replace(self, table=self.table.slice(0, worst.row)))
            except RowError as bad:
                worst = bad
            else:
                break
        raise BadInput(f"{self.file}, {self.locate_row(worst.row)}: {worst}") from None

    def reject_rows(self, column: str, bad: Bools, why: str) -> None:
        """Raise `BadRow` for the first of the *bad* rows, if there is one."""
        where = np.flatnonzero(bad)
        if len(where):
            row = int(where[0])
            value = _format_value(self.table[column][row]) if column in self.table.column_names else None
            shown = "" if value is None else f" {value[:60]!r}"
            raise RowError(row, f"{column}{shown}: {why}")

    def column(self, name: str) -> pa.ChunkedArray | None:
        """Return a column, empty texts as nulls; None where the file lacks it or it is all null."""
        if name not in self.table.column_names:
            return None
        found = self.table[name]
        if pa.types.is_dictionary(found.type):
            found = found.cast(found.type.value_type)
        if is_string_type(found.type):
            found = found.cast(pa.string())
            try:
                found.validate(full=True)
            except pa.ArrowInvalid:
                raise BadInput(f"{self.file}: column {name}: holds bytes that are no UTF-8") from None
            found = pc.utf8_trim_whitespace(found)
            found = pc.if_else(pc.equal(found, ""), pa.scalar(None, pa.string()), found)
        return found if found.null_count < len(found) else None


def read_table(file: Path, required: tuple[str, ...]) -> RawTable:
    """Read *file*; raises `BadInput` where it is neither form, or lacks one of the *needed* columns."""
    try:
        with file.open("rb") as content:
            magic = content.read(4)
        given = _read_parquet(file) if magic == b"PAR1" else _read_csv(file)
    except OSError as error:
        raise BadInput(f"{file}: {error.strerror}") from None
    names = given.table.column_names
    for name in required:
        if name not in names and len(names) == 1 and (other := _detect_separator(names[0], required)):
            raise BadInput(f"{file}: seems to be separated by {other}: values are to be separated by commas")
        if name not in names and len(names) == 1 and magic != b"PAR1":
            raise BadInput(f"{file}: neither JSON nor a table: begins with {names[0][:60]!r}")
        if name not in names:
            raise BadInput(f"{file}: no column {name}; needed are {', '.join(required)}")
    return given


def _detect_separator(head: str, needed: tuple[str, ...]) -> str:
    """Return in words what stands between *needed* names of columns in a line without commas, "" where there are
    none."""
    for sign, word in ((";", "semicolons"), ("\t", "tabs"), ("|", "bars")):
        if sign in head and not {name.strip().strip('"') for name in head.split(sign)}.isdisjoint(needed):
            return word
    return ""


def _read_parquet(file: Path) -> RawTable:
    try:
        return RawTable(file, pa.parquet.read_table(file), lambda row: f"row {row + 1}")
    except (pa.ArrowException, OSError) as error:
        if isinstance(error, OSError) and error.strerror:
            raise
        raise BadInput(f"{file}: damaged: begins as Parquet, and cannot be read as such") from None


def _read_csv(file: Path) -> RawTable:
    """Read every column as text, so that a value is judged by this product and not guessed at."""
    place: Callable[[int], str] = lambda row: f"line {_line_number(file, row)}"  # noqa: E731
    broken: list[RowError] = []

    def other(row: pa.csv.InvalidRow) -> str:
        many = f"{row.actual_columns} value{'' if row.actual_columns == 1 else 's'}"
        broken.append(RowError(row.number - 2, f"{many} where there are {row.expected_columns} columns"))
        return "skip"

    try:
        table = _read_csv_as_strings(file, other)
    except (pa.ArrowException, UnicodeDecodeError) as error:
        line = _find_invalid_utf8(file)
        if line is None and "straddl" in str(error):
            raise BadInput(f"{file}{_locate_long_line(file)}: a row is too long: it may hold a megabyte") from None
        if line is None:
            raise BadInput(f"{file}: {str(error).splitlines()[0]}") from None
        raise BadInput(f"{file}, line {line}: neither Parquet nor CSV: holds bytes that are no UTF-8") from None
    if (line := _find_unclosed_quote(file)) is not None:
        raise BadInput(f"{file}, line {line}: a value begins with a quote that nothing closes")
    return RawTable(file, table, place, broken[0] if broken else None)


def _read_csv_as_strings(file: Path, other: "Callable[[pa.csv.InvalidRow], str]") -> pa.Table:
    """Read a CSV file; *other* is told of rows that have not as many values as there are columns, and counts from 1,
    the names of the columns included."""
    with file.open(encoding="utf-8-sig", newline="") as content:
        head = content.readline()
        names = [name.strip().strip('"') for name in head.rstrip("\r\n").split(",")]
        empty = not content.read(1)
    if not head.strip():
        raise BadInput(f"{file}: empty")
    if len(set(names)) != len(names):
        raise BadInput(f"{file}, line 1: a column stands twice")
    if empty:
        return pa.table({name: pa.array([], pa.string()) for name in names})
    return pa.csv.read_csv(
        pa.OSFile(str(file)),  # a name alone would be taken for what it ends with, such as .gz
        read_options=pa.csv.ReadOptions(
            column_names=names, skip_rows=1, use_threads=False, block_size=_MAX_ROW_BYTES
        ),
        parse_options=pa.csv.ParseOptions(newlines_in_values=True, invalid_row_handler=other),
        convert_options=pa.csv.ConvertOptions(
            column_types=dict.fromkeys(names, pa.string()), strings_can_be_null=True, null_values=[""]
        ),
    )


def _find_unclosed_quote(file: Path) -> int | None:
    """Return the line where the last row of a CSV file begins if one of its values is quoted and does not end: that
    would hold all rows that follow."""
    with file.open("rb") as content:
        if sum(part.count(b'"') for part in iter(lambda: content.read(1 << 20), b"")) % 2 == 0:
            return None
    with file.open(encoding="utf-8-sig", newline="") as content:
        csv.field_size_limit(sys.maxsize)
        lines, begun = csv.reader(content, strict=True), 1
        while True:
            try:
                next(lines)
            except StopIteration:
                return None
            except csv.Error as error:
                if str(error) == "unexpected end of data":
                    return begun
            begun = lines.line_num + 1


def _find_invalid_utf8(file: Path) -> int | None:
    """Return the first line of *file* that is no UTF-8; None where all are."""
    with file.open("rb") as lines:
        for number, line in enumerate(lines, 1):
            try:
                line.decode("utf-8")
            except UnicodeDecodeError:
                return number
    return None


def _locate_long_line(file: Path) -> str:
    """Say on which line a row of more than Arrow reads at once is; "" where it has several lines."""
    with file.open("rb") as lines:
        return next((f", line {number}" for number, line in enumerate(lines, 1) if len(line) > _MAX_ROW_BYTES), "")


def _line_number(file: Path, row: int) -> int:
    """Return the line on which a *row* of a CSV file begins: empty lines are no rows, and a row may have several."""
    with file.open(encoding="utf-8-sig", newline="") as content:
        csv.field_size_limit(sys.maxsize)
        lines = csv.reader(content)
        next(lines)  # the names of the columns
        begun, rows = lines.line_num + 1, 0
        for given in lines:
            if rows == row and given:
                break
            rows += bool(given)
            begun = lines.line_num + 1
    return begun


def is_string_type(kind: pa.DataType) -> bool:
    """Whether a column is of texts."""
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind) or kind == pa.string_view())


def _format_value(value: pa.Scalar) -> str | None:
    """Return what stands in a file, a time in UTC: its zone may be unknown here, or the time be none in Python."""
    if pa.types.is_timestamp(value.type):
        value = value.cast(pa.timestamp(value.type.unit, tz="UTC"))
    try:
        found = value.as_py()
    except (OverflowError, ValueError):
        found = value.value
    return None if found is None else str(found)
