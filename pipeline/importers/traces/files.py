"""Recognise files of OpenTelemetry traces, and split them into requests.

A *request* is one JSON document of OTLP, the OpenTelemetry protocol. The Collector and the SDKs write one on each
line. A formatted request has several lines, of which only the first begins with a brace.
"""

import codecs
import gzip
import io
import json
import os
import re
import zlib
from collections.abc import Buffer, Iterator
from compression import zstd
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from pipeline.errors import BadInput
from pipeline.records import Bookmark

#: A request is held in memory as a whole. A batch of 8,192 spans, the Collector's default, has about 5 MiB.
MAX_REQUEST_BYTES: Final = 64 << 20
#: Random IDs keep traces from shrinking this much. The format of gzip allows a factor of about 1,000, and zstd more.
MAX_EXPANSION: Final = 250

_HEAD_BYTES: Final = 1 << 16
_MIXED_HEAD_BYTES: Final = 16 << 20
_DAMAGE_ERRORS: Final = (zlib.error, gzip.BadGzipFile, zstd.ZstdError)
_COMPRESSION_ERRORS: Final = (EOFError, *_DAMAGE_ERRORS)
_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"
#: No text and no length of a message begins with this many zero bytes.
_HOLE: Final = bytes(4)
_CONVERT: Final = "send the spans through the OpenTelemetry Collector, and write them with its file exporter"

_TRACES: Final = re.compile(rb'"(resource|scope)Spans"\s*:')
_OTHER_SIGNAL: Final = re.compile(rb'"resource(Logs|Metrics|Profiles)"')
_OTLP_START: Final = re.compile(rb'(\xef\xbb\xbf)?[\s[]*\{\s*"resource(Spans|Logs|Metrics)"')
#: The Collector writes the length of each message before it.
_PROTOBUF: Final = re.compile(rb"(?s)(\0...)?\n(?=.{0,20}[\x0a\x12]).*[\x01-\x08\x0e-\x19]")
_JSON_FORMATS: Final = {
    rb'"resourceLogs"\s*:': "contains logs, not traces; add the file exporter to the Collector's traces pipeline",
    rb'"resourceMetrics"\s*:': (
        "contains metrics, not traces; add the file exporter to the Collector's traces pipeline"
    ),
    rb'"(operationName|traceID)"\s*:': f"is Jaeger's JSON, not OTLP; {_CONVERT}",
    rb'\A\s*\[(?s:.*)"(localEndpoint|traceId)"\s*:': f"is Zipkin's JSON, not OTLP; {_CONVERT}",
    rb'"context"\s*:\s*\{\s*"trace_id"': "comes from the SDK's console exporter; use its OTLP JSON file exporter",
    rb'"(resource_spans|batches)"\s*:': f"has no field resourceSpans, so it is not OTLP JSON; {_CONVERT}",
}
NOT_TRACES: Final = f"is not OTLP JSON; {_CONVERT}"


class Request(NamedTuple):
    """The text of a request, which may be invalid.

    Attributes:
        text: The text, or None if it exceeds `MAX_REQUEST_BYTES`.
        line: The number of its first line.
        is_closed: Whether its end has been written.
    """

    text: bytes | None
    line: int
    is_closed: bool = True


def list_files(directory: Path) -> dict[str, os.stat_result]:
    """Return the status of each file in a directory and its subdirectories, except hidden ones, by sorted path.

    Raises:
        OSError: If the directory itself cannot be listed.
    """
    files: dict[str, os.stat_result] = {}
    with os.scandir(directory) as entries:
        for entry in entries:
            if entry.name.startswith(".") or entry.name == "lost+found":
                continue
            try:
                if entry.is_dir(follow_symlinks=False):
                    files |= list_files(Path(entry.path))
                elif entry.is_file():
                    files[entry.path] = entry.stat()
            except FileNotFoundError:  # It has just been rotated.
                continue
    return dict(sorted(files.items()))


class _SizedFrames(io.RawIOBase):
    """Presents the output of the Collector's ``compression: zstd`` as a zstd file with one request in each line.

    The Collector writes each request as a length of four bytes and a frame.
    """

    _LINE_END: Final = zstd.compress(b"\n")

    def __init__(self, raw: io.BufferedReader) -> None:
        self._raw = raw
        self._pending = memoryview(b"")

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Go back to the start, which is all that a decompressor asks for."""
        self._pending = memoryview(b"")
        return self._raw.seek(0)

    def readinto(self, buffer: Buffer) -> int:
        if not self._pending and (prefix := self._raw.read(4)):
            size = int.from_bytes(prefix)
            if size > MAX_REQUEST_BYTES:
                raise zstd.ZstdError("invalid length")
            frame = self._raw.read(size)
            if len(prefix) < 4 or len(frame) < size:
                raise EOFError
            self._pending = memoryview(frame + self._LINE_END)
        target = memoryview(buffer)
        size = min(len(target), len(self._pending))
        target[:size] = self._pending[:size]
        self._pending = self._pending[size:]
        return size


def _decompress(raw: io.BufferedReader) -> io.BufferedReader | gzip.GzipFile | zstd.ZstdFile:
    start = raw.peek(8)
    if start.startswith(b"\x1f\x8b"):
        return gzip.GzipFile(fileobj=raw)
    if start.startswith(_ZSTD_MAGIC):
        return zstd.ZstdFile(raw)
    return zstd.ZstdFile(_SizedFrames(raw)) if start[4:8] == _ZSTD_MAGIC else raw


def _skip_hole(raw: io.BufferedReader) -> int:
    """Skip the zero bytes that logrotate's ``copytruncate`` leaves before a writer's position, and count them."""
    if raw.peek(len(_HOLE)).startswith(_HOLE):
        while (block := raw.read(_HEAD_BYTES)) and not block.strip(b"\0"):
            pass
        raw.seek(-len(block.lstrip(b"\0")), os.SEEK_CUR)
    return raw.tell()


class TraceFile:
    """Reads the requests of an open file, which may be compressed with gzip or zstd."""

    def __init__(self, raw: io.BufferedReader) -> None:
        self._raw = raw
        self._start = _skip_hole(raw)
        self._stream = raw if self._start else _decompress(raw)
        self._is_compressed = self._stream is not raw
        self._head = self._read_head()
        self._last_line = b""
        self._offset = 0
        self._lines = 0

    @property
    def bookmark(self) -> Bookmark:
        """The end of the last request so far that was a line of its own."""
        return Bookmark(self._offset, self._lines, len(self._last_line), zlib.crc32(self._last_line))

    def stat(self) -> os.stat_result:
        """Return the status of the file, even if another one has taken its name."""
        return os.fstat(self._raw.fileno())

    def identify_format(self) -> str | None:
        """Return "" for OTLP traces, the cause and the remedy for other telemetry, and None for anything else."""
        head = self._head
        if _TRACES.search(head) is None and _PROTOBUF.match(head):
            return "is protobuf, not JSON; set the file exporter's format to json"
        text = head.decode(json.detect_encoding(head), "replace").encode()
        # An OpenWhisk record can contain anything that its action returned.
        if b'"activationId"' in text and not _OTLP_START.match(text):
            return NOT_TRACES if self._is_compressed else None
        if _TRACES.search(text):
            return ""
        if problem := describe_json(text):
            # One file exporter can write all signals, so the traces may come later.
            return "" if _OTHER_SIGNAL.search(text) and self._has_later_traces() else problem
        if (self._is_compressed or self._start) and not head.strip(b"\0 \r\n"):
            return ""  # Reading it shows whether it is empty, cut off or endless.
        return f"{NOT_TRACES} (other kinds of files must be decompressed first)" if self._is_compressed else None

    def identify(self) -> int:
        """Return a checksum of the start of the first line, which stays when the file grows or is renamed."""
        return zlib.crc32(self._head.partition(b"\n")[0])

    def resume(self, bookmark: Bookmark) -> bool:
        """Continue after a bookmark if this file has the same line there, and return whether it has."""
        try:
            self._stream.seek(bookmark.offset - bookmark.line_length)
            line = self._stream.read(bookmark.line_length)
        except _COMPRESSION_ERRORS:
            return False
        if zlib.crc32(line) != bookmark.line_checksum:
            return False
        self._last_line = line
        self._offset = bookmark.offset
        self._lines = bookmark.lines
        return True

    def read_requests(self) -> Iterator[Request]:
        """Yield the requests after the `bookmark`, and move it along.

        Raises:
            BadInput: If a compressed file is damaged or expands too much. The message does not name the file.
            EOFError: If a compressed file is cut off.
        """
        pending = bytearray()
        first_line = 0
        for line, offset, number in self._read_lines():
            is_first = line is None or line.startswith(b"{")
            if pending and is_first:
                yield Request(bytes(pending), first_line)
                pending.clear()
            if line is None:
                yield Request(None, number)
            elif is_first and line.endswith((b"}\n", b"}\r\n")):
                self._last_line = line
                self._offset = offset
                self._lines = number
                yield Request(line, number)
            elif pending or not line.isspace():
                first_line = first_line if pending else number
                pending += line
                if len(pending) > MAX_REQUEST_BYTES:
                    raise BadInput(describe_limit())
        if pending:
            yield Request(bytes(pending), first_line, is_closed=False)

    def _has_later_traces(self) -> bool:
        try:
            return _TRACES.search(self._stream.read(_MIXED_HEAD_BYTES)) is not None
        except _COMPRESSION_ERRORS:
            return False

    def _read_head(self) -> bytes:
        head = b""
        try:
            while len(head) < _HEAD_BYTES and (part := self._stream.read1(_HEAD_BYTES - len(head))):
                head += part
        except _COMPRESSION_ERRORS:  # `read_requests` reports it.
            pass
        return head

    def _read_lines(self) -> Iterator[tuple[bytes | None, int, int]]:
        """Yield each line in UTF-8, or None if it is too long, with the offset of its end and its number."""
        encoding = json.detect_encoding(self._head) if self._head.strip(b"\0") else "utf-8"
        offset = self._offset or self._start + (len(codecs.BOM_UTF8) if encoding == "utf-8-sig" else 0)
        number = self._lines
        try:
            self._stream.seek(offset)
            read_line = self._stream.readline
            if not encoding.startswith("utf-8"):
                read_line = partial(_read_as_utf8, io.TextIOWrapper(self._stream, encoding, "replace"))
            is_too_long = False
            while line := read_line(MAX_REQUEST_BYTES + 1):
                offset += len(line)
                if self._is_compressed and offset > MAX_EXPANSION * (self._raw.tell() + _HEAD_BYTES):
                    raise BadInput(
                        f"expands to more than {MAX_EXPANSION} times its size, which is the limit, so its"
                        " rest was skipped; if it really contains traces, decompress it first"
                    )
                is_too_long = is_too_long or len(line) > MAX_REQUEST_BYTES
                if len(line) <= MAX_REQUEST_BYTES or line.endswith(b"\n"):
                    number += 1
                    yield None if is_too_long else line.lstrip(b"\0"), offset, number
                    is_too_long = False
        except _DAMAGE_ERRORS:
            raise BadInput("the compressed file is damaged, so its rest was skipped; copy it again") from None


def _read_as_utf8(text: io.TextIOWrapper, limit: int) -> bytes:
    return text.readline(limit).encode()


def is_other_signal(text: bytes) -> bool:
    """Return whether a request without traces has logs, metrics or profiles."""
    return _OTHER_SIGNAL.search(text, 0, _HEAD_BYTES) is not None


def describe_json(text: bytes) -> str:
    """Return the cause and the remedy if a text is other telemetry than OTLP traces, or else ""."""
    if not text.lstrip().startswith((b"{", b"[")):
        return ""
    return next((problem for pattern, problem in _JSON_FORMATS.items() if re.search(pattern, text[:_HEAD_BYTES])), "")


def describe_limit() -> str:
    """Say that a request is too large, and what to do."""
    return (
        f"a request exceeds the limit of {MAX_REQUEST_BYTES >> 20} MiB; write one request on each line, and set"
        " send_batch_max_size in the Collector's batch processor"
    )


@contextmanager
def open_traces(path: Path | str) -> Iterator[TraceFile]:
    """Open a file that may contain traces. Raises `OSError`."""
    with Path(path).open("rb") as raw:
        yield TraceFile(raw)
