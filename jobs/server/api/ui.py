"""Routes of the web UI: its static files and the JSON endpoints that only the UI uses.

The static files contain no data and need no authentication. The UI fetches its data with the user's token.
"""

import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from importlib import resources
from pathlib import Path, PurePath
from typing import Any, Final

from litestar import MediaType, Response, Router, get
from litestar.exceptions import NotFoundException, ServiceUnavailableException
from litestar.params import FromPath

from featurestore.snapshot import Snapshot
from jobs.config.client_factories import require_known_cluster
from jobs.report.html import read_style_sheet
from jobs.runtime.digest_headers import etag_matches, sha256_bytes
from jobs.runtime.filter_validation import parse_count
from jobs.runtime.litestar_setup import HttpRequest, as_problem, read_query, with_query
from jobs.runtime.status_files import latest_health, read_shared_status
from jobs.server.api.tables import PAGING_PARAMETERS, Page
from jobs.server.api.ui_data import HeatMap, Sources, build_heat_map, build_sources_report, list_node_loads
from pipeline.errors import BadInput, SourceError

#: Takes the snapshot, victim, aggressor, cluster and node type, and returns one explanation per cluster.
Explain = Callable[[Snapshot, str, str, str | None, str | None], Sequence[Mapping[str, Any]]]

_MEDIA_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_STATIC_HEADERS: Final = {
    # Allow only this server as an origin, and no inline scripts or styles.
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self';"
        " base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    # Always revalidate, so that a browser never mixes files of different versions.
    "Cache-Control": "no-cache",
}

_DEFAULT_HEAT_MAP_SIZE = 20
_MAX_HEAT_MAP_SIZE = 100
_DEFAULT_NODES = 50
_MAX_NODES = 1000
_MAX_SEARCH_LENGTH: Final = 256
_MAX_CACHED_HEAT_MAPS: Final = 32
_EXPLAIN_QUEUE_TIMEOUT_S: Final = 10.0

_LOADS_PARAMETERS: Final = {
    "cluster": "Only nodes of this cluster",
    "search": "Only nodes whose name, or the name of one of their functions, contains this text",
    "limit": PAGING_PARAMETERS["limit"],
    "offset": PAGING_PARAMETERS["offset"],
}
_HEAT_MAP_PARAMETERS: Final = {
    "cluster": "Required if there are several clusters",
    "search": "Only pairs in which a function name contains this text",
    "size": "Maximum number of victims, and of aggressors",
}
_EVIDENCE_PARAMETERS: Final = {
    "victim": "Name of the victim (required)",
    "aggressor": "Name of the aggressor (required)",
    "cluster": "Only this cluster",
    "node_type": "Use the estimate for this node type, if there is a separate one",
}


def create_static_router() -> Router:
    """Create the routes that serve the UI's files."""
    files = {
        file.name: file.read_bytes()
        for file in resources.files("jobs.server.api").joinpath("static").iterdir()
        if PurePath(file.name).suffix in _MEDIA_TYPES
    }
    files["findings.css"] = read_style_sheet().encode()
    digests = {name: sha256_bytes(content)[:32] for name, content in files.items()}

    def respond(request: HttpRequest, name: str) -> Response[Any]:
        if name not in files:
            raise NotFoundException(f"file {name!r} not found")
        headers = {**_STATIC_HEADERS, "ETag": f'"{digests[name]}"'}
        if etag_matches(request.headers.get("if-none-match", ""), digests[name]):
            return Response(b"", status_code=304, headers=headers)
        return Response(files[name], headers=headers, media_type=_MEDIA_TYPES[PurePath(name).suffix])

    @get("/", operation_id="page", summary="Open the web UI", media_type=MediaType.HTML)
    async def get_index(request: HttpRequest) -> Response[Any]:
        return respond(request, "index.html")

    @get(
        "/page/{file:str}",
        operation_id="page_file",
        summary="Get a script, style sheet or image of the web UI",
        media_type="*/*",
        problems=(404,),
    )
    async def get_file(request: HttpRequest, file: FromPath[str]) -> Response[Any]:
        return respond(request, file)

    return Router("/", route_handlers=[get_index, get_file])


def create_data_router(
    get_snapshot: Callable[[], Snapshot],
    configured_clusters: Collection[str],
    directory: Path | None,
    explain: Explain,
    stale_after: timedelta,
    source_intervals: Mapping[str, timedelta],
) -> Router:
    """Create the routes that supply the UI's data.

    Args:
        get_snapshot: Returns the current snapshot.
        configured_clusters: Clusters that are valid filter values even if the snapshot has no data for them.
        directory: The supervisor's shared directory, which has fresher source health than the snapshot.
        explain: Explains a pair. It raises `SourceError` if the store cannot be read.
        stale_after: Age at which a snapshot counts as stale.
        source_intervals: How often each source is collected.
    """
    heat_maps = _HeatMapCache()
    # An explanation reads many activations. Run one at a time to keep the webhook responsive.
    explain_lock = threading.Lock()

    def read_cluster(query: Mapping[str, str], snapshot: Snapshot) -> str | None:
        name = query.get("cluster")
        return None if name is None else require_known_cluster(name, configured_clusters, snapshot.clusters)

    @get(
        "/v1/sources",
        operation_id="sources",
        summary="Get the health of each data source and the age of the snapshot",
        sync_to_thread=True,
    )
    def get_sources(request: HttpRequest) -> Sources:
        read_query(request)  # Rejects all parameters.
        snapshot = get_snapshot()
        health = latest_health(snapshot, read_shared_status(directory))
        return build_sources_report(snapshot, health, stale_after, datetime.now(UTC), source_intervals)

    @get(
        "/v1/loads",
        operation_id="loads",
        summary="List nodes with their CPU and memory usage and their functions, busiest first",
        sync_to_thread=True,
    )
    def get_loads(request: HttpRequest) -> Page:
        query = read_query(request)
        snapshot = get_snapshot()
        cluster = read_cluster(query, snapshot)
        limit = parse_count(query, "limit", _DEFAULT_NODES, _MAX_NODES)
        offset = parse_count(query, "offset", 0)
        total, rows = list_node_loads(snapshot, cluster, _read_search(query), limit, offset)
        return Page(snapshot.version, total, rows)

    @get(
        "/v1/heat-map",
        operation_id="heat_map",
        summary="Get the slowdowns between a cluster's most affected victims and strongest aggressors",
        sync_to_thread=True,
    )
    def get_heat_map(request: HttpRequest) -> HeatMap:
        query = read_query(request)
        snapshot = get_snapshot()
        size = parse_count(query, "size", _DEFAULT_HEAT_MAP_SIZE, _MAX_HEAT_MAP_SIZE)
        return heat_maps.get(snapshot, read_cluster(query, snapshot), _read_search(query), size)

    @get(
        "/v1/evidence",
        operation_id="evidence",
        summary="Explain a pair's estimate: supporting data, covariates, placebo test, and how to improve it",
        problems=(503,),
        sync_to_thread=True,
    )
    def get_evidence(request: HttpRequest) -> Page:
        query = read_query(request)
        snapshot = get_snapshot()
        for name in ("victim", "aggressor"):
            if name not in query:
                raise BadInput(f"{name}: parameter is required")
        cluster = read_cluster(query, snapshot)
        if not explain_lock.acquire(timeout=_EXPLAIN_QUEUE_TIMEOUT_S):
            raise ServiceUnavailableException("the server is busy with other evidence requests; try again")
        try:
            explanations = explain(snapshot, query["victim"], query["aggressor"], cluster, query.get("node_type"))
        finally:
            explain_lock.release()
        return Page(snapshot.version, len(explanations), [dict(explanation) for explanation in explanations])

    return Router(
        "/",
        route_handlers=[
            get_sources,
            with_query(get_loads, _LOADS_PARAMETERS),
            with_query(get_heat_map, _HEAT_MAP_PARAMETERS),
            with_query(get_evidence, _EVIDENCE_PARAMETERS),
        ],
        exception_handlers={SourceError: as_problem(503)},
    )


class _HeatMapCache:
    """Caches the heat maps of the current snapshot, because every open UI polls for the same one."""

    def __init__(self) -> None:
        self._entry: tuple[Snapshot | None, dict[tuple[str | None, str, int], HeatMap]] = (None, {})

    def get(self, snapshot: Snapshot, cluster: str | None, search: str, size: int) -> HeatMap:
        cached_snapshot, heat_maps = self._entry
        if cached_snapshot is not snapshot or len(heat_maps) >= _MAX_CACHED_HEAT_MAPS:
            heat_maps = {}
            self._entry = snapshot, heat_maps
        key = (cluster, search, size)
        if key not in heat_maps:
            heat_maps[key] = build_heat_map(snapshot, *key)
        return heat_maps[key]


def _read_search(query: Mapping[str, str]) -> str:
    search = query.get("search", "")
    if len(search) > _MAX_SEARCH_LENGTH:
        raise BadInput(f"search: longer than {_MAX_SEARCH_LENGTH} characters")
    return search
