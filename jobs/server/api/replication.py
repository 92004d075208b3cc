"""What the writer gives to its replicas, and takes from them: its snapshot, its control store, their decisions.

Nothing here is code or a pickle: the snapshot is Arrow behind a JSON head, the rest is JSON. Each answer carries the
SHA-256 of its bytes, as entity tag and as ``Repr-Digest`` (RFC 9530), so that what did not change is not sent and
what was cut or changed on the way is not taken.

SHA-256 of what is replicated: as entity tag, as ``Repr-Digest`` (RFC 9530), and of files.

The routes that replicas ask their writer for.
"""

import base64
import hashlib
import os
from collections.abc import Callable, Iterator, Mapping
from io import BufferedReader
from pathlib import Path
from typing import Final

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from featurestore.store import control, spool
from featurestore.store.control import ControlStore
from featurestore.store.spool import ReceiveResult
from jobs.config import StoreSettings
from jobs.runtime import http_limits
from jobs.runtime.periodic import FileSignature, file_signature
from jobs.runtime.problems import problem_response
from jobs.server.api.recommendations import Handler
from jobs.server.operation import Operation
from pipeline.errors import BadInput, TemporaryError


def sha256_bytes(content: bytes) -> str:
    """Return the SHA-256 of *content* in hexadecimal digits."""
    return hashlib.sha256(content).hexdigest()


def sha256_file(file: BufferedReader) -> str:
    """Return the SHA-256 of the rest of *file* in hexadecimal digits."""
    return hashlib.file_digest(file, "sha256").hexdigest()


def digest_headers(digest: str) -> dict[str, str]:
    """Return the headers that state *digest*."""
    encoded = base64.b64encode(bytes.fromhex(digest)).decode()
    return {"ETag": f'"{digest}"', "Repr-Digest": f"sha-256=:{encoded}:", "Cache-Control": "no-cache"}


def etag_matches(given: str, digest: str) -> bool:
    """Compare as RFC 9110 13.1.2 does: any of a list, weak or not."""
    tags = {tag.strip().removeprefix("W/") for tag in given.split(",")}
    return "*" in tags or f'"{digest}"' in tags


def parse_digest(headers: Mapping[str, str]) -> str:
    """Return the SHA-256 that *headers* state, in hexadecimal digits; raises `BadInput` where they state none."""
    found = headers.get("repr-digest", "")
    try:
        for part in found.split(","):
            name, _, value = part.strip().partition("=")
            if name.lower() == "sha-256":
                return base64.b64decode(value.strip(":"), validate=True).hex()
    except ValueError:
        pass
    raise BadInput("the answer states no SHA-256 of itself")


def sha256_path(path: Path) -> str:
    """Return the SHA-256 of the file at *path*, "" where there is none."""
    try:
        with path.open("rb") as file:
            return sha256_file(file)
    except OSError:
        return ""


_BLOCK: Final = 1 << 20


class Replication:
    """Answers from the files of *store*, and spools there what is handed back."""

    def __init__(self, store: StoreSettings) -> None:
        self._snapshot = store.snapshot
        self._control = ControlStore(store.control)
        self._spool = store.spool
        self._digest: tuple[tuple[int, int, int], str] | None = None
        self._copy: tuple[FileSignature, bytes] | None = None

    def handlers(self) -> dict[str, Handler]:
        """Return the handler of every operation of `REPLICATION` by its name."""
        return {
            "replicated_snapshot": _conditional(self._published),
            "replicated_control": _conditional(self._asked_for),
            "replicated_decisions": self._receive,
        }

    def _published(self, known: str) -> Response:
        try:
            file = self._snapshot.open("rb")
        except OSError:
            return problem_response(404, "no snapshot has been published yet")
        try:
            digest = self._digest_of(file)
            headers = digest_headers(digest)
            if etag_matches(known, digest):
                file.close()
                return Response(status_code=304, headers=headers)
            headers["Content-Length"] = str(os.fstat(file.fileno()).st_size)
        except BaseException:
            file.close()
            raise
        # A snapshot is published by renaming: the open file stays the one that the digest is of.
        return StreamingResponse(_blocks(file), headers=headers, media_type="application/octet-stream")

    def _digest_of(self, file: BufferedReader) -> str:
        stat = os.fstat(file.fileno())
        key = (stat.st_ino, stat.st_mtime_ns, stat.st_size)
        if self._digest is None or self._digest[0] != key:
            self._digest = key, sha256_file(file)
            file.seek(0)
        return self._digest[1]

    def _asked_for(self, known: str) -> Response:
        path = self._control.path
        seen = file_signature([path, path.with_name(f"{path.name}-wal")])
        if self._copy is None or self._copy[0] != seen:
            self._copy = seen, control.dump_control_store(self._control)
        content = self._copy[1]
        digest = sha256_bytes(content)
        if etag_matches(known, digest):
            return Response(status_code=304, headers=digest_headers(digest))
        return Response(content, headers=digest_headers(digest), media_type="application/json")

    async def _receive(self, request: Request) -> Response:
        try:
            content = await http_limits.read_body(request.scope, request.receive)
        except http_limits.BodyTooLarge as error:
            return problem_response(413, str(error))
        try:
            received = await run_in_threadpool(spool.receive_decisions, self._spool, content)
        except TemporaryError as error:
            return problem_response(503, str(error), {"Retry-After": f"{error.delay:.0f}"})
        except BadInput as error:
            return problem_response(503, str(error))  # our disk, not the replica's fault: it keeps the decisions
        return Response(msgspec.json.encode(received), media_type="application/json")


def misdirected(writer: str) -> Handler:
    """Return what a replica answers to whoever asks it for a change."""

    async def handler(_request: Request) -> Response:
        return problem_response(421, f"a replica changes nothing: ask the writer at {writer}")

    return handler


def _conditional(answer: Callable[[str], Response]) -> Handler:
    async def handler(request: Request) -> Response:
        return await run_in_threadpool(answer, request.headers.get("if-none-match", ""))

    return handler


def _blocks(file: BufferedReader) -> Iterator[bytes]:
    with file:
        while block := file.read(_BLOCK):
            yield block


#: Paths that a replica's own token opens.
REPLICATION_PREFIX: Final = "/v1/replication/"

REPLICATION: Final = (
    Operation(
        "GET", f"{REPLICATION_PREFIX}snapshot", "replicated_snapshot",
        "For replicas: the published snapshot file; If-None-Match with the ETag of the last one",
        media="application/octet-stream", problems=(404,),
    ),
    Operation(
        "GET", f"{REPLICATION_PREFIX}control", "replicated_control",
        "For replicas: what was asked for (intents, stream jobs), all rows; If-None-Match as for the snapshot",
    ),
    Operation(
        "POST", f"{REPLICATION_PREFIX}decisions", "replicated_decisions",
        "For replicas: decisions for the history, a JSON document a line; what comes twice is kept once",
        answer=ReceiveResult, problems=(503,),
    ),
)  # fmt: skip
