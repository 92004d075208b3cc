"""The handler of ``POST /mutate``, the admission webhook.

A request that is not an AdmissionReview gets status 400, 405 (wrong method) or 413 (too large). After any other
error, the handler fails open and admits the pod unchanged.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from time import perf_counter
from typing import Final, Protocol

import msgspec
import structlog

from colocation_advisor.server.webhook.admission_review import (
    AdmissionRequest,
    InvalidReview,
    decode_review,
    encode_allowed,
    extract_uid,
)
from featurestore.store.tables.decisions import Decision
from jobs.runtime.http_errors import Receive, Scope, Send, problem_response
from jobs.runtime.http_limits import MAX_REVIEW_BYTES, BodyTooLarge, read_body
from jobs.runtime.request_counters import ServerCounters
from rules.view.labels import truncate

_log = structlog.get_logger(__name__)

#: A request that was queued for longer is admitted unchanged at once. The API server's timeout is two seconds.
_MAX_QUEUE_DELAY_S: Final = 0.5

#: Error messages can quote the pod, so their length in the log is limited.
_MAX_LOGGED_ERROR_LENGTH: Final = 1000

_JSON_HEADER: Final = (b"content-type", b"application/json")


class AdmissionResult(msgspec.Struct, frozen=True, gc=False):
    """The decision about one pod, and the patch to return.

    Attributes:
        decision: The entry for the decision log.
        reason: Value of the ``reason`` label in the decision metrics.
        patch: Encoded JSON patch, empty if the pod is not changed.
        warnings: What the API server passes on to the creator of the pod.
        is_reinvocation: Whether the webhook has already decided about this pod, which is then not counted again.
    """

    decision: Decision
    reason: str
    patch: bytes = b""
    warnings: tuple[str, ...] = ()
    is_reinvocation: bool = False

    def encode_response(self, uid: str) -> bytes:
        """Encode the AdmissionReview that responds to the request with this UID."""
        return encode_allowed(uid, self.patch, self.warnings)


class Decide(Protocol):
    """Decides how to patch a pod, without waiting for a disk, a lock or another process."""

    def __call__(self, request: AdmissionRequest, at: datetime, /, *, dry_run: bool) -> AdmissionResult:
        """Decide how to patch the pod in an admission request. A dry run must not influence later decisions."""


class RecordDecision(Protocol):
    """Passes a decision to the decision log without blocking."""

    def __call__(self, result: AdmissionResult, /) -> bool:
        """Queue an admission decision for the log. Return False if it was dropped."""


class AdmissionHandler:
    """The mutating admission webhook, as an ASGI application.

    Pod creation waits for this handler, so it uses no disk, lock or other process.
    """

    def __init__(
        self,
        decide: Decide,
        record: RecordDecision,
        counters: ServerCounters,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._decide = decide
        self._record = record
        self._counters = counters
        self._now = now

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one HTTP request."""
        if scope["method"] != "POST":
            self._counters.record_rejection("method")
            await problem_response(405, "send an AdmissionReview with POST", {"Allow": "POST"})(scope, receive, send)
            return
        try:
            body = await read_body(scope, receive, MAX_REVIEW_BYTES)
        except BodyTooLarge as error:
            self._counters.record_rejection("too_large")
            await problem_response(413, str(error))(scope, receive, send)
            return
        started = perf_counter()
        overloaded = started - scope.get("state", {}).get("arrived", started) > _MAX_QUEUE_DELAY_S
        try:
            response = self._shed(body) if overloaded else self.respond(body)
        except InvalidReview as error:
            self._counters.record_rejection(error.cause)
            await problem_response(400, str(error))(scope, receive, send)
            return
        self._counters.record_latency(perf_counter() - started)
        headers = [_JSON_HEADER, (b"content-length", b"%d" % len(response))]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": response})

    def respond(self, body: bytes) -> bytes:
        """Return the encoded response to an encoded AdmissionReview.

        Raises:
            InvalidReview: If the body has no UID to respond to.
        """
        try:
            request = decode_review(body).request
        except InvalidReview:
            raise
        except Exception as error:  # For example, a field of the wrong type, or nesting that is too deep.
            return self._fail_open("malformed_review", error, extract_uid(body))
        if not request.creates_pod:
            return encode_allowed(request.uid)
        try:
            return self._decide_and_record(request)
        except Exception as error:
            return self._fail_open(_error_label(error), error, request.uid)

    def _shed(self, body: bytes) -> bytes:
        """Admit a pod unchanged because its request was queued for too long."""
        response = encode_allowed(extract_uid(body))
        self._counters.record_error("overload")
        return response

    def _decide_and_record(self, request: AdmissionRequest) -> bytes:
        dry_run = bool(request.dry_run)
        result = self._decide(request, self._now(), dry_run=dry_run)
        response = result.encode_response(request.uid)
        if not dry_run and not result.is_reinvocation:
            self._counters.record_decision(result.decision.mode, result.decision.outcome, result.reason)
        if not dry_run and not self._record(result):
            self._counters.record_dropped(1)
        return response

    def _fail_open(self, cause: str, error: Exception, uid: str) -> bytes:
        self._counters.record_error(cause)
        message = truncate(f"{type(error).__name__}: {error}", _MAX_LOGGED_ERROR_LENGTH)
        _log.error("pod admitted unchanged after an error", request_id=uid, cause=cause, error=message)
        return encode_allowed(uid)


def _error_label(error: Exception) -> str:
    """Return the metric label for an error, which is usually its class name in snake case."""
    if isinstance(error, msgspec.MsgspecError):
        return "malformed_object"
    name = type(error).__name__
    return "".join(f"_{letter.lower()}" if letter.isupper() else letter for letter in name).lstrip("_")
