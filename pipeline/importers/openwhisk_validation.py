"""Validation of files that contain OpenWhisk activation records as JSON, before the store ingests them."""

import re
from collections.abc import Iterable
from pathlib import Path

import msgspec

from pipeline.errors import JSON_ERRORS, BadInput
from pipeline.file_io import open_text
from pipeline.importers.table_conversion import EPOCH_SECONDS
from pipeline.importers.wsk_output import is_wsk_output, read_wsk_records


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
    if is_wsk_output(file):
        return _scan_records(file, ((line, text.encode()) for line, text in read_wsk_records(file)))
    try:
        with open_text(file, "replace") as lines:
            return _scan_records(file, enumerate(map(str.encode, lines), 1))
    except _InvalidLineError as error:
        with open_text(file, "replace") as text:
            content = text.read().encode()
        try:
            msgspec.json.decode(content, type=msgspec.Raw)
        except JSON_ERRORS as document_error:
            line, cause = (
                (_error_line(document_error, content), document_error) if error.number == 1 else (error.number, error)
            )
            raise BadInput(f"{file}, line {line}: not JSON: {cause}") from None
        return _scan_records(file, [(1, content)])


def _error_line(error: Exception, text: bytes) -> int:
    """Return the line of a JSON error. An error without a position means that the text is truncated."""
    at = re.search(r"\(byte (\d+)\)$", str(error))
    return 1 if isinstance(error, RecursionError) else text.rstrip().count(b"\n", 0, int(at[1]) if at else None) + 1


class _InvalidLineError(ValueError):
    """A line is not a JSON document on its own."""

    def __init__(self, number: int, cause: Exception) -> None:
        super().__init__(str(cause))
        self.number = number


class _Record(msgspec.Struct):
    """The ID, start time and end time of an OpenWhisk activation record, as raw JSON that is validated later."""

    activationId: msgspec.Raw  # noqa: N815 - OpenWhisk's field name
    start: msgspec.Raw = msgspec.Raw()
    end: msgspec.Raw = msgspec.Raw()


def _scan_records(file: Path, texts: Iterable[tuple[int, bytes]]) -> int | None:
    """Validate the activation records of a file, and return their latest start time, or None if there is none.

    `texts` holds pairs of a line number and the JSON of one record or an array of records. An ``end`` field that is a
    string is an error, because the record would be stored without an end time and mistaken for an OpenWhisk trigger.
    """
    has_values = has_records = False
    last: int | None = None
    for number, line in texts:
        if not line.strip():
            continue
        try:
            msgspec.json.decode(line, type=msgspec.Raw)
            is_array = line.lstrip()[:1] == b"["
            records = msgspec.json.decode(line, type=list[msgspec.Raw]) if is_array else [line]
        except JSON_ERRORS as error:
            raise _InvalidLineError(number, error) from None
        if is_array and has_values:
            raise BadInput(f"{file}, line {number}: found an array in a file with one record per line")
        has_values = has_values or bool(records)
        for position, raw in enumerate(records, 1):
            record = _decode_record(raw)
            has_records = has_records or record is not None
            if record is not None and bytes(record.end)[:1] == b'"':
                where = f"record {position}" if is_array else f"line {number}"
                value = bytes(record.end).decode(errors="replace")[:60]
                raise BadInput(f"{file}, {where}: end {value}: must be a number of epoch milliseconds")
            if record is not None and (start := _parse_int(record.start)) is not None:
                last = start if last is None else max(last, start)
    if has_values and not has_records:
        expected = "expected OpenWhisk records, or a CSV or Parquet table with activation_id, function, start, end"
        raise BadInput(f"{file}: contains no activation records (no object has an activationId); {expected}")
    if last is not None and EPOCH_SECONDS[0] <= last < EPOCH_SECONDS[1]:
        raise BadInput(f"{file}: start {last}: is in seconds, but OpenWhisk's records have epoch milliseconds")
    return None if last is None else last * 1_000


def _decode_record(text: bytes | msgspec.Raw) -> _Record | None:
    try:
        return msgspec.json.decode(text, type=_Record)
    except JSON_ERRORS:
        return None


def _parse_int(text: msgspec.Raw) -> int | None:
    try:
        return int(bytes(text))
    except ValueError:
        return None
