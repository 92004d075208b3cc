"""The ASGI application: the table of routes with a handler each, behind authentication."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from importlib.metadata import version

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.routing import BaseRoute, Route

from featurestore.snapshot import Snapshot
from jobs.disks import api as disks_api
from jobs.disks.extender import Company, Plans
from jobs.disks.planner import DiskDesk
from jobs.hosts import api
from jobs.hpa import api as hpa_api
from jobs.hpa.store import Intents
from jobs.metrics.counters import Tally
from jobs.metrics.exposition import Metrics
from jobs.runtime.problems import HANDLERS, RequestIds
from jobs.server import middleware, openapi
from jobs.server.api import recommendations, ui
from jobs.server.api.replication import Replication, misdirected
from jobs.server.auth import Auth, Token
from jobs.server.bodies import Readiness
from jobs.server.middleware import WithoutVersion
from jobs.server.routes import ROUTES
from jobs.server.webhook.handler import Admission, Decide, Decided, Keep


@dataclass(frozen=True, slots=True)
class Parts:
    """What the application is made of; `jobs.server.main` puts it together, a test puts in its own."""

    snapshot: Callable[[], Snapshot]
    decide: Decide
    recommend: recommendations.Recommend
    keep: Keep
    recent: Callable[[], Sequence[Decided]]
    history: recommendations.History
    ready: Callable[[], Readiness]
    metrics: Metrics
    tally: Tally
    intents: Intents
    disks: DiskDesk
    hosts: api.HostJobs
    replication: Replication
    token: Token = field(default_factory=lambda: Token(None, None))
    replicas: Token = field(default_factory=lambda: Token(None, None))
    client_ca: bool = False
    writer: str | None = None
    open_admission: bool = False
    reserving: Plans | None = None
    company: Company | None = None
    stored: ui.Stored = lambda decision: None
    explain: ui.Explain = ui.unexplained
    stale_after: timedelta = timedelta(hours=1)
    configured: tuple[str, ...] = ()


def create_app(parts: Parts) -> Starlette:
    """Make the application of one serving process."""
    document = openapi.document(ROUTES, version("colocation-advisor"))
    answering = {
        "recommendations": recommendations.recommendations(parts.recommend),
        "functions": recommendations.known("functions", parts.snapshot, parts.configured),
        "interference": recommendations.known("interference", parts.snapshot, parts.configured),
        "nodes": recommendations.known("nodes", parts.snapshot, parts.configured),
        "regions": recommendations.known(
            "regions", lambda: parts.metrics.with_regions(parts.snapshot()), parts.configured
        ),
        "decisions": recommendations.decisions(parts.history, parts.recent, parts.snapshot, parts.configured),
        "metrics": recommendations.metrics(parts.metrics.page),
        "healthz": recommendations.healthz,
        "readyz": recommendations.readyz(parts.ready),
        "openapi": recommendations.openapi(document),
        **ui.handlers(
            ui.Shown(
                parts.snapshot,
                parts.metrics.health,
                parts.recent,
                parts.stored,
                parts.explain,
                parts.stale_after,
                parts.configured,
            )
        ),
        **disks_api.handlers(parts.disks, parts.reserving, parts.tally.turned_down, parts.company),
        **hpa_api.handlers(parts.intents, parts.snapshot, parts.tally.turned_down),
        **api.handlers(parts.hosts, parts.tally.turned_down),
        **parts.replication.handlers(),
    }
    if parts.writer is not None:
        elsewhere = misdirected(parts.writer)
        answering |= {route.name: elsewhere for route in ROUTES if route.changes}
    admission = Admission(middleware.deciding(parts.decide), parts.keep, parts.tally)
    routes: list[BaseRoute] = [
        Route(route.path, admission)  # an ASGI application of its own: the shortest way through the framework
        if route.name == "mutate"
        else Route(route.path, answering[route.name], methods=[route.method])
        for route in ROUTES
    ]
    guard = Middleware(
        Auth,
        token=parts.token,
        client_ca=parts.client_ca,
        refused=parts.tally.refused,
        replicas=parts.replicas,
        open_admission=parts.open_admission,
    )
    layers = [Middleware(RequestIds), *middleware.layers(routes), guard, Middleware(WithoutVersion)]
    return Starlette(routes=routes, middleware=layers, exception_handlers=HANDLERS)
