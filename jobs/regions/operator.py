"""The operator of one job: watches, queue, consumer, REST, metrics, and the lease that lets it act.

What an operator is told of its job when it is started, held against the job's own resource.
"""

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
import structlog

from jobs.regions import resources as regions_resources
from jobs.regions.api import Rest, metrics
from jobs.regions.health_watch import HealthWatch
from jobs.regions.metrics import OperatorMetrics
from jobs.regions.notifier import AddressResolver, NotificationStore, Notifier
from jobs.regions.queue import RegionChanged, RegionDeleted, RegionsListed, WorkQueue
from jobs.regions.reconciler import Reconciler
from jobs.regions.resources import Conflict, JobResources, OperatorResource, RegionResource, parse_region_resource
from jobs.runtime.http_limits import ServerThread
from jobs.runtime.signals import ShutdownEvent
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.lease import Lease
from pipeline.clients.watch import Watcher
from pipeline.errors import BadInput, TemporaryError
from pipeline.objects.wire import object_name

_log_told = structlog.get_logger(__name__)


class OperatorArgs(NamedTuple):
    """The number of regions, the uid of the job and the job's generation; None and "" where nothing was said.

    A Deployment that was made of the resource says so in variables; where they differ it is not of that resource.
    """

    regions: int | None = None
    job_id: str = ""
    generation: int | None = None

    def check(self, started: OperatorResource, name: str) -> None:
        """Raise `BadInput` where the resource *name* is that of another job, or has other regions.

        Another generation alone is only logged: it may differ in nothing that an operator does.
        """
        if self.job_id and started.job_id and self.job_id != started.job_id:
            raise BadInput(
                f"STREAMS_JOB_ID (--job-id): {self.job_id[:60]!r}, but {name} is of the job {started.job_id!r}"
            )
        if self.regions is not None and self.regions != started.regions:
            raise BadInput(
                f"NUM_CONSISTENT_REGIONS (--regions): {self.regions}, but {name} says numRegions {started.regions}"
            )
        if self.generation is not None and started.generation not in ("", str(self.generation)):
            _log_told.warning("started for another generation", told=self.generation, resource=started.generation)


#: An operator that a person starts is told nothing.
NO_ARGS = OperatorArgs()


_log = structlog.get_logger(__name__)

#: Pauses between tries to read the job's resource at the start, in seconds: doubled from the first to the last.
_BACKOFF_RANGE_S = (0.2, 10.0)


@dataclass(frozen=True, slots=True)
class OperatorOptions:
    """What an operator is told: *address* is the template of a PE's host (`jobs.regions.notifier.AddressResolver`)."""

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
class Operator:
    """Runs until `stop`; `run` returns whether it ended because it was asked to."""

    client: KubernetesClient
    options: OperatorOptions
    _stopped: ShutdownEvent = field(default_factory=ShutdownEvent)
    #: The ports that are listened on, once they are: REST and metrics.
    ports: tuple[int, int] = (0, 0)
    listening: threading.Event = field(default_factory=threading.Event)

    def stop(self) -> None:
        """End `run` soon; may be called from a signal handler."""
        self._stopped.set()

    def run(self) -> bool:
        """Wait for the lease, act until stopped or until the lease is lost; raises `BadInput`, `SourceError`."""
        options = self.options
        resources = JobResources(self.client, options.namespace, options.job)
        name = regions_resources.operator_name(options.job)
        lease = Lease(
            self.client,
            regions_resources.leases_path(options.namespace),
            name,
            options.identity,
            seconds=options.lease_seconds,
        )
        if (
            self._read_operator_resource(resources) is None
        ):  # a job without one is said at once, and not when the lease is free
            return True
        if not lease.acquire(self._stopped.is_set):
            lease.release()
            return True
        try:
            started = self._mark_started(resources)
            return True if started is None else self._lead(resources, started, lease)
        finally:
            lease.release()

    def _mark_started(self, resources: JobResources) -> OperatorResource | None:
        """Note that an operator runs, before anything else happens; return what was noted before."""
        while (started := self._read_operator_resource(resources)) is not None:
            if started.has_started:
                return started
            try:
                resources.mark_started(started)
                return started
            except Conflict:
                continue
            except TemporaryError as error:
                self._back_off(error, 0)
        return None

    def _read_operator_resource(self, resources: JobResources) -> OperatorResource | None:
        """Read the job's own resource, for as long as it takes; None where `stop` came first.

        Raises `Permanent` where the API server refuses, and `BadInput` where the resource is not the one that this
        operator was started for: trying again would change nothing.
        """
        tries = 0
        while not self._stopped.is_set():
            try:
                found = resources.read_operator()
                self.options.args.check(found, regions_resources.operator_name(self.options.job))
                return found
            except TemporaryError as error:
                self._back_off(error, tries)
                tries += 1
        return None

    def _back_off(self, error: TemporaryError, tries: int) -> None:
        _log.warning("operator not started yet", error=str(error))
        pause = min(_BACKOFF_RANGE_S[1], _BACKOFF_RANGE_S[0] * 2.0 ** min(tries, 20))
        self._stopped.wait(max(pause, min(error.delay, _BACKOFF_RANGE_S[1])))

    def _lead(self, resources: JobResources, started: OperatorResource, lease: Lease) -> bool:
        options = self.options
        inbox, boards = WorkQueue(), NotificationStore()
        surroundings = HealthWatch(options.job, inbox.put_recheck)
        addresses = AddressResolver(options.address, options.notify_port, options.job, options.namespace)
        messenger = Notifier(boards, addresses)
        consumer = Reconciler(
            inbox,
            resources,
            boards,
            messenger,
            surroundings.health,
            expected=started.regions,
            restarted=started.has_started,
            is_leader=lease.is_held,
        )
        gauges = OperatorMetrics(
            lambda: consumer.observed_statuses,
            lambda: {
                "events": consumer.handled,
                "ignored_events": consumer.ignored,
                "datagrams": messenger.sent,
                "datagrams_failed": messenger.failed,
            },
        )
        rest = Rest(boards.encode_all, boards.encode_one, consumer.region, inbox.put_event)
        with ServerThread(
            (rest, options.rest_port), (metrics(gauges.render), options.metrics_port), host=options.host
        ) as web:
            self.ports = web.ports
            watchers = _create_watchers(self.client, options, inbox, surroundings)
            consuming = threading.Thread(
                target=consumer.run, args=(lambda: self._stopped.is_set() or not lease.is_held(),), name="consumer"
            )
            _log.info(
                "operator started",
                job=options.job,
                regions=started.regions,
                restarted=started.has_started,
                ports=web.ports,
            )
            try:
                messenger.start()
                consuming.start()
                for watcher in watchers:
                    watcher.start()
                self.listening.set()
                while consuming.is_alive() and not self._stopped.wait(0.1):
                    pass
                lost = not lease.is_held()
            finally:
                self._stopped.set()
                inbox.close()
                for watcher in watchers:
                    watcher.stop()
                consuming.join(15.0)
                messenger.close()
        if lost:
            _log.error("the lease was lost: another operator may act", job=options.job)
        return not lost


def _create_watchers(
    client: KubernetesClient, options: OperatorOptions, inbox: WorkQueue, surroundings: HealthWatch
) -> Sequence[Watcher]:
    def warn(error: Exception) -> None:
        _log.warning("watch failed", error=str(error))

    def listed(raws: Sequence[msgspec.Raw]) -> None:
        names = frozenset(object_name(raw).rpartition("/")[2] for raw in raws)
        inbox.put_watch_event(RegionsListed([found for raw in raws if (found := _try_parse(raw)) is not None], names))

    def event(kind: str, raw: msgspec.Raw) -> None:
        found = _try_parse(raw)
        if found is not None:
            inbox.put_watch_event(RegionDeleted(found.name) if kind == "DELETED" else RegionChanged(found))

    kinds: tuple[tuple[str, str, Callable[..., None], Callable[..., None]], ...] = (
        (
            regions_resources.pes_path(options.namespace),
            regions_resources.pe_selector(options.job),
            surroundings.replace_elements,
            surroundings.on_element_event,
        ),
        (
            regions_resources.pods_path(options.namespace),
            regions_resources.pod_selector(options.job),
            surroundings.replace_pods,
            surroundings.on_pod_event,
        ),
        (
            regions_resources.regions_path(options.namespace),
            f"{regions_resources.JOB_LABEL}={options.job}",
            listed,
            event,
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
        _log.error("region left alone", error=str(error))
        return None
