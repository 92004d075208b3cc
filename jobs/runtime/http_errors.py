"""JSON error responses in the "problem details" format (RFC 9457), for code that uses ASGI directly."""

from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from http import HTTPStatus
from typing import Any

import msgspec

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
ASGIApp = Callable[[Scope, Receive, Send], Awaitable[None]]

PROBLEM_MEDIA_TYPE = "application/problem+json"


class ProblemDetails(msgspec.Struct, frozen=True, omit_defaults=True):
    """An error response. `title` names the HTTP status, and `detail` explains this occurrence."""

    title: str
    status: int
    detail: str = ""
    type: str = "about:blank"
    instance: str = ""


def encode_problem(status: int, detail: str = "") -> bytes:
    """Encode an HTTP error as an RFC 9457 JSON body. The detail must not contain tracebacks or secrets."""
    return msgspec.json.encode(ProblemDetails(HTTPStatus(status).phrase, status, detail))


def problem_response(status: int, detail: str = "", headers: Mapping[str, str] | None = None) -> ASGIApp:
    """Return an ASGI application that responds with an HTTP error and an RFC 9457 JSON body."""
    return raw_response(
        status, encode_problem(status, detail), {"Content-Type": PROBLEM_MEDIA_TYPE, **(headers or {})}
    )


def raw_response(status: int, body: bytes, headers: Mapping[str, str]) -> ASGIApp:
    """Return an ASGI application that sends a fixed response."""
    all_headers = {**headers, "Content-Length": str(len(body))}
    encoded = [(name.lower().encode(), value.encode("latin-1")) for name, value in all_headers.items()]

    async def respond(scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": status, "headers": encoded})
        await send({"type": "http.response.body", "body": body})

    return respond
