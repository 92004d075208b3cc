"""The routes below ``/v1/recommendations``, which recommend a placement without creating or recording anything."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
from litestar import Router, get, post
from litestar.params import PathParameter, RawBody

from colocation_advisor.by_name.catalog import UnknownName
from colocation_advisor.by_name.query import NameQuery, NoModel
from colocation_advisor.by_name.reply import NamedRecommendation
from colocation_advisor.server.schemas import RecommendationRequest
from colocation_advisor.server.selection import read_granted_namespace
from jobs.disks.inputs import iter_objects
from jobs.release_input import ReleaseInput, parse_release
from jobs.runtime.filter_validation import check_parameters
from jobs.runtime.litestar_setup import HttpRequest, as_problem, parse_object, read_query, with_query
from jobs.runtime.manifest_pods import describe_kinds
from pipeline.errors import BadInput
from rules.recommend import Recommendation

PARAMETERS: Final = {
    "cluster": "Cluster to run the pod in, unless the body names one",
    "mode": "Advice mode, unless the body names one",
}
_NAME_PARAMETERS: Final = {
    "cluster": "The workload's cluster, as /v1/workloads lists it; by default the one that the server runs for",
    "namespace": "The namespace of a name without a slash. A team must give its namespace here, unless its token is"
    " that of a service account in that namespace",
}
_NAME: Final = (
    "`namespace/kind/name` such as `shop/deployment/web`, the same without the kind, or a function's name such as"
    " `guest/resize`. Its slashes may be percent-encoded."
)
_ERRORS: Final = {
    400: "The name is ambiguous, and `detail` lists the full names; or a parameter is invalid",
    401: "The bearer token is missing, invalid or expired",
    403: "The token has no access to the namespace or the cluster",
    404: "The name is unknown in that cluster. A team gets the same reply for a name of another namespace",
    429: "Too many requests are waiting; try again after the seconds in `Retry-After`",
    503: "No model has been published yet, or the token cannot be checked now; try again later",
}
_FIELDS: Final = RecommendationRequest.__struct_fields__
MAX_WORKLOADS: Final = 100

#: Takes a request, and its release if the body held more than one Pod. Returns a result for each workload.
Recommend = Callable[[RecommendationRequest, ReleaseInput | None], list[Recommendation]]
#: Takes a query, and the cluster that it names.
RecommendByName = Callable[[NameQuery, str | None], NamedRecommendation]


def create_router(recommend: Recommend, recommend_by_name: RecommendByName) -> Router:
    """Create the routes. Both functions raise `BadInput` for an invalid request."""

    @get(
        "/v1/recommendations/{name:path}",
        operation_id="recommendation_by_name",
        summary="Get the class of a workload or function, what it should avoid, its best nodes and its affinity",
        description="This route is stable. It changes nothing, and needs no manifest.",
        problems=_ERRORS,
        exception_handlers={UnknownName: as_problem(404), NoModel: as_problem(503), PermissionError: as_problem(403)},
        sync_to_thread=True,
    )
    def get_recommendation(
        request: HttpRequest, name: Annotated[str, PathParameter(description=_NAME)]
    ) -> NamedRecommendation:
        parameters = read_query(request)
        granted = read_granted_namespace(request)
        query = NameQuery(name.removeprefix("/"), granted or parameters.get("namespace", ""), bool(granted))
        return recommend_by_name(query, parameters.get("cluster") or None)

    @post(
        "/v1/recommendations",
        operation_id="recommendations",
        summary="Say whether a Pod or a workload would fit and be safe, and where it should run; several give a list",
        status_code=200,
        body_types=(RecommendationRequest, dict[str, Any]),
        response_type=Recommendation | list[Recommendation],
        accepts_yaml=True,
        read_only=True,
        sync_to_thread=True,
    )
    def create_recommendation(request: HttpRequest, body: RawBody) -> Any:
        results = _recommend_all(recommend, body, read_query(request))
        return results[0] if len(results) == 1 else results

    routes = [with_query(create_recommendation, PARAMETERS), with_query(get_recommendation, _NAME_PARAMETERS)]
    return Router("/", route_handlers=routes)


def _recommend_all(recommend: Recommend, body: bytes, query: Mapping[str, str]) -> list[Recommendation]:
    """Evaluate the pods and workloads in a body together, as ``colocate recommend`` does for a file.

    Raises:
        BadInput: If the body is invalid, or holds no pod or too many.
    """
    request = parse_recommendation_request(body, query)
    if request.pod.get("kind", "Pod") == "Pod" and "items" not in request.pod:
        spec = request.pod.get("spec")
        if not isinstance(spec, Mapping):
            raise BadInput("body: expected a Pod, but spec is missing or not an object")
        if "template" in spec or "jobTemplate" in spec:
            raise BadInput("body: a Pod has no template; give the workload its kind, such as Deployment")
        return recommend(request, None)
    release = parse_release([(Path("body"), request.pod)])
    count = len(release.workloads)
    if not count:
        kinds = describe_kinds(iter_objects(Path("body"), [request.pod]))
        raise BadInput("body: no pod or workload in it" + (f", only {kinds}" if kinds else ""))
    if count > MAX_WORKLOADS:
        raise BadInput(f"body: {count:,} pods and workloads; send at most {MAX_WORKLOADS} at a time")
    return recommend(request, release)


def parse_recommendation_request(body: bytes, query: Mapping[str, str]) -> RecommendationRequest:
    """Parse a body that is either manifests or an object with the fields ``pod``, ``cluster`` and ``mode``.

    Args:
        body: JSON or YAML.
        query: Defaults for the cluster and the mode.

    Raises:
        BadInput: With the name of the invalid field.
    """
    document = parse_object(body, allow_several=True)
    if "pod" not in document or "kind" in document:
        document = {"pod": document}
    for name in document:
        if name not in _FIELDS:
            raise BadInput(f"body: unknown field {name!r:.60}; valid fields: {', '.join(_FIELDS)}")
    if document.get("mode") is not None:
        check_parameters({"mode": document["mode"]}, PARAMETERS)
    try:
        return msgspec.convert({**query, **document}, RecommendationRequest)
    except msgspec.ValidationError as error:
        raise BadInput(f"body: {error}") from None
