"""Entry point of the worker process, and the one place where the server's components are wired together.

The supervisor starts the worker as ``python -m colocation_advisor.server.main`` and passes it the listening socket.
"""

import argparse
import asyncio
import os
import signal
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol

import structlog
import uvicorn
from litestar import Router

from colocation_advisor.report.pair_evidence import explain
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
from colocation_advisor.server.auth import AuthPolicy
from colocation_advisor.server.ended_sessions import EndedSessions
from colocation_advisor.server.metrics.exposition import MetricsExporter
from colocation_advisor.server.schemas import RecommendationRequest
from colocation_advisor.server.state.assumed_pods import AssumedPods, PendingPodTracker
from colocation_advisor.server.state.cluster_cache import ClusterCache
from colocation_advisor.server.state.refusals import RefusalTracker
from colocation_advisor.server.state.snapshot_loader import StateLoader, get_load_stats, get_readiness
from colocation_advisor.server.state.view_updater import ViewUpdater
from colocation_advisor.server.ui import routes as ui_routes
from colocation_advisor.server.ui.context import Backend
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.decider import Decider
from colocation_advisor.server.webhook.decision_log import STORE_TIMEOUT, DecisionLog, DecisionQueue
from colocation_advisor.server.webhook.handler import AdmissionHandler
from featurestore.records.trials import TrialStatus
from featurestore.snapshot import Snapshot
from featurestore.store.engine.control_store import ControlStore
from jobs.config import DiskSettings, KubernetesSettings, Settings, client_factories, cluster_names, load_settings
from jobs.disks.inventory_cache import DiskCache
from jobs.disks.planning_service import DiskPlanner
from jobs.disks.reservation_controller import ControllerRunner, ReservationController
from jobs.disks.scheduler_extender import ReservingPlanner
from jobs.hpa.intent_store import IntentStore, IntentWatcher
from jobs.release_input import ReleaseInput
from jobs.runtime import logs
from jobs.runtime.http_limits import ServerProtocol, uvicorn_config
from jobs.runtime.periodic import PeriodicTask
from jobs.runtime.request_counters import ServerCounters
from jobs.runtime.status_files import WatchStatus
from jobs.runtime.tls import create_tls_context
from jobs.streams.hosts.job_service import HostJobs
from jobs.trial.assignment import TrialWatcher
from jobs.trial.trial_store import list_statuses
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.lease import Lease
from pipeline.errors import ColocationError
from pipeline.objects import parse_node
from pipeline.records import Pod
from rules.recommend import Recommendation
from rules.view.view import View

#: Interval for checking credential files, stream jobs and trials for changes.
_POLL_INTERVAL_S: Final = 1.0
#: With Python's default of 5 ms, a background thread that holds the GIL would delay the webhook noticeably.
_GIL_SWITCH_INTERVAL_S: Final = 0.0002
#: Threads for blocking handlers. asyncio's default is so small that a few slow requests would block all others.
_HANDLER_THREADS: Final = 40
#: A new replica reports "starting" until it has a snapshot or this time has passed.
_FIRST_SNAPSHOT_TIMEOUT_S: Final = 20.0
#: Timeout for checking a client's token with the API server.
_REVIEW_TIMEOUT: Final = timedelta(seconds=5)

_log = structlog.get_logger(__name__)


class _BackgroundTask(Protocol):
    def start(self) -> None: ...

    def close(self) -> None: ...


class _Server(uvicorn.Server):
    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_HANDLER_THREADS, "handler"))
        await super().startup(sockets)


class Worker:
    """The components of the worker process.

    Args:
        settings: All settings. Each component receives only the group that it needs.
        directory: The supervisor's shared directory, or None if there is no supervisor.

    Raises:
        BadInput: If the settings are unusable.
    """

    def __init__(self, settings: Settings, directory: Path | None) -> None:
        self._settings = settings
        self._directory = directory
        self._served = served = client_factories.ServedCluster.from_settings(settings)
        policy = client_factories.build_policy(settings, served.name)
        counters = ServerCounters()
        connect = partial(client_factories.connect_cluster, settings, served.name)
        ended_sessions = EndedSessions(ControlStore(settings.store.control), settings.replica)
        self._auth = AuthPolicy.from_settings(settings.serve, partial(connect, _REVIEW_TIMEOUT), ended_sessions)
        self._tls = create_tls_context(settings.serve)

        # Inputs that change between snapshots.
        kubernetes = next((cluster.kubernetes for cluster in settings.clusters if cluster.name == served.name), None)
        self.assumed_pods = AssumedPods()
        self.refusals = RefusalTracker(policy, self._would_show)
        pending_pods = PendingPodTracker(self.assumed_pods, policy, self._function_of)
        self.cluster_cache = _watch_cluster(kubernetes, pending_pods, self.refusals)
        self.disk_cache = _watch_disks(kubernetes, served.name) if settings.disks.live else None
        self._intents = IntentWatcher(settings.store.control, lambda: self.state.cluster)
        self.trials = TrialWatcher(settings.store.control)
        self._host_jobs = HostJobs(ControlStore(settings.store.control), served.name, connect)

        # The snapshot, and the view that combines it with those inputs.
        views = ViewUpdater(served, policy, self.assumed_pods, lambda: self.cluster_cache)
        self.state: StateLoader[View] = StateLoader(
            settings.store.snapshot,
            served.name,
            self._host_jobs.wrap_view_builder(views, served),
            cluster_changes=self._cluster_changes,
            served=served,
            directory=directory,
        )
        self._disk_planner = DiskPlanner(settings.disks, served, self._snapshot, self.disk_cache)
        self._metrics = MetricsExporter(
            counters,
            directory,
            settings.serve.metrics_pairs,
            settings=settings,
            get_load_status=partial(get_load_stats, self.state),
            get_watches=self._watch_statuses,
            get_trials=self._trial_statuses,
            get_refusals=self.refusals.list_paused,
        )
        self.state.on_reload(self._metrics.update_snapshot)
        self.state.on_reload((self._disk_planner if self.disk_cache is None else self.disk_cache).on_snapshot)
        if not served.explicit:
            self.state.on_reload(self._warn_if_no_cluster_selected)

        # Request handling.
        advisor = Advisor(
            self.state,
            policy,
            intents=lambda: self._intents.current,
            trials=lambda: self.trials.current,
            on_rule_skipped=counters.record_skipped_rule,
            volumes=None if self.disk_cache is None else self._disk_planner.volumes,
            served=served,
        )
        decider = Decider(advisor, self.assumed_pods, self.refusals)
        self._decision_log = DecisionLog(settings.store)
        self.decision_queue = DecisionQueue(
            self._decision_log.append, counters.record_dropped, self._namespace_exists
        )
        self.app = create_app(
            AdmissionHandler(decider.decide, self.decision_queue, counters),
            [*self._core_routers(advisor), *self._feature_routers(advisor, counters)],
            self._auth,
            counters.record_unauthorized,
            settings.replica.writer,
        )

        # Started in this order and closed in reverse, so that the decision queue outlives its producers.
        tasks: list[_BackgroundTask | None] = [
            PeriodicTask("credentials", _POLL_INTERVAL_S, self._reload_credentials),
            self.decision_queue,
            self.state,
            self.cluster_cache,
            self.disk_cache,
            self._intents,
            PeriodicTask("stream jobs", _POLL_INTERVAL_S, self._host_jobs.refresh),
            PeriodicTask("trials", _POLL_INTERVAL_S, self.trials.refresh),
            _create_disk_controller(settings.disks, self.disk_cache),
        ]
        self._tasks = [task for task in tasks if task is not None]

    def start(self) -> None:
        """Start the background threads."""
        # A halt must apply to the first pod. If the control store is unreadable, the periodic task reports that.
        with suppress(ColocationError):
            self.trials.refresh()
        for task in self._tasks:
            task.start()

    def close(self) -> None:
        """Stop the background threads and write the queued decisions."""
        for task in reversed(self._tasks):
            task.close()
        self._decision_log.close()

    def create_server(self) -> uvicorn.Server:
        """Create the HTTP server. Pass the listening socket to its `run` method."""
        config = uvicorn_config(
            self.app,
            ServerProtocol,
            timeout_graceful_shutdown=5,
            ssl_context_factory=None if self._tls is None else lambda *_: self._tls,
        )
        return _Server(config)

    def _core_routers(self, advisor: Advisor) -> list[Router]:
        settings = self._settings
        clusters = cluster_names.configured_clusters(settings)
        backend = Backend(
            settings=settings,
            directory=self._directory,
            get_snapshot=self._snapshot,
            get_sources=partial(sources.read_sources, self._snapshot, settings, self._directory),
            get_trials=self._trial_statuses,
            decisions=decisions.DecisionReader(self._decision_log, self.decision_queue),
            explain=partial(explain, settings, timeout=STORE_TIMEOUT),
            get_refusals=self.refusals.list_paused,
        )
        starting_until = 0.0 if settings.replica.writer is None else time.monotonic() + _FIRST_SNAPSHOT_TIMEOUT_S
        return [
            recommendations.create_router(partial(self._recommend, advisor), advisor.recommend_by_name),
            tables.create_router(self._snapshot, clusters, self._directory, settings),
            decisions.create_router(backend.decisions, self._snapshot, clusters),
            sources.create_router(backend.get_sources),
            evidence.create_router(self._snapshot, clusters, backend.explain),
            findings.create_router(self._snapshot, settings),
            ui_routes.create_router(backend),
            trial_api.create_router(settings, advisor.select_cluster, self.trials.refresh),
            replication.create_router(settings.store),
            health_and_metrics.create_router(
                self._metrics, partial(get_readiness, self.state, self.cluster_cache, starting_until)
            ),
        ]

    def _feature_routers(self, advisor: Advisor, counters: ServerCounters) -> list[Router]:
        disks = self._settings.disks
        cache = self.disk_cache
        reserving_planner = None
        if cache is not None and disks.reserve:
            reserving_planner = ReservingPlanner(cache.client, cache.inventory_for, symmetric=disks.symmetric)
        interference_scores = advisor.interference_scores if disks.interference else None
        intents = IntentStore(ControlStore(self._settings.store.control), self._intents.wake)
        return [
            hosts_api.create_router(self._host_jobs, counters.record_feature_rejection, advisor.policy),
            disks_api.create_router(
                self._disk_planner, counters.record_feature_rejection, reserving_planner, interference_scores
            ),
            hpa_api.create_router(intents, self._snapshot, counters.record_feature_rejection, advisor.policy),
        ]

    def _recommend(
        self, advisor: Advisor, request: RecommendationRequest, release: ReleaseInput | None
    ) -> list[Recommendation]:
        if release is None:
            return [advisor.recommend(request)]
        find_volumes = partial(self._disk_planner.volumes_of_manifest, cluster=request.cluster)
        return advisor.recommend_release(request, release, find_volumes)

    def _snapshot(self) -> Snapshot:
        return self.state.current.snapshot

    def _trial_statuses(self) -> list[TrialStatus]:
        return list_statuses(ControlStore(self._settings.store.control))

    def _function_of(self, pod: Pod) -> str:
        return self.state.current.view.snapshot.resolver.function_of(pod)

    def _would_show(self, namespace: str, pod: Mapping[str, Any]) -> bool:
        return self.cluster_cache is not None and self.cluster_cache.would_show(namespace, pod)

    def _namespace_exists(self, name: str) -> bool:
        return self.cluster_cache is None or self.cluster_cache.may_have_namespace(name)

    def _cluster_changes(self) -> int:
        watched = 0 if self.cluster_cache is None else self.cluster_cache.changes
        return watched + self._host_jobs.changes + self.assumed_pods.changes

    def _watch_statuses(self) -> list[WatchStatus]:
        now = time.time()
        cluster = self._served.name
        return [
            WatchStatus(cluster, resource, None if age is None else now - age, cache.list_counts[resource], use=use)
            for use, cache in (("answers", self.cluster_cache), ("disks", self.disk_cache))
            if cache is not None
            for resource, age in cache.staleness().items()
        ]

    def _reload_credentials(self) -> None:
        self._auth.refresh()
        if self._tls is not None:
            self._tls.refresh()

    def _warn_if_no_cluster_selected(self, snapshot: Snapshot) -> None:
        if self._served.resolve(snapshot.clusters) is None:
            _log.warning(
                "the snapshot contains several clusters and none is selected, so recommendations use no model; "
                "set serve.cluster",
                clusters=", ".join(snapshot.clusters),
            )


def _connect(settings: KubernetesSettings | None) -> KubernetesClient | None:
    """Return a Kubernetes client, or None if no connection is configured or its settings are unusable."""
    if settings is None:
        return None
    try:
        return client_factories.connect_kubernetes(settings)
    except ColocationError as error:
        _log.error("cannot watch the cluster; recommendations use only the snapshot", error=str(error))
        return None


def _watch_cluster(
    settings: KubernetesSettings | None, pending_pods: PendingPodTracker, refusals: RefusalTracker
) -> ClusterCache | None:
    if settings is None or (client := _connect(settings)) is None:
        return None

    def on_pod(pod: Pod, exists: bool) -> None:
        pending_pods(pod, exists)
        refusals(pod, exists)

    return ClusterCache(
        client,
        annotations=(*pending_pods.annotations, refusals.annotation),
        node=partial(parse_node, bandwidth_label=settings.bandwidth_label, disk_label=settings.disk_label),
        on_pod=on_pod,
    )


def _watch_disks(settings: KubernetesSettings | None, cluster: str) -> DiskCache | None:
    client = _connect(settings)
    return None if client is None else DiskCache(client, cluster)


def _create_disk_controller(settings: DiskSettings, cache: DiskCache | None) -> ControllerRunner | None:
    """Create the controller that reserves disks for pods in the csi-baremetal storage driver, if it is enabled.

    A Kubernetes Lease keeps it active in only one server process.
    """
    if cache is None or not settings.reserve:
        return None
    lease = Lease(cache.client, settings.namespace, "colocation-disks", f"{socket.gethostname()}-{os.getpid()}")
    controller = ReservationController(
        cache.client,
        lambda: cache.inventory,
        sequential=settings.sequential,
        symmetric=settings.symmetric,
        dedicated_namespaces=settings.dedicated_namespaces,
        is_leader=lease.is_held,
    )
    return ControllerRunner(controller, lease)


def run(settings: Settings, sock: socket.socket, directory: Path | None) -> None:
    """Run a worker until it receives SIGTERM or SIGINT."""
    worker = Worker(settings, directory)
    # uvicorn raises the stop signal again after it has shut down. Ignore it, so that the cleanup below runs.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    sys.setswitchinterval(_GIL_SWITCH_INTERVAL_S)
    worker.start()
    try:
        worker.create_server().run(sockets=[sock])
    finally:
        worker.close()


def main(arguments: Sequence[str] | None = None) -> int:
    """Parse the supervisor's arguments, run a worker, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m colocation_advisor.server.main")
    parser.add_argument("--config", type=Path, help="settings file")
    parser.add_argument("--descriptor", type=int, required=True, help="file descriptor of the listening socket")
    parser.add_argument("--directory", type=Path, help="directory shared with the supervisor")
    args = parser.parse_args(arguments)
    logs.configure()
    try:
        settings = load_settings(args.config)
        logs.configure(logs.LEVELS[settings.log.level])
        run(settings, socket.socket(fileno=args.descriptor), args.directory)
    except ColocationError as error:
        _log.error("cannot start the worker", error=str(error))
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main())
