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
from jobs.disks.extender import InterferenceScores, PlanFunction
from jobs.disks.planner import DiskPlanner
from jobs.hosts import api
from jobs.hpa import api as hpa_api
from jobs.hpa.store import IntentStore
from jobs.metrics.counters import ServerCounters
from jobs.metrics.exposition import MetricsExporter
from jobs.runtime.problems import EXCEPTION_HANDLERS, RequestIdMiddleware
from jobs.server import middleware, openapi
from jobs.server.api import recommendations, ui
from jobs.server.api.replication import Replication, misdirected
from jobs.server.auth import AuthMiddleware, Token
from jobs.server.bodies import Readiness
from jobs.server.middleware import VersionPrefixMiddleware
from jobs.server.routes import ROUTES
from jobs.server.webhook.handler import AdmissionHandler, AdmissionResult, Decide, RecordDecision


@dataclass(frozen=True, slots=True)
class Parts:
    """What the application is made of; `jobs.server.main` puts it together, a test puts in its own."""

    snapshot: Callable[[], Snapshot]
    decide: Decide
    recommend: recommendations.Recommend
    keep: RecordDecision
    recent: Callable[[], Sequence[AdmissionResult]]
    history: recommendations.ReadHistory
    ready: Callable[[], Readiness]
    metrics: MetricsExporter
    tally: ServerCounters
    intents: IntentStore
    disks: DiskPlanner
    hosts: api.HostJobs
    replication: Replication
    token: Token = field(default_factory=lambda: Token(None, None))
    replicas: Token = field(default_factory=lambda: Token(None, None))
    client_ca: bool = False
    writer: str | None = None
    open_admission: bool = False
    reserving: PlanFunction | None = None
    company: InterferenceScores | None = None
    stored: ui.Stored = lambda decision: None
    explain: ui.Explain = ui.unexplained
    stale_after: timedelta = timedelta(hours=1)
    configured: tuple[str, ...] = ()


def create_app(parts: Parts) -> Starlette:
    """Make the application of one serving process."""
    document = openapi.openapi_document(ROUTES, version("colocation-advisor"))
    answering = {
        "recommendations": recommendations.recommendations_handler(parts.recommend),
        "functions": recommendations.table_handler("functions", parts.snapshot, parts.configured),
        "interference": recommendations.table_handler("interference", parts.snapshot, parts.configured),
        "nodes": recommendations.table_handler("nodes", parts.snapshot, parts.configured),
        "regions": recommendations.table_handler(
            "regions", lambda: parts.metrics.with_regions(parts.snapshot()), parts.configured
        ),
        "decisions": recommendations.decisions_handler(parts.history, parts.recent, parts.snapshot, parts.configured),
        "metrics": recommendations.metrics_handler(parts.metrics.render),
        "healthz": recommendations.healthz,
        "readyz": recommendations.readyz(parts.ready),
        "openapi": recommendations.openapi_handler(document),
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
        **disks_api.handlers(parts.disks, parts.reserving, parts.tally.record_refusal, parts.company),
        **hpa_api.handlers(parts.intents, parts.snapshot, parts.tally.record_refusal),
        **api.handlers(parts.hosts, parts.tally.record_refusal),
        **parts.replication.handlers(),
    }
    if parts.writer is not None:
        elsewhere = misdirected(parts.writer)
        answering |= {route.name: elsewhere for route in ROUTES if route.changes}
    admission = AdmissionHandler(middleware.trace_decisions(parts.decide), parts.keep, parts.tally)
    routes: list[BaseRoute] = [
        Route(route.path, admission)  # an ASGI application of its own: the shortest way through the framework
        if route.name == "mutate"
        else Route(route.path, answering[route.name], methods=[route.method])
        for route in ROUTES
    ]
    guard = Middleware(
        AuthMiddleware,
        token=parts.token,
        client_ca=parts.client_ca,
        refused=parts.tally.record_unauthorized,
        replicas=parts.replicas,
        open_admission=parts.open_admission,
    )
    layers = [
        Middleware(RequestIdMiddleware),
        *middleware.tracing_middleware(routes),
        guard,
        Middleware(VersionPrefixMiddleware),
    ]
    return Starlette(routes=routes, middleware=layers, exception_handlers=EXCEPTION_HANDLERS)
