"""The ``GET /v1/evidence`` route, which explains the estimate for one pair."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

import msgspec
from litestar import Router, get

from colocation_advisor.server.api.response_types import EVIDENCE_PAGE
from colocation_advisor.server.api.tables import Page
from featurestore.records.actions import Action
from featurestore.snapshot import Snapshot
from jobs.config.cluster_names import require_known_cluster
from jobs.runtime.litestar_setup import HttpRequest, as_problem, read_query, with_query
from pipeline.errors import BadInput, SourceError
from remedies.delivery.commands import remove_kubeconfig

#: Takes the snapshot, victim, aggressor, cluster and node type, and returns one explanation per cluster. It raises
#: `SourceError` if the store cannot be read.
Explain = Callable[[Snapshot, str, str, str | None, str | None], Sequence[Mapping[str, Any]]]

_PARAMETERS: Final = {
    "victim": "Name of the victim (required)",
    "aggressor": "Name of the culprit (required)",
    "cluster": "Only this cluster",
    "node_type": "Use the estimate for this node type, if there is a separate one",
}


def create_router(
    get_snapshot: Callable[[], Snapshot], configured_clusters: Collection[str], explain: Explain
) -> Router:
    """Create the route. The `configured_clusters` are valid even if the snapshot has no data for them."""

    @get(
        "/v1/evidence",
        operation_id="evidence",
        summary="Explain a pair's estimate: supporting data, covariates, placebo test, and how to improve it",
        response_type=EVIDENCE_PAGE,
        problems=(503,),
        exception_handlers={SourceError: as_problem(503)},
        sync_to_thread=True,
    )
    def get_evidence(request: HttpRequest) -> Any:
        query = read_query(request)
        snapshot = get_snapshot()
        for name in ("victim", "aggressor"):
            if name not in query:
                raise BadInput(f"{name}: parameter is required")
        cluster = query.get("cluster")
        if cluster is not None:
            require_known_cluster(cluster, configured_clusters, snapshot.clusters)
        explanations = explain(snapshot, query["victim"], query["aggressor"], cluster, query.get("node_type"))
        items = [dict(explanation) for explanation in explanations]
        for item in items:
            if item.get("plan"):
                item["plan"] = list(map(remove_kubeconfig, msgspec.convert(item["plan"], list[Action])))
        return Page(snapshot.version, len(items), items)

    return with_query(get_evidence, _PARAMETERS)
