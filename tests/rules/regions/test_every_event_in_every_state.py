"""Apply every event in every state and check the state machine's invariants."""

import functools
from collections.abc import Iterator
from itertools import product

import pytest

from rules.regions.events import Event, TransitionResult
from rules.regions.model import Mark, Region, State
from rules.regions.state_machine import TRANSITIONS, find_transition, step
from tests.support.requirements.regions import (
    START_MS,
    BecameHealthy,
    BecameUnhealthy,
    BlockingCheckpointDone,
    CheckpointDone,
    DrainPeriod,
    DrainTimeout,
    OperatorDrain,
    OperatorReset,
    ResetDone,
    ResetTimeout,
    operator_driven_region,
    periodic_region,
    with_status,
)

#: Sequence IDs of the generated regions.
CURRENT, LAST, PENDING = 6, 4, 5
TIMER = 3


def regions() -> Iterator[Region]:
    """Yield regions for all combinations of state, health, reset request, marks and remaining attempts."""
    marks = list(product(Mark, Mark))
    for base in (periodic_region(), operator_driven_region(Src=True, Mid=False)):
        for state, (one, two), healthy, must, attempt in product(State, marks, (True, False), (True, False), (1, 5)):
            yield with_status(
                base,
                state=state,
                pe_to_completion={0: one, 1: two},
                region_healthy=healthy,
                must_reset=must,
                current_reset_attempt=attempt,
                current_seq_id=CURRENT,
                last_completed_seq_id=LAST,
                pending_seq_id=PENDING,
                to_retire_seq_id=3,
                current_timer_seq_id=TIMER,
            )


def events() -> Iterator[Event]:
    """Yield every event type with valid and invalid IDs, member and non-member PEs, and current and stale timers."""
    yield from (BecameHealthy(clean, restarted) for clean, restarted in product((True, False), repeat=2))
    yield BecameUnhealthy(True)
    seqs, pes = (0, LAST, PENDING, CURRENT, CURRENT + 1), (0, 1, 2)
    yield from (CheckpointDone(pe, seq) for pe, seq in product(pes, seqs))
    yield from (BlockingCheckpointDone(pe, seq) for pe, seq in product(pes, seqs))
    yield from (ResetDone(pe, seq, attempt) for pe, seq, attempt in product(pes, seqs, (0, 1, 4, 5)))
    yield from (OperatorDrain(name, seq) for name, seq in product(("Src", "Mid", "Nobody"), (CURRENT, 7)))
    yield from (
        OperatorReset("Src", force, healthy) for force, healthy in product((True, False), (True, False, None))
    )
    for timer in (TIMER - 1, TIMER, TIMER + 1):
        yield from (DrainPeriod(timer), DrainTimeout(timer), ResetTimeout(timer))


@functools.cache
def all_outcomes() -> list[tuple[Region, Event, TransitionResult]]:
    """Return the outcome of every event for every region."""
    return [
        (region, event, step(region, event, START_MS)) for region, event in product(list(regions()), list(events()))
    ]


@pytest.mark.slow
def test_sequence_ids_never_go_back_and_completed_is_below_current() -> None:
    for region, event, outcome in all_outcomes():
        before, after = region.status, outcome.region.status
        assert after.current_seq_id >= before.current_seq_id, (before, event)
        assert after.last_completed_seq_id >= before.last_completed_seq_id, (before, event)
        assert after.to_retire_seq_id >= before.to_retire_seq_id, (before, event)
        assert after.last_completed_seq_id < after.current_seq_id, (before, event)
        assert after.current_timer_seq_id >= before.current_timer_seq_id, (before, event)


@pytest.mark.slow
def test_ignored_events_have_no_effect() -> None:
    ignored = [case for case in all_outcomes() if case[2].ignored]
    assert ignored
    for region, _, outcome in ignored:
        assert outcome.region is region
        assert (outcome.notification, outcome.timer, outcome.clear_notifications) == (None, None, False)


@pytest.mark.slow
def test_wrong_ids_non_members_and_stale_timers_are_ignored() -> None:
    for _, event, outcome in all_outcomes():
        non_member = isinstance(event, CheckpointDone | BlockingCheckpointDone | ResetDone) and event.pe == 2
        wrong = isinstance(event, CheckpointDone | BlockingCheckpointDone) and event.seq not in (CURRENT, PENDING)
        wrong = wrong or (isinstance(event, ResetDone) and event.seq != LAST)
        stale = isinstance(event, DrainPeriod | DrainTimeout | ResetTimeout) and event.timer != TIMER
        if non_member or wrong or stale:
            assert outcome.ignored, event


def test_events_are_ignored_in_unexpected_states() -> None:
    expected = {
        CheckpointDone: {State.DRAINING, State.CHECKPOINT_PENDING},
        BlockingCheckpointDone: {State.DRAINING},
        ResetDone: {State.RESETTING},
        DrainPeriod: {State.PROCESSING},
        DrainTimeout: {State.DRAINING, State.CHECKPOINT_PENDING},
        ResetTimeout: {State.RESETTING},
    }
    for kind, states in expected.items():
        acted = {
            region.status.state
            for region, event, outcome in all_outcomes()
            if type(event) is kind and not outcome.ignored
        }
        assert acted == states, kind


def test_a_region_at_its_attempt_limit_sends_no_reset() -> None:
    seen = 0
    for region, event, outcome in all_outcomes():
        at_limit = region.status.current_reset_attempt >= region.status.current_max_reset_attempts
        forced = isinstance(event, OperatorReset) and event.force
        if at_limit and not forced:
            seen += 1
            assert outcome.notification is None or outcome.notification.type != "triggerReset", event
            assert outcome.region.status.state is not State.RESETTING or region.status.state is State.RESETTING
    assert seen


def test_blocking_report_never_reverts_a_checkpoint() -> None:
    for region, event, outcome in all_outcomes():
        if isinstance(event, BlockingCheckpointDone):
            for pe, mark in region.status.pe_to_completion.items():
                if mark is Mark.CHECKPOINT_DONE:
                    assert outcome.region.status.pe_to_completion[pe] is Mark.CHECKPOINT_DONE


def test_duplicate_report_is_ignored() -> None:
    for _, event, outcome in all_outcomes():
        if isinstance(event, CheckpointDone | BlockingCheckpointDone | ResetDone) and not outcome.ignored:
            assert step(outcome.region, event, START_MS + 1).ignored, event


def test_transitions_match_their_declared_states_and_notifications() -> None:
    reached: dict[int, set[State]] = {number: set() for number in range(len(TRANSITIONS))}
    notified: dict[int, set[str]] = {number: set() for number in range(len(TRANSITIONS))}
    for region, event, outcome in all_outcomes():
        row = find_transition(region, event)
        if row is not None:
            number = TRANSITIONS.index(row)
            if row.next:
                reached[number].add(outcome.region.status.state)
            else:
                assert outcome.region.status.state is region.status.state, row
            if outcome.notification is not None:
                notified[number].add(outcome.notification.type)
    for number, row in enumerate(TRANSITIONS):
        assert reached[number] == set(row.next), row
        assert notified[number] == {kind for kind, _ in row.action.notifications}, row


def test_forced_reset_with_unknown_health_waits_for_health() -> None:
    base = with_status(
        periodic_region(), state=State.MAXIMUM_RESET_ATTEMPTS_REACHED, region_healthy=True, current_reset_attempt=5
    )
    waiting = step(base, OperatorReset("person", True, None), START_MS).region
    assert (waiting.status.state, waiting.status.region_healthy) == (State.UNHEALTHY, False)
    assert waiting.status.current_max_reset_attempts == 10
    again = step(waiting, BecameHealthy(clean=True), START_MS)
    assert again.region.status.state is State.RESETTING
    assert again.notification == ("triggerReset", "seqId=0;resetAttempt=5")


def test_the_last_report_blocking_leaves_the_checkpoint_pending() -> None:
    region = with_status(
        periodic_region(), state=State.DRAINING, pe_to_completion={0: Mark.CHECKPOINT_DONE, 1: Mark.NONE}
    )
    outcome = step(region, BlockingCheckpointDone(1, 1), START_MS)
    assert outcome.region.status.state is State.CHECKPOINT_PENDING
    assert outcome.notification == ("resumeSubmission", "seqId=2;retId=0;pendCkpt=1")


def test_mean_covers_last_ten_drains() -> None:
    region = with_status(periodic_region(pes=(0,)), state=State.PROCESSING, region_healthy=True)
    durations = [1000 + 7 * number for number in range(13)]
    for number, milliseconds in enumerate(durations, start=1):
        region = step(region, DrainPeriod(region.status.current_timer_seq_id), START_MS).region
        region = step(region, CheckpointDone(0, number), START_MS + milliseconds).region
    status = region.status
    assert status.avg_drain_time.samples == tuple(durations[-10:])
    assert status.avg_drain_time_metric == sum(durations[-10:]) // 10
    assert [(span.seq_id, span.started_at, span.milliseconds) for span in status.recent_drains] == [
        (number, START_MS, milliseconds) for number, milliseconds in list(enumerate(durations, start=1))[-10:]
    ]


def test_backward_clock_gives_no_negative_duration() -> None:
    region = with_status(periodic_region(pes=(0,)), state=State.PROCESSING, region_healthy=True)
    region = step(region, DrainPeriod(0), START_MS).region
    region = step(region, CheckpointDone(0, 1), START_MS - 5000).region
    assert region.status.avg_drain_time_metric == 0
