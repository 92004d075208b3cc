"""The worked cases of consistent regions, one test each."""

from rules.regions.model import restart_region
from tests.support.requirements.regions import (
    BecameHealthy,
    BlockingCheckpointDone,
    CheckpointDone,
    DrainPeriod,
    DrainTimeout,
    Mark,
    OperatorDrain,
    RegionDriver,
    ResetDone,
    State,
    TimerKind,
    attempts,
    ids,
    operator_driven_region,
    periodic_region,
    with_status,
)

NO_MARKS = {0: Mark.NONE, 1: Mark.NONE}


def draining() -> RegionDriver:
    """Case 14 up to the trigger of its first drain."""
    driver = RegionDriver(periodic_region())
    driver(BecameHealthy(clean=True))
    driver.expire_timer()
    return driver


def test_case_14_clean_start_and_one_periodic_drain() -> None:
    driver = RegionDriver(periodic_region())
    assert (driver.state, ids(driver.region), attempts(driver.region)) == (State.STARTED, (1, 0, 0, 0), (0, 5))
    driver(BecameHealthy(clean=True))
    assert (driver.state, ids(driver.region)) == (State.PROCESSING, (1, 0, 0, 0))
    assert (driver.notification, driver.timer) == (None, (TimerKind.DRAIN_PERIOD, 5.0))
    first = driver.outcome.timer
    driver.expire_timer()
    assert driver.state is State.DRAINING
    assert (driver.notification, driver.timer) == (("triggerDrain", "seqId=1"), (TimerKind.DRAIN_TIMEOUT, 180.0))
    driver(CheckpointDone(0, 1))
    assert (driver.state, driver.marks) == (State.DRAINING, {0: Mark.CHECKPOINT_DONE, 1: Mark.NONE})
    assert (driver.notification, driver.timer) == (None, None)
    driver(CheckpointDone(1, 1))
    assert (driver.state, ids(driver.region), driver.marks) == (State.PROCESSING, (2, 1, 2, 0), NO_MARKS)
    assert driver.notification == ("resumeSubmission", "seqId=2;retId=0;pendCkpt=0")
    assert driver.timer == (TimerKind.DRAIN_PERIOD, 5.0)
    assert first is not None and driver.outcome.timer is not None
    assert driver.outcome.timer.seq == first.seq + 1
    assert driver.region.status.last_completed_drain == 1
    driver.expire_timer()
    assert driver.notification == ("triggerDrain", "seqId=2")
    driver(CheckpointDone(0, 2))
    driver(CheckpointDone(1, 2))
    assert (driver.state, ids(driver.region)) == (State.PROCESSING, (3, 2, 3, 1))
    assert driver.notification == ("resumeSubmission", "seqId=3;retId=1;pendCkpt=0")


def test_case_15_first_health_not_clean() -> None:
    driver = RegionDriver(periodic_region())
    driver(BecameHealthy(clean=False))
    assert (driver.state, attempts(driver.region)) == (State.RESETTING, (1, 5))
    assert (driver.notification, driver.timer) == (
        ("triggerReset", "seqId=0;resetAttempt=0"),
        (TimerKind.RESET_TIMEOUT, 180.0),
    )
    assert driver(ResetDone(0, 0, 1)).ignored
    assert driver.marks == NO_MARKS
    driver(ResetDone(0, 0, 0))
    driver(ResetDone(1, 0, 0))
    assert (driver.state, ids(driver.region), attempts(driver.region)) == (State.PROCESSING, (2, 0, 0, 0), (1, 5))
    assert driver.notification == ("resumeSubmission", "seqId=2;retId=0;pendCkpt=0")
    assert driver.timer == (TimerKind.DRAIN_PERIOD, 5.0)
    assert driver.region.status.last_completed_reset == 0


def checkpoint_pending() -> RegionDriver:
    driver = draining()
    driver(BlockingCheckpointDone(0, 1))
    driver(CheckpointDone(1, 1))
    return driver


def test_case_16_blocking_then_final_checkpoint() -> None:
    driver = draining()
    timer = driver.region.status.current_timer_seq_id
    driver(BlockingCheckpointDone(0, 1))
    assert (driver.state, driver.marks[0]) == (State.DRAINING, Mark.BLOCKING_CHECKPOINT_DONE)
    driver(CheckpointDone(1, 1))
    assert (driver.state, ids(driver.region)) == (State.CHECKPOINT_PENDING, (2, 0, 1, 0))
    assert driver.notification == ("resumeSubmission", "seqId=2;retId=0;pendCkpt=1")
    assert driver.region.status.current_timer_seq_id == timer
    driver(CheckpointDone(0, 1))
    assert (driver.state, ids(driver.region)) == (State.PROCESSING, (2, 1, 2, 0))
    assert driver.notification == ("drained", "seqId=1")


def test_case_16_variant_drain_timeout_while_pending() -> None:
    driver = checkpoint_pending()
    driver(DrainTimeout(driver.region.status.current_timer_seq_id))
    assert (driver.state, ids(driver.region)) == (State.RESETTING, (2, 0, 1, 0))
    assert driver.notification == ("triggerReset", "seqId=0;resetAttempt=0")


def test_case_16_variant_drain_period_while_pending() -> None:
    driver = checkpoint_pending()
    before = driver.region
    assert driver(DrainPeriod(driver.region.status.current_timer_seq_id)).ignored
    assert driver.region == before


def test_case_18_operator_driven() -> None:
    driver = RegionDriver(operator_driven_region(Src=True, Mid=False))
    driver(OperatorDrain("Src", 1))
    assert (driver.state, driver.region.status.must_reset) == (State.STARTED, True)
    driver(BecameHealthy(clean=True))
    assert (driver.state, driver.notification) == (State.RESETTING, ("triggerReset", "seqId=0;resetAttempt=0"))
    driver(ResetDone(0, 0, 0))
    driver(ResetDone(1, 0, 0))
    assert (driver.state, driver.region.status.current_seq_id, driver.timer) == (State.PROCESSING, 2, None)
    assert driver(OperatorDrain("Mid", 2)).ignored
    assert driver(OperatorDrain("Nobody", 2)).ignored
    assert driver.state is State.PROCESSING
    driver(OperatorDrain("Src", 2))
    assert (driver.state, driver.notification) == (State.DRAINING, None)
    assert driver.timer == (TimerKind.DRAIN_TIMEOUT, 180.0)
    driver(CheckpointDone(0, 2))
    driver(CheckpointDone(1, 2))
    assert (driver.state, ids(driver.region)) == (State.PROCESSING, (3, 2, 3, 0))
    assert driver.notification == ("resumeSubmission", "seqId=3;retId=0;pendCkpt=0")
    before = driver.region
    assert driver(OperatorDrain("Src", 7)).ignored
    assert driver.region == before


def test_case_18_any_drain_on_a_periodic_region() -> None:
    driver = RegionDriver(with_status(periodic_region(operators_to_trigger_map={"Src": True}), region_healthy=False))
    assert driver(OperatorDrain("Src", 1)).ignored
    driver(BecameHealthy(clean=True))
    assert driver(OperatorDrain("Src", 1)).ignored
    assert driver.state is State.PROCESSING


def saved(limit: int) -> RegionDriver:
    """Return the saved region of case 20 after a controller restart."""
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
    driver = RegionDriver(restart_region(before))
    assert (driver.state, driver.region.status.region_healthy) == (State.STARTED, False)
    assert (ids(driver.region), attempts(driver.region)) == ((6, 4, 5, 3), (1, limit))
    return driver


def test_case_20_controller_restart() -> None:
    for clean in (True, False):
        driver = saved(limit=5)
        driver(BecameHealthy(clean=clean, restarted=True))
        assert (driver.state, attempts(driver.region)) == (State.RESETTING, (2, 5))
        assert driver.notification == ("triggerReset", "seqId=4;resetAttempt=1")
        driver(ResetDone(0, 4, 1))
        driver(ResetDone(1, 4, 1))
        assert (driver.state, ids(driver.region)) == (State.PROCESSING, (7, 4, 5, 3))
        assert driver.notification == ("resumeSubmission", "seqId=7;retId=3;pendCkpt=0")
        assert driver.region.status.last_completed_reset == 4


def test_case_20_attempts_used_up() -> None:
    driver = saved(limit=1)
    driver(BecameHealthy(clean=True, restarted=True))
    assert (driver.state, driver.notification) == (State.MAXIMUM_RESET_ATTEMPTS_REACHED, ("resetFailed", "seqId=4"))
