"""Routes through which replicas download the snapshot and user-submitted data, and upload their decisions.

The user-submitted data is the control store, which holds hardware intents, stream jobs and trials. Everything is
sent as Arrow or JSON, never as code or a pickle.
"""

import os
from collections.abc import Iterator
from io import BufferedReader
from typing import Any, Final

from litestar import Response, Router, get, post
from litestar.exceptions import NotFoundException, ServiceUnavailableException
from litestar.params import RawBody
from litestar.response import Stream

from featurestore.store.engine.control_store import ControlDump, ControlStore, dump_control_store
from featurestore.store.writes.decision_spool import ReceiveResult, receive_decisions
from jobs.config import StoreSettings
from jobs.runtime.digest_headers import REPLICATION_PREFIX, digest_headers, etag_matches, sha256_bytes, sha256_file
from jobs.runtime.litestar_setup import HttpRequest
from jobs.runtime.periodic import FileSignature, file_signature
from pipeline.errors import BadInput, TemporaryError

_CHUNK_BYTES: Final = 1 << 20


def create_router(settings: StoreSettings) -> Router:
    """Create the ``/v1/replication`` routes, where replicas download the model and upload admission decisions."""
    downloads = _Downloads(settings)

    @get(
        "/snapshot",
        operation_id="replicated_snapshot",
        summary="Download the published snapshot file (for replicas; supports If-None-Match)",
        media_type="application/octet-stream",
        problems=(404,),
        sync_to_thread=True,
    )
    def download_snapshot(request: HttpRequest) -> Response[bytes]:
        return downloads.snapshot(request.headers.get("if-none-match", ""))

    @get(
        "/control",
        operation_id="replicated_control",
        response_type=ControlDump,
        summary="Download all intents, stream jobs and trials (for replicas; supports If-None-Match)",
        sync_to_thread=True,
    )
    def download_control_store(request: HttpRequest) -> Response[Any]:
        return downloads.control_store(request.headers.get("if-none-match", ""))

    @post(
        "/decisions",
        operation_id="replicated_decisions",
        summary="Upload decisions as JSON Lines (for replicas; duplicates are stored once)",
        status_code=200,
        problems=(503,),
        sync_to_thread=True,
    )
    def upload_decisions(body: RawBody) -> ReceiveResult:
        try:
            return receive_decisions(settings.spool, body)
        except TemporaryError as error:
            raise ServiceUnavailableException(
                str(error), headers={"Retry-After": f"{error.delay or 1:.0f}"}
            ) from None
        except BadInput as error:
            # The writer's spool is unusable. After a 4xx status the replica would discard its decisions.
            raise ServiceUnavailableException(str(error)) from None

    return Router(REPLICATION_PREFIX, route_handlers=[download_snapshot, download_control_store, upload_decisions])


class _Downloads:
    """Serves the files that replicas download, with ETags. Checksums are cached until a file changes."""

    def __init__(self, settings: StoreSettings) -> None:
        self._snapshot_path = settings.snapshot
        self._control = ControlStore(settings.control)
        self._cached_digest: tuple[tuple[int, int, int], str] | None = None
        self._cached_dump: tuple[FileSignature, bytes] | None = None

    def snapshot(self, if_none_match: str) -> Response[Any]:
        try:
            file = self._snapshot_path.open("rb")
        except OSError:
            raise NotFoundException("no snapshot has been published yet") from None
        try:
            stat = os.fstat(file.fileno())
            digest = self._snapshot_digest(file, stat)
        except BaseException:
            file.close()
            raise
        headers = digest_headers(digest)
        if etag_matches(if_none_match, digest):
            file.close()
            return Response(b"", status_code=304, headers=headers)
        # Snapshots are replaced by renaming, so the open file keeps matching the digest.
        headers["Content-Length"] = str(stat.st_size)
        return Stream(_read_chunks(file), headers=headers, media_type="application/octet-stream")

    def _snapshot_digest(self, file: BufferedReader, stat: os.stat_result) -> str:
        key = (stat.st_ino, stat.st_mtime_ns, stat.st_size)
        cached = self._cached_digest
        if cached is None or cached[0] != key:
            cached = self._cached_digest = key, sha256_file(file)
            file.seek(0)
        return cached[1]

    def control_store(self, if_none_match: str) -> Response[Any]:
        path = self._control.path
        signature = file_signature([path, path.with_name(f"{path.name}-wal")])
        if self._cached_dump is None or self._cached_dump[0] != signature:
            self._cached_dump = signature, dump_control_store(self._control)
        content = self._cached_dump[1]
        digest = sha256_bytes(content)
        if etag_matches(if_none_match, digest):
            return Response(b"", status_code=304, headers=digest_headers(digest))
        return Response(content, headers=digest_headers(digest))


def _read_chunks(file: BufferedReader) -> Iterator[bytes]:
    with file:
        while chunk := file.read(_CHUNK_BYTES):
            yield chunk
