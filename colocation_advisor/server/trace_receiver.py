"""Receive spans by OTLP/HTTP in JSON, and spool them for the collection.

The receiver is a process of its own, with its own port and a low priority, so that a flood of spans cannot delay the
webhook. It handles one complete request at a time, which bounds its memory. The statuses are those of
https://opentelemetry.io/docs/specs/otlp/#otlphttp. A sender repeats a request only after the status 503.
"""

import argparse
import gzip
import io
import socket
import sys
import time
import zlib
from collections.abc import Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import structlog
import uvicorn

from colocation_advisor.server.auth import Token, read_bearer_token
from jobs.config import Settings, load_settings
from jobs.runtime import logs
from jobs.runtime.http_errors import ASGIApp, Receive, Scope, Send, raw_response
from jobs.runtime.http_limits import BodyTooLarge, BoundedProtocol, read_body, uvicorn_config
from jobs.runtime.periodic import PeriodicTask
from jobs.runtime.tls import create_tls_context
from pipeline.errors import JSON_ERRORS, BadInput, ColocationError
from pipeline.importers.traces.files import MAX_REQUEST_BYTES, describe_json, is_other_signal
from pipeline.importers.traces.otlp import decode_request
from pipeline.importers.traces.spool import SpoolWriter

TRACES_PATH: Final = "/v1/traces"
#: The limit before decompression. It is below that of `BoundedProtocol`, whose errors are not those of OTLP.
MAX_BODY_BYTES: Final = 15 << 20
_RETRY_AFTER_S: Final = 5
_LOG_INTERVAL_S: Final = 60.0
_JSON: Final = "application/json"
_PROTOBUF: Final = "application/x-protobuf"

_SEND_LESS: Final = "set compression: gzip, and lower send_batch_max_size in the Collector's batch processor"
_SEND_JSON: Final = (
    "only JSON is accepted; set encoding: json in the Collector's otlp_http exporter,"
    " or OTEL_EXPORTER_OTLP_TRACES_PROTOCOL=http/json in an SDK"
)
_SEND_TRACES: Final = "only traces are accepted; remove this exporter from the pipelines of logs and metrics"
#: The values of ``google.rpc.Code``. Any other status is INVALID_ARGUMENT, which is 3.
_RPC_CODES: Final = {HTTPStatus.UNAUTHORIZED: 16, HTTPStatus.NOT_FOUND: 5, HTTPStatus.SERVICE_UNAVAILABLE: 14}
_HEADERS: Final = {
    HTTPStatus.UNAUTHORIZED: {"WWW-Authenticate": "Bearer"},
    HTTPStatus.METHOD_NOT_ALLOWED: {"Allow": "POST"},
    HTTPStatus.SERVICE_UNAVAILABLE: {"Retry-After": str(_RETRY_AFTER_S)},
}

_log = structlog.get_logger(__name__)


class _Rejected(Exception):
    def __init__(self, status: HTTPStatus, message: str) -> None:
        super().__init__(message)
        self.status = status


class _Destination(NamedTuple):
    token: Token
    spool: SpoolWriter


class TraceReceiver:
    """An ASGI application that spools each request for the cluster whose ``traces.token_file`` has its token.

    Raises:
        BadInput: If a token cannot be read, or two clusters have the same one.
    """

    def __init__(self, settings: Settings) -> None:
        self._destinations = [
            _Destination(
                Token(file=cluster.traces.token_file, setting="clusters.traces.token"),
                SpoolWriter(settings.store.get_trace_spool(cluster.name), cluster.traces.max_spool_mib << 20),
            )
            for cluster in settings.clusters
            if cluster.traces is not None and cluster.traces.token_file is not None
        ]
        if len({each.token.value for each in self._destinations}) < len(self._destinations):
            raise BadInput("clusters.traces.token_file: two clusters have the same token; give each its own")
        self._logged_at: dict[HTTPStatus, float] = {}

    def refresh_tokens(self) -> None:
        """Reload the files of the tokens if they have changed."""
        for destination in self._destinations:
            destination.token.refresh()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Respond to a request."""
        headers = {name.decode("latin-1"): value.decode("latin-1").lower() for name, value in scope["headers"]}
        media_type = headers.get("content-type", "").partition(";")[0].strip()
        try:
            spool = self._admit(scope, media_type)
            text = _decompress(await _read_body(scope, receive, headers), headers.get("content-encoding", ""))
            response = raw_response(HTTPStatus.OK, _spool_request(spool, text), {"Content-Type": _JSON})
        except _Rejected as rejection:
            self._log_rejection(rejection)
            response = _respond_with_status(rejection, media_type)
        await response(scope, receive, send)

    def _admit(self, scope: Scope, media_type: str) -> SpoolWriter:
        """Return the spool for a request, before its body is read."""
        token = read_bearer_token(scope)
        spool = next((each.spool for each in self._destinations if each.token.matches(token)), None)
        if spool is None:
            message = "send the header Authorization: Bearer TOKEN, with the token in the advisor's traces.token_file"
            raise _Rejected(HTTPStatus.UNAUTHORIZED, message)
        if scope["path"] in ("/v1/logs", "/v1/metrics"):
            raise _Rejected(HTTPStatus.NOT_FOUND, _SEND_TRACES)
        if scope["path"] != TRACES_PATH:
            raise _Rejected(HTTPStatus.NOT_FOUND, f"this port serves only POST {TRACES_PATH}")
        if scope["method"] != "POST":
            raise _Rejected(HTTPStatus.METHOD_NOT_ALLOWED, f"this port serves only POST {TRACES_PATH}")
        if media_type != _JSON:
            message = _SEND_JSON if "protobuf" in media_type else f"send the header Content-Type: {_JSON}"
            raise _Rejected(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, message)
        _require_space(spool)
        return spool

    def _log_rejection(self, rejection: _Rejected) -> None:
        now = time.monotonic()
        if now - self._logged_at.get(rejection.status, -_LOG_INTERVAL_S) >= _LOG_INTERVAL_S:
            self._logged_at[rejection.status] = now
            _log.warning("rejected a request with spans", status=rejection.status.value, error=str(rejection))


def _require_space(spool: SpoolWriter) -> None:
    if spool.is_full():
        message = "the spool is full until the next collection; raise traces.max_spool_mib, or lower schedule.collect"
        raise _Rejected(HTTPStatus.SERVICE_UNAVAILABLE, message)


async def _read_body(scope: Scope, receive: Receive, headers: dict[str, str]) -> bytes:
    try:
        if int(headers.get("content-length", 0)) > MAX_BODY_BYTES:
            raise BodyTooLarge(MAX_BODY_BYTES)
        return await read_body(scope, receive, MAX_BODY_BYTES)
    except BodyTooLarge:
        message = f"the body exceeds {MAX_BODY_BYTES >> 20} MiB; {_SEND_LESS}"
        raise _Rejected(HTTPStatus.CONTENT_TOO_LARGE, message) from None


def _decompress(body: bytes, encoding: str) -> bytes:
    if encoding in ("", "identity"):
        return body
    if encoding != "gzip":
        raise _Rejected(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, "set the exporter's compression to gzip or none")
    try:
        text = gzip.GzipFile(fileobj=io.BytesIO(body)).read(MAX_REQUEST_BYTES + 1)
    except EOFError, zlib.error, gzip.BadGzipFile:
        raise _Rejected(HTTPStatus.BAD_REQUEST, "the body is cut off or is not gzip, so nothing was stored") from None
    if len(text) > MAX_REQUEST_BYTES:
        message = f"the body expands to more than {MAX_REQUEST_BYTES >> 20} MiB; send smaller batches"
        raise _Rejected(HTTPStatus.CONTENT_TOO_LARGE, message)
    return text


def _spool_request(spool: SpoolWriter, text: bytes) -> bytes:
    """Write a valid request to disk, and return the ``ExportTraceServiceResponse``."""
    try:
        request = decode_request(text)
    except msgspec.ValidationError as error:
        raise _Rejected(HTTPStatus.BAD_REQUEST, f"the body is not valid OTLP: {error}") from None
    except JSON_ERRORS:
        raise _Rejected(HTTPStatus.BAD_REQUEST, "the body is cut off or is not JSON, so nothing was stored") from None
    if request is None:
        if is_other_signal(text):
            raise _Rejected(HTTPStatus.BAD_REQUEST, _SEND_TRACES)
        cause = describe_json(text).partition(";")[0] or "has no field resourceSpans"
        raise _Rejected(HTTPStatus.BAD_REQUEST, f"the body {cause}; send it with an exporter for OTLP/HTTP in JSON")
    if any(spans for _, spans in request.scopes):
        _require_space(spool)  # Other requests may have filled it while this body arrived.
        try:
            spool.add(text)
        except OSError as error:
            message = f"cannot write to the advisor's volume: {error.strerror}"
            raise _Rejected(HTTPStatus.SERVICE_UNAVAILABLE, message) from None
    if not request.defects:
        return b"{}"
    rejected = {"rejectedSpans": str(len(request.defects)), "errorMessage": request.defects[0]}
    return msgspec.json.encode({"partialSuccess": rejected})


def _respond_with_status(rejection: _Rejected, media_type: str) -> ASGIApp:
    """Send a ``google.rpc.Status`` in the request's encoding, so that the sender can show its message."""
    code = _RPC_CODES.get(rejection.status, 3)
    headers = _HEADERS.get(rejection.status, {})
    if media_type != _PROTOBUF:
        body = msgspec.json.encode({"code": code, "message": str(rejection)})
        return raw_response(rejection.status, body, {"Content-Type": _JSON, **headers})
    message = str(rejection).encode()
    # Field 1 is the code, and field 2 the message, whose length is a varint of two bytes.
    body = bytes([0x08, code, 0x12, 0x80 | len(message) & 0x7F, len(message) >> 7]) + message
    return raw_response(rejection.status, body, {"Content-Type": _PROTOBUF, **headers})


def run(settings: Settings, sock: socket.socket) -> None:
    """Receive spans until SIGTERM or SIGINT."""
    receiver = TraceReceiver(settings)
    tls = create_tls_context(settings.serve)

    def reload_credentials() -> None:
        receiver.refresh_tokens()
        if tls is not None:
            tls.refresh()

    PeriodicTask("credentials", 1.0, reload_credentials).start()
    context_factory = None if tls is None else lambda *_: tls
    config = uvicorn_config(
        receiver, BoundedProtocol, timeout_graceful_shutdown=5, ssl_context_factory=context_factory
    )
    uvicorn.Server(config).run(sockets=[sock])


def main(arguments: Sequence[str] | None = None) -> int:
    """Parse the supervisor's arguments, run the receiver, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m colocation_advisor.server.trace_receiver")
    parser.add_argument("--config", type=Path, help="settings file")
    parser.add_argument("--descriptor", type=int, required=True, help="file descriptor of the listening socket")
    args = parser.parse_args(arguments)
    logs.configure()
    try:
        settings = load_settings(args.config)
        logs.configure(logs.LEVELS[settings.log.level])
        run(settings, socket.socket(fileno=args.descriptor))
    except ColocationError as error:
        _log.error("cannot receive traces", error=str(error))
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main())
