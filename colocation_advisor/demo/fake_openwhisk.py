"""A fake OpenWhisk API host that lists activations, with optional faults.

Like the real API, it returns the newest records first, 30 by default and 200 at most. ``since`` and ``upto`` are
inclusive epoch milliseconds, records are abbreviated unless ``docs=true``, and each namespace has its own key.
"""

import base64
import binascii
import mmap
import re
import threading
import time
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import TracebackType
from typing import Literal
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec

from pipeline.errors import BadInput

#: A record as a mapping or as its JSON.
Record = Mapping[str, object] | bytes


class _RecordKey(msgspec.Struct):
    """The fields of an OpenWhisk activation record by which the fake server sorts and filters it."""

    namespace: str
    start: int
    activationId: str = ""  # noqa: N815
    name: str = ""


class _NamespaceIndex:
    """The start times and storage positions of one namespace's activation records, sorted by start and ID."""

    __slots__ = ("positions", "starts")

    def __init__(self) -> None:
        self.starts = array("q")
        self.positions = array("q")


class RecordIndex:
    """Activation records indexed by namespace and start. A file is memory-mapped, so it can be large."""

    def __init__(self, records: Iterable[Record] | Path) -> None:
        self._file: mmap.mmap | bytes = b""
        self._ends = array("q", [0])
        self._in_memory: list[bytes] = []
        self._index: dict[str, _NamespaceIndex] = {}
        keys: list[tuple[int, str, int, str]] = []
        if isinstance(records, Path):
            keys = self._map_file(records)
        else:
            for position, key in self._append(records):
                keys.append((key.start, key.activationId, position, key.namespace))
        keys.sort()
        for start, _, position, namespace in keys:
            namespace_index = self._index.setdefault(namespace, _NamespaceIndex())
            namespace_index.starts.append(start)
            namespace_index.positions.append(position)

    def add(self, records: Iterable[Record]) -> None:
        """Add activation records to the fake server's index.

        Those that start in the same millisecond are ordered by ID.
        """
        for position, key in self._append(records):
            namespace_index = self._index.setdefault(key.namespace, _NamespaceIndex())
            at = bisect_left(namespace_index.starts, key.start)
            end = bisect_right(namespace_index.starts, key.start)
            while at < end and self._decode_key(namespace_index.positions[at]).activationId < key.activationId:
                at += 1
            namespace_index.starts.insert(at, key.start)
            namespace_index.positions.insert(at, position)

    def count(self, namespace: str, since: int, upto: int, name: str) -> int:
        """Count the records that started in [since, upto]. A non-empty `name` selects one action."""
        return len(self._select(namespace, since, upto, name))

    def newest(self, namespace: str, since: int, upto: int, name: str, skip: int, limit: int) -> list[bytes]:
        """Return one page of the records that started in [since, upto], newest first."""
        positions = self._select(namespace, since, upto, name)
        last = len(positions) - skip
        return [self._bytes(positions[at]) for at in range(last - 1, max(last - limit, 0) - 1, -1)]

    def _select(self, namespace: str, since: int, upto: int, name: str) -> "array[int] | memoryview[int]":
        namespace_index = self._index.get(namespace)
        if namespace_index is None:
            return array("q")
        first = bisect_left(namespace_index.starts, since)
        last = bisect_right(namespace_index.starts, upto)
        if not name:
            return memoryview(namespace_index.positions)[first : max(last, first)]
        return array(
            "q",
            (
                position
                for position in namespace_index.positions[first:last]
                if self._decode_key(position).name == name
            ),
        )

    def _append(self, records: Iterable[Record]) -> Iterable[tuple[int, _RecordKey]]:
        """Keep activation records in memory, and yield the position and the sort fields of each.

        A position is the bitwise complement of the list index. It is negative, which distinguishes it from a file
        offset.
        """
        for record in records:
            text = bytes(record) if isinstance(record, bytes) else msgspec.json.encode(record)
            self._in_memory.append(text)
            yield ~(len(self._in_memory) - 1), _decode_key(text, f"record {len(self._in_memory)}")

    def _map_file(self, path: Path) -> list[tuple[int, str, int, str]]:
        keys: list[tuple[int, str, int, str]] = []
        with path.open("rb") as file:
            for number, line in enumerate(file):
                self._ends.append(self._ends[-1] + len(line))
                if not line.isspace():
                    key = _decode_key(line, f"{path} line {number + 1}")
                    keys.append((key.start, key.activationId, number, key.namespace))
            if keys:
                self._file = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        return keys

    def _bytes(self, position: int) -> bytes:
        if position < 0:
            return self._in_memory[~position]
        return self._file[self._ends[position] : self._ends[position + 1]].rstrip()

    def _decode_key(self, position: int) -> _RecordKey:
        return _decode_key(self._bytes(position), "record")


def _decode_key(text: bytes, where: str) -> _RecordKey:
    try:
        return msgspec.json.decode(text, type=_RecordKey)
    except msgspec.DecodeError as error:
        raise BadInput(f"{where}: not an activation record: {error}") from None


DEFAULT_LIMIT = 30
MAX_LIMIT = 200

#: HTTP 500, an HTML page, a truncated body, no response, HTTP 403 and HTTP 429.
Fault = Literal["error", "html", "half", "hang", "forbidden", "busy"]

_PATH = re.compile(r"/api/v1/namespaces/([^/]+)/activations/?")


@dataclass(frozen=True, slots=True)
class LateRecords:
    """Activation records that the fake server hides until a number of requests and of seconds have passed."""

    records: Sequence[Record]
    requests: int = 0
    seconds: float = 0.0


class _ApiError(Exception):
    """An error response in OpenWhisk's format."""

    def __init__(self, status: int, error: str) -> None:
        super().__init__(error)
        self.status = status


class FakeOpenWhisk:
    """A context manager that runs the server on a free loopback port.

    Args:
        records: Activation records, or a file with one record per line.
        keys: The ``user:password`` of each namespace.
        late: Records that appear later.
        faults: One fault per request, in order. None means a normal response.
        max_limit: Largest page size.

    Attributes:
        url: URL of the server.
        requests: The query parameters of each request so far.
    """

    def __init__(
        self,
        records: Iterable[Record] | Path,
        keys: Mapping[str, str],
        *,
        late: Iterable[LateRecords] = (),
        faults: Iterable[Fault | None] = (),
        max_limit: int = MAX_LIMIT,
    ) -> None:
        self.requests: list[Mapping[str, str]] = []
        self._index = RecordIndex(records)
        self._namespaces = {key: namespace for namespace, key in keys.items()}
        self._late = list(late)
        self._faults = iter(faults)
        self._max_limit = max_limit
        self._lock = threading.Lock()
        self._closing = threading.Event()
        self._started = time.monotonic()
        self._server = _Server(("127.0.0.1", 0), _handler(self))
        self.url = f"http://127.0.0.1:{self._server.server_port}"

    def __enter__(self) -> "FakeOpenWhisk":
        self._started = time.monotonic()
        threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True).start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._closing.set()
        self._server.shutdown()
        self._server.server_close()

    def add(self, records: Iterable[Record]) -> None:
        """Add activation records to those that the fake server returns."""
        with self._lock:
            self._index.add(records)

    def respond(self, target: str, authorization: str) -> tuple[int, bytes]:
        """Return the status and the JSON body for a request target (path and query)."""
        parts = urlsplit(target)
        parameters = dict(parse_qsl(parts.query, keep_blank_values=True))
        with self._lock:
            self._add_due_records()
            self.requests.append(parameters)
            try:
                return 200, self._list(parts.path, parameters, authorization)
            except _ApiError as error:
                body = {"error": str(error), "code": f"{len(self.requests):032x}"}
                return error.status, msgspec.json.encode(body)

    def next_fault(self) -> Fault | None:
        """Return the failure to simulate for the current HTTP request, or None to respond normally."""
        with self._lock:
            return next(self._faults, None)

    def hang(self, seconds: float) -> None:
        """Simulate an unresponsive server by waiting for some seconds, or until the server stops."""
        self._closing.wait(seconds)

    def _add_due_records(self) -> None:
        passed = time.monotonic() - self._started
        due = [batch for batch in self._late if len(self.requests) >= batch.requests and passed >= batch.seconds]
        for batch in due:
            self._late.remove(batch)
            self._index.add(batch.records)

    def _list(self, path: str, parameters: Mapping[str, str], authorization: str) -> bytes:
        own_namespace = self._namespaces.get(_credentials(authorization))
        if own_namespace is None:
            raise _ApiError(401, "The supplied authentication is invalid.")
        match = _PATH.fullmatch(path)
        if match is None:
            raise _ApiError(404, "The requested resource does not exist.")
        namespace = unquote(match[1])
        if namespace not in ("_", own_namespace):
            raise _ApiError(403, "The supplied authentication is not authorized to access this resource.")
        limit = _int_parameter(parameters, "limit", DEFAULT_LIMIT)
        skip = _int_parameter(parameters, "skip", 0)
        if limit > self._max_limit:
            raise _malformed("limit", f"The value '{limit}' is not in the range of 0 to {self._max_limit}.")
        since = _int_parameter(parameters, "since", 0)
        upto = _int_parameter(parameters, "upto", 2**62)
        name = parameters.get("name", "")
        if _bool_parameter(parameters, "count"):
            total = max(self._index.count(own_namespace, since, upto, name) - skip, 0)
            return msgspec.json.encode({"activations": total})
        records = self._index.newest(own_namespace, since, upto, name, skip, limit or self._max_limit)
        if not _bool_parameter(parameters, "docs"):
            records = [_summary(record) for record in records]
        return b"[" + b",".join(records) + b"]"


@contextmanager
def serve(
    records: Iterable[Record] | Path,
    keys: Mapping[str, str],
    *,
    late: Iterable[LateRecords] = (),
    faults: Iterable[Fault | None] = (),
) -> Iterator[str]:
    """Run a `FakeOpenWhisk` and yield its URL."""
    with FakeOpenWhisk(records, keys, late=late, faults=faults) as server:
        yield server.url


def _credentials(authorization: str) -> str:
    scheme, _, encoded = authorization.partition(" ")
    if scheme.lower() != "basic":
        return ""
    try:
        return base64.b64decode(encoded, validate=True).decode()
    except (binascii.Error, UnicodeDecodeError):
        return ""


def _int_parameter(parameters: Mapping[str, str], name: str, default: int) -> int:
    text = parameters.get(name)
    if text is None:
        return default
    if not re.fullmatch(r"\d{1,18}", text):
        raise _malformed(name, f"'{text}' is not a whole number of zero or more.")
    return int(text)


def _bool_parameter(parameters: Mapping[str, str], name: str) -> bool:
    text = parameters.get(name, "false")
    if text not in ("true", "false"):
        raise _malformed(name, f"'{text}' is neither true nor false.")
    return text == "true"


def _malformed(name: str, reason: str) -> _ApiError:
    return _ApiError(400, f"The query parameter '{name}' was malformed:\n{reason}")


def _summary(record: bytes) -> bytes:
    """Abbreviate an activation record as the OpenWhisk API does if the request lacks ``docs=true``."""
    full = msgspec.json.decode(record)
    fields = ("namespace", "name", "version", "publish", "annotations", "activationId", "start", "cause")
    short = {field: full[field] for field in fields if field in full}
    if full.get("end"):
        short |= {field: full[field] for field in ("end", "duration") if field in full}
        short["statusCode"] = full.get("response", {}).get("statusCode", 0)
    return msgspec.json.encode(short)


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128


def _handler(server: FakeOpenWhisk) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True
        wbufsize = -1  # Send the headers and the body in one TCP segment.

        def do_GET(self) -> None:
            fault = server.next_fault()
            if fault == "hang":
                server.hang(60)
            status, body = server.respond(self.path, self.headers.get("Authorization", ""))
            kind = "application/json"
            if fault in ("error", "forbidden", "busy"):
                status = {"error": 500, "forbidden": 403, "busy": 429}[fault]
                body = b'{"error":"There was an internal server error.","code":"0"}'
            elif fault == "html":
                kind = "text/html"
                body = b"<!DOCTYPE html><html><body>Please log in</body></html>"
            sent = body[: len(body) // 2] if fault == "half" else body
            self.close_connection = self.close_connection or fault in ("half", "hang")
            try:
                self.send_response(status)
                self.send_header("Content-Type", kind)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(sent)
                self.wfile.flush()
            except OSError:
                self.close_connection = True  # The client disconnected.

        def log_message(self, format: str, *args: object) -> None:
            """Suppress the access log."""

    return Handler
