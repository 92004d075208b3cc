"""Validation of files that contain OpenWhisk activation records as JSON, before the store ingests them."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import msgspec

from pipeline.errors import JSON_ERRORS, BadInput
from pipeline.file_io import open_text
from pipeline.importers.table_conversion import EPOCH_SECONDS
from pipeline.importers.wsk_output import is_wsk_output, read_wsk_records


class _Record(msgspec.Struct):
    activationId: msgspec.Raw  # noqa: N815 - OpenWhisk's field name
    start: object = None
    end: object = None


def looks_like_json(file: Path) -> bool:
    """Return whether the file begins with a JSON array or object, or is the output of ``wsk``."""
    with open_text(file, "replace") as text:
        # A chat or an editor may have put a code fence or a comment first. The error then names that line.
        is_json = re.match(r"\s*((```|//).*\s*)?[\[{]", text.read(4096)) is not None
    return is_json or is_wsk_output(file)


def validate_records(file: Path) -> int | None:
    """Check that a file is JSON, JSON Lines or the output of ``wsk``, and that it contains activation records.

    Returns:
        The latest start time in epoch microseconds, or None if no record has a numeric start.

    Raises:
        BadInput: If the file is invalid. The message names the line or record.
    """
    has_values = has_records = False
    last: int | None = None
    for number, text in _iter_documents(file):
        values = _split_document(file, number, text)
        is_array = text.lstrip().startswith("[")
        if is_array and has_values:
            raise BadInput(f"{file}, line {number}: found an array in a file with one record per line")
        has_values = has_values or bool(values)
        for position, value in enumerate(values, 1):
            try:
                record = msgspec.json.decode(value, type=_Record)
            except JSON_ERRORS:  # The store reports each invalid record.
                continue
            has_records = True
            if isinstance(record.end, str):  # Without an end, the record would be mistaken for a trigger.
                where = f"record {position}" if is_array else f"line {number}"
                raise BadInput(
                    f"{file}, {where}: end {json.dumps(record.end)[:60]}: must be a number of epoch milliseconds"
                )
            if type(record.start) is int and (last is None or record.start > last):
                last = record.start
    if has_values and not has_records:
        expected = "expected OpenWhisk records, or a CSV or Parquet table with activation_id, function, start, end"
        raise BadInput(f"{file}: contains no activation records (no object has an activationId); {expected}")
    if last is not None and EPOCH_SECONDS[0] <= last < EPOCH_SECONDS[1]:
        raise BadInput(f"{file}: start {last}: is in seconds, but OpenWhisk's records have epoch milliseconds")
    return None if last is None else last * 1_000


def _iter_documents(file: Path) -> Iterator[tuple[int, str]]:
    """Yield the JSON documents of a file, each with its first line."""
    if is_wsk_output(file):
        yield from read_wsk_records(file)
        return
    with open_text(file, "replace") as text:
        lines = ((number, line) for number, line in enumerate(text, 1) if line.strip())
        number, first = next(lines, (1, "[]"))
        try:
            msgspec.json.decode(first, type=msgspec.Raw)
        except JSON_ERRORS:  # One document has several lines.
            first += text.read()
        yield number, first
        yield from lines


def _split_document(file: Path, line: int, text: str) -> list[msgspec.Raw]:
    """Return the elements of an array, or else the only value. The text begins on `line`."""
    try:
        if text.lstrip().startswith("["):
            return msgspec.json.decode(text, type=list[msgspec.Raw])
        return [msgspec.json.decode(text, type=msgspec.Raw)]
    except JSON_ERRORS as error:
        at = re.search(r"\(byte (\d+)\)$", str(error))  # Without a position, the text is truncated.
        if not isinstance(error, RecursionError):
            line += text.rstrip().encode().count(b"\n", 0, int(at[1]) if at else None)
        raise BadInput(f"{file}, line {line}: not JSON: {error}") from None
