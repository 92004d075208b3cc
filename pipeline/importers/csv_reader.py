"""Reading of CSV files. `csv.Sniffer` finds the dialect, and Arrow parses the rows as strings."""

import csv
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from pipeline.errors import BadInput
from pipeline.file_io import open_text

#: Arrow's block size, which is also the maximum length of a row.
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

    def read(self) -> tuple[pa.Table, tuple[int, str] | None]:
        """Return the rows that have a value, and the index and problem of the first malformed row, if any."""
        skipped: list[int] = []

        def skip(row: Any) -> str:
            if row.text.strip(f" {_SEPARATORS}"):
                skipped.append(row.number)
            return "skip"

        with self.file.open("rb") as content:
            encoding = json.detect_encoding(content.read(4))
        try:
            table = pa.csv.read_csv(
                pa.OSFile(str(self.file)),  # given a path, Arrow would infer compression from a suffix such as .gz
                pa.csv.ReadOptions(
                    use_threads=False,
                    block_size=_MAX_ROW_BYTES,
                    skip_rows=self.header_line,
                    column_names=self.names,
                    encoding=encoding,
                ),
                pa.csv.ParseOptions(
                    delimiter=self.dialect.delimiter,
                    quote_char=self.dialect.quotechar,
                    newlines_in_values=True,
                    invalid_row_handler=skip,
                ),
                pa.csv.ConvertOptions(column_types=dict.fromkeys(self.names, pa.string())),
            )
        except (pa.ArrowException, UnicodeError) as error:  # Arrow names no line, and rejects a header without rows.
            malformed = self._find_malformed_row()
            if malformed is None and next(self._iter_rows(), None):
                raise BadInput(f"{self.file}: {str(error).splitlines()[0]}") from None
            return pa.table([pa.array([], pa.string())] * len(self.names), self.names), malformed
        # An unclosed quote in the last column swallows all later rows.
        is_suspect = skipped or any("\n" in text or "\r" in text for text in table.columns[-1][-1:].to_pylist())
        if self.dialect.skipinitialspace:  # Arrow keeps a quote that follows a space.
            table = pa.table([pc.utf8_trim(column, ' "') for column in table.columns], self.names)
        return _drop_blank_rows(table), self._find_malformed_row() if is_suspect else None

    def locate_row(self, row: int) -> str:
        """Return the line on which the row with a zero-based index begins, such as ``line 3``."""
        return f"line {next(islice(self._iter_rows(), row, None))[0]}"

    def _find_malformed_row(self) -> tuple[int, str] | None:
        n_rows = 0
        try:
            for _, values in self._iter_rows(strict=True):
                if sum(len(value.encode()) for value in values) > _MAX_ROW_BYTES:
                    return n_rows, "a row is too long; the limit is 1 MiB"
                if len(values) != len(self.names):
                    count = f"{len(values)} value{'' if len(values) == 1 else 's'}"
                    shown = self.dialect.delimiter.join(values)[:100]
                    return n_rows, f"{count}, but the header has {len(self.names)} columns: {shown!r}"
                n_rows += 1
        except csv.Error:
            return n_rows, "unclosed quote"
        return None

    def _iter_rows(self, *, strict: bool = False) -> Iterator[tuple[int, list[str]]]:
        """Yield the first line and the values of each row that is not blank. This is slow, and serves errors."""
        csv.field_size_limit(2**31 - 1)
        with open_text(self.file) as text:
            lines = islice(text, self.header_line, None)
            rows = csv.reader(lines, self.dialect, doublequote=True, skipinitialspace=False, strict=strict)
            line = 1
            for values in rows:
                if any(map(str.strip, values)):
                    yield self.header_line + line, values
                line = rows.line_num + 1


def open_csv(file: Path, count_known: Callable[[list[str]], int]) -> CsvFile:
    """Find the header: the line in which `count_known` finds the most column names.

    Raises:
        BadInput: If the file is empty or not text, or if there are rows above its header.
    """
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
    csv.field_size_limit(2**31 - 1)
    return CsvFile(
        file, dialect, [name.strip() for name in next(csv.reader([line], dialect, doublequote=True))], number
    )


def _drop_blank_rows(table: pa.Table) -> pa.Table:
    """Remove the rows of bare separators that spreadsheets write."""
    is_blank = pa.scalar(True)
    for column in table.columns:
        is_blank = pc.and_(is_blank, pc.equal(pc.utf8_trim_whitespace(column), ""))
        if not pc.any(is_blank).as_py():
            return table
    return table.filter(pc.invert(is_blank))
