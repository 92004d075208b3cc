"""The handlers of the intent API: what a request says goes to the store, and its errors become problem documents.

The routes of the intent API, five for each level of `rules.hpa.validation`.
"""

from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

import msgspec
from msgspec import Struct
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response

from featurestore.snapshot import Snapshot
from featurestore.store.control import ItemConflictError, ItemNotFoundError
from jobs.hpa.store import IntentStore
from jobs.metrics.counters import OnRefusal
from jobs.runtime import http_limits
from jobs.runtime.problems import problem_response
from jobs.server.api import recommendations, tables
from jobs.server.api.recommendations import Handler
from jobs.server.operation import Operation
from pipeline.errors import BadInput, TemporaryError
from rules.hpa import schema
from rules.hpa.amounts import WrongType
from rules.hpa.fleet import fleet_from_snapshot
from rules.hpa.placement import place_applications
from rules.hpa.reasons import Unsatisfied
from rules.hpa.validation import LEVELS, Level, collection_template, item_template

_SINGLE: Final = "only this item, itself instead of a list"


class IntentShownSpec(Struct, rename="camel"):
    """What an intent is for, with its consumers."""

    app_name: schema.Name
    resource_consumers: list[schema.Consumer]


class IntentShown(Struct):
    """An intent as it is shown."""

    metadata: schema.Metadata
    spec: IntentShownSpec


def _operations(name: str, level: Level) -> Iterator[Operation]:
    shown: Any = IntentShown if name == "intent" else level.schema
    many, one = f"/v2/{collection_template(name)}", f"/v2/{item_template(name)}"
    title = level.title
    article = "an" if title[0] in "aeiouH" else "a"
    body = (level.schema,)
    yield Operation(
        "POST", many, f"create_{name}", f"Create {article} {title}; the body is JSON or YAML", body, level.schema,
        status=201, problems=(400, 404, 409, 422), yaml=True,
    )  # fmt: skip
    filters = dict.fromkeys(level.filter_params, _SINGLE)
    answer = list[shown] | shown if filters else list[shown]
    yield Operation("GET", many, f"list_{name}", f"Every {title} there", answer=answer, parameters=filters,
                    problems=(404,))  # fmt: skip
    yield Operation("GET", one, f"get_{name}", f"One {title}", answer=shown, problems=(404,))
    yield Operation(
        "PUT", one, f"put_{name}", f"Replace {article} {title}; the body is JSON or YAML", body, level.schema,
        problems=(400, 404, 409, 422) if level.immutable_with_children else (400, 404, 422), yaml=True,
    )  # fmt: skip
    yield Operation("DELETE", one, f"delete_{name}", f"Delete {article} {title} without children", status=204,
                    problems=(404, 409))  # fmt: skip


class Placement(Struct):
    """Where the applications of a group may go, by the last snapshot; *unsatisfied* says why some may go nowhere."""

    candidates: dict[str, dict[str, Any]]
    scores: dict[str, dict[str, int]]
    unsatisfied: list[Unsatisfied]


INTENTS: Final = (
    *(operation for name, level in LEVELS.items() for operation in _operations(name, level)),
    Operation(
        "GET", f"/v2/{item_template('group')}/hpa-placement", "placement",
        "On which clusters the applications of a group have the hardware that their intents ask for",
        answer=Placement, problems=(404,),
    ),
)  # fmt: skip


_Work = Callable[[], Any]

#: Why an intent, or what it hangs under, was refused, by the status that says so.
_CAUSES = {400: "invalid", 404: "no-parent", 409: "taken", 422: "unreadable"}


def handlers(intents: IntentStore, snapshot: Callable[[], Snapshot], turned_down: OnRefusal) -> dict[str, Handler]:
    """Return the handler of every operation of `operations.INTENTS` by its name; *turned_down* hears of refusals."""
    found: dict[str, Handler] = {"placement": _placement(intents, snapshot, turned_down)}
    for name, level in LEVELS.items():
        found[f"create_{name}"] = _reading(intents.create, name, 201, turned_down)
        found[f"list_{name}"] = _listing(intents, name, level)
        found[f"get_{name}"] = _plain(intents.get, name, 200)
        found[f"put_{name}"] = _reading(intents.replace, name, 200, turned_down)
        found[f"delete_{name}"] = _plain(intents.delete, name, 204)
    return found


def _reading(
    do: Callable[[str, dict[str, str], object], Any], name: str, status: int, turned_down: OnRefusal
) -> Handler:
    async def handler(request: Request) -> Response:
        try:
            given = await http_limits.read_body(request.scope, request.receive)
        except http_limits.BodyTooLarge as error:
            return problem_response(413, str(error))
        if not given.strip():
            return problem_response(400, "body: empty")
        answer = await _answered(lambda: do(name, request.path_params, recommendations.parse_object(given)), status)
        if answer.status_code in _CAUSES:
            turned_down("hpa", _CAUSES[answer.status_code])
        return answer

    return handler


def _plain(do: Callable[[str, dict[str, str]], Any], name: str, status: int) -> Handler:
    async def handler(request: Request) -> Response:
        return await _answered(lambda: do(name, request.path_params), status)

    return handler


def _listing(intents: IntentStore, name: str, level: Level) -> Handler:
    async def handler(request: Request) -> Response:
        query = tables.unique_parameters(request.query_params.multi_items())
        wanted = next((query[each] for each in level.filter_params if each in query), None)
        if wanted is None:
            return await _answered(lambda: intents.list_items(name, request.path_params), 200)
        return await _answered(lambda: intents.get(name, {**request.path_params, level.path_params[0]: wanted}), 200)

    return handler


def _placement(intents: IntentStore, snapshot: Callable[[], Snapshot], turned_down: OnRefusal) -> Handler:
    def work(fields: dict[str, str]) -> Placement:
        wanted, clusters = intents.load_group(fields)
        placed = place_applications(wanted, fleet_from_snapshot(snapshot(), clusters))
        refused = {each.app for each in placed.unsatisfied}
        for each in placed.unsatisfied:
            turned_down("hpa", "requirement" if each.requirement else "room" if each.consumer else "clusters")
        left = {app: told for app, told in placed.candidates().items() if app not in refused}
        scores = {app: told for app, told in placed.scores().items() if app in left}
        return Placement(left, scores, list(placed.unsatisfied))

    async def handler(request: Request) -> Response:
        return await _answered(lambda: work(request.path_params), 200)

    return handler


def _answered(work: _Work, status: int) -> Awaitable[Response]:
    return run_in_threadpool(_answer, work, status)


def _answer(work: _Work, status: int) -> Response:
    try:
        result = work()
    except (WrongType, recommendations.MalformedBody) as error:
        return problem_response(422, str(error))
    except BadInput as error:
        return problem_response(400, str(error))
    except ItemNotFoundError as error:
        return problem_response(404, str(error))
    except ItemConflictError as error:
        return problem_response(409, str(error))
    except TemporaryError as error:
        return problem_response(503, str(error), {"Retry-After": "1"})
    if status == 204:
        return Response(status_code=204)
    return Response(msgspec.json.encode(result), status, media_type="application/json")
