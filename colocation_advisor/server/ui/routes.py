"""Routes of the web UI.

Every page's URL, ``/ui/PAGE``, returns the same public file without data. Its script fetches the content from
``/v1/pages/PAGE`` with the session's cookie. A browser sends that even if a link on another site led to the page.
"""

from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from importlib import resources
from pathlib import PurePath
from typing import Any, Final
from xml.etree.ElementTree import Element

from litestar import MediaType, Response, Router, get, post
from litestar.exceptions import NotFoundException
from litestar.params import FromPath, RawBody

from colocation_advisor.report.pair_evidence import list_namespaces, require_namespace
from colocation_advisor.report.render.html import read_style_sheet
from colocation_advisor.report.render.markup import element, to_html
from colocation_advisor.server.auth import NAMESPACE_PAGES, read_session_cookie
from colocation_advisor.server.selection import NAMESPACE_PARAMETER, RANGE_PARAMETERS, select
from colocation_advisor.server.ui import (
    health,
    nodes,
    overview,
    placement,
    problem,
    requirements,
    workloads,
)
from colocation_advisor.server.ui.context import Backend, Content, Context
from colocation_advisor.server.ui.listing import render_select
from jobs.runtime.digest_headers import etag_matches, sha256_bytes
from jobs.runtime.litestar_setup import HttpRequest, as_problem, read_query, with_query
from pipeline.errors import BadInput, BadRange, CorruptFileError, SourceError
from pipeline.times import use_zone

PAGES: Final[Mapping[str, Callable[[Context], Content]]] = {
    "overview": overview.render_overview,
    "problem": problem.render_problem_page,
    "workloads": workloads.render_workloads,
    "workload": workloads.render_workload,
    "pair": workloads.render_pair,
    "nodes": nodes.render_nodes,
    "node": nodes.render_node,
    "placement": placement.render_placement,
    "decision": placement.render_decision,
    "requirements": requirements.render_requirements,
    "health": health.render_health,
}
_PARAMETERS: Final = {
    "cluster": "The default is the cluster that the webhook serves or, for the overview, that with the worst problem",
    "name": "The workload, node, problem or decision to show. A finding, incident or action opens its problem",
    "victim": "For the page of a pair",
    "aggressor": "For the page of a pair",
    "class": "For the list of workloads: only those of this class; noisy and sensitive include both",
    "search": "Only rows that contain this text",
    **NAMESPACE_PARAMETER,
    **RANGE_PARAMETERS,
    "table": "Title of the table to which sort and offset apply",
    "sort": "Header of a column, after a minus sign for descending order",
    "offset": "Number of rows to skip",
}
_MANIFEST_PARAMETERS: Final = {
    "cluster": "Cluster to run the pods in",
    "namespace": "Namespace of all objects; by default their own",
    "mode": "Advice mode",
}
_RANGE_FIELDS: Final = {"since": "From", "until": "To"}
_WORKLOAD_PAGES: Final = ("overview", "workloads", "nodes", "node")
_MEDIA_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_HEADERS: Final = {
    # Allow only this server as an origin, and no inline scripts or styles.
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self';"
        " base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    # Always revalidate, so that a browser never mixes files of different versions.
    "Cache-Control": "no-cache",
}


def create_router(backend: Backend) -> Router:
    """Create the routes of the pages and of their static files."""

    @get(
        "/v1/pages/{page:str}",
        operation_id="page_content",
        summary="Get the content of a page of the web UI; its markup can change",
        media_type=MediaType.HTML,
        problems=(404, 503),
        sync_to_thread=True,
    )
    def get_content(request: HttpRequest, page: FromPath[str]) -> Response[str]:
        if page not in PAGES:
            raise NotFoundException(f"There is no page {page!r:.60}.")
        # Mail and chat programs add parameters to the links in alerts.
        query = {
            name: value for name, value in read_query(request, allow_unknown=True).items() if name in _PARAMETERS
        }
        with use_zone(request.headers.get("Time-Zone", "UTC")) as zone:
            try:
                context = _build_context(backend, request, page, query)
            except BadRange as error:
                return respond_with_html(_render_range_error(backend, request, zone, query, error), 400)
            scope = _describe_scope(context, request, zone)
            return respond_with_html(
                [scope, *_render_clusters(context), *health.render_warnings(context), *_render_page(context)]
            )

    @post(
        "/v1/pages/recommendations",
        operation_id="page_recommendations",
        summary="Get the result of colocate recommend for a manifest, as HTML for the web UI",
        status_code=200,
        media_type=MediaType.HTML,
        body_types=(dict[str, Any],),
        accepts_yaml=True,
        read_only=True,
        sync_to_thread=True,
    )
    def recommend(request: HttpRequest, body: RawBody) -> Response[str]:
        context = _build_context(backend, request, "placement", read_query(request))
        return respond_with_html(placement.render_recommendations(context, body))

    return Router(
        "/",
        route_handlers=[
            _create_static_router(),
            with_query(get_content, _PARAMETERS),
            with_query(recommend, _MANIFEST_PARAMETERS),
        ],
        exception_handlers={SourceError: as_problem(503), CorruptFileError: as_problem(503)},
    )


def respond_with_html(content: Iterable[Element] | str, status: int = 200) -> Response[str]:
    """Return the content of a page, which no cache may keep."""
    headers = {**_HEADERS, "Cache-Control": "no-store"}
    html = content if isinstance(content, str) else "".join(map(to_html, content))
    return Response(html, status_code=status, headers=headers, media_type=MediaType.HTML)


def _render_range_error(
    backend: Backend, request: HttpRequest, zone: str, query: Mapping[str, str], error: BadRange
) -> Content:
    """Keep the menus, and name the field as the page does."""
    context = _build_context(backend, request, "", query, has_range=False)
    scope = _describe_scope(context, request, zone)
    for name in ("data-from", "data-to"):  # The fields then keep what the reader entered.
        del scope.attrib[name]
    yield scope
    yield from _render_clusters(context)
    parameter, _, cause = str(error).partition(": ")
    yield element("h1", "", "Choose another range")
    yield element("p", "warning", f"{_RANGE_FIELDS[parameter]}: {cause}.", role="alert")


def _build_context(
    backend: Backend, request: HttpRequest, page: str, query: Mapping[str, str], *, has_range: bool = True
) -> Context:
    snapshot = backend.get_snapshot()
    selection = select(request, snapshot, backend.settings, prefers_worst=page == "overview", has_range=has_range)
    query = {**query, "namespace": selection.namespace.name if selection.namespace else ""}
    return Context(backend, selection, page, query, datetime.now(UTC))


def _render_page(context: Context) -> Content:
    """Render the page, or say why a page about workloads has none in the selected namespace."""
    namespace = context.selection.namespace
    if namespace is None or context.page not in _WORKLOAD_PAGES or _has_results(context):
        yield from PAGES[context.page](context)
        return
    advice = "Nothing has been collected there yet."
    if not context.selection.is_restricted:  # The error names other namespaces.
        try:
            require_namespace(context.backend.get_snapshot(), context.cluster, namespace.name, "Namespace")
        except BadInput as error:
            advice = str(error)
        else:  # Nothing may have been collected yet.
            yield from PAGES[context.page](context)
            return
    yield element("h1", "", f"No workloads found in the namespace {namespace.name}")
    yield element("p", "warning", advice)


def _has_results(context: Context) -> bool:
    return bool(len(context.table("workload_summaries")) or context.findings.all_causes or context.incidents)


def _describe_scope(context: Context, request: HttpRequest, zone: str) -> Element:
    """Tell the script which namespaces and pages to offer, and the range and time zone of the page."""
    names = {context.query["namespace"]}
    if not context.selection.is_restricted:
        names = list_namespaces(context.selection.whole, context.cluster)
    period = context.selection.time_range
    return element(
        "datalist",
        "",
        *(element("option", value=name) for name in sorted(names)),
        id="namespaces",
        data_zone=zone,
        data_from=period.since.isoformat() if period else "",
        data_to=period.until.isoformat() if period else "",
        data_selected=context.query.get("namespace", ""),
        data_pages=" ".join(NAMESPACE_PAGES) if context.selection.is_restricted else "",
        data_session="yes" if read_session_cookie(dict(request.scope)) else "",
    )


def _render_clusters(context: Context) -> Content:
    clusters = {name: name for name in sorted({context.cluster, *context.snapshot.clusters})}
    if len(clusters) > 1:
        yield element("div", "clusters", render_select("cluster", clusters, context.cluster))


def _create_static_router() -> Router:
    files = {
        file.name: file.read_bytes()
        for folder in ("static", "uplot")
        for file in resources.files("colocation_advisor.server.ui").joinpath(folder).iterdir()
        if PurePath(file.name).suffix in _MEDIA_TYPES
    }
    files["findings.css"] = read_style_sheet().encode()
    # All URLs are relative, so that a proxy can serve the UI under a prefix.
    files["root.html"] = files["index.html"].replace(b'"../page/', b'"page/')
    digests = {name: sha256_bytes(content)[:32] for name, content in files.items()}

    def respond(request: HttpRequest, name: str) -> Response[bytes]:
        if name not in files:
            raise NotFoundException(f"file {name!r} not found")
        headers = {**_HEADERS, "ETag": f'"{digests[name]}"'}
        if etag_matches(request.headers.get("if-none-match", ""), digests[name]):
            return Response(b"", status_code=304, headers=headers)
        return Response(files[name], headers=headers, media_type=_MEDIA_TYPES[PurePath(name).suffix])

    @get("/", operation_id="home", summary="Open the web UI", media_type=MediaType.HTML)
    async def get_home(request: HttpRequest) -> Response[bytes]:
        return respond(request, "root.html")

    @get("/ui/{page:str}", operation_id="page", summary="Open a page of the web UI", media_type=MediaType.HTML)
    async def get_page(request: HttpRequest) -> Response[bytes]:
        return respond(request, "index.html")

    @get(
        "/page/{file:str}",
        operation_id="page_file",
        summary="Get a script, style sheet or image of the web UI",
        media_type="*/*",
        problems=(404,),
    )
    async def get_file(request: HttpRequest, file: FromPath[str]) -> Response[bytes]:
        return respond(request, file)

    return Router("/", route_handlers=[get_home, get_page, get_file])
