"""The handlers of every route but the webhook; anything that takes longer than a moment runs in a thread.

The body of POST /v1/recommendations: a Pod, or {"pod", "cluster", "mode"}; JSON or YAML.

Cluster and mode may stand in the query instead, for a Pod that is sent as it is.

A posted body as one object, in JSON or YAML; JSON is tried first, which is a hundred times faster.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from datetime import datetime
from typing import Any, Protocol

import msgspec
import pyarrow as pa
import yaml
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from featurestore.snapshot import Snapshot
from jobs.config import wiring
from jobs.metrics.exposition import CONTENT_TYPE
from jobs.runtime import http_limits
from jobs.runtime.problems import problem_response
from jobs.server.api import tables
from jobs.server.api.tables import TABLE_SPECS, select_rows
from jobs.server.bodies import Readiness, RecommendationRequest
from jobs.server.webhook.handler import AdmissionResult
from pipeline.errors import BadInput
from pipeline.objects.yaml_io import StrictLoader, check_directives

#: Reading YAML is slow; what people write by hand is a few kilobytes.
MAX_YAML_BYTES = 1024 * 1024


class MalformedBody(BadInput):
    """The body is no JSON and no YAML, or not one object."""


class _Loader(StrictLoader):
    """YAML whose times stay text, as they are in JSON; a key that stands twice is an error."""


_Loader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in resolvers if tag != "tag:yaml.org,2002:timestamp"]
    for first, resolvers in StrictLoader.yaml_implicit_resolvers.items()
}


def parse_object(body: bytes) -> dict[str, Any]:
    """Return the object that *body* states; raises `NoObject`."""
    try:
        given: Any = msgspec.json.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        given = _yaml(body)
    if not isinstance(given, dict) or not all(isinstance(key, str) for key in given):
        raise MalformedBody("body: expected one object, in JSON or YAML")
    return given


def _yaml(body: bytes) -> Any:
    if len(body) > MAX_YAML_BYTES:
        raise MalformedBody(f"body: YAML longer than {MAX_YAML_BYTES} bytes; send JSON")
    try:
        check_directives(body)
        # A few lines of aliases can stand for gigabytes.
        if any(isinstance(event, yaml.AliasEvent) for event in yaml.parse(body, Loader=_Loader)):
            raise MalformedBody("body: YAML aliases are not accepted")
        return yaml.load(body, Loader=_Loader)
    except (yaml.YAMLError, UnicodeDecodeError, RecursionError, ValueError) as error:
        raise MalformedBody(f"body: neither JSON nor YAML: {str(error).splitlines()[0]}") from None


#: Query parameters that say beside a Pod what the other form says around it.
PARAMETERS = ("cluster", "mode")
_FIELDS = RecommendationRequest.__struct_fields__


def parse_recommendation_request(body: bytes, query: Mapping[str, str] | None = None) -> RecommendationRequest:
    """Read the body, and from *query* what it does not say; raises `BadInput` naming the field."""
    query = query or {}
    tables.check_parameters(query, PARAMETERS)
    given = parse_object(body)
    if "pod" not in given or "kind" in given:
        request = _converted({"pod": given, **query}, "query")
    else:
        for name in given:
            if name not in _FIELDS:
                raise BadInput(f"body: {name!r:.60}: no such field; there are {', '.join(_FIELDS)}")
        if given.get("mode") is not None:
            tables.check_parameters({"mode": given["mode"]}, PARAMETERS)
        request = _converted({**query, **given}, "body")
    _check(request.pod)
    return request


def _converted(given: Mapping[str, Any], where: str) -> RecommendationRequest:
    try:
        return msgspec.convert(given, RecommendationRequest, strict=True)
    except msgspec.ValidationError as error:
        raise BadInput(f"{where}: {error}") from None


def _check(pod: Mapping[str, Any]) -> None:
    kind = pod.get("kind", "Pod")
    if kind != "Pod":
        raise BadInput(f"body: kind {str(kind)[:60]!r}: not a Pod")
    if not isinstance(pod.get("spec"), Mapping):
        raise BadInput("body: no Pod: spec is missing or no object")


Handler = Callable[[Request], Awaitable[Response]]


class Recommend(Protocol):
    """Answer about one pod; raises `BadInput` where the request cannot be understood."""

    def __call__(self, request: RecommendationRequest, /) -> object: ...


class ReadHistory(Protocol):
    """Decisions that were kept, the newest first, at most *limit*, equal to every one of *filters*."""

    def __call__(self, filters: Mapping[str, str], limit: int, /) -> Sequence[Mapping[str, object]]: ...


DECISION_SCHEMA = pa.schema(
    [
        pa.field("decision", pa.string()),
        pa.field("at", pa.timestamp("us", tz="UTC")),
        pa.field("namespace", pa.string()),
        pa.field("pod", pa.string()),
        pa.field("function", pa.string()),
        pa.field("mode", pa.string()),
        pa.field("outcome", pa.string()),
        pa.field("satisfiable", pa.bool_()),
        pa.field("node", pa.string()),
        pa.field("followed", pa.bool_()),
        pa.field("activations", pa.int64()),
        pa.field("p50_ms", pa.float64()),
        pa.field("usual_ms", pa.float64()),
        pa.field("snapshot", pa.string()),
        pa.field("cluster", pa.string()),
    ]
)
_DECISION_FILTERS = ("cluster", "namespace", "function", "mode", "outcome")


def table_handler(name: str, snapshot: Callable[[], Snapshot], configured: Collection[str]) -> Handler:
    """Return the handler of ``GET /v1/NAME``; clusters are *configured*, or imported."""

    def answer(query: Mapping[str, str]) -> Response:
        current = snapshot()
        filters = {key: value for key, value in query.items() if key not in tables.PAGING_PARAMETERS}
        if "cluster" in filters:
            wiring.require_known_cluster(filters["cluster"], configured, current.clusters)
        return tables.table_response(select_rows(TABLE_SPECS[name], current, filters), current.version, query)

    async def handler(request: Request) -> Response:
        return await run_in_threadpool(answer, tables.unique_parameters(request.query_params.multi_items()))

    return handler


def decisions_handler(
    history: ReadHistory,
    recent: Callable[[], Sequence[AdmissionResult]],
    snapshot: Callable[[], Snapshot],
    configured: Collection[str],
) -> Handler:
    """Return the handler of ``GET /v1/decisions``: those just made here, and the kept ones.

    They may be of a cluster that is not *configured* any more.
    """

    def answer(query: Mapping[str, str]) -> Response:
        filters = {key: value for key, value in query.items() if key not in tables.PAGING_PARAMETERS}
        tables.check_parameters(filters, _DECISION_FILTERS, *tables.PAGING_PARAMETERS)
        _, limit, offset = tables.parse_paging(query)
        rows = {
            row["decision"]: row
            for row in (
                *({field: getattr(one.decision, field, None) for field in DECISION_SCHEMA.names} for one in recent()),
                *history(filters, limit + offset),
            )
            if all(row[name] == value for name, value in filters.items())
        }
        current = snapshot()
        if "cluster" in filters and not rows:
            wiring.require_known_cluster(filters["cluster"], configured, current.clusters)
        newest = sorted(rows.values(), key=_moment, reverse=True)
        table = pa.Table.from_pylist(
            [{name: row.get(name) for name in DECISION_SCHEMA.names} for row in newest], DECISION_SCHEMA
        )
        return tables.table_response(table, current.version, query)

    async def handler(request: Request) -> Response:
        return await run_in_threadpool(answer, tables.unique_parameters(request.query_params.multi_items()))

    return handler


def _moment(row: Mapping[str, Any]) -> datetime:
    at: datetime = row["at"]
    return at


def recommendations_handler(recommend: Recommend) -> Handler:
    """Return the handler of ``POST /v1/recommendations``."""

    def answer(given: bytes, query: Mapping[str, str]) -> Response:
        asked = parse_recommendation_request(given, query)
        return Response(msgspec.json.encode(recommend(asked)), media_type="application/json")

    async def handler(request: Request) -> Response:
        try:
            given = await http_limits.read_body(request.scope, request.receive)
        except http_limits.BodyTooLarge as error:
            return problem_response(413, str(error))
        return await run_in_threadpool(answer, given, tables.unique_parameters(request.query_params.multi_items()))

    return handler


def metrics_handler(page: Callable[[], bytes]) -> Handler:
    """Return the handler of ``GET /metrics``."""

    async def handler(_request: Request) -> Response:
        return Response(await run_in_threadpool(page), headers={"content-type": CONTENT_TYPE})

    return handler


async def healthz(_request: Request) -> Response:
    """Say that the process answers."""
    return PlainTextResponse("ok\n")


def readyz(ready: Callable[[], Readiness]) -> Handler:
    """Return the handler of ``GET /readyz``: 200 once answers can be given, else 503."""

    async def handler(_request: Request) -> Response:
        state = ready()
        status = 200 if state.status == "ready" else 503
        return Response(msgspec.json.encode(state), status, media_type="application/json")

    return handler


def openapi_handler(document: Mapping[str, Any]) -> Handler:
    """Return the handler of ``GET /openapi.json``."""
    encoded = msgspec.json.encode(document)

    async def handler(_request: Request) -> Response:
        return Response(encoded, media_type="application/json")

    return handler
