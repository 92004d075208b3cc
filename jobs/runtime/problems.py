"""Errors as problem documents (RFC 9457); never a traceback, never a secret.

Request ids: the caller's where it is well-formed, else a new one; in the answer's header and in each log line.

The webhook goes by the uid of its review, which its own log lines name: nothing is done for it here.
"""

import re
import uuid
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

import msgspec
import structlog
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Match
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from structlog.contextvars import bind_contextvars, get_contextvars

from pipeline.errors import BadInput

REQUEST_ID_HEADER: Final = "X-Request-Id"
_NAME: Final = REQUEST_ID_HEADER.lower().encode()
#: What may stand in a log and a header as it is; longer or other ids are not taken over.
_WELL_FORMED: Final = re.compile(rb"[A-Za-z0-9][A-Za-z0-9._:/+=-]{0,127}")
_WEBHOOK: Final = "/mutate"


class RequestIdMiddleware:
    """ASGI middleware that gives each request its id; each request is a task, whose context ends with it."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on, and its id back."""
        if scope["type"] != "http" or scope["path"] == _WEBHOOK:
            await self._app(scope, receive, send)
            return
        given = next((value for name, value in scope["headers"] if name == _NAME), b"")
        chosen = given if _WELL_FORMED.fullmatch(given) else uuid.uuid4().hex.encode()
        bind_contextvars(request_id=chosen.decode())

        async def told(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message.get("headers", ()), (_NAME, chosen)]
            await send(message)

        await self._app(scope, receive, told)


def current_request_id() -> str | None:
    """Return the id of the request that is being answered; None for the webhook's."""
    return get_contextvars().get("request_id")


def request_id_headers() -> dict[str, str]:
    """Return the header of the request that is being answered, for answers made outside of the middleware."""
    found = current_request_id()
    return {REQUEST_ID_HEADER: found} if found else {}


PROBLEM_MEDIA_TYPE = "application/problem+json"
#: So much of a path is told.
_LONGEST = 200
_log = structlog.get_logger(__name__)


class Problem(msgspec.Struct, frozen=True, omit_defaults=True):
    """What went wrong: *detail* is about this request, *title* about every one of its kind."""

    title: str = msgspec.field()
    status: int = msgspec.field()
    detail: str = ""
    type: str = "about:blank"
    instance: str = ""


def problem_response(status: int, detail: str = "", headers: Mapping[str, str] | None = None) -> Response:
    """Return the response for *status*, with one line of *detail*."""
    try:
        title = HTTPStatus(status).phrase
    except ValueError:
        title = "Error"
    body = msgspec.json.encode(Problem(title, status, detail))
    return Response(body, status, dict(headers or {}), PROBLEM_MEDIA_TYPE)


async def _http(request: Request, error: Exception) -> Response:
    """Answer for the framework, which knows no such path or no such method of it; others keep their own words."""
    assert isinstance(error, HTTPException)
    path = request.url.path[:_LONGEST]
    if error.status_code == HTTPStatus.NOT_FOUND:
        return problem_response(404, f"{path}: no such path; GET /openapi.json lists those there are")
    if error.status_code == HTTPStatus.METHOD_NOT_ALLOWED:
        methods = ", ".join(_methods(request))
        return problem_response(
            405, f"{request.method} {path}: no such method of this path; there are {methods}", {"Allow": methods}
        )
    return problem_response(error.status_code, error.detail, error.headers)


def _methods(request: Request) -> list[str]:
    """Return the methods of a path, each of which has a route of its own."""
    routes = (route for route in request.app.routes if route.matches(request.scope)[0] is not Match.NONE)
    return sorted({method for route in routes for method in route.methods or ()})


async def _bad_input(_request: Request, error: Exception) -> Response:
    return problem_response(400, str(error))


async def _internal(request: Request, error: Exception) -> Response:
    _log.error("request failed", path=request.url.path, error=f"{type(error).__name__}: {error}")
    return problem_response(500, "an internal error was logged", request_id_headers())


#: For `Starlette(exception_handlers=...)`.
EXCEPTION_HANDLERS = {HTTPException: _http, BadInput: _bad_input, Exception: _internal}
