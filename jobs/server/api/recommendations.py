"""The ``POST /v1/recommendations`` route, which recommends a placement without creating or recording anything."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
from litestar import Router, post
from litestar.params import RawBody

from jobs.runtime.filter_validation import check_parameters
from jobs.runtime.litestar_setup import HttpRequest, parse_object, read_query, with_query
from jobs.server.schemas import RecommendationRequest
from pipeline.errors import BadInput

_PARAMETERS: Final = {
    "cluster": "Cluster to run the pod in, unless the body names one",
    "mode": "Advice mode, unless the body names one",
}
_FIELDS: Final = RecommendationRequest.__struct_fields__


def create_router(recommend: Callable[[RecommendationRequest], object]) -> Router:
    """Create the route. The `recommend` function raises `BadInput` for an invalid pod."""

    @post(
        "/v1/recommendations",
        operation_id="recommendations",
        summary="Recommend where a pod should run, with affinity, patch, ranked nodes and reasons",
        status_code=200,
        body_types=(RecommendationRequest, dict[str, Any]),
        accepts_yaml=True,
        read_only=True,
        sync_to_thread=True,
    )
    def create_recommendation(request: HttpRequest, body: RawBody) -> Any:
        return recommend(parse_recommendation_request(body, read_query(request)))

    return with_query(create_recommendation, _PARAMETERS)


def parse_recommendation_request(body: bytes, query: Mapping[str, str]) -> RecommendationRequest:
    """Parse a body that is either a Pod or an object with the fields ``pod``, ``cluster`` and ``mode``.

    Args:
        body: JSON or YAML.
        query: Defaults for the cluster and the mode.

    Raises:
        BadInput: With the name of the invalid field.
    """
    document = parse_object(body)
    if "pod" not in document or "kind" in document:
        document = {"pod": document}
    for name in document:
        if name not in _FIELDS:
            raise BadInput(f"body: unknown field {name!r:.60}; valid fields: {', '.join(_FIELDS)}")
    if document.get("mode") is not None:
        check_parameters({"mode": document["mode"]}, _PARAMETERS)
    try:
        request = msgspec.convert({**query, **document}, RecommendationRequest)
    except msgspec.ValidationError as error:
        raise BadInput(f"body: {error}") from None
    kind = request.pod.get("kind", "Pod")
    if kind != "Pod":
        raise BadInput(f"body: expected a Pod, got kind {str(kind)[:60]!r}")
    if not isinstance(request.pod.get("spec"), Mapping):
        raise BadInput("body: expected a Pod, but spec is missing or not an object")
    return request
