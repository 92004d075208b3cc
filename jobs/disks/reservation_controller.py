"""A controller that grants or rejects reservations (AvailableCapacityReservation), and taints dedicated drives.

It replaces csi-baremetal's own controller; the two must not run together. A Lease elects one active process. Each
decision is written with optimistic concurrency, and the next one waits until the cache shows it, so that no capacity
is reserved twice. Namespaces take turns. Each reserved volume needs a claim of its own, which counts towards a quota.
"""

import math
import threading
import time
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

import msgspec
import structlog

from jobs.runtime.periodic import PeriodicTask
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.lease import Lease
from pipeline.disk_records import DiskPod, Reservation
from pipeline.errors import BadInput, SourceError
from pipeline.objects.disks import parse_disk_object
from rules.disks import automatic_taints
from rules.disks.inventory import DiskIndex
from rules.disks.plan import DrivePlan, plan_volumes
from rules.disks.reservations import decided_spec, matches_claims
from rules.disks.taints import taint_of

_log = structlog.get_logger(__name__)

_MERGE_PATCH: Final = "application/merge-patch+json"

#: Retry schedule for postponed reservations, as (number of retries, seconds). 0 retries means unlimited.
_RETRY_DELAYS: Final = ((30, 1.5), (0, 12.0))
#: Maximum time to wait for a write to appear in the cache.
_CACHE_SYNC_TIMEOUT_S: Final = 5.0
#: An unused taint is kept this long, because a volume may appear in the cache after its reservation has ended.
_TAINT_GRACE_S: Final = 5.0
_POLL_INTERVAL_S: Final = 0.25


class ReservationController:
    """Grants or rejects reservations. One thread calls `reconcile` repeatedly."""

    def __init__(
        self,
        api: KubernetesClient,
        inventory: Callable[[], DiskIndex | None],
        *,
        sequential: bool = False,
        symmetric: bool = False,
        dedicated_namespaces: Collection[str] = (),
        is_leader: Callable[[], bool] = lambda: True,
        grace: float = _TAINT_GRACE_S,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._api = api
        self._inventory = inventory
        self._sequential = sequential
        self._symmetric = symmetric
        self._dedicated_namespaces = dedicated_namespaces
        self._is_leader = is_leader
        self._grace = grace
        self._clock = clock
        self._last_inventory: DiskIndex | None = None
        self._pending_statuses: dict[str, tuple[str, float]] = {}
        self._pending_taints: dict[str, tuple[str, float]] = {}
        self._unused_since: dict[str, float] = {}
        self._retries: dict[str, tuple[int, float]] = {}
        self._last_turns: dict[str, float] = {}

    def reconcile(self) -> None:
        """Update the taints of dedicated drives, and decide at most one reservation.

        Does nothing unless this process is the leader and the cache reflects its earlier writes.
        """
        for step in (self._reconcile_taints, self._decide_next):
            inventory = self._inventory()
            if inventory is None or not self._is_leader() or not self._cache_has_writes(inventory):
                return
            try:
                step(inventory)
            except SourceError as error:
                _log.warning("could not reconcile reservations; will retry", error=str(error))

    def _decide_next(self, inventory: DiskIndex) -> None:
        """Decide one reservation of the namespace that has waited longest, its withdrawals first."""

        def rank(reservation: Reservation) -> tuple[float, bool, bool]:
            is_request = reservation.status == "REQUESTED"
            has_pod = _find_pod(reservation, inventory) is not None  # Without one, it only occupies a name.
            return self._last_turns.get(reservation.namespace, -math.inf), is_request, has_pod

        undecided = [each for each in inventory.objects.reservations if _needs_decision(each, inventory)]
        for reservation in sorted(undecided, key=rank):
            if not self._is_due(reservation.name):
                continue
            self._last_turns[reservation.namespace] = self._clock()
            try:
                if self._decide(reservation, inventory):
                    return  # The next decision must see this write.
            except SourceError as error:
                if not error.reason.startswith("status_4"):
                    raise
                # One rejected write must not block the other reservations.
                self._postpone(reservation.name)
                _log.warning(
                    "could not update a reservation; will retry", reservation=reservation.name, error=str(error)
                )
                return

    def _cache_has_writes(self, inventory: DiskIndex) -> bool:
        """Return whether the cache shows this controller's recent writes, ignoring those that have timed out."""
        status = {reservation.name: reservation.status for reservation in inventory.objects.reservations}
        taints = (
            {capacity.name: taint_of(capacity) for capacity in inventory.objects.capacities}
            if self._pending_taints
            else {}
        )
        self._pending_statuses = self._still_pending(self._pending_statuses, status)
        self._pending_taints = self._still_pending(self._pending_taints, taints)
        return not self._pending_statuses and not self._pending_taints

    def _still_pending(
        self, written: Mapping[str, tuple[str, float]], cached: Mapping[str, str]
    ) -> dict[str, tuple[str, float]]:
        return {
            name: (expected, deadline)
            for name, (expected, deadline) in written.items()
            if name in cached and cached[name] != expected and self._clock() < deadline
        }

    def _is_due(self, name: str) -> bool:
        return self._clock() >= self._retries.get(name, (0, 0.0))[1]

    def _postpone(self, name: str) -> None:
        attempts = self._retries.get(name, (0, 0.0))[0] + 1
        delay = next(
            seconds for max_attempts, seconds in _RETRY_DELAYS if not max_attempts or attempts <= max_attempts
        )
        self._retries[name] = (attempts, self._clock() + delay)

    def _decide(self, reservation: Reservation, inventory: DiskIndex) -> bool:
        """Grant or reject one request for drive space, and return whether the result was saved."""
        path = api_paths.RESERVATIONS.path(None, reservation.name)
        current: dict[str, Any] = msgspec.json.decode(self._api.get(path))
        if parse_disk_object(current) != reservation:  # The cache is behind.
            return False
        plan = self._plan(reservation, inventory)
        decided = decided_spec(current["spec"], plan, inventory.node_ids)
        if decided is None:
            self._postpone(reservation.name)
            return False
        self._retries.pop(reservation.name, None)
        chosen = {name for node in plan.plan.values() for name in node.values()}
        for capacity, text in plan.taint.items():
            if capacity in chosen:
                patch = msgspec.json.encode(automatic_taints.dedication_patch(text, reservation.name))
                self._api.send("PATCH", api_paths.CAPACITIES.path(None, capacity), patch, _MERGE_PATCH)
                self._pending_taints[capacity] = (text, self._clock() + _CACHE_SYNC_TIMEOUT_S)
        try:
            self._api.send("PUT", path, msgspec.json.encode({**current, "spec": decided}))
        except SourceError as error:
            if error.reason != "status_409":
                raise
            return False
        self._pending_statuses[reservation.name] = (decided["Status"], self._clock() + _CACHE_SYNC_TIMEOUT_S)
        _log.info("reservation decided", reservation=reservation.name, status=decided["Status"])
        return True

    def _plan(self, reservation: Reservation, inventory: DiskIndex) -> DrivePlan:
        """Plan a reservation's volumes on the requested nodes, or withdraw one that has been granted."""
        pod = _find_pod(reservation, inventory)
        if pod is None or reservation.status == "RESERVED":
            return DrivePlan("REJECTED")
        if not matches_claims(reservation, pod, inventory) or _shares_claim(reservation, inventory):
            return DrivePlan("REJECTED")  # The extender requests it again, with the claims of that time.
        nodes = [inventory.node_names.get(node_id, node_id) for node_id in reservation.requested]
        try:
            plan = plan_volumes(pod, inventory, nodes, sequential=self._sequential, symmetric=self._symmetric)
            if plan.taint and pod.namespace not in self._dedicated_namespaces:  # A taint keeps other tenants out.
                raise BadInput(f"a dedicated drive needs namespace {pod.namespace} in disks.dedicated_namespaces")
            return plan
        except BadInput as error:
            _log.warning("reservation rejected", reservation=reservation.name, error=str(error))
            return DrivePlan("REJECTED")

    def _reconcile_taints(self, inventory: DiskIndex) -> None:
        if inventory is self._last_inventory and not self._unused_since:
            return
        now = self._clock()
        unused_since = {}
        for change in automatic_taints.taint_changes(inventory):
            if change.action == "drop":
                since = unused_since[change.capacity] = self._unused_since.get(change.capacity, now)
                if now - since < self._grace:
                    continue
            patch = msgspec.json.encode(automatic_taints.taint_change_patch(change))
            try:
                self._api.send("PATCH", api_paths.CAPACITIES.path(None, change.capacity), patch, _MERGE_PATCH)
            except SourceError as error:
                if error.reason != "status_404":
                    raise
            if change.action == "drop":
                self._pending_taints[change.capacity] = ("", now + _CACHE_SYNC_TIMEOUT_S)
                del unused_since[change.capacity]
        self._unused_since = unused_since
        self._last_inventory = inventory


def _find_pod(reservation: Reservation, inventory: DiskIndex) -> DiskPod | None:
    name = reservation.name.removeprefix(f"{reservation.namespace}-")
    return inventory.pods.get((reservation.namespace, name))


def _needs_decision(reservation: Reservation, inventory: DiskIndex) -> bool:
    """Return whether a reservation is requested, or has been granted and is no longer needed."""
    if reservation.status == "RESERVED":
        pod = _find_pod(reservation, inventory)
        return pod is None or not matches_claims(reservation, pod, inventory)
    return reservation.status == "REQUESTED"


def _shares_claim(reservation: Reservation, inventory: DiskIndex) -> bool:
    """Return whether a granted reservation already holds space for one of the requested claims."""
    claims = {reserved.request.name for reserved in reservation.requests}
    return any(
        reserved.request.name in claims
        for other in inventory.objects.reservations
        if other.status == "RESERVED" and other.namespace == reservation.namespace
        for reserved in other.requests
    )


class ControllerRunner:
    """Runs a controller in one thread, and acquires its Lease in another."""

    def __init__(self, controller: ReservationController, lease: Lease) -> None:
        self._lease = lease
        self._stopped = threading.Event()
        self._lease_thread = threading.Thread(target=self._acquire_lease, name="reservation lease", daemon=True)
        self._thread = PeriodicTask("reservations", _POLL_INTERVAL_S, controller.reconcile)

    def start(self) -> None:
        """Start the leader election and the controller's reconcile loop in background threads."""
        self._lease_thread.start()
        self._thread.start()

    def close(self) -> None:
        """Stop, and release the Lease so that another process can take over immediately."""
        self._stopped.set()
        self._thread.close()
        self._lease.release()

    def _acquire_lease(self) -> None:
        self._lease.acquire(self._stopped.is_set)
