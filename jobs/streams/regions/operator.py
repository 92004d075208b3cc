"""The consistent region operator of one stream job.

It acquires the job's lease and then runs the watches, the reconciler, the REST API and the metrics endpoint.
"""

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
import structlog

from jobs.runtime.http_limits import ServerThread
from jobs.runtime.signals import ShutdownEvent
from jobs.streams.regions import kubernetes_resources
from jobs.streams.regions.api import create_metrics_app, create_rest_app
from jobs.streams.regions.health_watch import HealthWatch
from jobs.streams.regions.kubernetes_resources import (
    JobResources,
    OperatorResource,
    RegionResource,
    VersionConflict,
    parse_region_resource,
)
from jobs.streams.regions.metrics import OperatorMetrics
from jobs.streams.regions.pe_notifier import AddressResolver, NotificationStore, Notifier
from jobs.streams.regions.reconciler import Reconciler
from jobs.streams.regions.work_queue import RegionChanged, RegionDeleted, RegionsListed, WorkQueue
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.lease import Lease
from pipeline.clients.watch import Watcher
from pipeline.errors import BadInput, TemporaryError
from pipeline.objects.api_structs import object_name

_log = structlog.get_logger(__name__)


class OperatorArgs(NamedTuple):
    """Job identity that the Deployment passes to the operator in environment variables.

    Attributes:
        regions: Number of regions, or None if not specified.
        job_id: UID of the job, or "" if not specified.
        generation: Generation of the job, or None if not specified.
    """

    regions: int | None = None
    job_id: str = ""
    generation: int | None = None

    def check(self, operator_resource: OperatorResource, name: str) -> None:
        """Check the operator's startup arguments against its ConsistentRegionOperator resource.

        Raises `BadInput` if the job ID or the number of regions differs. A different ``metadata.generation`` of the
        job is only logged, because the change may not affect the operator.
        """
        if self.job_id and operator_resource.job_id and self.job_id != operator_resource.job_id:
            raise BadInput(
                f"STREAMS_JOB_ID (--job-id): {self.job_id[:60]!r}, "
                f"but {name} belongs to job {operator_resource.job_id!r}"
            )
        if self.regions is not None and self.regions != operator_resource.regions:
            raise BadInput(
                f"NUM_CONSISTENT_REGIONS (--regions): {self.regions}, "
                f"but {name} has numRegions {operator_resource.regions}"
            )
        if self.generation is not None and operator_resource.generation not in ("", str(self.generation)):
            _log.warning(
                "operator was started for a different job generation",
                argument=self.generation,
                resource=operator_resource.generation,
            )


#: Arguments of an operator that was started manually.
NO_ARGS = OperatorArgs()


#: Minimum and maximum delay between attempts to read the operator's resource at startup.
_BACKOFF_RANGE_S = (0.2, 10.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class OperatorOptions:
    """The job, ports and lease duration of a region operator.

    `address` is the host name template of a processing element (see `AddressResolver`).
    """

    job: str
    namespace: str
    identity: str
    host: str = ""
    rest_port: int = 10000
    metrics_port: int = 9696
    notify_port: int = 10001
    address: str = "{job}-{pe}.{namespace}"
    lease_seconds: float = 15.0
    args: OperatorArgs = NO_ARGS


@dataclass(slots=True)
class RegionOperator:
    """The operator process that coordinates a stream job's checkpoints while it holds the job's Kubernetes Lease."""

    client: KubernetesClient
    options: OperatorOptions
    _stopped: ShutdownEvent = field(default_factory=ShutdownEvent)
    #: REST and metrics ports, set once the servers are listening.
    ports: tuple[int, int] = (0, 0)
    listening: threading.Event = field(default_factory=threading.Event)

    def stop(self) -> None:
        """Make `run` return soon. Safe to call from a signal handler."""
        self._stopped.set()

    def run(self) -> bool:
        """Acquire the lease and run until stopped.

        Returns:
            True if `stop` was called, False if the lease was lost.

        Raises:
            BadInput: If the operator's resource is invalid or belongs to another job.
            SourceError: If the resource is missing or the API server rejects the request.
        """
        options = self.options
        job_resources = JobResources(self.client, options.namespace, options.job)
        name = kubernetes_resources.operator_name(options.job)
        lease = Lease(
            self.client,
            options.namespace,
            name,
            options.identity,
            seconds=options.lease_seconds,
        )
        # Report a missing resource before waiting for the lease.
        if self._read_operator_resource(job_resources) is None:
            return True
        if not lease.acquire(self._stopped.is_set):
            lease.release()
            return True
        try:
            operator_resource = self._mark_started(job_resources)
            return True if operator_resource is None else self._lead(job_resources, operator_resource, lease)
        finally:
            lease.release()

    def _mark_started(self, job_resources: JobResources) -> OperatorResource | None:
        """Set ``status.hasStarted`` on the ConsistentRegionOperator, so that a later process can detect a restart.

        Return the resource as it was before, or None if the operator was stopped first.
        """
        while (operator_resource := self._read_operator_resource(job_resources)) is not None:
            if operator_resource.has_started:
                return operator_resource
            try:
                job_resources.mark_started(operator_resource)
                return operator_resource
            except VersionConflict:
                continue
            except TemporaryError as error:
                self._back_off(error, 0)
        return None

    def _read_operator_resource(self, job_resources: JobResources) -> OperatorResource | None:
        """Read the operator's resource, retrying temporary errors. Return None if stopped."""
        attempt = 0
        while not self._stopped.is_set():
            try:
                resource = job_resources.read_operator()
                self.options.args.check(resource, kubernetes_resources.operator_name(self.options.job))
                return resource
            except TemporaryError as error:
                self._back_off(error, attempt)
                attempt += 1
        return None

    def _back_off(self, error: TemporaryError, attempt: int) -> None:
        _log.warning("API server is unavailable; retrying operator startup", error=str(error))
        pause = min(_BACKOFF_RANGE_S[1], _BACKOFF_RANGE_S[0] * 2.0 ** min(attempt, 20))
        self._stopped.wait(max(pause, min(error.delay or 1.0, _BACKOFF_RANGE_S[1])))

    def _lead(self, job_resources: JobResources, operator_resource: OperatorResource, lease: Lease) -> bool:
        options = self.options
        work_queue = WorkQueue()
        notifications = NotificationStore()
        health_watch = HealthWatch(options.job, work_queue.put_recheck)
        addresses = AddressResolver(options.address, options.notify_port, options.job, options.namespace)
        notifier = Notifier(notifications, addresses)
        reconciler = Reconciler(
            work_queue,
            job_resources,
            notifications,
            notifier,
            health_watch.health,
            expected=operator_resource.regions,
            restarted=operator_resource.has_started,
            is_leader=lease.is_held,
        )
        gauges = OperatorMetrics(
            lambda: reconciler.observed_statuses,
            lambda: {
                "events": reconciler.handled,
                "ignored_events": reconciler.ignored,
                "datagrams": notifier.sent,
                "datagrams_failed": notifier.failed,
            },
        )
        rest = create_rest_app(
            notifications.encode_all, notifications.encode_one, reconciler.region, work_queue.put_event
        )
        with ServerThread(
            (rest, options.rest_port), (create_metrics_app(gauges.render), options.metrics_port), host=options.host
        ) as web:
            self.ports = web.ports
            watchers = _create_watchers(self.client, options, work_queue, health_watch)
            reconciler_thread = threading.Thread(
                target=reconciler.run,
                args=(lambda: self._stopped.is_set() or not lease.is_held(),),
                name="reconciler",
            )
            _log.info(
                "operator started",
                job=options.job,
                regions=operator_resource.regions,
                restarted=operator_resource.has_started,
                ports=web.ports,
            )
            try:
                notifier.start()
                reconciler_thread.start()
                for watcher in watchers:
                    watcher.start()
                self.listening.set()
                while reconciler_thread.is_alive() and not self._stopped.wait(0.1):
                    pass
                lost = not lease.is_held()
            finally:
                self._stopped.set()
                work_queue.close()
                for watcher in watchers:
                    watcher.stop()
                reconciler_thread.join(15.0)
                notifier.close()
        if lost:
            _log.error("lost the lease; stopping so that another operator can take over", job=options.job)
        return not lost


def _create_watchers(
    client: KubernetesClient, options: OperatorOptions, work_queue: WorkQueue, health_watch: HealthWatch
) -> Sequence[Watcher]:
    def warn(error: Exception) -> None:
        _log.warning("watch failed", error=str(error))

    def on_list(raws: Sequence[msgspec.Raw]) -> None:
        names = frozenset(object_name(raw).rpartition("/")[2] for raw in raws)
        work_queue.put_watch_event(
            RegionsListed([region for raw in raws if (region := _try_parse(raw)) is not None], names)
        )

    def on_event(kind: str, raw: msgspec.Raw) -> None:
        region = _try_parse(raw)
        if region is not None:
            work_queue.put_watch_event(RegionDeleted(region.name) if kind == "DELETED" else RegionChanged(region))

    kinds: tuple[tuple[str, str, Callable[..., None], Callable[..., None]], ...] = (
        (
            api_paths.PES.path(options.namespace),
            kubernetes_resources.pe_selector(options.job),
            health_watch.replace_elements,
            health_watch.on_element_event,
        ),
        (
            api_paths.PODS.path(options.namespace),
            kubernetes_resources.pod_selector(options.job),
            health_watch.replace_pods,
            health_watch.on_pod_event,
        ),
        (
            api_paths.REGIONS.path(options.namespace),
            f"{kubernetes_resources.JOB_LABEL}={options.job}",
            on_list,
            on_event,
        ),
    )
    return [
        Watcher(
            client,
            path,
            on_replace=replace,
            on_event=take,
            on_error=warn,
            label_selector=selector,
            backoff=(0.2, 10.0),
        )
        for path, selector, replace, take in kinds
    ]


def _try_parse(raw: msgspec.Raw) -> RegionResource | None:
    try:
        return parse_region_resource(raw)
    except BadInput as error:
        _log.error("skipping invalid region", error=str(error))
        return None
