"""The REST API for hardware intents.

Each level of the resource hierarchy has routes to create, list, get, replace and delete its items.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final
from urllib.parse import quote

from litestar import Response, Router, delete, get, post, put
from litestar.openapi import ResponseSpec
from litestar.params import RawBody
from litestar.types import ControllerRouterHandler
from msgspec import Struct

from featurestore.snapshot import Snapshot
from featurestore.store.engine.control_store import ItemConflictError, ItemNotFoundError
from jobs.hpa.intent_store import IntentStore
from jobs.runtime.litestar_setup import HttpRequest, MalformedBody, as_problem, parse_object, read_query, with_query
from jobs.runtime.request_counters import OnFeatureRejection
from pipeline.errors import BadInput, TemporaryError
from rules.hpa import schema
from rules.hpa.cluster_explanations import Unsatisfied
from rules.hpa.cluster_placement import place_applications
from rules.hpa.fleet_capacity import fleet_from_snapshot
from rules.hpa.resource_quantities import WrongType
from rules.hpa.validation import LEVELS, collection_template, item_template
from rules.view.policy_settings import Policy, warn_unenforced

#: Exception type, HTTP status and ``cause`` label of the rejection metric. Subclasses precede their base class.
_ERRORS: Final[tuple[tuple[type[Exception], int, str], ...]] = (
    (WrongType, 422, "unreadable"),
    (MalformedBody, 422, "unreadable"),
    (BadInput, 400, "invalid"),
    (ItemNotFoundError, 404, "no-parent"),
    (ItemConflictError, 409, "taken"),
)


class IntentWithConsumersSpec(Struct, rename="camel"):
    """The application that a hardware intent applies to, and its workloads that need hardware (consumers)."""

    app_name: schema.Name
    resource_consumers: list[schema.Consumer]


class IntentWithConsumers(Struct):
    """A hardware intent as GET requests return it, including the workloads that it applies to (consumers)."""

    metadata: schema.Metadata
    spec: IntentWithConsumersSpec


class GroupPlacement(Struct):
    """The clusters whose hardware suits each application, and their scores.

    `unsatisfied` explains why an application has no suitable cluster.
    """

    candidates: dict[str, dict[str, Any]]
    scores: dict[str, dict[str, int]]
    unsatisfied: list[Unsatisfied]


def create_router(
    intents: IntentStore, get_snapshot: Callable[[], Snapshot], on_rejection: OnFeatureRejection, policy: Policy
) -> Router:
    """Create the ``/v2`` routes, which manage hardware intents and find clusters that satisfy them.

    The current snapshot describes the hardware of each cluster. `on_rejection` counts rejected writes and unsatisfied
    intents. `policy` tells where the webhook enforces them.
    """

    @get(
        _route_path(f"{item_template('group')}/hpa-placement"),
        operation_id="placement",
        summary="Find the clusters whose hardware satisfies the intents of a group's applications",
        problems=(404,),
        sync_to_thread=True,
    )
    def get_placement(request: HttpRequest) -> GroupPlacement:
        group_intents, clusters = intents.load_group(request.path_params)
        result = place_applications(group_intents, fleet_from_snapshot(get_snapshot(), clusters))
        for failure in result.unsatisfied:
            if failure.requirement:
                on_rejection("hpa", "requirement")
            elif failure.consumer:
                on_rejection("hpa", "room")
            else:
                on_rejection("hpa", "clusters")
        unplaced = {failure.app for failure in result.unsatisfied}
        candidates = {app: by_cluster for app, by_cluster in result.candidates().items() if app not in unplaced}
        scores = {app: by_cluster for app, by_cluster in result.scores().items() if app in candidates}
        return GroupPlacement(candidates, scores, list(result.unsatisfied))

    routes = [route for name in LEVELS for route in _create_level_routes(name, intents, on_rejection, policy)]
    return Router(
        "/v2",
        route_handlers=[*routes, get_placement],
        exception_handlers={
            **{error_type: as_problem(status) for error_type, status, _ in _ERRORS},
            TemporaryError: as_problem(503, {"Retry-After": "1"}),
        },
    )


def _create_level_routes(
    name: str, intents: IntentStore, on_rejection: OnFeatureRejection, policy: Policy
) -> list[ControllerRouterHandler]:
    """Create the routes to create, list, get, replace and delete one type of API resource, such as projects."""
    level = LEVELS[name]
    collection_path = _route_path(collection_template(name))
    item_path = _route_path(item_template(name))
    item_type: Any = IntentWithConsumers if name == "intent" else level.schema
    noun = f"{'an' if level.title[0] in 'aeiouH' else 'a'} {level.title}"

    def write(save: Callable[[str, dict[str, str], object], Any], request: HttpRequest, body: bytes) -> Any:
        if not body.strip():
            raise BadInput("body: empty")
        try:
            item = save(name, request.path_params, parse_object(body))
        except Exception as error:
            if cause := next((cause for error_type, _, cause in _ERRORS if isinstance(error, error_type)), None):
                on_rejection("hpa", cause)
            raise
        if name != "requirement" or not item["spec"].get("mandatory"):
            return item
        namespace = intents.get("consumer", request.path_params)["spec"]["consumer"].get("namespace", "default")
        if policy.mode_of(namespace, None) != "observe":
            return item
        warning = warn_unenforced(quote(namespace), "this requirement")
        return Response(item, headers={"Warning": f'299 - "{warning}"'})  # as the Kubernetes API warns

    @post(
        collection_path,
        operation_id=f"create_{name}",
        summary=f"Create {noun}",
        body_types=(level.schema,),
        accepts_yaml=True,
        responses=_response(201, level.schema),
        problems=(400, 404, 409, 422),
        sync_to_thread=True,
    )
    def create_item(request: HttpRequest, body: RawBody) -> Any:
        return write(intents.create, request, body)

    @get(
        collection_path,
        operation_id=f"list_{name}",
        summary=f"List {level.title}s",
        responses=_response(200, list[item_type] | item_type if level.filter_params else list[item_type]),
        problems=(404,),
        sync_to_thread=True,
    )
    def list_items(request: HttpRequest) -> Any:
        query = read_query(request, allow_unknown=True)
        selected = next((query[parameter] for parameter in level.filter_params if parameter in query), None)
        if selected is None:
            return intents.list_items(name, request.path_params)
        return intents.get(name, {**request.path_params, level.path_params[0]: selected})

    @get(
        item_path,
        operation_id=f"get_{name}",
        summary=f"Get {noun}",
        responses=_response(200, item_type),
        problems=(404,),
        sync_to_thread=True,
    )
    def get_item(request: HttpRequest) -> Any:
        return intents.get(name, request.path_params)

    @put(
        item_path,
        operation_id=f"put_{name}",
        summary=f"Replace {noun}",
        body_types=(level.schema,),
        accepts_yaml=True,
        responses=_response(200, level.schema),
        problems=(400, 404, 409, 422) if level.immutable_with_children else (400, 404, 422),
        sync_to_thread=True,
    )
    def replace_item(request: HttpRequest, body: RawBody) -> Any:
        return write(intents.replace, request, body)

    @delete(
        item_path,
        operation_id=f"delete_{name}",
        summary=f"Delete {noun} that has no children",
        problems=(404, 409),
        sync_to_thread=True,
    )
    def delete_item(request: HttpRequest) -> None:
        intents.delete(name, request.path_params)

    filters = dict.fromkeys(level.filter_params, "Return only the item with this name instead of a list")
    return [create_item, with_query(list_items, filters), get_item, replace_item, delete_item]


def _route_path(template: str) -> str:
    """Add the parameter types that Litestar requires to a path template."""
    return template.replace("}", ":str}")


def _response(status: int, body_type: Any) -> Mapping[int, ResponseSpec]:
    return {status: ResponseSpec(body_type, generate_examples=False)}
