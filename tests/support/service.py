"""The service's application with exchangeable parts, on a real server in a thread of its own."""

import json
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import uvicorn
from starlette.applications import Starlette

from featurestore.snapshot import Snapshot, empty_snapshot
from featurestore.store.control import ControlStore
from featurestore.store.decisions import Decision
from jobs.config import DiskSettings, HostsSettings, StoreSettings
from jobs.config.wiring import ServedCluster
from jobs.disks.planner import DiskPlanner
from jobs.hosts.api import HostJobs
from jobs.hpa.store import IntentStore
from jobs.metrics.counters import ServerCounters
from jobs.metrics.exposition import MetricsExporter
from jobs.runtime.http_limits import ServerProtocol
from jobs.server.api.replication import Replication
from jobs.server.app import Parts, create_app
from jobs.server.auth import Token
from jobs.server.bodies import Readiness
from jobs.server.state.loader import ServingState
from jobs.server.webhook.handler import AdmissionResult
from jobs.server.webhook.review import AdmissionRequest
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput
from rules.view.view import View
from tests.support.scenarios import NOW, Scenario

AT = datetime(2026, 3, 1, 12, tzinfo=UTC)


def make_decision(
    request: AdmissionRequest,
    *,
    mode: str = "prefer",
    outcome: str = "patched",
    at: datetime = AT,
    patch: bytes = b'[{"op":"add","path":"/metadata/labels/decided","value":"yes"}]',
) -> AdmissionResult:
    """A decision that adds one label."""
    kept = Decision(
        decision=request.uid, at=at, cluster="c1", namespace=request.namespace, pod=request.name,
        function="guest/hello", mode=mode, snapshot="v1", satisfiable=True, outcome=outcome,
        document={"why": "a test"},
    )  # fmt: skip
    return AdmissionResult(kept, "none", patch)


def _no_cluster() -> KubernetesClient:
    raise BadInput("clusters.kubernetes: cluster c1 has none")


class FixedState:
    """A state with one view at a time, at first that of *world*."""

    cluster = "c1"

    def __init__(self, world: Scenario, view: View | None = None) -> None:
        self.current: ServingState[View] = ServingState(world.snapshot(), view or world.view(), NOW, 0)

    def set_view(self, view: View) -> None:
        """Be what *view* shows from now on."""
        self.current = replace(self.current, view=view)


class FakeBackend:
    """Parts that remember what they were asked; *deciding* may be replaced to go wrong."""

    def __init__(
        self,
        snapshot: Snapshot | None = None,
        directory: Path | None = None,
        control: Path = Path("nowhere/c.sqlite"),
    ) -> None:
        self.intents = IntentStore(ControlStore(control))
        self.store = StoreSettings(control=control, snapshot=Path("nowhere/snapshot"), spool=Path("nowhere/spool"))
        self.hosts = HostJobs(ControlStore(control), "c1", HostsSettings(), _no_cluster)
        self.snapshot = snapshot or empty_snapshot(AT)
        self.counters = ServerCounters()
        self.metrics = MetricsExporter(self.counters, directory, 0, 100)
        self.metrics.update_snapshot(self.snapshot)
        self.reset()

    def reset(self) -> None:
        """Forget what was asked, and decide rightly again."""
        for name, value in msgspec.structs.asdict(ServerCounters()).items():
            setattr(self.counters, name, value)
        self.requests: list[AdmissionRequest] = []
        self.dry_runs: list[bool] = []
        self.recorded: list[AdmissionResult] = []
        self.has_capacity = True
        self.decide_with: Callable[[AdmissionRequest], AdmissionResult] = make_decision

    def decide(self, request: AdmissionRequest, at: datetime, *, dry_run: bool) -> AdmissionResult:
        self.requests.append(request)
        self.dry_runs.append(dry_run)
        return self.decide_with(request)

    def keep(self, one: AdmissionResult) -> bool:
        if self.has_capacity:
            self.recorded.append(one)
        return self.has_capacity

    def history(self, filters: Mapping[str, str], limit: int) -> Sequence[Mapping[str, object]]:
        return ()

    def parts(self, token: Token | None = None, client_ca: bool = False) -> Parts:
        return Parts(
            snapshot=lambda: self.snapshot,
            decide=self.decide,
            recommend=lambda request: {"pod": request.pod, "cluster": request.cluster, "mode": request.mode},
            keep=self.keep,
            recent=lambda: self.recorded,
            history=self.history,
            ready=lambda: Readiness("ready", self.snapshot.version, False),
            metrics=self.metrics,
            tally=self.counters,
            intents=self.intents,
            disks=DiskPlanner(DiskSettings(), ServedCluster("c1"), lambda: self.snapshot, None),
            hosts=self.hosts,
            replication=Replication(self.store),
            token=token or Token(None, None),
            client_ca=client_ca,
        )


def serve_parts(parts: Parts, tls: ssl.SSLContext | None = None) -> AbstractContextManager[str]:
    """Serve the application of *parts*; the value is its base URL."""
    return serve_app(create_app(parts), tls)


@contextmanager
def serve_app(app: Starlette, tls: ssl.SSLContext | None = None, port: int = 0) -> Iterator[str]:
    """Serve *app*, on a free port unless one is given, and yield its base URL."""
    config = uvicorn.Config(
        app,
        http=ServerProtocol,
        ws="none",
        lifespan="off",
        log_config=None,
        access_log=False,
        ssl_context_factory=(lambda *_: tls) if tls is not None else None,
    )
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


def wait_until(condition: Callable[[], object], seconds: float = 20.0) -> None:
    """Wait until *condition* holds; raises `AssertionError` when it does not in time."""
    until = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > until:
            raise AssertionError(f"not within {seconds} s")
        time.sleep(0.02)


def review(pod: Mapping[str, Any] | None = None, **changes: Any) -> dict[str, Any]:
    """A review of a pod's creation."""
    thing = pod or {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "labels": {}}, "spec": {}}
    request = {
        "uid": "u-1",
        "kind": {"group": "", "version": "v1", "kind": "Pod"},
        "resource": {"group": "", "version": "v1", "resource": "pods"},
        "operation": "CREATE",
        "namespace": "team",
        "name": "p",
        "object": thing,
        "dryRun": False,
        **changes,
    }
    return {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": request}


def encode_json(document: Mapping[str, Any]) -> bytes:
    """Return *document* as a body."""
    return json.dumps(document).encode()
