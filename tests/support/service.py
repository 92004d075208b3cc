"""Run the server's application with a fake backend."""

import socket
import ssl
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import uvicorn

from colocation_advisor.by_name.query import NameQuery
from colocation_advisor.by_name.reply import NamedRecommendation
from colocation_advisor.server.api import (
    decisions,
    evidence,
    findings,
    health_and_metrics,
    recommendations,
    replication,
    sources,
    tables,
)
from colocation_advisor.server.api import disks as disks_api
from colocation_advisor.server.api import hardware_intents as hpa_api
from colocation_advisor.server.api import host_constraints as hosts_api
from colocation_advisor.server.api import trials as trial_api
from colocation_advisor.server.app import create_app
from colocation_advisor.server.auth import AuthPolicy, Token
from colocation_advisor.server.metrics.exposition import MetricsExporter
from colocation_advisor.server.schemas import Readiness, RecommendationRequest
from colocation_advisor.server.state.snapshot_loader import ServingState
from colocation_advisor.server.ui import routes as ui_routes
from colocation_advisor.server.ui.context import Backend
from colocation_advisor.server.webhook.admission_review import AdmissionRequest
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.handler import AdmissionHandler, AdmissionResult
from featurestore.records.trials import TrialStatus
from featurestore.snapshot import Snapshot, empty_snapshot
from featurestore.store.engine.control_store import ControlStore
from featurestore.store.tables.decisions import Decision
from jobs.config import DiskSettings, Settings, StoreSettings
from jobs.config.client_factories import ServedCluster
from jobs.disks.planning_service import DiskPlanner
from jobs.hpa.intent_store import IntentStore
from jobs.release_input import ReleaseInput
from jobs.runtime.http_errors import ASGIApp
from jobs.runtime.http_limits import ServerProtocol, uvicorn_config
from jobs.streams.hosts.job_service import HostJobs
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput
from rules.view.policy_settings import Policy
from rules.view.view import View, load_view
from testbed.fakes.scenarios import NOW, Scenario
from testbed.programs.waiting import wait_until
from tests.support.metrics import InspectableCounters

AT = datetime(2026, 3, 1, 12, tzinfo=UTC)


def make_decision(
    request: AdmissionRequest,
    *,
    mode: str = "prefer",
    outcome: str = "patched",
    at: datetime = AT,
    patch: bytes = b'[{"op":"add","path":"/metadata/labels/decided","value":"yes"}]',
) -> AdmissionResult:
    """Return a decision whose patch adds one label."""
    decision = Decision(
        decision=request.uid, at=at, cluster="c1", namespace=request.namespace, pod=request.name,
        function="guest/hello", mode=mode, snapshot="v1", satisfiable=True, outcome=outcome,
        document={"why": "a test"},
    )  # fmt: skip
    return AdmissionResult(decision, "none", patch)


def _no_cluster() -> KubernetesClient:
    raise BadInput("clusters.kubernetes: cluster c1 has none")


class FixedState:
    """A serving state whose view changes only through `set_view`."""

    cluster = "c1"

    def __init__(self, world: Scenario, view: View | None = None) -> None:
        self.current: ServingState[View] = ServingState(world.snapshot(), view or world.view(), NOW, 0)

    def set_view(self, view: View) -> None:
        self.current = replace(self.current, view=view)


class _ControlOnly(StoreSettings):
    """Settings whose path is that of the control store."""

    @property
    def control(self) -> Path:
        return self.path


class FakeBackend:
    """Fakes the advisor and the decision log, and records their calls. Replace `decide_with` to inject errors."""

    def __init__(
        self,
        snapshot: Snapshot | None = None,
        directory: Path | None = None,
        control: Path = Path("nowhere/c.sqlite"),
    ) -> None:
        self.intents = IntentStore(ControlStore(control))
        self.store = _ControlOnly(path=control)
        self.hosts = HostJobs(ControlStore(control), "c1", _no_cluster)
        self.snapshot = snapshot or empty_snapshot(AT)
        self._directory = directory
        self.trials: Sequence[TrialStatus] = ()
        self.counters = InspectableCounters()
        self.metrics = MetricsExporter(self.counters, directory, 100)
        self.metrics.update_snapshot(self.snapshot)
        self.reset()

    def reset(self) -> None:
        """Clear the recorded calls and counters, and restore the default behaviour."""
        self.counters.reset()
        self.requests: list[AdmissionRequest] = []
        self.dry_runs: list[bool] = []
        self.recorded: list[AdmissionResult] = []
        self.has_capacity = True
        self.decide_with: Callable[[AdmissionRequest], AdmissionResult] = make_decision

    def decide(self, request: AdmissionRequest, at: datetime, *, dry_run: bool) -> AdmissionResult:
        self.requests.append(request)
        self.dry_runs.append(dry_run)
        return self.decide_with(request)

    def record(self, result: AdmissionResult) -> bool:
        if self.has_capacity:
            self.recorded.append(result)
        return self.has_capacity

    @property
    def recent(self) -> list[AdmissionResult]:
        return self.recorded

    def history(self, filters: Mapping[str, str], limit: int) -> Sequence[Mapping[str, object]]:
        return ()

    def app(
        self,
        token: Token | None = None,
        *,
        replica_token: Token | None = None,
        client_ca: bool = False,
        open_admission: bool = False,
        auth: AuthPolicy | None = None,
        writer: str | None = None,
        store: StoreSettings | None = None,
        served: str | None = None,
        configured: Sequence[str] = (),
        stale_after: timedelta = timedelta(hours=1),
        recommend: Callable[[RecommendationRequest], object] = msgspec.structs.asdict,
        explain: evidence.Explain = lambda *_: (),
        history: Callable[..., Any] | None = None,
        stored: Callable[[str], Any] = lambda decision: None,
    ) -> ASGIApp:
        """Create the application with the real routers. By default, a recommendation echoes its request."""

        def get_snapshot() -> Snapshot:
            return self.snapshot

        decision_log = SimpleNamespace(read=history or self.history, get=stored)
        disk_planner = DiskPlanner(DiskSettings(), ServedCluster("c1"), get_snapshot, None)
        settings = Settings(
            store=store or StoreSettings(path=Path("nowhere/c.duckdb")),
            advice={"stale_after": stale_after},
            serve={"cluster": served},
        )

        def recommend_each(request: RecommendationRequest, release: ReleaseInput | None) -> list[object]:
            pods = [dict(each.source.manifest.pod) for each in release.workloads] if release else [request.pod]
            return [recommend(msgspec.structs.replace(request, pod=pod)) for pod in pods]

        def recommend_named(query: NameQuery, cluster: str | None) -> NamedRecommendation:
            view = load_view(self.snapshot, "c1", self.snapshot.created)
            state = SimpleNamespace(current=SimpleNamespace(snapshot=self.snapshot, view=view), cluster="c1")
            return Advisor(state, policy, now=lambda: view.at).recommend_by_name(query, cluster)

        backend = Backend(
            settings=settings,
            directory=self._directory,
            get_snapshot=get_snapshot,
            get_sources=lambda: sources.read_sources(get_snapshot, settings, self._directory),
            get_trials=lambda: self.trials,
            decisions=decisions.DecisionReader(decision_log, self),
            explain=explain,
        )
        policy = Policy(mode="observe", namespaces={"enforced": "declared"})
        routers = [
            recommendations.create_router(recommend_each, recommend_named),
            tables.create_router(get_snapshot, configured, self._directory, settings),
            decisions.create_router(backend.decisions, get_snapshot, configured),
            sources.create_router(backend.get_sources),
            evidence.create_router(get_snapshot, configured, backend.explain),
            findings.create_router(get_snapshot, settings),
            ui_routes.create_router(backend),
            trial_api.create_router(Settings(store=self.store), lambda name: name or "c1", lambda: None),
            replication.create_router(store or self.store),
            health_and_metrics.create_router(self.metrics, lambda: Readiness("ready", self.snapshot.version, False)),
            hosts_api.create_router(self.hosts, self.counters.record_feature_rejection, policy),
            disks_api.create_router(disk_planner, self.counters.record_feature_rejection),
            hpa_api.create_router(self.intents, get_snapshot, self.counters.record_feature_rejection, policy),
        ]
        auth = auth or AuthPolicy(
            token=token or Token(),
            replica_token=replica_token or Token(),
            client_ca=client_ca,
            open_admission=open_admission,
        )
        webhook = AdmissionHandler(self.decide, self.record, self.counters)
        return create_app(webhook, routers, auth, self.counters.record_unauthorized, writer)


@contextmanager
def serve_app(app: ASGIApp, tls: ssl.SSLContext | None = None, port: int = 0) -> Iterator[str]:
    """Serve an application in a thread and yield its base URL. Port 0 selects a free port."""
    config = uvicorn_config(app, ServerProtocol, ssl_context_factory=None if tls is None else lambda *_: tls)
    server = uvicorn.Server(config)
    with socket.create_server(("127.0.0.1", port)) as listening:
        port = listening.getsockname()[1]
        thread = threading.Thread(target=server.run, kwargs={"sockets": [listening]}, daemon=True)
        thread.start()
        try:
            wait_until(lambda: server.started)
            yield f"{'https' if tls else 'http'}://127.0.0.1:{port}"
        finally:
            server.should_exit = True
            thread.join(10)
