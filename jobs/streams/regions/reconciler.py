"""Apply queued events to the state machines of a stream job's consistent regions.

The reconciler computes a transition and writes the new status with optimistic locking. Only after the API server
accepts it are the processing elements (PEs) notified and timers started. Progress marks, which record the PEs that
have finished a drain or reset, are written in batches, because a restarted controller resets the region anyway.
Transitions that change nothing are not written.
"""

import time
from collections.abc import Callable, Iterable
from typing import Protocol

import structlog

from jobs.streams.regions.kubernetes_resources import RegionResource
from jobs.streams.regions.pe_notifier import NotificationStore
from jobs.streams.regions.status_writer import (
    RegionApi,
    RegionEntry,
    RegionStatusWriter,
    WriteResult,
    changes_only_marks,
)
from jobs.streams.regions.work_queue import (
    Deadlines,
    QueueItem,
    Recheck,
    RegionChanged,
    RegionDeleted,
    RegionsListed,
    WatchEvent,
    WorkQueue,
)
from rules.regions.events import (
    BecameHealthy,
    BecameUnhealthy,
    Event,
    OperatorReset,
    Timer,
    TransitionResult,
    timeout_event,
)
from rules.regions.health import Health
from rules.regions.model import Region, RegionStatus, State, restart_region
from rules.regions.state_machine import step, update_spec
from rules.regions.transition_actions import next_drain_timer

_log = structlog.get_logger(__name__)


#: Maximum delay before the progress marks of individual PEs are written.
MARK_WRITE_DELAY_S = 1.0

#: Minimum and maximum delay between attempts to write a status.
_BACKOFF_RANGE_S = (0.1, 10.0)

#: Maximum wait for a queue item, and maximum number of items buffered until all regions are loaded.
_MAX_WAIT_S = 1.0
_MAX_EARLY_ITEMS = 10_000


class PeNotifier(Protocol):
    """The part of `jobs.streams.regions.pe_notifier.Notifier` that the reconciler uses."""

    def notify(self, pes: Iterable[int]) -> None:
        """Send each of the given processing elements its current notifications."""
        ...


class Reconciler:
    """Owns the regions of one job and processes their events in a single thread.

    Args:
        work_queue: Source of events.
        resources: Reads and writes the region resources.
        notifications: Stores the latest notification per PE and region.
        notifier: Sends notifications to PEs.
        health: Returns the health of a set of PEs, or None if it is unknown.
        expected: Number of regions that must be loaded before events are processed.
        restarted: Whether an operator has run for this job before.
        is_leader: Returns whether this operator still holds the lease.
        clock: Monotonic clock in seconds.
        now: Wall clock in epoch milliseconds.
    """

    def __init__(
        self,
        work_queue: WorkQueue,
        resources: RegionApi,
        notifications: NotificationStore,
        notifier: PeNotifier,
        health: Callable[[Iterable[int]], Health | None],
        *,
        expected: int,
        restarted: bool,
        is_leader: Callable[[], bool] = lambda: True,
        clock: Callable[[], float] = time.monotonic,
        now: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
    ) -> None:
        self._queue = work_queue
        self._status_writer = RegionStatusWriter(resources)
        self._notifications = notifications
        self._notifier = notifier
        self._health = health
        self._is_leader = is_leader
        self._expected = expected
        self._restarted = restarted
        self._clock = clock
        self._now = now
        self._entries: dict[int, RegionEntry] = {}
        self._deadlines: Deadlines[tuple[str, int], Timer | None] = Deadlines()
        self._early_items: list[QueueItem] = []
        self.started = False
        #: Numbers of events that caused a transition and that were ignored.
        self.handled = self.ignored = 0

    @property
    def regions(self) -> dict[int, Region]:
        """Current regions by index. Safe to read from other threads."""
        return {index: entry.region for index, entry in list(self._entries.items())}

    @property
    def observed_statuses(self) -> dict[int, RegionStatus]:
        """Latest status of each region in the API server, by index."""
        return {index: entry.observed for index, entry in list(self._entries.items())}

    def region(self, index: int) -> Region | None:
        """Return the current state of a region, or None if it does not exist."""
        entry = self._entries.get(index)
        return None if entry is None else entry.region

    def run(self, stopped: Callable[[], bool]) -> None:
        """Process events until `stopped` returns True."""
        while not stopped():
            self.process_next(_MAX_WAIT_S)

    def process_next(self, timeout: float = 0.0) -> bool:
        """Fire expired timers, then process one queued event, waiting up to `timeout` seconds for it.

        Returns:
            Whether an event was processed.
        """
        if not self._is_leader():
            return False
        for (kind, index), timer in list(self._deadlines.pop_due(self._clock())):
            entry = self._entries.get(index)
            if entry is not None:
                self._call_safely(self._handle_deadline, entry, kind, timer)
        due = self._deadlines.next()
        wait = timeout if due is None else min(timeout, max(0.0, due - self._clock()))
        item = self._queue.take(wait)
        if item is None or not self._is_leader():
            return False
        self._call_safely(self._handle, item)
        return True

    def _call_safely(self, work: Callable[..., None], *arguments: object) -> None:
        try:
            work(*arguments)
        except Exception:  # a bug triggered by one event must not stop all regions
            _log.exception("failed to process event; dropping it", what=repr(arguments)[:500])

    def _handle_deadline(self, entry: RegionEntry, kind: str, timer: Timer | None) -> None:
        if timer is not None:
            self._submit(entry, timeout_event(timer))
        elif entry.pending is None:
            self._write(entry, TransitionResult(entry.region))
        elif kind == "write":
            self._flush_pending(entry)

    def _handle(self, item: QueueItem) -> None:
        if isinstance(item.payload, (RegionsListed, RegionChanged, RegionDeleted)):
            self._handle_watch_event(item.payload)
        elif not self.started:
            if len(self._early_items) < _MAX_EARLY_ITEMS:
                self._early_items.append(item)
        elif (entry := self._entries.get(item.region)) is None:
            self._count_ignored(item.region, item.payload, "no such region")
        else:
            self._submit(entry, None if isinstance(item.payload, Recheck) else item.payload)

    def _submit(self, entry: RegionEntry, event: Event | None) -> None:
        """Apply an event to a consistent region's state machine, or queue it until the previous status is saved.

        An `event` of None requests a check of the health of the region's pods.
        """
        if entry.pending is not None or entry.deferred:
            entry.defer(event)
        else:
            self._apply_event(entry, event)

    def _apply_event(self, entry: RegionEntry, event: Event | None) -> None:
        region = entry.region
        if event is None:
            health = self._health(region.spec.pes_in_region)
            if health is None or health.healthy is region.status.region_healthy:
                return
            event = BecameHealthy(health.clean, entry.restarted) if health.healthy else BecameUnhealthy(health.clean)
        elif isinstance(event, OperatorReset):
            health = self._health(region.spec.pes_in_region)
            event = event._replace(healthy=None if health is None else health.healthy)
        outcome = step(region, event, self._now())
        if outcome.ignored:
            self._count_ignored(entry.index, event, region.status.state.value)
            return
        self.handled += 1
        if not changes_only_marks(region.status, outcome):
            self._write(entry, outcome)
            return
        entry.region = outcome.region
        if ("marks", entry.index) not in self._deadlines:
            self._deadlines.set(("marks", entry.index), self._clock() + MARK_WRITE_DELAY_S, None)

    def _write(self, entry: RegionEntry, outcome: TransitionResult) -> None:
        """Write a region's new status to the API server, then send notifications and set timers.

        A failed write is retried later.
        """
        self._deadlines.drop(("marks", entry.index))
        if outcome.region.status == entry.written:
            self._apply_effects(entry, outcome)  # the stored status is already correct
            return
        entry.pending = outcome
        self._flush_pending(entry)

    def _flush_pending(self, entry: RegionEntry) -> None:
        """Try to write a region's unsaved status to the API server, and schedule a retry if that fails.

        On success, send the notifications, set the timers and apply the events that were deferred in the meantime.
        """
        # Schedule a retry first, so that an unexpected exception cannot block the region forever.
        self._deadlines.set(("write", entry.index), self._clock() + _BACKOFF_RANGE_S[1], None)
        result = self._status_writer.write(entry)
        self._deadlines.drop(("write", entry.index))
        if result is WriteResult.GONE:
            self._remove(entry)
        elif result is WriteResult.RETRY:
            pause = min(_BACKOFF_RANGE_S[1], _BACKOFF_RANGE_S[0] * 2.0 ** min(entry.failures - 1, 20))
            self._deadlines.set(("write", entry.index), self._clock() + pause, None)
        elif entry.pending is not None:
            self._apply_effects(entry, entry.pending)
            self._start_if_ready()
            self._catch_up(entry)

    def _catch_up(self, entry: RegionEntry) -> None:
        if entry.catching_up:  # avoid recursion
            return
        entry.catching_up = True
        try:
            if entry.desired_spec != entry.region.spec:
                self._apply_new_spec(entry)
            while entry.deferred and entry.pending is None:
                self._apply_event(entry, entry.deferred.popleft())
        finally:
            entry.catching_up = False

    def _apply_new_spec(self, entry: RegionEntry) -> None:
        """Switch a region to its edited Kubernetes spec, before any deferred event is applied."""
        previous_trigger = entry.region.spec.trigger
        entry.region, report = update_spec(entry.region, entry.desired_spec)
        if report is not None:
            entry.deferred.appendleft(report)
        entry.defer(None)
        if previous_trigger is not entry.desired_spec.trigger and entry.region.status.state is State.PROCESSING:
            # The trigger changed between drains, so replace or cancel the periodic timer.
            self._deadlines.drop(("timer", entry.index))
            if (timer := next_drain_timer(entry.region)) is not None:
                self._deadlines.set(("timer", entry.index), self._clock() + timer.seconds, timer)

    def _apply_effects(self, entry: RegionEntry, outcome: TransitionResult) -> None:
        """Notify the processing elements and update the timers after a region's new status has been saved."""
        region = outcome.region
        before = entry.written
        index = entry.index
        entry.region = region
        entry.written = region.status
        entry.pending = None
        if outcome.clear_notifications:
            self._notifications.clear(index)
        if before is not None and region.status.current_timer_seq_id != before.current_timer_seq_id:
            self._deadlines.drop(("timer", index))
        if outcome.notification is not None:
            self._notifications.put(index, region.spec.pes_in_region, outcome.notification)
            self._notifier.notify(region.spec.pes_in_region)
        if outcome.timer is not None:
            self._deadlines.set(("timer", index), self._clock() + outcome.timer.seconds, outcome.timer)
        if before is None or before.state is not region.status.state:
            _log.info(
                "region state changed",
                region=index,
                state=region.status.state.value,
                notification=outcome.notification,
            )

    def _handle_watch_event(self, event: WatchEvent) -> None:
        changed: Iterable[RegionResource] = ()
        if isinstance(event, RegionsListed):
            changed = event.resources
            deleted = [entry for entry in self._entries.values() if entry.name not in event.names]
        elif isinstance(event, RegionChanged):
            changed = (event.resource,)
            deleted = []
        else:
            deleted = [entry for entry in self._entries.values() if entry.name == event.name]
        for entry in deleted:
            self._remove(entry)
        for resource in changed:
            self._add_or_update(resource)
        self._start_if_ready()

    def _add_or_update(self, resource: RegionResource) -> None:
        spec = resource.region.spec
        status = resource.region.status
        entry = self._entries.get(spec.region_index)
        if entry is not None and entry.name != resource.name:
            _log.error(
                "two resources have the same region index; ignoring one",
                region=entry.index,
                used=entry.name,
                unused=resource.name,
            )
        elif entry is not None:
            # Adopt only the spec: the status in memory is at least as new as the watched one.
            entry.desired_spec = spec
            entry.observe(resource.version, status)
            if entry.pending is None:
                self._catch_up(entry)
        else:
            for other in [candidate for candidate in self._entries.values() if candidate.name == resource.name]:
                self._remove(other)  # its index changed, and two regions must not write the same resource
            was_active = status.state is not State.STARTED or status.region_healthy or self.started
            needs_restart = resource.has_status and (self._restarted or was_active)
            region = restart_region(resource.region) if needs_restart else resource.region
            written = status if resource.has_status else None
            entry = RegionEntry(
                name=resource.name,
                version=resource.version,
                region=region,
                written=written,
                desired_spec=spec,
                restarted=needs_restart or self._restarted,
                observed=status,
                observed_version=resource.version,
            )
            self._entries[entry.index] = entry
            self._write(entry, TransitionResult(region))
            if self.started:
                self._submit(entry, None)

    def _remove(self, entry: RegionEntry) -> None:
        self._entries.pop(entry.index, None)
        self._notifications.clear(entry.index)
        for kind in ("timer", "write", "marks"):
            self._deadlines.drop((kind, entry.index))
        _log.info("region was deleted", region=entry.index)

    def _start_if_ready(self) -> None:
        """Start processing events once all consistent regions of the job are loaded and their status is saved."""
        if self.started or len(self._entries) < self._expected:
            return
        if any(entry.written is None or entry.pending is not None for entry in self._entries.values()):
            return
        self.started = True
        _log.info("all regions loaded", regions=len(self._entries), restarted=self._restarted)
        for entry in list(self._entries.values()):
            self._submit(entry, None)
        early = self._early_items
        self._early_items = []
        for item in early:
            self._call_safely(self._handle, item)

    def _count_ignored(self, index: int, event: object, reason: str) -> None:
        self.ignored += 1
        _log.debug("event ignored", region=index, what=repr(event), why=reason)
