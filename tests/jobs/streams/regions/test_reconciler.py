"""The reconciler writes a status before acting on it, and handles failed, conflicting and redundant writes."""

from collections.abc import Callable, Iterable

import msgspec
import pytest

from jobs.streams.regions.kubernetes_resources import RegionResource, VersionConflict
from jobs.streams.regions.pe_notifier import NotificationStore
from jobs.streams.regions.reconciler import MARK_WRITE_DELAY_S, Reconciler
from jobs.streams.regions.work_queue import Recheck, RegionChanged, RegionDeleted, RegionsListed, WorkQueue
from pipeline.errors import BadInput, PermanentError, TemporaryError
from rules.regions.events import CheckpointDone, Event, OperatorReset, ResetDone
from rules.regions.health import Health
from rules.regions.model import Region, RegionSpec, RegionStatus, State, Trigger
from tests.support.requirements.regions import START_MS, ids, operator_driven_region, periodic_region, with_status


class FakeApi:
    """Versioned region resources. Each write consumes one entry of `faults`; None lets it succeed."""

    def __init__(self, *regions: Region) -> None:
        self.version = 10
        self.stored = {item.spec.region_index: item for item in regions}
        self.versions = dict.fromkeys(self.stored, self.version)
        self.written: dict[int, bool] = dict.fromkeys(self.stored, False)
        self.writes: list[RegionStatus] = []
        self.faults: list[Exception | str | None] = []

    def resource(self, index: int) -> RegionResource:
        return RegionResource(f"j-cr{index}", str(self.versions[index]), self.stored[index], self.written[index])

    def read_region(self, name: str) -> RegionResource:
        index = int(name.removeprefix("j-cr"))
        if index not in self.stored:
            raise PermanentError("kubernetes", "status_404", "gone")
        return self.resource(index)

    def write_status(self, name: str, version: str, spec: RegionSpec, status: RegionStatus) -> str:
        fault = self.faults.pop(0) if self.faults else None
        if isinstance(fault, Exception):
            raise fault
        current = self.read_region(name)
        if version != current.version:
            raise VersionConflict("kubernetes", "status_409", "conflict")
        index = spec.region_index
        self.change(index, status)
        self.writes.append(status)
        if fault == "lost":
            raise TemporaryError("kubernetes", "connection", "the connection broke")
        return str(self.versions[index])

    def change(self, index: int, status: RegionStatus) -> None:
        self.version += 1
        self.stored[index] = Region(self.stored[index].spec, status)
        self.versions[index], self.written[index] = self.version, True


class Harness:
    """A reconciler with a fake API server, a manual clock and settable health."""

    def __init__(self, *regions: Region, restarted: bool = False, expected: int | None = None) -> None:
        self.server = FakeApi(*regions)
        self.queue, self.notifications = WorkQueue(), NotificationStore()
        self.health: Health | None = None
        self.notified: list[tuple[int, ...]] = []
        self.time = 0.0
        self.is_leader = True
        self.reconciler = Reconciler(
            self.queue,
            self.server,
            self.notifications,
            self,
            lambda pes: self.health,
            expected=len(regions) if expected is None else expected,
            restarted=restarted,
            is_leader=lambda: self.is_leader,
            clock=lambda: self.time,
            now=lambda: START_MS + int(self.time * 1000),
        )

    def notify(self, pes: Iterable[int]) -> None:
        self.notified.append(tuple(pes))

    def list_regions(self) -> Harness:
        resources = [self.server.resource(index) for index in self.server.stored]
        self.queue.put_watch_event(RegionsListed(resources, frozenset(item.name for item in resources)))
        return self.advance()

    def advance(self, seconds: float = 0.0) -> Harness:
        self.time += seconds
        while self.reconciler.process_next(0.0):
            pass
        return self

    def become_healthy(self, clean: bool = True) -> Harness:
        self.health = Health(True, clean)
        for index in list(self.server.stored):
            self.queue.put_recheck(index)
        return self.advance()

    def send(self, *events: Event, region: int = 0) -> Harness:
        for event in events:
            assert self.queue.put_event(region, event)
        return self.advance()

    @property
    def state(self) -> State:
        return self.reconciler.regions[0].status.state


def draining() -> Harness:
    harness = Harness(periodic_region()).list_regions().become_healthy()
    harness.advance(5.0)
    assert harness.state is State.DRAINING
    return harness


def notification(harness: Harness, pe: int = 0) -> tuple[str, str] | None:
    raw = harness.notifications.encode_one(pe, 0)
    if raw is None:
        return None
    entry = msgspec.json.decode(raw)
    return entry["type"], entry["message"]


def test_new_region_is_written_and_starts_when_healthy() -> None:
    harness = Harness(periodic_region()).list_regions()
    assert [item.state for item in harness.server.writes] == [State.STARTED]
    harness.become_healthy()
    assert [item.state for item in harness.server.writes] == [State.STARTED, State.PROCESSING]
    assert harness.notified == []


def test_pes_are_not_notified_before_status_is_written() -> None:
    harness = Harness(periodic_region()).list_regions().become_healthy()
    harness.server.faults = [TemporaryError("kubernetes", "status_500", "no")] * 2
    harness.advance(5.0)
    assert (harness.state, notification(harness), harness.notified) == (State.PROCESSING, None, [])
    harness.advance(0.1)
    assert harness.notified == []
    harness.advance(0.2)
    assert harness.state is State.DRAINING
    assert (notification(harness), harness.notified) == (("triggerDrain", "seqId=1"), [(0, 1)])


def test_events_during_failed_write_are_deferred_in_order() -> None:
    harness = draining()
    harness.send(CheckpointDone(0, 1))
    harness.server.faults = [TemporaryError("kubernetes", "timeout", "no answer")]
    harness.send(CheckpointDone(1, 1), OperatorReset("person", False), ResetDone(0, 1, 0), ResetDone(1, 1, 0))
    assert harness.state is State.DRAINING
    harness.advance(1.0)
    assert ids(harness.reconciler.regions[0]) == (3, 1, 2, 0)
    assert [item.state for item in harness.server.writes[-3:]] == [
        State.PROCESSING, State.RESETTING, State.PROCESSING,
    ]  # fmt: skip


def test_write_with_lost_response_is_not_repeated() -> None:
    harness = Harness(periodic_region()).list_regions().become_healthy()
    harness.server.faults = ["lost"]
    harness.advance(5.0)
    writes = len(harness.server.writes)
    harness.advance(1.0)
    assert (harness.state, notification(harness)) == (State.DRAINING, ("triggerDrain", "seqId=1"))
    assert len(harness.server.writes) == writes


def test_marks_are_written_in_batches() -> None:
    harness = Harness(periodic_region(pes=tuple(range(50)), drain_timeout=100.0)).list_regions().become_healthy()
    harness.advance(5.0)
    before = len(harness.server.writes)
    harness.send(*(CheckpointDone(pe, 1) for pe in range(49)))
    assert len(harness.server.writes) == before
    harness.advance(MARK_WRITE_DELAY_S)
    assert len(harness.server.writes) == before + 1
    done = [mark for mark in harness.server.writes[-1].pe_to_completion.values() if mark.value == "CheckpointDone"]
    assert len(done) == 49
    harness.send(CheckpointDone(49, 1))
    assert len(harness.server.writes) == before + 2
    assert harness.state is State.PROCESSING


def test_ignored_event_causes_no_write() -> None:
    harness = draining()
    before = len(harness.server.writes)
    harness.send(CheckpointDone(0, 7), CheckpointDone(9, 1), ResetDone(0, 0, 0))
    assert len(harness.server.writes) == before
    harness.send(CheckpointDone(0, 1), CheckpointDone(1, 1))
    assert harness.state is State.PROCESSING


def test_restart_in_initial_state_needs_no_write() -> None:
    harness = Harness(periodic_region(), restarted=True)
    harness.server.written[0] = True
    harness.list_regions()
    assert harness.server.writes == []
    assert harness.reconciler.started
    harness.become_healthy()
    assert (harness.state, notification(harness)) == (State.RESETTING, ("triggerReset", "seqId=0;resetAttempt=0"))


def restarted_controller(limit: int = 5) -> Harness:
    """Return a restarted controller with the saved region of case 20."""
    before = with_status(
        periodic_region(),
        state=State.PROCESSING,
        region_healthy=True,
        current_seq_id=6,
        last_completed_seq_id=4,
        pending_seq_id=5,
        to_retire_seq_id=3,
        current_reset_attempt=1,
        current_max_reset_attempts=limit,
    )
    harness = Harness(before, restarted=True)
    harness.server.written[0] = True
    return harness.list_regions()


def test_case_20_controller_restart() -> None:
    harness = restarted_controller()
    [written] = harness.server.writes
    assert (written.state, written.region_healthy, written.current_seq_id) == (State.STARTED, False, 6)
    harness.become_healthy()
    assert notification(harness) == ("triggerReset", "seqId=4;resetAttempt=1")
    harness.send(ResetDone(0, 4, 1), ResetDone(1, 4, 1))
    assert ids(harness.reconciler.regions[0]) == (7, 4, 5, 3)
    assert notification(harness) == ("resumeSubmission", "seqId=7;retId=3;pendCkpt=0")


def test_case_20_attempts_used_up() -> None:
    harness = restarted_controller(limit=1).become_healthy()
    assert harness.state is State.MAXIMUM_RESET_ATTEMPTS_REACHED
    assert notification(harness) == ("resetFailed", "seqId=4")


def test_processing_waits_for_all_regions() -> None:
    harness = Harness(periodic_region(), expected=2).list_regions().become_healthy()
    assert not harness.reconciler.started
    other = Region(msgspec.structs.replace(periodic_region().spec, region_index=1), periodic_region().status)
    harness.server.stored[1], harness.server.versions[1], harness.server.written[1] = other, 10, False
    harness.queue.put_watch_event(RegionChanged(harness.server.resource(1)))
    harness.advance()
    assert {index: item.status.state for index, item in harness.reconciler.regions.items()} == {
        0: State.PROCESSING,
        1: State.PROCESSING,
    }


def test_changed_spec_is_adopted() -> None:
    harness = draining()
    spec = msgspec.structs.replace(periodic_region().spec, pes_in_region=(0,), period=9.0)
    harness.server.stored[0] = Region(spec, harness.server.stored[0].status)
    harness.server.version += 1
    harness.server.versions[0] = harness.server.version
    harness.queue.put_watch_event(RegionChanged(harness.server.resource(0)))
    harness.advance().send(CheckpointDone(0, 1))
    assert ids(harness.reconciler.regions[0]) == (2, 1, 2, 0)
    assert harness.server.stored[0].status.state is State.PROCESSING


def test_externally_changed_region_is_reset_without_reusing_ids() -> None:
    harness = draining()
    theirs = msgspec.structs.replace(harness.server.stored[0].status, current_seq_id=9, last_completed_seq_id=8)
    harness.server.change(0, theirs)
    harness.send(CheckpointDone(0, 1), CheckpointDone(1, 1))
    assert notification(harness) == ("triggerReset", "seqId=8;resetAttempt=0")
    harness.send(ResetDone(0, 8, 0), ResetDone(1, 8, 0))
    assert ids(harness.reconciler.regions[0])[:2] == (10, 8)


def test_deleted_region_and_its_notifications_are_removed() -> None:
    harness = draining()
    assert notification(harness) is not None
    harness.queue.put_watch_event(RegionDeleted("j-cr0"))
    harness.advance().send(CheckpointDone(0, 1))
    assert (harness.reconciler.regions, notification(harness)) == ({}, None)


def test_region_deleted_during_write_is_removed() -> None:
    harness = draining()
    del harness.server.stored[0]
    harness.send(CheckpointDone(0, 1), CheckpointDone(1, 1))
    assert harness.reconciler.regions == {}


def test_losing_health_clears_notifications_and_timers() -> None:
    harness = draining()
    harness.health = Health(False, False)
    harness.queue.put_recheck(0)
    harness.advance()
    assert (harness.state, notification(harness)) == (State.UNHEALTHY, None)
    harness.advance(1000.0)
    assert harness.state is State.UNHEALTHY


def test_an_unknown_health_changes_nothing() -> None:
    harness = draining()
    harness.health = None
    harness.queue.put_recheck(0)
    assert harness.advance().state is State.DRAINING


def test_event_for_unknown_region_is_ignored() -> None:
    harness = Harness(operator_driven_region(Src=True)).list_regions()
    harness.send(CheckpointDone(0, 1), region=77)
    assert set(harness.reconciler.regions) == {0}


def test_non_leader_does_nothing() -> None:
    harness = Harness(periodic_region()).list_regions()
    harness.is_leader = False
    harness.become_healthy()
    assert harness.state is State.STARTED


def test_repeated_drains_do_not_leak_deadlines() -> None:
    harness = Harness(periodic_region(drain_timeout=500.0)).list_regions().become_healthy()
    sizes = []
    for seq in range(1, 601):
        harness.advance(5.0)
        harness.send(CheckpointDone(0, seq), CheckpointDone(1, seq))
        sizes.append(len(harness.reconciler._deadlines))
    assert harness.reconciler.regions[0].status.last_completed_seq_id == 600
    assert max(sizes) <= 70
    assert len(harness.queue) == 0


def test_queue_rejects_overflow_and_merges_rechecks() -> None:
    queue = WorkQueue(max_size=2)
    assert queue.put_event(0, CheckpointDone(0, 1))
    assert queue.put_event(0, CheckpointDone(1, 1))
    assert not queue.put_event(0, CheckpointDone(2, 1))
    for _ in range(5):
        queue.put_recheck(3)
    items = [item for item in (queue.take(0.0) for _ in range(4)) if item is not None]
    assert [type(item.payload) for item in items] == [CheckpointDone, CheckpointDone, Recheck]


@pytest.mark.parametrize("reason", ["status_403", "status_422"])
def test_failing_region_does_not_block_others(reason: str) -> None:
    other = Region(msgspec.structs.replace(periodic_region().spec, region_index=1), periodic_region().status)
    harness = Harness(periodic_region(), other).list_regions().become_healthy()
    harness.server.faults = [PermanentError("kubernetes", reason, "refused")]
    harness.send(OperatorReset("person", False), region=0)
    harness.send(OperatorReset("person", False), region=1)
    assert harness.reconciler.regions[0].status.state is State.PROCESSING
    assert harness.reconciler.regions[1].status.state is State.RESETTING
    harness.advance(0.2)
    assert harness.reconciler.regions[0].status.state is State.RESETTING


@pytest.mark.slow
def test_unexpected_write_error_is_retried() -> None:
    harness = Harness(periodic_region())
    harness.server.faults = [KeyError("resourceVersion")]
    harness.list_regions().become_healthy()
    assert harness.server.writes == []
    harness.advance(10.0).become_healthy()
    assert harness.state is State.PROCESSING


@pytest.mark.slow
def test_resource_with_changed_index_stays_one_region() -> None:
    harness = Harness(periodic_region()).list_regions().become_healthy()
    resource = harness.server.resource(0)
    spec = msgspec.structs.replace(resource.region.spec, region_index=7)
    harness.queue.put_watch_event(RegionChanged(resource._replace(region=Region(spec, resource.region.status))))
    harness.advance()
    assert set(harness.reconciler.regions) == set(harness.reconciler.observed_statuses) == {7}


def observe(harness: Harness, version: int | None = None) -> RegionStatus:
    """Deliver a watch event, optionally with an older version, and return the status that the metrics report."""
    resource = harness.server.resource(0)
    harness.queue.put_watch_event(
        RegionChanged(resource if version is None else resource._replace(version=str(version)))
    )
    harness.advance()
    return harness.reconciler.observed_statuses[0]


def test_metrics_report_external_change_without_a_write() -> None:
    harness = Harness(periodic_region()).list_regions().become_healthy()
    theirs = msgspec.structs.replace(
        harness.server.stored[0].status, last_completed_drain=7, avg_drain_time_metric=90
    )
    harness.server.change(0, theirs)
    assert harness.reconciler.observed_statuses[0].last_completed_drain == -1  # no watch event yet
    writes = len(harness.server.writes)
    assert observe(harness) == theirs
    assert len(harness.server.writes) == writes
    harness.advance(5.0)  # the next write detects the change and resets the region
    assert harness.reconciler.observed_statuses[0].state is State.RESETTING
    assert harness.reconciler.observed_statuses[0] == harness.server.stored[0].status


def test_stale_watch_event_does_not_revert_metrics() -> None:
    harness = draining()
    before = harness.server.stored[0]
    harness.send(CheckpointDone(0, 1), CheckpointDone(1, 1))
    written, current = harness.server.version, harness.server.stored[0]
    harness.server.stored[0] = before
    assert observe(harness, written - 1) == current.status
    harness.server.stored[0] = current
    assert observe(harness, written) == current.status
    assert harness.reconciler.observed_statuses[0].last_completed_drain == 1


def test_metrics_cover_region_from_creation_to_deletion() -> None:
    harness = Harness(periodic_region())
    harness.server.faults = [TemporaryError("kubernetes", "status_500", "no")]
    harness.list_regions()
    assert harness.reconciler.observed_statuses == {
        0: periodic_region().status
    }  # added, though no write was accepted yet
    harness.advance(1.0)
    harness.queue.put_watch_event(RegionDeleted("j-cr0"))
    harness.advance()
    assert harness.reconciler.observed_statuses == {}


def change_spec(harness: Harness, **changes: object) -> Harness:
    """Change the spec of region 0 externally."""
    before = harness.server.stored[0]
    harness.server.stored[0] = Region(msgspec.structs.replace(before.spec, **changes), before.status)
    harness.server.version += 1
    harness.server.versions[0] = harness.server.version
    harness.queue.put_watch_event(RegionChanged(harness.server.resource(0)))
    return harness.advance()


def test_drain_does_not_wait_for_removed_pe() -> None:
    harness = draining().send(CheckpointDone(0, 1))
    change_spec(harness, pes_in_region=(0,))
    assert (harness.state, ids(harness.reconciler.regions[0])) == (State.PROCESSING, (2, 1, 2, 0))
    assert notification(harness) == ("resumeSubmission", "seqId=2;retId=0;pendCkpt=0")
    assert harness.server.stored[0].status.last_completed_seq_id == 1


def test_pe_added_during_drain_joins_at_next_reset() -> None:
    harness = draining().send(CheckpointDone(0, 1))
    change_spec(harness, pes_in_region=(0, 1, 2))
    harness.send(CheckpointDone(1, 1))
    assert (harness.state, notification(harness, 2)) == (State.DRAINING, None)
    harness.advance(180.0)
    assert harness.state is State.RESETTING
    assert notification(harness, 2) == ("triggerReset", "seqId=0;resetAttempt=0")
    harness.send(*(ResetDone(pe, 0, 0) for pe in (0, 1, 2)))
    assert harness.state is State.PROCESSING


def test_deleted_pe_resource_makes_drain_time_out() -> None:
    harness = draining().send(CheckpointDone(0, 1))
    harness.health = None  # its ProcessingElement is not there; the region still names it
    harness.queue.put_recheck(0)
    assert harness.advance(179.0).state is State.DRAINING
    assert harness.advance(1.0).state is State.RESETTING


def test_changed_trigger_takes_effect() -> None:
    harness = Harness(periodic_region()).list_regions().become_healthy()
    change_spec(harness, trigger=Trigger.OPERATOR, period=None, operators_to_trigger_map={"Src": True})
    assert harness.advance(1000.0).state is State.PROCESSING
    change_spec(harness, trigger=Trigger.PERIODIC, period=7.0)
    assert harness.advance(6.0).state is State.PROCESSING
    assert harness.advance(1.0).state is State.DRAINING
    assert notification(harness) == ("triggerDrain", "seqId=1")


def test_relist_removes_missing_regions_and_keeps_invalid_ones() -> None:
    harness = draining()
    harness.queue.put_watch_event(RegionsListed([], frozenset({"j-cr0"})))
    harness.advance()
    assert set(harness.reconciler.observed_statuses) == {0}
    harness.queue.put_watch_event(RegionsListed([], frozenset()))
    harness.advance()
    assert harness.reconciler.regions == {}


def test_invalid_status_blocks_region_until_it_is_fixed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = draining()
    good = harness.server.stored[0].status
    harness.server.change(0, msgspec.structs.replace(good, current_seq_id=9))  # another version, by somebody else
    read = harness.server.read_region

    def unreadable(name: str) -> RegionResource:
        raise BadInput(f"ConsistentRegion {name}: status.currentSeqID: 9 is odd")

    monkeypatch.setattr(
        harness.server, "read_region", lambda name: unreadable(name) if harness.time < 60.0 else read(name)
    )
    monkeypatch.setattr(
        harness.server, "write_status", conflicting_while(harness.server.write_status, lambda: harness.time < 60.0)
    )
    harness.send(CheckpointDone(0, 1), CheckpointDone(1, 1))
    writes = len(harness.server.writes)
    for _ in range(5):
        assert harness.advance(10.0).state is State.DRAINING
    assert len(harness.server.writes) == writes
    harness.advance(20.0)
    assert (harness.state, notification(harness)) == (State.RESETTING, ("triggerReset", "seqId=0;resetAttempt=0"))


def conflicting_while(write: Callable[..., str], while_: Callable[[], bool]) -> Callable[..., str]:
    """Wrap a write so that it conflicts while the condition holds."""

    def refused(*arguments: object) -> str:
        if while_():
            raise VersionConflict("kubernetes", "status_409", "conflict")
        return write(*arguments)

    return refused
