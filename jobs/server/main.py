"""One serving process: ``python -m jobs.server.main``, started by the supervisor with the listening socket.

What a serving process has of the admitted cluster where it can be reached: watches, and who settles disks.
"""

import argparse
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import structlog
import uvicorn
from pydantic import SecretStr

from featurestore.snapshot import Snapshot
from featurestore.store.control import ControlStore
from jobs.config import ClusterSettings, KubernetesSettings, Settings, load_settings, wiring
from jobs.disks.cache import DiskCache
from jobs.disks.controller import ControllerRunner, ReservationController
from jobs.disks.extender import ReservingPlanner
from jobs.disks.planner import DiskPlanner
from jobs.explain import explain
from jobs.hosts.api import HostJobs
from jobs.hpa.store import IntentStore, IntentWatcher
from jobs.metrics import counters
from jobs.metrics.exposition import MetricsExporter
from jobs.runtime import logs, tracing
from jobs.runtime.http_limits import ServerProtocol
from jobs.runtime.periodic import PeriodicTask
from jobs.runtime.status import WatchStatus
from jobs.runtime.tls import create_tls_context
from jobs.server.acceptor import BalancingServer, ConnectionCounts
from jobs.server.api.replication import Replication
from jobs.server.app import Parts, create_app
from jobs.server.auth import Token
from jobs.server.state import loader
from jobs.server.state.assumed_pods import AssumedPods, PendingPodTracker
from jobs.server.state.cluster_cache import ClusterCache
from jobs.server.state.loader import StateLoader
from jobs.server.state.views import ViewUpdater
from jobs.server.webhook import decision_log
from jobs.server.webhook.advisor import Advisor
from jobs.server.webhook.cache import CpuTimer
from jobs.server.webhook.decider import Decider
from jobs.server.webhook.decision_log import DecisionQueue
from pipeline import objects
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.lease import Lease
from pipeline.errors import ColocationError
from rules.view.view import View

_log_reached = structlog.get_logger(__name__)


def watch_cluster(settings: Settings, cluster: str, others: PendingPodTracker) -> ClusterCache | None:
    """Watch the admitted cluster where there is a way to reach it."""
    found = _connect(settings, cluster)
    if found is None:
        return None
    kubernetes, client = found
    return ClusterCache(
        client,
        annotations=others.annotations,
        node=lambda raw: objects.parse_node(
            raw, bandwidth_label=kubernetes.bandwidth_label, disk_label=kubernetes.disk_label
        ),
        on_pod=others,
    )


def watch_disks(settings: Settings, cluster: str) -> DiskCache | None:
    """Watch the disks of the admitted cluster where the settings ask for it."""
    found = _connect(settings, cluster) if settings.disks.live else None
    return None if found is None else DiskCache(found[1], cluster)


def create_disk_controller(settings: Settings, disks: DiskCache) -> ControllerRunner:
    """Settle reservations from the live *disks*, in one process at a time."""
    path = f"/apis/coordination.k8s.io/v1/namespaces/{settings.disks.namespace}/leases"
    lease = Lease(disks.client, path, "colocation-disks", f"{socket.gethostname()}-{os.getpid()}")
    return ControllerRunner(
        ReservationController(
            disks.client,
            lambda: disks.inventory,
            sequential=settings.disks.sequential,
            symmetric=settings.disks.symmetric,
            is_leader=lease.is_held,
        ),
        lease,
    )


def _connect(settings: Settings, cluster: str) -> tuple[KubernetesSettings, KubernetesClient] | None:
    """Return the admitted cluster's client, None where there is no way to reach it."""
    of: ClusterSettings | None = next((each for each in settings.clusters if each.name == cluster), None)
    if of is None or of.kubernetes is None:
        return None
    try:
        return of.kubernetes, wiring.connect_kubernetes(of.kubernetes)
    except ColocationError as error:
        _log_reached.error("the live cluster cannot be watched, the snapshot alone answers", error=str(error))
        return None


def watch_statuses(
    cluster: str, watching: Mapping[str, ClusterCache | DiskCache | None], now: float
) -> list[WatchStatus]:
    """Return how the watches of *cluster* are at *now*, by what they are for."""
    return [
        WatchStatus(cluster, resource, None if age is None else now - age, live.list_counts[resource], use=use)
        for use, live in watching.items()
        if live is not None
        for resource, age in live.staleness().items()
    ]


_log = structlog.get_logger(__name__)

#: How often files that may be renewed are looked at, and counts are left for the other processes, in seconds.
_HOUSEKEEPING = 1.0

#: How long a thread may hold Python's lock while another waits for it, in seconds; an answer takes about as long.
_SWITCH = 0.0002


#: How long a replica waits for its first snapshot before it answers without, in seconds.
_FIRST_SNAPSHOT = 20.0


class Worker:
    """Everything of one serving process; `start` and `close` its threads, `run` the server."""

    def __init__(self, settings: Settings, directory: Path | None, slot: int) -> None:
        """Put the parts together; raises `BadInput` for settings that cannot be served from."""
        serve = settings.serve
        served = wiring.ServedCluster.from_settings(settings)
        cluster = served.name
        policy = wiring.build_policy(settings, cluster)
        self._tls = create_tls_context(serve)
        self._connections = ConnectionCounts(directory, slot, serve.workers)
        patience = time.monotonic() + _FIRST_SNAPSHOT if settings.replica.writer is not None else 0.0
        token = Token(_secret_value(serve.token), serve.token_file)
        replicas = Token(_secret_value(serve.replica_token), serve.replica_token_file, "serve.replica_token")
        tally = (
            counters.read(directory / f"serving-{slot}.json") if directory is not None else counters.ServerCounters()
        )
        self.reservations = AssumedPods()
        others = PendingPodTracker(
            self.reservations, policy, lambda pod: self.state.current.view.snapshot.resolver.function_of(pod)
        )
        self.live = watch_cluster(settings, cluster, others)
        spent = CpuTimer()
        kubernetes = partial(wiring.connect_cluster, settings, cluster)
        self.hosts = HostJobs(ControlStore(settings.store.control), cluster, settings.hosts, kubernetes)
        views = ViewUpdater(served, policy, self.reservations, lambda: self.live)
        self.state: StateLoader[View] = StateLoader(
            settings.store.snapshot,
            cluster,
            self.hosts.wrap_view_builder(views, served),
            self._changes,
            lambda: self.reservations.changes,
            lambda: spent.seconds,
            served=served,
            directory=directory,
        )
        self.metrics = MetricsExporter(tally, directory, slot, serve.metrics_pairs)
        self.metrics.loads = partial(loader.get_load_stats, self.state)
        self.state.on_reload(self.metrics.update_snapshot)
        if not served.explicit:
            self.state.on_reload(partial(_warn_if_no_cluster_selected, served))
        disks = self.disks = watch_disks(settings, cluster)
        watching = {"answers": self.live, "disks": disks}
        self.metrics.watches = lambda: watch_statuses(cluster, watching, time.time())
        self._reservations: ControllerRunner | None = None
        reserving: ReservingPlanner | None = None
        if disks is not None:
            self.state.on_reload(disks.on_snapshot)
            if settings.disks.reserve:
                reserving = ReservingPlanner(disks.client, disks.inventory_for, symmetric=settings.disks.symmetric)
                self._reservations = create_disk_controller(settings, disks)
        kept = decision_log.DecisionLog(settings)
        self._history = kept
        self.spool = DecisionQueue(kept.append, tally.record_dropped)
        self._housekeeping = PeriodicTask(
            "housekeeping", _HOUSEKEEPING, self._keep_house(token, replicas), run_on_close=True
        )
        self._jobs = PeriodicTask("stream jobs", _HOUSEKEEPING, self.hosts.refresh)
        self.intents = IntentWatcher(settings.store.control, lambda: self.state.cluster)
        deadline = settings.advice.deadline.total_seconds()
        disk_desk = DiskPlanner(settings.disks, served, lambda: self.state.current.snapshot, disks)
        if disks is None:
            self.state.on_reload(disk_desk.on_snapshot)
        desk = Advisor(
            self.state,
            policy,
            intents=lambda: self.intents.current,
            deadline=deadline,
            on_rule_skipped=tally.record_skipped_rule,
            volumes=disk_desk.volumes if disks is not None else None,
            served=served,
        )
        self.app = create_app(
            Parts(
                snapshot=lambda: self.state.current.snapshot,
                decide=Decider(desk, self.reservations, spent).decide,
                recommend=desk.recommend,
                keep=self.spool,
                recent=lambda: self.spool.recent,
                history=kept.read,
                stored=kept.get,
                explain=partial(explain, settings, patience=decision_log.STORE_TIMEOUT),
                stale_after=settings.advice.stale_after,
                configured=wiring.configured_clusters(settings),
                ready=partial(loader.get_readiness, self.state, self.live, patience),
                metrics=self.metrics,
                tally=tally,
                intents=IntentStore(ControlStore(settings.store.control), self.intents.wake),
                reserving=reserving,
                company=desk.interference_scores if settings.disks.interference else None,
                disks=disk_desk,
                hosts=self.hosts,
                replication=Replication(settings.store),
                writer=settings.replica.writer,
                token=token,
                replicas=replicas,
                open_admission=serve.open_admission,
                client_ca=serve.client_ca is not None,
            )
        )

    @property
    def _threads(
        self,
    ) -> tuple[
        StateLoader[View]
        | PeriodicTask
        | ClusterCache
        | DiskCache
        | ControllerRunner
        | IntentWatcher
        | DecisionQueue
        | None,
        ...,
    ]:
        """What runs beside the server; what writes last is closed last."""
        watching = (self._reservations, self._jobs, self.intents, self.disks, self.live)
        return (*watching, self.state, self.spool, self._housekeeping)

    def start(self) -> None:
        """Start the threads."""
        for part in reversed(self._threads):
            if part is not None:
                part.start()

    def close(self) -> None:
        """Stop the threads; decisions that wait are written first."""
        for part in self._threads:
            if part is not None:
                part.close()
        self._history.close()

    def create_server(self) -> uvicorn.Server:
        """Make the server; its connections come from a socket that is handed to `run`."""
        tls = self._tls
        config = uvicorn.Config(
            self.app,
            http=ServerProtocol,
            ws="none",
            lifespan="off",
            interface="asgi3",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            timeout_graceful_shutdown=5,
            timeout_keep_alive=75,
            ssl_context_factory=(lambda _config, _default: tls) if tls is not None else None,
        )
        return BalancingServer(config, self._connections)

    def _changes(self) -> int:
        return self.hosts.changes + (self.live.changes if self.live is not None else 0)

    def _keep_house(self, *tokens: Token) -> Callable[[], None]:
        def work() -> None:
            for token in tokens:
                token.refresh()
            if self._tls is not None:
                self._tls.refresh()
            self.metrics.publish()

        return work


def _warn_if_no_cluster_selected(served: wiring.ServedCluster, snapshot: Snapshot) -> None:
    """Say that pods are advised of a cluster of which nothing is known, where one of several was meant."""
    if served.resolve(snapshot.clusters) is None:
        known = ", ".join(snapshot.clusters)
        _log.warning("pods are advised from nothing: set serve.cluster to a cluster that is known", known=known)


def _secret_value(secret: SecretStr | None) -> str | None:
    return None if secret is None else secret.get_secret_value()


def run(settings: Settings, sock: socket.socket, directory: Path | None, slot: int) -> None:
    """Serve until told to end."""
    tracing.start(settings.trace, "serve")
    process = Worker(settings, directory, slot)
    # The server raises the signal that ended it once more when it is done: there is still something to close.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # A thread that works beside the answers gives way to one sooner than after Python's usual 5 ms.
    sys.setswitchinterval(_SWITCH)
    process.start()
    try:
        process.create_server().run(sockets=[sock])
    finally:
        process.close()
        tracing.close()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the serving process that the supervisor describes."""
    parser = argparse.ArgumentParser(prog="python -m jobs.server.main")
    parser.add_argument("--config", type=Path)
    parser.add_argument("--descriptor", type=int, required=True)
    parser.add_argument("--directory", type=Path)
    parser.add_argument("--slot", type=int, default=0)
    given = parser.parse_args(arguments)
    logs.configure()
    try:
        settings = load_settings(given.config)
        logs.configure(logs.LEVELS[settings.log.level], settings.log.form)
        run(settings, socket.socket(fileno=given.descriptor), given.directory, given.slot)
    except ColocationError as error:
        _log.error("not served", error=str(error))
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main())
