"""Shared Litestar setup for the routers of the server, the feature packages and the region operator.

Handlers receive the raw body and query and validate them with the helpers here, because the API accepts YAML, rejects
unknown and repeated parameters, and distinguishes 400 from 422.

Route decorators may carry these options, which Litestar stores in the handler's ``opt``:

- ``read_only``: a POST route that stores nothing, so a replica may serve it.
- ``body_types``: the types that the OpenAPI document lists for the request body.
- ``response_type``: the type that it lists for a JSON response that is built from dictionaries.
- ``accepts_yaml``: the OpenAPI document also lists ``application/yaml`` for the body.
- ``problems``: the error statuses that the OpenAPI document lists for this route in particular, or their meanings.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final, Literal, cast
from urllib.parse import quote

import msgspec
import structlog
import yaml
from litestar import Litestar, Request, Response, Router
from litestar.exceptions import HTTPException, MethodNotAllowedException, NotFoundException
from litestar.handlers import HTTPRouteHandler
from litestar.params import QueryParameter
from litestar.types import ControllerRouterHandler, Guard

from jobs.runtime.filter_validation import ENUM_PARAMETERS, MINIMUM_PARAMETERS, check_parameters
from jobs.runtime.http_errors import (
    PROBLEM_MEDIA_TYPE,
    ASGIApp,
    Receive,
    Scope,
    Send,
    encode_problem,
    problem_response,
    raw_response,
)
from jobs.runtime.http_limits import MAX_BODY_BYTES, BodyTooLarge
from pipeline.errors import JSON_ERRORS, BadInput
from pipeline.file_io import decode_text
from pipeline.objects.yaml_loader import StrictLoader, describe_error, load_documents

HttpRequest = Request[Any, Any, Any]
ExceptionHandler = Callable[[HttpRequest, Exception], Response[bytes]]

#: YAML parsing is slow, and hand-written manifests have only a few kilobytes.
MAX_YAML_BYTES: Final = 1024 * 1024

_METHODS: Final = ("DELETE", "GET", "HEAD", "POST", "PUT")
_COUNT_PARAMETERS: Final = frozenset({"limit", "offset"})
_MAX_PATH_IN_MESSAGE: Final = 200

_log = structlog.get_logger(__name__)


class Api:
    """An ASGI application that serves Litestar routes and reports all errors as RFC 9457 JSON bodies.

    Unlike plain Litestar, it serves HEAD for every GET route, does not serve OPTIONS, and matches paths exactly.
    Litestar ignores repeated slashes, which would let a request bypass authentication rules that match on the path.

    Args:
        routes: Routers and route handlers.
        guards: Checks that run before every handler.
        max_body_bytes: Larger request bodies are rejected with 413.
        not_found_hint: Text appended to the message for an unknown path.
    """

    def __init__(
        self,
        routes: Sequence[ControllerRouterHandler],
        *,
        guards: Sequence[Guard] = (),
        max_body_bytes: int = MAX_BODY_BYTES,
        not_found_hint: str = "",
    ) -> None:
        self._not_found_hint = not_found_hint
        self._litestar = Litestar(
            routes,
            guards=guards,
            exception_handlers={
                HTTPStatus.REQUEST_ENTITY_TOO_LARGE: lambda *_: problem(413, str(BodyTooLarge(max_body_bytes))),
                HTTPException: _handle_http_exception,
                BadInput: as_problem(400),
                Exception: _handle_internal_error,
            },
            request_max_body_size=max_body_bytes,
            debug=False,
            logging_config=None,
            openapi_config=None,
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        if self.find_route(scope["method"], scope["path"]) is None:
            await self._no_route_response(scope)(scope, receive, send)
            return
        if scope["method"] == "HEAD":
            scope = {**scope, "method": "GET"}  # uvicorn drops the response body.
        await cast("ASGIApp", self._litestar)(scope, receive, send)

    def find_route(self, method: str, path: str) -> str | None:
        """Return the path template of the matching route, such as ``/v1/decisions/{decision}``, or None."""
        if method not in _METHODS or "//" in path or (path.endswith("/") and path != "/"):
            return None
        try:
            *_, template = self._litestar.asgi_router.handle_routing(path, "GET" if method == "HEAD" else method)
        except NotFoundException, MethodNotAllowedException:
            return None
        return template or "/"

    def _allowed_methods(self, path: str) -> str:
        return ", ".join(method for method in _METHODS if self.find_route(method, path) is not None)

    def _no_route_response(self, scope: Scope) -> ASGIApp:
        path = scope["path"]
        shown = path[:_MAX_PATH_IN_MESSAGE]
        if allowed := self._allowed_methods(path):
            detail = f"{scope['method']} {shown}: method not allowed; allowed methods: {allowed}"
            return problem_response(405, detail, {"Allow": allowed})
        if (trimmed := path.rstrip("/")) and self._allowed_methods(trimmed):
            query = scope["query_string"].decode("latin-1")
            return raw_response(307, b"", {"Location": quote(trimmed) + (f"?{query}" if query else "")})
        return problem_response(404, f"{shown}: unknown path{self._not_found_hint}")


def problem(status: int, detail: str = "", headers: Mapping[str, str] | None = None) -> Response[bytes]:
    """Return a Litestar error response with an RFC 9457 JSON body."""
    body = encode_problem(status, detail)
    return Response(body, status_code=status, headers=headers, media_type=PROBLEM_MEDIA_TYPE)


def as_problem(status: int, headers: Mapping[str, str] | None = None) -> ExceptionHandler:
    """Return an exception handler that responds with the given status and the exception's message."""
    return lambda _request, error: problem(status, str(error), headers)


def _handle_http_exception(_request: HttpRequest, error: HTTPException) -> Response[bytes]:
    return problem(error.status_code, error.detail, error.headers)


def _handle_internal_error(request: HttpRequest, error: Exception) -> Response[bytes]:
    _log.error("request failed", path=request.scope["path"], error=f"{type(error).__name__}: {error}")
    return problem(500, "internal error; see the server log for details")


def with_query(handler: HTTPRouteHandler, descriptions: Mapping[str, str]) -> Router:
    """Declare a handler's query parameters, for `read_query` and the OpenAPI document.

    `descriptions` is keyed by parameter name. A name has the same type on every route.
    """
    # The prefix avoids Litestar's reserved argument names, such as "state".
    parameters = {f"query_{name}": _query_parameter(name, text) for name, text in descriptions.items()}
    return Router("/", route_handlers=[handler], parameters=parameters)


def _query_parameter(name: str, description: str) -> QueryParameter:
    schema: dict[str, Any] = {"annotation": str}
    if name in _COUNT_PARAMETERS:
        schema = {"annotation": int, "ge": 0}
    elif name in MINIMUM_PARAMETERS:
        lowest, highest = MINIMUM_PARAMETERS[name]
        schema = {"annotation": float, "ge": lowest, "le": None if math.isinf(highest) else highest}
    elif name in ENUM_PARAMETERS:
        schema = {"annotation": Literal[ENUM_PARAMETERS[name]]}
    return QueryParameter(name=name, description=description, required=False, **schema)


def read_query(request: HttpRequest, *, allow_unknown: bool = False) -> dict[str, str]:
    """Return the query parameters of a request.

    Raises:
        BadInput: If a parameter is repeated, was not declared with `with_query`, or has an invalid enum value.
    """
    query: dict[str, str] = {}
    for name, value in request.query_params.multi_items():
        if name in query:
            raise BadInput(f"{name:.60}: parameter is repeated")
        query[name] = value
    if not allow_unknown:
        declared = request.route_handler.resolve_layered_parameters()
        check_parameters(query, [key.removeprefix("query_") for key in declared])
    return query


class MalformedBody(BadInput):
    """The request body is not a single JSON or YAML object."""


def parse_object(body: bytes, *, allow_several: bool = False) -> dict[str, Any]:
    """Parse a request body as one JSON or YAML object, or raise `MalformedBody`.

    With `allow_several`, several YAML documents are returned as the items of a Kubernetes List.
    """
    try:
        text = decode_text("body", body)
    except BadInput as error:
        raise MalformedBody(str(error)) from None
    try:
        if len(body) > MAX_YAML_BYTES:
            msgspec.json.decode(text, type=msgspec.Raw)
    except JSON_ERRORS:
        raise MalformedBody(f"body: YAML longer than {MAX_YAML_BYTES} bytes; send JSON") from None
    try:
        documents = load_documents(text, StrictLoader)
    except (yaml.YAMLError, ValueError) as error:
        raise MalformedBody(describe_error("body", text, error)) from None
    if allow_several and len(documents) != 1:
        return {"kind": "List", "items": documents}
    if len(documents) != 1 or not isinstance(documents[0], dict):
        raise MalformedBody("body: expected one object, in JSON or YAML")
    return documents[0]
