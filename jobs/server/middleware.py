"""ASGI middleware for request IDs and tracing, and the path aliases of the hardware intent API."""

import re
import uuid
from collections.abc import Callable
from datetime import datetime
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from structlog.contextvars import bind_contextvars, get_contextvars

from jobs.runtime import tracing
from jobs.runtime.http_errors import ASGIApp, Message, Receive, Scope, Send
from jobs.runtime.litestar_setup import ERROR_TYPE_KEY
from jobs.server.auth import WEBHOOK_PATH, is_public
from jobs.server.webhook.admission_review import AdmissionRequest
from jobs.server.webhook.handler import AdmissionResult, Decide

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer

_REQUEST_ID_HEADER: Final = b"x-request-id"
#: IDs that are safe to copy into logs and headers.
_VALID_REQUEST_ID: Final = re.compile(rb"[A-Za-z0-9][A-Za-z0-9._:/+=-]{0,127}")
_TRACE_CONTEXT_HEADERS: Final = (b"traceparent", b"tracestate")


def add_version_prefix(path: str) -> str:
    """Prefix ``/projects/...`` and ``/clusters/...`` with ``/v2``, for older clients of the hardware intent API."""
    return f"/v2{path}" if path.startswith(("/projects", "/clusters")) else path


class RequestIdMiddleware:
    """ASGI middleware that adds a request ID to the response headers and to every log entry.

    It uses the client's X-Request-Id if that is valid, and generates an ID otherwise. Webhook requests get no ID,
    because their log entries carry the UID of the admission review.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        if scope["path"] == WEBHOOK_PATH:
            await self._app(scope, receive, send)
            return
        request_id = next((value for name, value in scope["headers"] if name == _REQUEST_ID_HEADER), b"")
        if not _VALID_REQUEST_ID.fullmatch(request_id):
            request_id = uuid.uuid4().hex.encode()
        # Each request runs in a separate task, so the binding ends with the request.
        bind_contextvars(request_id=request_id.decode())

        async def send_with_id(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message.get("headers", ()), (_REQUEST_ID_HEADER, request_id)]
            await send(message)

        await self._app(scope, receive, send_with_id)


class TracingMiddleware:
    """ASGI middleware that creates a span for each request, except for probes, metrics and static files.

    OpenTelemetry's middleware is not used because it records exception messages, which may contain user data.

    Args:
        app: The next application.
        tracer: Creates the spans.
        find_route: Returns the path template for a method and path, or None. The template names the span.
    """

    def __init__(self, app: ASGIApp, tracer: "Tracer", find_route: Callable[[str, str], str | None]) -> None:
        from opentelemetry.trace import SpanKind
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        self._app = app
        self._tracer = tracer
        self._find_route = find_route
        self._kind = SpanKind.SERVER
        self._propagator = TraceContextTextMapPropagator()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        method, path = scope["method"], scope["path"]
        if is_public(path) or path == "/metrics":
            await self._app(scope, receive, send)
            return
        attributes = {"http.request.method": method, "url.path": path}
        if (route := self._find_route(method, add_version_prefix(path))) is not None:
            attributes["http.route"] = route
        if (request_id := get_contextvars().get("request_id")) is not None:
            attributes["request.id"] = request_id
        carrier = {
            name.decode(): value.decode("latin-1")
            for name, value in scope["headers"]
            if name in _TRACE_CONTEXT_HEADERS
        }
        with self._tracer.start_as_current_span(
            method if route is None else f"{method} {route}",
            context=self._propagator.extract(carrier),
            kind=self._kind,
            attributes=attributes,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:

            async def send_and_record(message: Message) -> None:
                if message["type"] == "http.response.start":
                    status = message["status"]
                    span.set_attribute("http.response.status_code", status)
                    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                        tracing.mark_failed(span, scope.get("state", {}).get(ERROR_TYPE_KEY, str(status)))
                await send(message)

            try:
                await self._app(scope, receive, send_and_record)
            except Exception as error:
                tracing.mark_failed(span, type(error).__name__)
                raise


def trace_decisions(decide: Decide) -> Decide:
    """Wrap the webhook's `decide` function so that it adds each decision to the request's trace span.

    If tracing is disabled, `decide` is returned unchanged.
    """
    if tracing.get_tracer() is None:
        return decide
    from opentelemetry.trace import get_current_span

    def traced(request: AdmissionRequest, at: datetime, /, *, dry_run: bool) -> AdmissionResult:
        span = get_current_span()
        span.set_attributes({"request.id": request.uid, "k8s.namespace.name": request.namespace})
        try:
            result = decide(request, at, dry_run=dry_run)
        except Exception as error:
            tracing.mark_failed(span, type(error).__name__)
            raise
        span.set_attributes(
            {
                "k8s.pod.name": result.decision.pod,
                "colocation.mode": result.decision.mode,
                "colocation.outcome": result.decision.outcome,
                "colocation.reason": result.reason,
                "colocation.function": result.decision.function,
                "colocation.dry_run": dry_run,
            }
        )
        return result

    return traced
