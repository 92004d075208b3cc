"""A stand-in for OpenWhisk's API host: its listing of activations, with the original's habits.

30 records by default and 200 at most, newest first, ``since`` and ``upto`` inclusive in epoch milliseconds, short
listings without ``docs=true``, one key a namespace, records that arrive late. It can be told to fail.

Activation records by namespace and start, millions of them: bytes in a file or in memory, found by bisection.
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


class _Head(msgspec.Struct):
    """What a record is filed under."""

    namespace: str
    start: int
    activationId: str = ""  # noqa: N815 - the record's own name
    name: str = ""


class _Shelf:
    """One namespace's records by ascending (start, id): *places* tells where each one's bytes are."""

    __slots__ = ("places", "starts")

    def __init__(self) -> None:
        self.starts = array("q")
        self.places = array("q")


class Shelves:
    """All records, each under its namespace; a file given is read where it lies, not into memory."""

    def __init__(self, records: Iterable[Record] | Path) -> None:
        self._file: mmap.mmap | bytes = b""
        self._ends = array("q", [0])
        self._loose: list[bytes] = []
        self._shelves: dict[str, _Shelf] = {}
        heads: list[tuple[int, str, int, str]] = []
        if isinstance(records, Path):
            heads = self._map(records)
        else:
            for place, head in self._take(records):
                heads.append((head.start, head.activationId, place, head.namespace))
        heads.sort()
        for start, _, place, namespace in heads:
            shelf = self._shelves.setdefault(namespace, _Shelf())
            shelf.starts.append(start)
            shelf.places.append(place)

    def add(self, records: Iterable[Record]) -> None:
        """File more records; among those of one millisecond each takes its place by id, not by arrival."""
        for place, head in self._take(records):
            shelf = self._shelves.setdefault(head.namespace, _Shelf())
            at = bisect_left(shelf.starts, head.start)
            end = bisect_right(shelf.starts, head.start)
            while at < end and self._head(shelf.places[at]).activationId < head.activationId:
                at += 1
            shelf.starts.insert(at, head.start)
            shelf.places.insert(at, place)

    def count(self, namespace: str, since: int, upto: int, name: str) -> int:
        """How many started in [since, upto], of one name where *name* is not empty."""
        return len(self._found(namespace, since, upto, name))

    def newest(self, namespace: str, since: int, upto: int, name: str, skip: int, limit: int) -> list[bytes]:
        """The records that started in [since, upto], newest first, without the first *skip*, *limit* at most."""
        found = self._found(namespace, since, upto, name)
        last = len(found) - skip
        return [self._bytes(found[at]) for at in range(last - 1, max(last - limit, 0) - 1, -1)]

    def _found(self, namespace: str, since: int, upto: int, name: str) -> "array[int] | memoryview[int]":
        shelf = self._shelves.get(namespace)
        if shelf is None:
            return array("q")
        first, last = bisect_left(shelf.starts, since), bisect_right(shelf.starts, upto)
        if not name:
            return memoryview(shelf.places)[first : max(last, first)]
        return array("q", (place for place in shelf.places[first:last] if self._head(place).name == name))

    def _take(self, records: Iterable[Record]) -> Iterable[tuple[int, _Head]]:
        """Keep each record's bytes; its place is negative: the complement of its number."""
        for record in records:
            text = bytes(record) if isinstance(record, bytes) else msgspec.json.encode(record)
            self._loose.append(text)
            yield ~(len(self._loose) - 1), _head(text, f"record {len(self._loose)}")

    def _map(self, path: Path) -> list[tuple[int, str, int, str]]:
        heads: list[tuple[int, str, int, str]] = []
        with path.open("rb") as file:
            for number, line in enumerate(file):
                self._ends.append(self._ends[-1] + len(line))
                if not line.isspace():
                    head = _head(line, f"{path} line {number + 1}")
                    heads.append((head.start, head.activationId, number, head.namespace))
            if heads:
                self._file = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        return heads

    def _bytes(self, place: int) -> bytes:
        if place < 0:
            return self._loose[~place]
        return self._file[self._ends[place] : self._ends[place + 1]].rstrip()

    def _head(self, place: int) -> _Head:
        return _head(self._bytes(place), "record")


def _head(text: bytes, where: str) -> _Head:
    try:
        return msgspec.json.decode(text, type=_Head)
    except msgspec.DecodeError as error:
        raise BadInput(f"{where}: no activation record: {error}") from None


DEFAULT_LIMIT = 30
MAX_LIMIT = 200

#: What can go wrong on the way: a server's error, a page for people, half a page, silence, another's key, a crowd.
Fault = Literal["error", "html", "half", "hang", "forbidden", "busy"]

_PATH = re.compile(r"/api/v1/namespaces/([^/]+)/activations/?")


@dataclass(frozen=True, slots=True)
class Late:
    """Records that arrive only once *requests* have been answered and *seconds* have passed since the start."""

    records: Sequence[Record]
    requests: int = 0
    seconds: float = 0.0


class _Refused(Exception):
    """An answer other than 200, in OpenWhisk's form."""

    def __init__(self, status: int, error: str) -> None:
        super().__init__(error)
        self.status = status


class StandIn:
    """The server, on an ephemeral loopback port while the context lasts.

    *records* are activation records, or a file with one a line; each belongs to the namespace it names. *keys* maps
    namespaces to their ``user:password``. *faults* are used up one a request, None for a good answer. *asked* lists
    the requests' parameters.
    """

    def __init__(
        self,
        records: Iterable[Record] | Path,
        keys: Mapping[str, str],
        *,
        late: Iterable[Late] = (),
        faults: Iterable[Fault | None] = (),
        max_limit: int = MAX_LIMIT,
    ) -> None:
        self.asked: list[Mapping[str, str]] = []
        self._shelves = Shelves(records)
        self._namespaces = {key: namespace for namespace, key in keys.items()}
        self._late = list(late)
        self._faults = iter(faults)
        self._max_limit = max_limit
        self._lock = threading.Lock()
        self._closing = threading.Event()
        self._started = time.monotonic()
        self._server = _Server(("127.0.0.1", 0), _handler(self))
        self.url = f"http://127.0.0.1:{self._server.server_port}"

    def __enter__(self) -> "StandIn":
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
        """Let *records* arrive now."""
        with self._lock:
            self._shelves.add(records)

    def answer(self, target: str, authorization: str) -> tuple[int, bytes]:
        """Status and JSON body for a request of *target* (path and query)."""
        parts = urlsplit(target)
        parameters = dict(parse_qsl(parts.query, keep_blank_values=True))
        with self._lock:
            self._arrive()
            self.asked.append(parameters)
            try:
                return 200, self._list(parts.path, parameters, authorization)
            except _Refused as refused:
                body = {"error": str(refused), "code": f"{len(self.asked):032x}"}
                return refused.status, msgspec.json.encode(body)

    def fault(self) -> Fault | None:
        """What is to go wrong with this request."""
        with self._lock:
            return next(self._faults, None)

    def hang(self, seconds: float) -> None:
        """Keep silent for *seconds*, or until the server ends."""
        self._closing.wait(seconds)

    def _arrive(self) -> None:
        passed = time.monotonic() - self._started
        due = [one for one in self._late if len(self.asked) >= one.requests and passed >= one.seconds]
        for one in due:
            self._late.remove(one)
            self._shelves.add(one.records)

    def _list(self, path: str, parameters: Mapping[str, str], authorization: str) -> bytes:
        own = self._namespaces.get(_credentials(authorization))
        if own is None:
            raise _Refused(401, "The supplied authentication is invalid.")
        found = _PATH.fullmatch(path)
        if found is None:
            raise _Refused(404, "The requested resource does not exist.")
        namespace = unquote(found[1])
        if namespace not in ("_", own):
            raise _Refused(403, "The supplied authentication is not authorized to access this resource.")
        limit = _whole(parameters, "limit", DEFAULT_LIMIT)
        skip = _whole(parameters, "skip", 0)
        if limit > self._max_limit:
            raise _malformed("limit", f"The value '{limit}' is not in the range of 0 to {self._max_limit}.")
        since, upto = _whole(parameters, "since", 0), _whole(parameters, "upto", 2**62)
        name = parameters.get("name", "")
        if _flag(parameters, "count"):
            total = max(self._shelves.count(own, since, upto, name) - skip, 0)
            return msgspec.json.encode({"activations": total})
        records = self._shelves.newest(own, since, upto, name, skip, limit or self._max_limit)
        if not _flag(parameters, "docs"):
            records = [_summary(record) for record in records]
        return b"[" + b",".join(records) + b"]"


@contextmanager
def serve(
    records: Iterable[Record] | Path,
    keys: Mapping[str, str],
    *,
    late: Iterable[Late] = (),
    faults: Iterable[Fault | None] = (),
) -> Iterator[str]:
    """Serve *records* as `StandIn` does and yield the API host's URL."""
    with StandIn(records, keys, late=late, faults=faults) as server:
        yield server.url


def _credentials(authorization: str) -> str:
    scheme, _, encoded = authorization.partition(" ")
    if scheme.lower() != "basic":
        return ""
    try:
        return base64.b64decode(encoded, validate=True).decode()
    except (binascii.Error, UnicodeDecodeError):
        return ""


def _whole(parameters: Mapping[str, str], name: str, default: int) -> int:
    text = parameters.get(name)
    if text is None:
        return default
    if not re.fullmatch(r"\d{1,18}", text):
        raise _malformed(name, f"'{text}' is not a whole number of zero or more.")
    return int(text)


def _flag(parameters: Mapping[str, str], name: str) -> bool:
    text = parameters.get(name, "false")
    if text not in ("true", "false"):
        raise _malformed(name, f"'{text}' is neither true nor false.")
    return text == "true"


def _malformed(name: str, why: str) -> _Refused:
    return _Refused(400, f"The query parameter '{name}' was malformed:\n{why}")


def _summary(record: bytes) -> bytes:
    """The short form: no response and no logs; end, duration and statusCode only where a run has ended."""
    whole = msgspec.json.decode(record)
    kept = ("namespace", "name", "version", "publish", "annotations", "activationId", "start", "cause")
    short = {field: whole[field] for field in kept if field in whole}
    if whole.get("end"):
        short |= {field: whole[field] for field in ("end", "duration") if field in whole}
        short["statusCode"] = whole.get("response", {}).get("statusCode", 0)
    return msgspec.json.encode(short)


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128


def _handler(server: StandIn) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True
        wbufsize = -1  # header and body leave together

        def do_GET(self) -> None:
            fault = server.fault()
            if fault == "hang":
                server.hang(60)
            status, body = server.answer(self.path, self.headers.get("Authorization", ""))
            kind = "application/json"
            if fault in ("error", "forbidden", "busy"):
                status = {"error": 500, "forbidden": 403, "busy": 429}[fault]
                body = b'{"error":"There was an internal server error.","code":"0"}'
            elif fault == "html":
                kind, body = "text/html", b"<!DOCTYPE html><html><body>Please log in</body></html>"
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
                self.close_connection = True  # the client went away

        def log_message(self, format: str, *args: object) -> None:
            """Say nothing: whoever runs the stand-in sees what was asked in `StandIn.asked`."""

    return Handler
