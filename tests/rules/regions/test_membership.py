"""Adding and removing PEs during a drain or reset."""

from itertools import product

import pytest
from msgspec.structs import replace

from rules.regions.events import Event
from rules.regions.model import Mark, Region, RegionStatus, State
from rules.regions.state_machine import step, update_spec
from tests.support.requirements.regions import (
    START_MS,
    BecameHealthy,
    BlockingCheckpointDone,
    CheckpointDone,
    DrainPeriod,
    ResetDone,
    periodic_region,
    with_status,
)


def apply_events(region: Region, *events: Event) -> Region:
    """Apply events at one fixed time, so that durations do not affect the result."""
    for event in events:
        region = step(region, event, START_MS).region
    return region


def draining(*pes: int) -> Region:
    region = apply_events(periodic_region(pes=pes), BecameHealthy(clean=True), DrainPeriod(0))
    assert region.status.state is State.DRAINING
    return region


def shrink_to(region: Region, pes: tuple[int, ...]) -> RegionStatus:
    """Return the status after reducing the region to `pes`."""
    updated, replay = update_spec(region, replace(region.spec, pes_in_region=pes))
    return apply_events(updated, *([replay] if replay is not None else [])).status


#: Possible report histories of one PE in drain 1.
REPORT_HISTORIES: tuple[tuple[type, ...], ...] = (
    (),
    (CheckpointDone,),
    (BlockingCheckpointDone,),
    (BlockingCheckpointDone, CheckpointDone),
)


@pytest.mark.parametrize("removed", [0, 1, 2])
def test_drain_continues_as_if_removed_pe_was_never_a_member(removed: int) -> None:
    stays = tuple(pe for pe in (0, 1, 2) if pe != removed)
    for histories in product(REPORT_HISTORIES, repeat=3):
        reports = {pe: [kind(pe, 1) for kind in kinds] for pe, kinds in enumerate(histories)}
        if all(item and isinstance(item[-1], CheckpointDone) for item in reports.values()):
            continue  # the drain is over before anybody leaves
        whole = apply_events(draining(0, 1, 2), *(item for pe in (0, 1, 2) for item in reports[pe]))
        alone = apply_events(draining(*stays), *(item for pe in stays for item in reports[pe]))
        assert shrink_to(whole, stays) == alone.status, histories


def test_reset_does_not_wait_for_removed_pe() -> None:
    region = apply_events(
        periodic_region(pes=(0, 1, 2)), BecameHealthy(clean=False), ResetDone(0, 0, 0), ResetDone(2, 0, 0)
    )
    assert region.status.state is State.RESETTING
    updated = shrink_to(region, (0, 2))
    assert (updated.state, updated.last_completed_reset, updated.current_seq_id) == (State.PROCESSING, 0, 2)
    assert shrink_to(region, (0, 1)).state is State.RESETTING  # PE 1 is still to report


def test_drain_waits_for_added_pe() -> None:
    region = apply_events(draining(0, 1), CheckpointDone(0, 1))
    updated, replay = update_spec(region, replace(region.spec, pes_in_region=(0, 5)))
    assert replay is None
    assert updated.status.pe_to_completion == {0: Mark.CHECKPOINT_DONE, 5: Mark.NONE}
    assert apply_events(updated, CheckpointDone(5, 1)).status.last_completed_seq_id == 1


@pytest.mark.parametrize("state", [State.STARTED, State.PROCESSING, State.UNHEALTHY])
def test_idle_states_replay_no_report(state: State) -> None:
    region = with_status(periodic_region(), state=state, pe_to_completion={0: Mark.NONE, 1: Mark.CHECKPOINT_DONE})
    updated, replay = update_spec(region, replace(region.spec, pes_in_region=(1, 2)))
    assert replay is None
    assert updated.status.pe_to_completion == {1: Mark.CHECKPOINT_DONE, 2: Mark.NONE}
