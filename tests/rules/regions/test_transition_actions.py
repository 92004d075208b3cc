"""Each action changes exactly the fields that the specification names."""

import pytest

from rules.regions import transition_actions as actions
from rules.regions.events import BecameHealthy, BecameUnhealthy, CheckpointDone, Timer, TimerKind, TransitionResult
from rules.regions.model import Average, Mark, Span, State
from tests.support.requirements.regions import periodic_region, with_status

NOW = 1_000
#: All counters differ, so that a mix-up shows.
REGION = with_status(
    periodic_region(pes=(0, 1), period=30, drain_timeout=40, reset_timeout=50, max_consecutive_reset_attempts=4),
    pe_to_completion={0: Mark.NONE, 1: Mark.CHECKPOINT_DONE},
    current_seq_id=19,
    pending_seq_id=17,
    last_completed_seq_id=15,
    to_retire_seq_id=13,
    current_timer_seq_id=70,
    current_reset_attempt=2,
    current_max_reset_attempts=9,
    drain_start_timestamp=700,
    reset_start_timestamp=900,
)
CLEARED = {"pe_to_completion": {0: Mark.NONE, 1: Mark.NONE}, "current_timer_seq_id": 71}
RESETTING = CLEARED | {"state": State.RESETTING, "current_reset_attempt": 3, "reset_start_timestamp": NOW}
MORE_ATTEMPTS = {"current_max_reset_attempts": 6}
RESET_MESSAGE = ("triggerReset", "seqId=15;resetAttempt=2")
RESET_TIMER = Timer(TimerKind.RESET_TIMEOUT, 50, 71)
NEXT_DRAIN = Timer(TimerKind.DRAIN_PERIOD, 30, 71)


@pytest.mark.parametrize(
    ("action", "changes"),
    [
        (actions.START, {"state": State.PROCESSING, "healthy_first_time": True}),
        (actions.START_BY_RESET, RESETTING | {"healthy_first_time": True, "must_reset": False}),
        (actions.RESET_HEALTHY, RESETTING),
        (actions.STORE_HEALTHY, {}),
    ],
)
def test_recovery_is_recorded(action, changes):
    region = with_status(REGION, must_reset=True)
    outcome = action.apply(region, BecameHealthy(clean=True), NOW)
    assert outcome.region == with_status(region, region_healthy=True, clean_start=True, **changes)


@pytest.mark.parametrize(
    ("action", "changes", "clears"),
    [
        (actions.STAY_UNHEALTHY, {}, True),
        (actions.STORE_UNHEALTHY, {}, False),
        (actions.BECOME_UNHEALTHY, {"state": State.UNHEALTHY, "current_timer_seq_id": 71}, True),
    ],
)
def test_failure_is_recorded(action, changes, clears):
    outcome = action.apply(with_status(REGION, region_healthy=True, clean_start=True), BecameUnhealthy(), NOW)
    assert outcome == TransitionResult(with_status(REGION, **changes), clear_notifications=clears)


@pytest.mark.parametrize(
    ("action", "changes"),
    [
        (actions.RESET, {}),
        (actions.FORCED_RESET, MORE_ATTEMPTS),
        (actions.FORCED_RESET_OF_EXHAUSTED, MORE_ATTEMPTS | {"region_healthy": True}),
    ],
)
def test_a_reset_starts_the_next_attempt(action, changes):
    expected = with_status(REGION, **RESETTING, **changes)
    assert action.apply(REGION, None, NOW) == TransitionResult(expected, RESET_MESSAGE, RESET_TIMER)


def test_a_reset_fails_when_no_attempt_is_left():
    region = with_status(REGION, current_reset_attempt=9)
    expected = with_status(region, state=State.MAXIMUM_RESET_ATTEMPTS_REACHED, **CLEARED)
    assert actions.RESET.apply(region, None, NOW) == TransitionResult(expected, ("resetFailed", "seqId=15"))


@pytest.mark.parametrize(
    ("action", "changes"),
    [
        (actions.REQUEST_RESET, {"must_reset": True}),
        (actions.REQUEST_FORCED_RESET, MORE_ATTEMPTS | {"must_reset": True}),
        (actions.ALLOW_MORE_ATTEMPTS, MORE_ATTEMPTS),
        (actions.WAIT_FOR_HEALTH, MORE_ATTEMPTS | {"state": State.UNHEALTHY, "region_healthy": False}),
    ],
)
def test_a_reset_that_must_wait_notifies_nobody(action, changes):
    region = with_status(REGION, region_healthy=True)
    assert action.apply(region, None, NOW) == TransitionResult(with_status(region, **changes))


@pytest.mark.parametrize(
    ("action", "message"), [(actions.DRAIN, ("triggerDrain", "seqId=19")), (actions.DRAIN_ON_REQUEST, None)]
)
def test_a_drain_starts_its_timeout(action, message):
    expected = with_status(REGION, state=State.DRAINING, drain_start_timestamp=NOW)
    assert action.apply(REGION, None, NOW) == TransitionResult(
        expected, message, Timer(TimerKind.DRAIN_TIMEOUT, 40, 70)
    )


@pytest.mark.parametrize(
    ("action", "completed", "current", "message"),
    [
        (actions.COMPLETE, 19, 20, ("resumeSubmission", "seqId=20;retId=15;pendCkpt=0")),
        (actions.COMPLETE_PENDING, 17, 19, ("drained", "seqId=17")),
    ],
)
def test_a_completed_checkpoint_restores_all_attempts(action, completed, current, message):
    expected = with_status(
        REGION,
        **CLEARED,
        state=State.PROCESSING,
        to_retire_seq_id=15,
        last_completed_seq_id=completed,
        current_seq_id=current,
        pending_seq_id=current,
        current_reset_attempt=0,
        current_max_reset_attempts=4,
        avg_drain_time=Average((300,), total=300),
        avg_drain_time_metric=300,
        last_consistent_state_time=NOW,
        last_completed_drain=completed,
        recent_drains=(Span(completed, 700, 300),),
    )
    assert action.apply(REGION, CheckpointDone(0, completed), NOW) == TransitionResult(expected, message, NEXT_DRAIN)


def test_a_completed_reset_keeps_the_attempts_counted():
    expected = with_status(
        REGION,
        **CLEARED,
        state=State.PROCESSING,
        current_seq_id=20,
        avg_reset_time=Average((100,), total=100),
        avg_reset_time_metric=100,
        last_reset_time=NOW,
        last_completed_reset=15,
        recent_resets=(Span(15, 900, 100),),
    )
    message = ("resumeSubmission", "seqId=20;retId=13;pendCkpt=0")
    assert actions.COMPLETE_RESET.apply(REGION, None, NOW) == TransitionResult(expected, message, NEXT_DRAIN)


def test_a_clock_that_went_back_gives_a_duration_of_zero():
    assert actions.COMPLETE.apply(REGION, None, 0).region.status.avg_drain_time.samples == (0,)
    assert actions.COMPLETE_RESET.apply(REGION, None, 0).region.status.avg_reset_time.samples == (0,)
