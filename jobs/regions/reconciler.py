"""The one consumer of the event queue: write the resource, then act.

A transition is worked out, its resource is written at the version that is known, and only when the API server has
accepted it are the PEs told and the timer set. Marks of single PEs are not written one by one: a controller that
starts again resets the region anyway. What changes nothing is not written and waits for nothing.
"""

import time
from collections.abc import Callable, Iterable
from typing import Protocol

import structlog

from jobs.regions.notifier import NotificationStore
from jobs.regions.queue import (
    Deadlines,
    QueueItem,
    Recheck,
    RegionChanged,
    RegionDeleted,
    RegionsListed,
    WatchEvent,
    WorkQueue,
)
from jobs.regions.resources import RegionResource
from jobs.regions.status_writer import RegionApi, RegionEntry, RegionStatusWriter, WriteResult, changes_only_marks
from rules.regions.actions import next_drain_timer
from rules.regions.events import BecameHealthy, BecameUnhealthy, Event, OperatorReset, Outcome, Timer, timeout_event
from rules.regions.health import Health
from rules.regions.machine import step, update_spec
from rules.regions.model import Region, RegionStatus, State, restart_region

_log = structlog.get_logger(__name__)

#: How long marks of single PEs wait to be written, in seconds.
MARK_WRITE_DELAY_S = 1.0

#: Pauses between tries of a write, in seconds: doubled from the first to the last.
_BACKOFF_RANGE_S = (0.1, 10.0)

#: How long the consumer sleeps at most; items that wait for the regions to be known, at most.
_MAX_WAIT_S, _MAX_EARLY_ITEMS = 1.0, 10_000


class PeNotifier(Protocol):
    """What is needed of `jobs.regions.notifier.Notifier`."""

    def notify(self, pes: Iterable[int]) -> None: ...


class Reconciler:
    """Keeps the regions of one job; `run` it in one thread.

    *expected* is the number of regions without which nothing begins. *leading* says whether this operator may act.
    *clock* gives seconds that only grow, *now* epoch milliseconds.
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
        self._queue, self._status_writer, self._notifications, self._notifier = (
            work_queue,
            RegionStatusWriter(resources),
            notifications,
            notifier,
        )
        self._health, self._is_leader = health, is_leader
        self._expected, self._restarted = expected, restarted
        self._clock, self._now = clock, now
        self._entries: dict[int, RegionEntry] = {}
        self._deadlines: Deadlines[tuple[str, int], Timer | None] = Deadlines()
        self._early_items: list[QueueItem] = []
        self.started = False
        #: Events that led to something, and that were ignored.
        self.handled = self.ignored = 0

    @property
    def regions(self) -> dict[int, Region]:
        """The regions as they are now, for those who only read."""
        return {index: held.region for index, held in list(self._entries.items())}

    @property
    def observed_statuses(self) -> dict[int, RegionStatus]:
        """The statuses that the resources have, as the last write or event of each said."""
        return {index: held.observed for index, held in list(self._entries.items())}

    def region(self, index: int) -> Region | None:
        """One region as it is now."""
        held = self._entries.get(index)
        return None if held is None else held.region

    def run(self, stopped: Callable[[], bool]) -> None:
        """Consume until *stopped*."""
        while not stopped():
            self.process_next(_MAX_WAIT_S)

    def process_next(self, timeout: float = 0.0) -> bool:
        """Do what is due, then take one item, waiting for it for *longest* seconds at most; whether there was one."""
        if not self._is_leader():
            return False
        for (what, index), timer in list(self._deadlines.pop_due(self._clock())):
            held = self._entries.get(index)
            if held is not None:
                self._call_safely(self._handle_deadline, held, what, timer)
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
        except Exception:  # a fault of ours in one event must not end all regions
            _log.exception("event dropped", what=repr(arguments)[:500])

    def _handle_deadline(self, held: RegionEntry, what: str, timer: Timer | None) -> None:
        if timer is not None:
            self._submit(held, timeout_event(timer))
        elif held.pending is None:
            self._write(held, Outcome(held.region))
        elif what == "write":
            self._flush_pending(held)

    def _handle(self, item: QueueItem) -> None:
        if isinstance(item.payload, (RegionsListed, RegionChanged, RegionDeleted)):
            self._handle_watch_event(item.payload)
        elif not self.started:
            if len(self._early_items) < _MAX_EARLY_ITEMS:
                self._early_items.append(item)
        elif (held := self._entries.get(item.region)) is None:
            self._count_ignored(item.region, item.payload, "no such region")
        else:
            self._submit(held, None if isinstance(item.payload, Recheck) else item.payload)

    def _submit(self, held: RegionEntry, event: Event | None) -> None:
        """Play *event*, None for a look at the health, unless a write of the region has to succeed first."""
        if held.pending is not None or held.deferred:
            held.defer(event)
        else:
            self._apply_event(held, event)

    def _apply_event(self, held: RegionEntry, event: Event | None) -> None:
        region = held.region
        if event is None:
            found = self._health(region.spec.pes_in_region)
            if found is None or found.healthy is region.status.region_healthy:
                return
            event = BecameHealthy(found.clean, held.restarted) if found.healthy else BecameUnhealthy(found.clean)
        elif isinstance(event, OperatorReset):
            found = self._health(region.spec.pes_in_region)
            event = event._replace(healthy=None if found is None else found.healthy)
        outcome = step(region, event, self._now())
        if outcome.ignored:
            self._count_ignored(held.index, event, region.status.state.value)
            return
        self.handled += 1
        if not changes_only_marks(region.status, outcome):
            self._write(held, outcome)
            return
        held.region = outcome.region
        if ("marks", held.index) not in self._deadlines:
            self._deadlines.set(("marks", held.index), self._clock() + MARK_WRITE_DELAY_S, None)

    def _write(self, held: RegionEntry, outcome: Outcome) -> None:
        """Write the resource, then act; what cannot be written now is tried again."""
        self._deadlines.drop(("marks", held.index))
        if outcome.region.status == held.written:
            self._apply_effects(held, outcome)  # no update, so none to wait for
            return
        held.pending = outcome
        self._flush_pending(held)

    def _flush_pending(self, held: RegionEntry) -> None:
        """Try to write what is not written yet; act, and go on with what waited for it."""
        # Set until its outcome is known: a failure that nobody foresaw must not leave the region waiting for ever.
        self._deadlines.set(("write", held.index), self._clock() + _BACKOFF_RANGE_S[1], None)
        wrote = self._status_writer.write(held)
        self._deadlines.drop(("write", held.index))
        if wrote is WriteResult.GONE:
            self._remove(held)
        elif wrote is WriteResult.RETRY:
            pause = min(_BACKOFF_RANGE_S[1], _BACKOFF_RANGE_S[0] * 2.0 ** min(held.failures - 1, 20))
            self._deadlines.set(("write", held.index), self._clock() + pause, None)
        elif held.pending is not None:
            self._apply_effects(held, held.pending)
            self._start_if_ready()
            self._catch_up(held)

    def _catch_up(self, held: RegionEntry) -> None:
        if held.catching_up:  # further out on the stack
            return
        held.catching_up = True
        try:
            if held.desired_spec != held.region.spec:
                self._apply_new_spec(held)
            while held.deferred and held.pending is None:
                self._apply_event(held, held.deferred.popleft())
        finally:
            held.catching_up = False

    def _apply_new_spec(self, held: RegionEntry) -> None:
        """Take over what is asked for now, before anything else that waits."""
        triggered = held.region.spec.trigger
        held.region, report = update_spec(held.region, held.desired_spec)
        if report is not None:
            held.deferred.appendleft(report)
        held.defer(None)
        if triggered is not held.desired_spec.trigger and held.region.status.state is State.PROCESSING:
            # Between drains runs the timer of the next one, or none: whichever the trigger that was there needed.
            self._deadlines.drop(("timer", held.index))
            if (timer := next_drain_timer(held.region)) is not None:
                self._deadlines.set(("timer", held.index), self._clock() + timer.seconds, timer)

    def _apply_effects(self, held: RegionEntry, outcome: Outcome) -> None:
        """The resource holds the transition now: tell the PEs, set the timer."""
        region, before, index = outcome.region, held.written, held.index
        held.region, held.written, held.pending = region, region.status, None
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
            _log.info("region", region=index, state=region.status.state.value, told=outcome.notification)

    def _handle_watch_event(self, what: WatchEvent) -> None:
        seen: Iterable[RegionResource] = ()
        if isinstance(what, RegionsListed):
            seen = what.resources
            gone = [held for held in self._entries.values() if held.name not in what.names]
        elif isinstance(what, RegionChanged):
            seen, gone = (what.resource,), []
        else:
            gone = [held for held in self._entries.values() if held.name == what.name]
        for held in gone:
            self._remove(held)
        for resource in seen:
            self._add_or_update(resource)
        self._start_if_ready()

    def _add_or_update(self, resource: RegionResource) -> None:
        spec, status = resource.region.spec, resource.region.status
        held = self._entries.get(spec.region_index)
        if held is not None and held.name != resource.name:
            _log.error("two resources of one region", region=held.index, used=held.name, unused=resource.name)
        elif held is not None:
            # Its dynamic part is ours, and newer here than what is seen of it.
            held.desired_spec = spec
            held.observe(resource.version, status)
            if held.pending is None:
                self._catch_up(held)
        else:
            for other in [each for each in self._entries.values() if each.name == resource.name]:
                self._remove(other)  # it has another index now; two regions would write one resource
            used = status.state is not State.STARTED or status.region_healthy or self.started
            again = resource.has_status and (self._restarted or used)
            region = restart_region(resource.region) if again else resource.region
            written = status if resource.has_status else None
            held = RegionEntry(
                resource.name,
                resource.version,
                region,
                written,
                spec,
                again or self._restarted,
                status,
                resource.version,
            )
            self._entries[held.index] = held
            self._write(held, Outcome(region))
            if self.started:
                self._submit(held, None)

    def _remove(self, held: RegionEntry) -> None:
        self._entries.pop(held.index, None)
        self._notifications.clear(held.index)
        for what in ("timer", "write", "marks"):
            self._deadlines.drop((what, held.index))
        _log.info("region is gone", region=held.index)

    def _start_if_ready(self) -> None:
        """Begin to handle events once all regions are known and their resources written."""
        if self.started or len(self._entries) < self._expected:
            return
        if any(held.written is None or held.pending is not None for held in self._entries.values()):
            return
        self.started = True
        _log.info("all regions are known", regions=len(self._entries), restarted=self._restarted)
        for held in list(self._entries.values()):
            self._submit(held, None)
        early, self._early_items = self._early_items, []
        for item in early:
            self._call_safely(self._handle, item)

    def _count_ignored(self, index: int, event: object, why: str) -> None:
        self.ignored += 1
        _log.debug("ignored", region=index, what=repr(event), why=why)
