"""The reservation controller: settles what the extender asked for, and looks after the taints of dedicated disks.

It runs only where the settings say that reservations are ours, never beside csi-baremetal's own controller, and one
process acts at a time (a Lease). A decision is written only against the version that was read, and the next one waits
until the live disks show it, so that no capacity is given twice.
"""

import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
import structlog

from jobs.disks.extender import RESERVATIONS_PATH
from jobs.regions.resources import KubernetesApi
from jobs.runtime.periodic import PeriodicTask
from pipeline.clients.lease import Lease
from pipeline.disk_records import Reservation
from pipeline.errors import BadInput, SourceError
from pipeline.objects import disks as wire
from rules.disks import dedication
from rules.disks.inventory import Inventory
from rules.disks.plan import Plan, plan_volumes
from rules.disks.reservations import decided_spec, reservation_name
from rules.disks.taints import taint_of

_log = structlog.get_logger(__name__)

CAPACITIES_PATH: Final = f"/apis/{wire.GROUP}/v1/availablecapacities"
_MERGE_PATCH: Final = "application/merge-patch+json"

#: A pod that has to wait is looked at again after the first pause so many times, then after the second (seconds).
_RETRY_DELAYS: Final = ((30, 1.5), (0, 12.0))
#: How long the live disks may take to show what was written, in seconds.
_CACHE_SYNC_TIMEOUT_S: Final = 5.0
#: A taint goes when nothing has spoken for it for so long: a volume may be seen after the end of its reservation.
_TAINT_GRACE_S: Final = 5.0
#: How often the controller looks, in seconds.
_POLL_INTERVAL_S: Final = 0.25


class ReservationController:
    """Works on the live *layout* through *api*; `work` is called again and again by one thread."""

    def __init__(
        self,
        api: KubernetesApi,
        layout: Callable[[], Inventory | None],
        *,
        sequential: bool = False,
        symmetric: bool = False,
        is_leader: Callable[[], bool] = lambda: True,
        grace: float = _TAINT_GRACE_S,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._api = api
        self._inventory = layout
        self._sequential, self._symmetric = sequential, symmetric
        self._is_leader = is_leader
        self._grace = grace
        self._clock = clock
        self._last_inventory: Inventory | None = None
        self._pending_statuses: dict[str, tuple[str, float]] = {}
        self._pending_taints: dict[str, tuple[str, float]] = {}
        self._unused_since: dict[str, float] = {}
        self._retries: dict[str, tuple[int, float]] = {}

    def reconcile(self) -> None:
        """Settle one reservation, and mend taints; nothing where another process acts or nothing is known yet."""
        disks = self._inventory()
        if disks is None or not self._is_leader() or not self._cache_has_writes(disks):
            return
        try:
            for reservation in disks.objects.reservations:
                if reservation.status == "REQUESTED" and self._is_due(reservation.name):
                    try:
                        written = self._decide(reservation, disks)
                    except SourceError as error:
                        if not error.reason.startswith("status_4"):
                            raise
                        # What the API server refuses of one is no reason to keep the others waiting.
                        self._postpone(reservation.name)
                        _log.warning("reservation not settled", reservation=reservation.name, error=str(error))
                        written = True
                    if written:
                        return  # the next one needs to see it
            if disks is not self._last_inventory or self._unused_since:
                self._reconcile_taints(disks)
                self._last_inventory = disks
        except SourceError as error:
            _log.warning("reservations not settled", error=str(error))

    def _cache_has_writes(self, disks: Inventory) -> bool:
        """Whether the disks show what was written last; what others changed at once is not waited for long."""
        status = {each.name: each.status for each in disks.objects.reservations}
        taints = {each.name: taint_of(each) for each in disks.objects.capacities} if self._pending_taints else {}
        self._pending_statuses = self._still_pending(self._pending_statuses, status)
        self._pending_taints = self._still_pending(self._pending_taints, taints)
        return not self._pending_statuses and not self._pending_taints

    def _still_pending(
        self, written: Mapping[str, tuple[str, float]], shown: Mapping[str, str]
    ) -> dict[str, tuple[str, float]]:
        return {
            name: (wanted, until)
            for name, (wanted, until) in written.items()
            if name in shown and shown[name] != wanted and self._clock() < until
        }

    def _is_due(self, name: str) -> bool:
        return self._clock() >= self._retries.get(name, (0, 0.0))[1]

    def _postpone(self, name: str) -> None:
        tries = self._retries.get(name, (0, 0.0))[0] + 1
        pause = next(seconds for most, seconds in _RETRY_DELAYS if not most or tries <= most)
        self._retries[name] = (tries, self._clock() + pause)

    def _decide(self, reservation: Reservation, disks: Inventory) -> bool:
        """Decide about one reservation; returns whether it was written."""
        path = f"{RESERVATIONS_PATH}/{reservation.name}"
        now: dict[str, Any] = msgspec.json.decode(self._api.get(path))
        spec = now.get("spec") or {}
        if spec.get("Status") != "REQUESTED":
            return False
        found = self._plan(reservation, disks)
        decided = None if found is None else decided_spec(spec, found, disks.node_ids)
        if found is None or decided is None:
            self._postpone(reservation.name)
            return False
        self._retries.pop(reservation.name, None)
        chosen = {each for node in found.plan.values() for each in node.values()}
        for capacity, text in found.taint.items():
            if capacity in chosen:
                patch = msgspec.json.encode(dedication.dedication_patch(text, reservation.name))
                self._api.send("PATCH", f"{CAPACITIES_PATH}/{capacity}", patch, _MERGE_PATCH)
                self._pending_taints[capacity] = (text, self._clock() + _CACHE_SYNC_TIMEOUT_S)
        try:
            self._api.send("PUT", path, msgspec.json.encode({**now, "spec": decided}))
        except SourceError as error:
            if error.reason != "status_409":
                raise
            return False
        self._pending_statuses[reservation.name] = (decided["Status"], self._clock() + _CACHE_SYNC_TIMEOUT_S)
        _log.info("reservation settled", reservation=reservation.name, status=decided["Status"])
        return True

    def _plan(self, reservation: Reservation, disks: Inventory) -> Plan | None:
        """Plan for the pod of *reservation* on the nodes that it asks for; None where the pod is not known (yet)."""
        pod = next(
            (
                each
                for each in disks.objects.pods
                if each.namespace == reservation.namespace
                and reservation_name(each.namespace, each.name) == reservation.name
            ),
            None,
        )
        if pod is None:
            return None
        nodes = [disks.node_names.get(identity, identity) for identity in reservation.requested]
        try:
            return plan_volumes(pod, disks, nodes, sequential=self._sequential, symmetric=self._symmetric)
        except BadInput as error:
            _log.warning("reservation rejected", reservation=reservation.name, error=str(error))
            return Plan("REJECTED")

    def _reconcile_taints(self, disks: Inventory) -> None:
        now, doomed = self._clock(), {}
        for change in dedication.taint_changes(disks):
            if change.action == "drop":
                since = doomed[change.capacity] = self._unused_since.get(change.capacity, now)
                if now - since < self._grace:
                    continue
            patch = msgspec.json.encode(dedication.taint_change_patch(change))
            try:
                self._api.send("PATCH", f"{CAPACITIES_PATH}/{change.capacity}", patch, _MERGE_PATCH)
            except SourceError as error:
                if error.reason != "status_404":
                    raise
            doomed.pop(change.capacity, None)
        self._unused_since = doomed


class ControllerRunner:
    """The controller in threads of its own: one waits for the lease and keeps it, one works while it is held."""

    def __init__(self, controller: ReservationController, lease: Lease) -> None:
        self._lease = lease
        self._stopped = threading.Event()
        self._lease_thread = threading.Thread(target=self._acquire_lease, name="reservation lease", daemon=True)
        self._thread = PeriodicTask("reservations", _POLL_INTERVAL_S, controller.reconcile)

    def start(self) -> None:
        """Begin."""
        self._lease_thread.start()
        self._thread.start()

    def close(self) -> None:
        """End, and let another process act at once."""
        self._stopped.set()
        self._thread.close()
        self._lease.release()

    def _acquire_lease(self) -> None:
        self._lease.acquire(self._stopped.is_set)
