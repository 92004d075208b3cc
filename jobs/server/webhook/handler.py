"""POST /mutate: every review is answered, and whatever goes wrong is answered with ``allowed: true``.

What the admission handler is handed: one callable that decides about one pod.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from time import perf_counter
from typing import Final, Protocol

import msgspec
import structlog
from msgspec import structs
from starlette.types import Receive, Scope, Send

from featurestore.store.decisions import Decision
from jobs.metrics.counters import ServerCounters
from jobs.runtime.http_limits import BodyTooLarge, read_body
from jobs.runtime.problems import problem_response
from jobs.server.webhook.review import AdmissionRequest, InvalidReview, decode_review, encode_allowed, extract_uid
from rules.view.labels import truncate


class Answering(Protocol):
    """An answer that is prepared: `encoded` is the whole answer to a uid, `document` what the history keeps of it."""

    def encoded(self, uid: str, /) -> bytes: ...

    def document(self, decision: str, namespace: str, pod: str, /) -> object: ...


class AdmissionResult(msgspec.Struct, frozen=True, gc=False):
    """One decision about a pod: what is *kept* of it, and what is answered.

    *patch* is a JSON Patch, empty for none. *reason* is a short stable word that it is counted under, beside its mode
    and outcome (patched, unchanged, left_alone). *prepared* is the answer where many pods get it; it stands in *kept*
    for the recommendation then: rendering it is left to whoever writes the history.
    """

    decision: Decision
    reason: str
    patch: bytes = b""
    warnings: tuple[str, ...] = ()
    prepared: Answering | None = None

    def encode_response(self, uid: str) -> bytes:
        """Return the answer to the review *uid*."""
        return (
            self.prepared.encoded(uid)
            if self.prepared is not None
            else encode_allowed(uid, self.patch, self.warnings)
        )

    def to_record(self) -> Decision:
        """Return what is kept, with its document."""
        if self.prepared is None:
            return self.decision
        kept = self.decision
        return structs.replace(kept, document=self.prepared.document(kept.decision, kept.namespace, kept.pod))


class Decide(Protocol):
    """Decide about the pod of *request* at *at*; pure with respect to disk, locks and other processes.

    Where *dry_run*, nothing may be remembered of it.
    """

    def __call__(self, request: AdmissionRequest, at: datetime, /, *, dry_run: bool) -> AdmissionResult: ...


class RecordDecision(Protocol):
    """Hand a decision to the history without waiting; returns whether there was room."""

    def __call__(self, decided: AdmissionResult, /) -> bool: ...


_log = structlog.get_logger(__name__)
#: A review that waited longer than this for its turn (seconds) is answered at once: the API server waits for two
#: seconds, and those behind it wait too.
_MAX_QUEUE_DELAY_S: Final = 0.5
#: So many characters of an error, which may name what stands in the pod, are logged.
_MAX_LOGGED_ERROR_LENGTH: Final = 1000
_JSON_HEADER = (b"content-type", b"application/json")


def _now() -> datetime:
    return datetime.now(UTC)


class AdmissionHandler:
    """The webhook as an ASGI application; one instance a process.

    It is called by the API server while a pod waits to be created: no disk, no lock, no other process.
    """

    def __init__(
        self, decide: Decide, keep: RecordDecision, tally: ServerCounters, now: Callable[[], datetime] = _now
    ) -> None:
        self._decide = decide
        self._record = keep
        self._counters = tally
        self._now = now

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request."""
        if scope["method"] != "POST":
            self._counters.record_rejection("method")
            await problem_response(405, "post an AdmissionReview", {"Allow": "POST"})(scope, receive, send)
            return
        try:
            body = await read_body(scope, receive)
        except BodyTooLarge as error:
            self._counters.record_rejection("too_large")
            await problem_response(413, str(error))(scope, receive, send)
            return
        started = perf_counter()
        late = started - scope.get("state", {}).get("arrived", started) > _MAX_QUEUE_DELAY_S
        try:
            answer = self._shed(body) if late else self.respond(body)
        except InvalidReview as error:
            self._counters.record_rejection(error.cause)
            await problem_response(400, str(error))(scope, receive, send)
            return
        self._counters.record_latency(perf_counter() - started)
        headers = [_JSON_HEADER, (b"content-length", b"%d" % len(answer))]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": answer})

    def respond(self, body: bytes) -> bytes:
        """Answer a posted review; raises `NotAReview` only where it has no uid to answer to."""
        try:
            request = decode_review(body).request
        except InvalidReview:
            raise
        except Exception as error:  # such as one field of an unknown form, or nesting that is too deep
            uid = extract_uid(body)
            self._fail_open("malformed_review", error, uid)
            return encode_allowed(uid)
        if not request.creates_pod:
            return encode_allowed(request.uid)
        try:
            return self._decide_and_record(request)
        except Exception as error:
            self._fail_open(_error_label(error), error, request.uid)
            return encode_allowed(request.uid)

    def _shed(self, body: bytes) -> bytes:
        """Admit unchanged what came too late to be looked at."""
        answer = encode_allowed(extract_uid(body))
        self._counters.record_error("overload")
        return answer

    def _decide_and_record(self, request: AdmissionRequest) -> bytes:
        dry_run = bool(request.dry_run)
        decided = self._decide(request, self._now(), dry_run=dry_run)
        answer = decided.encode_response(request.uid)
        self._counters.record_decision(decided.decision.mode, decided.decision.outcome, decided.reason)
        if not dry_run and not self._record(decided):
            self._counters.record_dropped(1)
        return answer

    def _fail_open(self, cause: str, error: Exception, uid: str) -> None:
        self._counters.record_error(cause)
        said = truncate(f"{type(error).__name__}: {error}", _MAX_LOGGED_ERROR_LENGTH)
        _log.error("admitted unchanged after an error", request_id=uid, cause=cause, error=said)


def _error_label(error: Exception) -> str:
    """A short stable word for the metric."""
    if isinstance(error, msgspec.MsgspecError):
        return "malformed_object"
    name = type(error).__name__
    return "".join(f"_{letter.lower()}" if letter.isupper() else letter for letter in name).lstrip("_")
