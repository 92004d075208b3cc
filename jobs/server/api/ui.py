"""The handlers of the page and of what it shows.

The files of the page, as they lie in the package: read once, served with a tag of their content.

They hold no data and are open to anybody; the page asks for the data itself, with the token that it is given.
"""

import hashlib
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from importlib import resources
from typing import Any, Final, Protocol

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response

from featurestore.snapshot import Snapshot
from jobs.config import wiring
from jobs.runtime.problems import problem_response
from jobs.runtime.status import SourceHealth
from jobs.server.api import tables, ui_data
from jobs.server.api.recommendations import DECISION_SCHEMA, Handler
from jobs.server.api.ui_data import list_node_loads
from jobs.server.webhook.handler import AdmissionResult
from pipeline.errors import BadInput, ColocationError, SourceError

_MEDIA: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}

#: Nothing but the page's own files and its own service; no script or style in the text of the page.
_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self';"
        " base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    # Asked for each time, answered with 304: a page of one version never runs the modules of another.
    "Cache-Control": "no-cache",
}
_INDEX: Final = "index.html"


@dataclass(frozen=True, slots=True)
class _File:
    content: bytes
    media: str
    tag: str


def _files() -> dict[str, _File]:
    found: dict[str, _File] = {}
    for each in resources.files("jobs.server.api").joinpath("static").iterdir():
        media = _MEDIA.get(each.name[each.name.rfind(".") :])
        if media is not None:
            content = each.read_bytes()
            found[each.name] = _File(content, media, f'"{hashlib.sha256(content).hexdigest()[:32]}"')
    return found


class Shell:
    """Serves the page and its files."""

    def __init__(self) -> None:
        self._files = _files()

    async def index(self, request: Request) -> Response:
        """Answer the page itself."""
        return self._answer(request, _INDEX)

    async def file(self, request: Request) -> Response:
        """Answer one of its files, 404 for any other name."""
        return self._answer(request, request.path_params["file"])

    def _answer(self, request: Request, name: str) -> Response:
        file = self._files.get(name)
        if file is None:
            return problem_response(404, f"the page has no file {name!r}")
        headers = {**_HEADERS, "ETag": file.tag}
        known = [each.strip().removeprefix("W/") for each in request.headers.get("if-none-match", "").split(",")]
        if file.tag in known or "*" in known:
            return Response(status_code=304, headers=headers)
        return Response(file.content, headers=headers, media_type=file.media)


#: Rows and columns of a heat map, and rows of nodes, where the caller says nothing, and at most.
_SIZE: Final = (20, 100)
_NODES: Final = (50, 1000)
#: How long a person waits for the explanations that others asked for, in seconds.
_PATIENCE: Final = 10.0
#: So many answers of one snapshot are remembered.
_REMEMBERED: Final = 32
#: Names are shorter; what is searched for need not be longer.
_LONGEST: Final = 256


#: Return a kept decision by its id; None for none.
Stored = Callable[[str], Mapping[str, object] | None]


class Explain(Protocol):
    """Explain a pair once a cluster; raises `BadInput`, and `SourceError` where the store cannot be read."""

    def __call__(
        self, snapshot: Snapshot, victim: str, aggressor: str, cluster: str | None, node_type: str | None, /
    ) -> Sequence[Mapping[str, Any]]: ...


def unexplained(
    snapshot: Snapshot, victim: str, aggressor: str, cluster: str | None, node_type: str | None, /
) -> Sequence[Mapping[str, Any]]:
    """Explain nothing."""
    raise BadInput("explanations: nothing to explain from")


@dataclass(frozen=True, slots=True)
class Shown:
    """What the page is answered from.

    *health* tells how the sources fare, *stored* returns a kept decision by its id, a snapshot older than
    *stale_after* is too old, *configured* are the names of the clusters that the settings name.
    """

    snapshot: Callable[[], Snapshot]
    health: Callable[[Snapshot], Sequence[SourceHealth]]
    recent: Callable[[], Sequence[AdmissionResult]]
    stored: Stored
    explain: Explain
    stale_after: timedelta
    configured: Collection[str] = ()


def handlers(shown: Shown) -> Mapping[str, Handler]:
    """Return the handlers by the names of their operations."""
    shell = Shell()
    turn = threading.Lock()  # an explanation reads many runs: one at a time, beside admission
    maps = _OfSnapshot(ui_data.build_heat_map)

    def named(query: Mapping[str, str], snapshot: Snapshot) -> str | None:
        name = query.get("cluster")
        return None if name is None else wiring.require_known_cluster(name, shown.configured, snapshot.clusters)

    def health(query: Mapping[str, str]) -> Response:
        tables.check_parameters(query, ())
        snapshot = shown.snapshot()
        return _json(
            ui_data.build_sources_report(snapshot, shown.health(snapshot), shown.stale_after, datetime.now(UTC))
        )

    def nodes(query: Mapping[str, str]) -> Response:
        tables.check_parameters(query, ("cluster", "search", "limit", "offset"))
        snapshot = shown.snapshot()
        cluster = named(query, snapshot)
        limit, offset = tables.parse_count(query, "limit", *_NODES), tables.parse_count(query, "offset", 0, None)
        total, rows = list_node_loads(snapshot, cluster, _search(query), limit, offset)
        return _json(tables.Page(snapshot.version, total, rows))

    def pairs(query: Mapping[str, str]) -> Response:
        tables.check_parameters(query, ("cluster", "search", "size"))
        size = tables.parse_count(query, "size", *_SIZE)
        snapshot = shown.snapshot()
        return _json(maps(snapshot, named(query, snapshot), _search(query), size))

    def evidence(query: Mapping[str, str]) -> Response:
        tables.check_parameters(query, ("victim", "aggressor", "cluster", "node_type"))
        for name in ("victim", "aggressor"):
            if name not in query:
                raise BadInput(f"{name}: needed")
        snapshot = shown.snapshot()
        cluster = named(query, snapshot)
        if not turn.acquire(timeout=_PATIENCE):
            return problem_response(503, "others are asking for evidence; ask again")
        try:
            found = shown.explain(snapshot, query["victim"], query["aggressor"], cluster, query.get("node_type"))
        finally:
            turn.release()
        return _json(tables.Page(snapshot.version, len(found), [dict(each) for each in found]))

    def decision(name: str) -> Response:
        made = next((one for one in reversed(shown.recent()) if one.decision.decision == name), None)
        try:
            stored = shown.stored(name)  # only the store tells what became of it
        except ColocationError:  # it is busy, or none that can be read
            if made is None:
                raise
            stored = None
        if stored is not None:
            return _json(stored)
        if made is None:
            return problem_response(404, f"decision {name!r}: not known here")
        kept = made.to_record()
        row = {column: getattr(kept, column, None) for column in DECISION_SCHEMA.names}
        return _json({**row, "document": kept.document})

    return {
        "page": shell.index,
        "page_file": shell.file,
        "sources": _of_query(health),
        "loads": _of_query(nodes),
        "heat_map": _of_query(pairs),
        "evidence": _of_query(evidence),
        "decision": _answered(decision, lambda request: request.path_params["decision"]),
    }


class _OfSnapshot:
    """Remembers what follows from a snapshot alone until there is another: everybody who looks asks for the same."""

    def __init__(self, work: Callable[..., object]) -> None:
        self._work = work
        self._known: tuple[Snapshot | None, dict[tuple[object, ...], object]] = (None, {})

    def __call__(self, snapshot: Snapshot, *asked: object) -> object:
        """Return what *work* makes of *snapshot* and what is *asked*."""
        of, answers = self._known
        if of is not snapshot or len(answers) >= _REMEMBERED:
            answers = {}
            self._known = snapshot, answers
        if asked not in answers:
            answers[asked] = self._work(snapshot, *asked)
        return answers[asked]


def _of_query(work: Callable[[Mapping[str, str]], Response]) -> Handler:
    return _answered(work, lambda request: tables.unique_parameters(request.query_params.multi_items()))


def _answered(work: Callable[[Any], Response], asked: Callable[[Request], Any]) -> Handler:
    async def handle(request: Request) -> Response:
        try:
            return await run_in_threadpool(work, asked(request))
        except SourceError as error:
            return problem_response(503, str(error))

    return handle


def _search(query: Mapping[str, str]) -> str:
    search = query.get("search", "")
    if len(search) > _LONGEST:
        raise BadInput(f"search: longer than {_LONGEST} characters")
    return search


def _json(document: object) -> Response:
    return Response(msgspec.json.encode(document), media_type="application/json")
