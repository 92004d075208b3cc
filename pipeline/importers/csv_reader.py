"""Reading of CSV files. `csv.Sniffer` finds the dialect, and Arrow parses the rows as strings."""

import csv
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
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
#: If a header has several of these, the first one counts, because a column's name may contain a comma.
_SEPARATORS: Final = "\t;|,"


@dataclass(frozen=True, slots=True)
class CsvFile:
    """A CSV file, with the column names in its header and the number of that line."""

    file: Path
    dialect: type[csv.Dialect]
    names: list[str]
    header_line: int

    def read(self) -> pa.Table:
        """Return the rows that have a value. Raises `BadInput` for a malformed row."""
        with self.file.open("rb") as content:
            encoding = json.detect_encoding(content.read(4))
        schema = pa.schema((name, pa.string()) for name in self.names)
        layout = pa.csv.ReadOptions(
            use_threads=False, skip_rows=self.header_line, column_names=self.names, encoding=encoding
        )
        syntax = pa.csv.ParseOptions(
            delimiter=self.dialect.delimiter,
            quote_char=self.dialect.quotechar,
            newlines_in_values=True,
            invalid_row_handler=lambda row: "error" if row.text.strip(f" {_SEPARATORS}") else "skip",
        )
        try:
            # Given a path, Arrow would infer compression from a suffix such as .gz.
            table = pa.csv.read_csv(
                pa.OSFile(str(self.file)), layout, syntax, pa.csv.ConvertOptions(column_types=schema)
            )
        except (pa.ArrowException, UnicodeError) as error:  # Arrow names no line, and rejects a header without rows.
            if list(self._check_rows(strict=True)):
                raise BadInput(f"{self.file}: {str(error).splitlines()[0]}") from None
            return schema.empty_table()
        if any("\n" in text or "\r" in text for text in table.columns[-1][-1:].to_pylist()):
            list(self._check_rows(strict=True))  # An unclosed quote in the last column swallows all later rows.
        if self.dialect.skipinitialspace:  # Arrow keeps a quote that follows a space.
            table = pa.table([pc.utf8_trim(column, ' "') for column in table.columns], self.names)
        return _drop_blank_rows(table)

    def locate_row(self, row: int) -> str:
        """Return the line on which the row with a zero-based index begins, such as ``line 3``."""
        return f"line {next(islice(self._check_rows(strict=False), row, None))}"

    def _check_rows(self, *, strict: bool) -> Iterator[int]:
        """Yield the first line of each row that is not blank, or raise `BadInput`. Only errors need this."""
        line = self.header_line + 1
        with open_text(self.file) as text:
            lines = islice(text, self.header_line, None)
            rows = csv.reader(lines, self.dialect, doublequote=True, skipinitialspace=False, strict=strict)
            try:
                for values in rows:
                    if any(map(str.strip, values)):
                        self._check_row(line, values)
                        yield line
                    line = self.header_line + rows.line_num + 1
            except csv.Error:
                raise BadInput(f"{self.file}, line {line}: unclosed quote") from None

    def _check_row(self, line: int, values: list[str]) -> None:
        where = f"{self.file}, line {line}"
        row = self.dialect.delimiter.join(values)
        if len(row.encode()) > _MAX_ROW_BYTES:
            raise BadInput(f"{where}: a row is too long; the limit is 1 MiB")
        if len(values) != len(self.names):
            count = count_noun(len(values), "value")
            raise BadInput(f"{where}: {count}, but the header has {len(self.names)} columns: {row[:100]!r}")


def open_csv(file: Path, count_known: Callable[[list[str]], int]) -> CsvFile:
    """Find the header, which is the line in which `count_known` finds the most column names, or raise `BadInput`."""
    csv.field_size_limit(2**31 - 1)
    with open_text(file) as text:
        lines = [text.readline(_MAX_ROW_BYTES).rstrip("\n") for _ in range(_MAX_HEADER_LINE)]
    candidates = [_parse_header(file, line, number) for number, line in enumerate(lines, 1) if line.strip()]
    if not candidates:
        raise BadInput(f"{file}: empty")
    header = max(candidates, key=lambda candidate: count_known(candidate.names))
    for above in candidates[: candidates.index(header)]:
        if sum(map(bool, above.names)) > max(1, len(header.names) / 2):
            raise BadInput(
                f"{file}, line {above.header_line}: remove the values above the header, or move them below"
            )
    return header


def _parse_header(file: Path, line: str, number: int) -> CsvFile:
    sniffer = csv.Sniffer()
    sniffer.preferred = list(_SEPARATORS)
    dialect: type[csv.Dialect] = csv.excel
    with suppress(csv.Error):  # a single column
        dialect = sniffer.sniff(line[:1000], _SEPARATORS)
    names = next(csv.reader([line], dialect, doublequote=True))
    return CsvFile(file, dialect, [name.strip() for name in names], number)


def _drop_blank_rows(table: pa.Table) -> pa.Table:
    """Remove the rows of bare separators that spreadsheets write. Most files are cleared by their first column."""
    first = pc.utf8_trim_whitespace(table.column(0))
    if not pc.any(pc.equal(first, "")).as_py():
        return table
    return table.filter(pc.match_substring_regex(pc.binary_join_element_wise(*table.columns, ""), r"[^\s\pZ]"))
