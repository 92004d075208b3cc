"""Reading of CSV and Parquet files, with errors that point to the first invalid row."""

import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet

from pipeline.errors import BadInput
from pipeline.importers.csv_reader import gather_batches, open_csv
from pipeline.importers.value_spellings import find_decimal_mark

Bools = npt.NDArray[np.bool_]

_PARQUET_BUFFER_BYTES = 1 << 20


class RowError(Exception):
    """A validation error in the row with the zero-based index `row`."""

    def __init__(self, row: int, message: str) -> None:
        super().__init__(message)
        self.row = row


@dataclass(frozen=True, slots=True)
class RawTable:
    """The unvalidated contents of a CSV or Parquet file, or of a part of it.

    Attributes:
        table: The columns. All columns of a CSV file are strings.
        locate_row: Converts a row index to a location for messages, such as ``line 3``.
        is_csv: Whether the format has no nulls, so that a word such as NULL stands for one in a column of text.
        decimal_mark: A point or a comma, or empty if the file does not show what a number such as 1,200 means.
        first_row: The number of the file's rows before this part.
        relative_times: The columns whose numbers have turned out to count from the start of a recording, and not
            from the epoch. The parts of a file share this set.
    """

    file: Path
    table: pa.Table
    locate_row: Callable[[int], str]
    is_csv: bool = False
    decimal_mark: str = "."
    first_row: int = 0
    relative_times: set[str] = field(default_factory=set)

    def convert[T](self, converter: Callable[[RawTable], T]) -> T:
        """Apply a converter that validates the table column by column, and return its result.

        After a `RowError`, the converter runs again on the preceding rows, because a later column may have an error
        in an earlier row.

        Raises:
            BadInput: For the first invalid row in the file.
        """
        try:
            return converter(self)
        except RowError as error:
            if error.row:
                replace(self, table=self.table.slice(0, error.row)).convert(converter)
            raise BadInput(f"{self.file}, {self.locate_row(self.first_row + error.row)}: {error}") from None

    def reject_rows(self, column: str, bad: Bools | pa.ChunkedArray, problem: str) -> None:
        """Raise `RowError` for the first row in which the mask `bad` is true, if any."""
        if len(rows := np.flatnonzero(pc.coalesce(bad, False))):
            row = int(rows[0])
            value = self.table[column][row] if column in self.table.column_names else pa.scalar("")
            if pa.types.is_timestamp(value.type):  # The file's time zone may be unknown.
                value = value.cast(pa.timestamp(value.type.unit, value.type.tz and "UTC"))
            text = value.cast(pa.string()).as_py()
            shown = f" {text[:60]!r}" if text else ""
            raise RowError(row, f"{column}{shown}: {problem}")

    def column(self, name: str, missing: Iterable[str] = ()) -> pa.ChunkedArray | None:
        """Return a column with strings trimmed and empty or `missing` ones as nulls, or None if it has no value."""
        if name not in self.table.column_names:
            return None
        column = self.table[name]
        if pa.types.is_dictionary(column.type):
            column = column.cast(column.type.value_type)
        if column.type in (pa.string(), pa.large_string(), pa.string_view()):
            column = column.cast(pa.string())
            try:
                column.validate(full=True)
            except pa.ArrowInvalid:
                raise BadInput(f"{self.file}: column {name}: contains invalid UTF-8") from None
            column = pc.utf8_trim_whitespace(column)
            column = pc.if_else(pc.is_in(column, pa.array(["", *missing])), pa.scalar(None, pa.string()), column)
        return column if column.null_count < len(column) else None


def read_table(file: Path, schema: pa.Schema, required: tuple[str, ...]) -> RawTable:
    """Return a whole file as the only part of `read_parts`."""
    [raw] = read_parts(file, schema, required, sys.maxsize)
    return raw


def read_parts(file: Path, schema: pa.Schema, required: tuple[str, ...], max_rows: int) -> Iterator[RawTable]:
    """Read a CSV or Parquet file in parts of about `max_rows` rows, and spell its column names as in `schema`.

    Raises:
        BadInput: If the file is unreadable or lacks a required column.
    """
    try:
        with file.open("rb") as content:
            magic = content.read(4)
        if magic == b"PK\x03\x04":
            raise BadInput(f"{file}: is a workbook or a zip archive; save the table as CSV")
        first_row = 0
        for raw in (_read_parquet if magic == b"PAR1" else _read_csv)(file, schema, max_rows):
            require_columns(file, raw.table.column_names, required)
            yield replace(raw, first_row=first_row)
            first_row += len(raw.table)
    except OSError as error:
        raise BadInput(f"{file}: {error.strerror}") from None


def require_columns(where: object, names: Sequence[str], required: Sequence[str]) -> None:
    """Raise `BadInput` if one of the `required` columns is not among the `names`."""
    for name in required:
        if name not in names:
            expected = f"the required columns are {', '.join(required)}"
            raise BadInput(
                f"{where}: missing column {name}; {expected}, but the header is {', '.join(names)[:100]!r}"
            )


def match_columns(where: object, names: Iterable[str], schema: pa.Schema) -> list[str]:
    """Spell column names as in a schema, or raise `BadInput` if one of its columns occurs twice."""
    matched = _respell(names, schema)
    for name in schema.names:
        if matched.count(name) > 1:
            raise BadInput(f"{where}: duplicate column name {name}")
    return matched


def _respell(names: Iterable[str], schema: pa.Schema) -> list[str]:
    """Replace the names that differ from a schema's only in letter case, spaces, dashes and underscores."""
    spellings = {name.replace("_", ""): name for name in schema.names}
    return [spellings.get(re.sub(r"[-_\s]", "", name.lower()), name) for name in names]


def _read_parquet(file: Path, schema: pa.Schema, max_rows: int) -> Iterator[RawTable]:
    try:
        with pa.parquet.ParquetFile(file, buffer_size=_PARQUET_BUFFER_BYTES, pre_buffer=False) as parquet:
            # Spark's default type for times is in UTC, but cannot say so.
            in_utc = {column.path for column in parquet.schema if column.physical_type == "INT96"}
            for table in gather_batches(parquet.iter_batches(), parquet.schema_arrow, max_rows):
                for name in in_utc:
                    if (position := table.schema.get_field_index(name)) >= 0:
                        table = table.set_column(position, name, table[name].cast(pa.timestamp("ns", tz="UTC")))
                table = table.rename_columns(match_columns(file, table.column_names, schema))
                yield RawTable(file, table, lambda row: f"row {row + 1}")
    except pa.ArrowException, OSError:
        raise BadInput(f"{file}: corrupt Parquet file") from None


def _read_csv(file: Path, schema: pa.Schema, max_rows: int) -> Iterator[RawTable]:
    source = open_csv(file, lambda names: len(set(_respell(names, schema)) & set(schema.names)))
    names = match_columns(f"{file}, line {source.header_line}", source.names, schema)
    numeric = [column.name for column in schema if column.type != pa.string() and column.name in names]
    mark = ""
    for table in replace(source, names=names).read(max_rows):
        mark = find_decimal_mark([table[name] for name in numeric], source.separator) or mark
        yield RawTable(file, table, source.locate_row, is_csv=True, decimal_mark=mark)
