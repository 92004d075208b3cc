"""Reading of CSV files. Arrow parses the rows as strings, in the dialect in which the header has the known columns.

The rows have no say in the dialect. A detection from them, such as DuckDB's, takes a malformed row for the header.
"""

import csv
import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from io import StringIO
from itertools import batched, islice, product
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from pipeline.errors import BadInput
from pipeline.file_io import open_text
from pipeline.formats import count_noun

#: Arrow's default block size, which is also the maximum length of a row.
_MAX_ROW_BYTES: Final = 1 << 20
#: The header may follow a title or the details of an export, up to this line.
_MAX_HEADER_LINE: Final = 50
#: Only this many characters are searched for the header.
_MAX_HEAD_CHARS: Final = 1 << 20
_ROWS_PER_BATCH: Final = 1_000
_SEPARATORS: Final = ",\t;|"
_QUOTES: Final = "\"'"


@dataclass(frozen=True, slots=True)
class CsvFile:
    """A CSV file, with its column names and the header's last line. `is_padded` if spaces follow separators."""

    file: Path
    separator: str
    quote: str
    is_padded: bool
    names: list[str]
    header_line: int

    def read(self, max_rows: int) -> Iterator[pa.Table]:
        """Yield the rows that have a value, in at least one table of up to about `max_rows` rows.

        Raises:
            BadInput: For a malformed row.
        """
        schema = pa.schema((name, pa.string()) for name in self.names)
        batches = self._read_padded(schema) if self.is_padded else self._read_plain(schema)
        for table in gather_batches(batches, schema, max_rows):
            if any("\n" in text or "\r" in text for text in table.columns[-1][-1:].to_pylist()):
                self._check_rows()  # An unclosed quote in the last column swallows all later rows.
            yield _drop_blank_rows(table.combine_chunks() if self.is_padded else table)

    def _check_rows(self) -> int:
        """Return the number of rows, or raise `BadInput` for the first malformed one."""
        return sum(1 for _ in self._parse_rows(strict=True))

    def _read_plain(self, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
        with self.file.open("rb") as content:
            encoding = json.detect_encoding(content.read(4))
        layout = pa.csv.ReadOptions(
            use_threads=False, skip_rows=self.header_line, column_names=self.names, encoding=encoding
        )
        syntax = pa.csv.ParseOptions(
            delimiter=self.separator,
            quote_char=self.quote,
            newlines_in_values=True,
            invalid_row_handler=lambda row: "error" if row.text.strip(f" {_SEPARATORS}") else "skip",
        )
        try:
            # Given a path, Arrow would infer compression from a suffix such as .gz.
            yield from pa.csv.open_csv(
                pa.OSFile(str(self.file)), layout, syntax, pa.csv.ConvertOptions(column_types=schema)
            )
        except (pa.ArrowException, UnicodeError) as error:  # Arrow names no line, and rejects a header without rows.
            if self._check_rows():
                raise BadInput(f"{self.file}: {str(error).splitlines()[0]}") from None

    def _read_padded(self, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
        """Arrow takes a quote that follows a space for text, so the standard library parses these rows."""
        rows = (values for _, values in self._parse_rows(strict=False))
        for batch in batched(rows, _ROWS_PER_BATCH, strict=False):
            yield pa.record_batch(list(zip(*batch, strict=True)), schema=schema)

    def locate_row(self, row: int) -> str:
        """Return the line on which the row with a zero-based index begins, such as ``line 3``."""
        line, _ = next(islice(self._parse_rows(strict=False), row, None))
        return f"line {line}"

    def _parse_rows(self, *, strict: bool) -> Iterator[tuple[int, list[str]]]:
        """Yield the first line and the values of each row that is not blank, or raise `BadInput`."""
        line = self.header_line + 1
        with open_text(self.file) as text:
            lines = islice(text, self.header_line, None)
            rows = csv.reader(
                lines, delimiter=self.separator, quotechar=self.quote, skipinitialspace=self.is_padded, strict=strict
            )
            try:
                for values in rows:
                    if any(map(str.strip, values)):
                        self._check_row(line, values)
                        yield line, values
                    line = self.header_line + rows.line_num + 1
            except csv.Error:
                raise BadInput(f"{self.file}, line {line}: unclosed quote") from None

    def _check_row(self, line: int, values: list[str]) -> None:
        where = f"{self.file}, line {line}"
        row = self.separator.join(values)
        if len(row.encode()) > _MAX_ROW_BYTES:
            raise BadInput(f"{where}: a row is too long; the limit is 1 MiB")
        if len(values) != len(self.names):
            count = count_noun(len(values), "value")
            raise BadInput(f"{where}: {count}, but the header has {len(self.names)} columns: {row[:100]!r}")


def gather_batches(batches: Iterable[pa.RecordBatch], schema: pa.Schema, max_rows: int) -> Iterator[pa.Table]:
    """Join batches into tables. A table takes no further batch once it has `max_rows` rows. The last may be empty."""
    pending: list[pa.RecordBatch] = []
    n_rows = 0
    for batch in batches:
        if n_rows >= max_rows:
            yield pa.Table.from_batches(pending, schema)
            pending = []
            n_rows = 0
        pending.append(batch)
        n_rows += len(batch)
    yield pa.Table.from_batches(pending, schema)


def open_csv(file: Path, count_known: Callable[[list[str]], int]) -> CsvFile:
    """Find the header, which is the row in which `count_known` finds the most column names, or raise `BadInput`."""
    csv.field_size_limit(2**31 - 1)
    with open_text(file) as text:
        lines = list(islice(StringIO(text.read(_MAX_HEAD_CHARS)), 2 * _MAX_HEADER_LINE))
    starts = [start for start, line in enumerate(lines[:_MAX_HEADER_LINE]) if line.strip()]
    if not starts:
        raise BadInput(f"{file}: empty")
    candidates = {
        (start, separator, quote): _parse_row(file, lines, start, separator, quote)
        for quote, start, separator in product(_QUOTES, starts, _SEPARATORS)
    }

    def rank(key: tuple[int, str, str]) -> tuple[int, int]:
        """Without a known name, the first row that has several columns is reported as the header."""
        names = candidates[key].names
        return count_known(names), len(names) > 1

    first, separator, quote = max(candidates, key=rank)
    header = candidates[first, separator, quote]
    for start in starts[: starts.index(first)]:
        if sum(map(bool, candidates[start, separator, quote].names)) > max(1, len(header.names) / 2):
            raise BadInput(f"{file}, line {start + 1}: remove the values above the header, or move them below")
    return header


def _parse_row(file: Path, lines: list[str], start: int, separator: str, quote: str) -> CsvFile:
    """Read the row that begins at a zero-based line as if it were the header."""
    rows = csv.reader(lines[start:], delimiter=separator, quotechar=quote, skipinitialspace=True)
    names = [" ".join(name.split()) for name in next(rows)]
    is_padded = f"{separator} " in lines[start] or any(f"{separator} {quote}" in line for line in lines[start:])
    return CsvFile(file, separator, quote, is_padded, names, start + rows.line_num)


def _drop_blank_rows(table: pa.Table) -> pa.Table:
    """Remove the rows of bare separators that spreadsheets write. Most files are cleared by their first column."""
    first = pc.utf8_trim_whitespace(table.column(0))
    if not pc.any(pc.equal(first, "")).as_py():
        return table
    return table.filter(pc.match_substring_regex(pc.binary_join_element_wise(*table.columns, ""), r"[^\s\pZ]"))
