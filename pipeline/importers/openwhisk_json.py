"""Files of activation records as OpenWhisk writes them: looked at before they are handed on, a record at a time."""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from pipeline.errors import JSON_ERRORS, BadInput

_BOM: Final = b"\xef\xbb\xbf"


def looks_like_json(file: Path) -> bool:
    """Return whether *file* begins as JSON does."""
    with file.open("rb") as content:
        head = content.read(4096).removeprefix(_BOM).lstrip()
    return head[:1] in (b"[", b"{")


def validate_records(file: Path) -> int | None:
    """Refuse a file that is neither one JSON text nor a JSON text a line, naming the line, or holds no record; return
    the last start that is a number, in microseconds."""
    try:
        with file.open("rb") as lines:
            return _scan_records(file, enumerate(lines, 1))
    except _InvalidLineError as error:
        try:
            whole = file.read_bytes().removeprefix(_BOM)
            msgspec.json.decode(whole, type=msgspec.Raw)
        except JSON_ERRORS as of_whole:
            line, why = (_error_line(of_whole, whole), of_whole) if error.number == 1 else (error.number, error)
            raise BadInput(f"{file}, line {line}: not JSON: {why}") from None
        return _scan_records(file, [(1, whole)])


def _error_line(error: Exception, text: bytes) -> int:
    """Return the line of *text* at which it was found to be no JSON: where that says no place, it breaks off."""
    at = re.search(r"\(byte (\d+)\)$", str(error))
    return 1 if isinstance(error, RecursionError) else text.rstrip().count(b"\n", 0, int(at[1]) if at else None) + 1


class _InvalidLineError(ValueError):
    """Line *number* is no JSON of its own."""

    def __init__(self, number: int, why: Exception) -> None:
        super().__init__(str(why))
        self.number = number


class _Record(msgspec.Struct):
    """What tells an activation record from other JSON, and its times as they are written."""

    activationId: msgspec.Raw  # noqa: N815 - the record's own name
    start: msgspec.Raw = msgspec.Raw()
    end: msgspec.Raw = msgspec.Raw()


def _scan_records(file: Path, texts: Iterable[tuple[int, bytes]]) -> int | None:
    """Look through JSON texts, each a record or an array of them; among those that there are one must be one.

    An array is a file of its own. An ``end`` that is a text would look like that of a trigger, which has none."""
    some = found = False
    last: int | None = None
    for number, text in texts:
        line = text.removeprefix(_BOM) if number == 1 else text
        if not line.strip():
            continue
        try:
            msgspec.json.decode(line, type=msgspec.Raw)
            whole = line.lstrip()[:1] == b"["
            records = msgspec.json.decode(line, type=list[msgspec.Raw]) if whole else [line]
        except JSON_ERRORS as error:
            raise _InvalidLineError(number, error) from None
        if whole and some:
            raise BadInput(f"{file}, line {number}: an array among records of a line each")
        some = some or bool(records)
        for place, each in enumerate(records, 1):
            record = _decode_record(each)
            found = found or record is not None
            if record is not None and bytes(record.end)[:1] == b'"':
                where = f"record {place}" if whole else f"line {number}"
                said = bytes(record.end).decode(errors="replace")[:60]
                raise BadInput(f"{file}, {where}: end {said}: is no number of milliseconds since 1970")
            if record is not None and (start := _parse_int(record.start)) is not None:
                last = start if last is None else max(last, start)
    if some and not found:
        expected = "expected are OpenWhisk's own, or a CSV or Parquet table with activation_id, function, start, end"
        raise BadInput(f"{file}: holds no activation record: nothing in it has an activationId; {expected}")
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
