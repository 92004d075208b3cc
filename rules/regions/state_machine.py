"""Transition table of a consistent region, and the functions that apply events and spec changes.

An event that matches no transition is ignored. It is never an error.
"""

from collections import defaultdict
from typing import Any, NamedTuple

import msgspec

from rules.regions import transition_actions, transition_guards
from rules.regions.events import (
    BecameHealthy,
    BecameUnhealthy,
    BlockingCheckpointDone,
    CheckpointDone,
    DrainPeriod,
    DrainTimeout,
    Event,
    OperatorDrain,
    OperatorReset,
    Report,
    ResetDone,
    ResetTimeout,
    TransitionResult,
)
from rules.regions.model import Mark, Region, RegionSpec, RegionStatus, State
from rules.regions.transition_actions import TransitionAction
from rules.regions.transition_guards import Guard

STARTED = State.STARTED
PROCESSING = State.PROCESSING
UNHEALTHY = State.UNHEALTHY
DRAINING = State.DRAINING
RESETTING = State.RESETTING
MAX = State.MAXIMUM_RESET_ATTEMPTS_REACHED
PENDING = State.CHECKPOINT_PENDING

_ACTIVE_STATES = (PROCESSING, DRAINING, PENDING, RESETTING)
_RESET_STATES = (RESETTING, MAX)


class StateTransition(NamedTuple):
    """One row of the transition table. The first row whose `states`, `event` type and `guard` match applies.

    `next` lists the possible resulting states. It is empty if the state does not change.
    """

    states: tuple[State, ...]
    event: type[Any]
    guard: Guard
    action: TransitionAction
    next: tuple[State, ...] = ()


TRANSITIONS: tuple[StateTransition, ...] = (
    StateTransition((STARTED,), BecameHealthy, transition_guards.CLEAN, transition_actions.START, (PROCESSING,)),
    StateTransition(
        (STARTED,), BecameHealthy, transition_guards.ALWAYS, transition_actions.START_BY_RESET, _RESET_STATES
    ),
    StateTransition((STARTED,), BecameUnhealthy, transition_guards.ALWAYS, transition_actions.STAY_UNHEALTHY),
    StateTransition((STARTED,), OperatorDrain, transition_guards.TRIGGER_OPERATOR, transition_actions.REQUEST_RESET),
    StateTransition((STARTED,), OperatorReset, transition_guards.FORCED, transition_actions.REQUEST_FORCED_RESET),
    StateTransition((STARTED,), OperatorReset, transition_guards.ALWAYS, transition_actions.REQUEST_RESET),
    StateTransition(
        (PROCESSING,), DrainPeriod, transition_guards.CURRENT_TIMER, transition_actions.DRAIN, (DRAINING,)
    ),
    StateTransition(
        (PROCESSING,),
        OperatorDrain,
        transition_guards.CURRENT_DRAIN_REQUEST,
        transition_actions.DRAIN_ON_REQUEST,
        (DRAINING,),
    ),
    StateTransition(
        (DRAINING,), CheckpointDone, transition_guards.ALL_CHECKPOINTED, transition_actions.COMPLETE, (PROCESSING,)
    ),
    StateTransition(
        (DRAINING,),
        CheckpointDone,
        transition_guards.CHECKPOINT_LEAVES_BLOCKING,
        transition_actions.RESUME_AFTER_CHECKPOINT,
        (PENDING,),
    ),
    StateTransition((DRAINING,), CheckpointDone, transition_guards.CHECKPOINT, transition_actions.MARK_CHECKPOINT),
    StateTransition(
        (DRAINING,),
        BlockingCheckpointDone,
        transition_guards.ALL_DRAINED,
        transition_actions.RESUME_AFTER_BLOCKING,
        (PENDING,),
    ),
    StateTransition(
        (DRAINING,), BlockingCheckpointDone, transition_guards.BLOCKING, transition_actions.MARK_BLOCKING
    ),
    StateTransition(
        (PENDING,), CheckpointDone, transition_guards.ALL_PENDING, transition_actions.COMPLETE_PENDING, (PROCESSING,)
    ),
    StateTransition((PENDING,), CheckpointDone, transition_guards.PENDING, transition_actions.MARK_CHECKPOINT),
    StateTransition(
        (DRAINING, PENDING), DrainTimeout, transition_guards.CURRENT_TIMER, transition_actions.RESET, _RESET_STATES
    ),
    StateTransition(
        (RESETTING,), ResetDone, transition_guards.ALL_RESET, transition_actions.COMPLETE_RESET, (PROCESSING,)
    ),
    StateTransition((RESETTING,), ResetDone, transition_guards.RESET, transition_actions.MARK_RESET),
    StateTransition(
        (RESETTING,), ResetTimeout, transition_guards.CURRENT_TIMER, transition_actions.RESET, _RESET_STATES
    ),
    StateTransition(
        _ACTIVE_STATES, OperatorReset, transition_guards.FORCED, transition_actions.FORCED_RESET, (RESETTING,)
    ),
    StateTransition(_ACTIVE_STATES, OperatorReset, transition_guards.ALWAYS, transition_actions.RESET, _RESET_STATES),
    StateTransition(
        _ACTIVE_STATES, BecameUnhealthy, transition_guards.ALWAYS, transition_actions.BECOME_UNHEALTHY, (UNHEALTHY,)
    ),
    StateTransition(
        (UNHEALTHY,), BecameHealthy, transition_guards.ALWAYS, transition_actions.RESET_HEALTHY, _RESET_STATES
    ),
    StateTransition((UNHEALTHY,), OperatorReset, transition_guards.FORCED, transition_actions.ALLOW_MORE_ATTEMPTS),
    StateTransition((MAX,), BecameHealthy, transition_guards.ALWAYS, transition_actions.STORE_HEALTHY),
    StateTransition((MAX,), BecameUnhealthy, transition_guards.ALWAYS, transition_actions.STORE_UNHEALTHY),
    StateTransition(
        (MAX,),
        OperatorReset,
        transition_guards.FORCED_HEALTHY,
        transition_actions.FORCED_RESET_OF_EXHAUSTED,
        (RESETTING,),
    ),
    StateTransition(
        (MAX,), OperatorReset, transition_guards.FORCED, transition_actions.WAIT_FOR_HEALTH, (UNHEALTHY,)
    ),
)


def _index_transitions() -> dict[tuple[State, type[Any]], tuple[StateTransition, ...]]:
    index: dict[tuple[State, type[Any]], list[StateTransition]] = defaultdict(list)
    for row in TRANSITIONS:
        for state in row.states:
            index[state, row.event].append(row)
    return {key: tuple(rows) for key, rows in index.items()}


_TRANSITION_INDEX = _index_transitions()
_HEALTH_BY_EVENT: dict[type[Any], bool] = {BecameHealthy: True, BecameUnhealthy: False}


def find_transition(region: Region, event: Event) -> StateTransition | None:
    """Return the first transition that matches the event, or None."""
    if type(event) in _HEALTH_BY_EVENT and _HEALTH_BY_EVENT[type(event)] is region.status.region_healthy:
        return None  # the health did not change
    for row in _TRANSITION_INDEX.get((region.status.state, type(event)), ()):
        if row.guard.holds(region, event):
            return row
    return None


def step(region: Region, event: Event, now: int) -> TransitionResult:
    """Apply an event to a region at time `now` (epoch milliseconds)."""
    row = find_transition(region, event)
    return TransitionResult(region, ignored=True) if row is None else row.action.apply(region, event, now)


#: Marks that every PE must have before the region leaves the state.
_REQUIRED_MARKS: dict[State, tuple[Mark, ...]] = {
    State.DRAINING: (Mark.CHECKPOINT_DONE, Mark.BLOCKING_CHECKPOINT_DONE),
    State.CHECKPOINT_PENDING: (Mark.CHECKPOINT_DONE,),
    State.RESETTING: (Mark.RESET_DONE,),
}


def update_spec(region: Region, spec: RegionSpec) -> tuple[Region, Report | None]:
    """Replace the spec of a running region.

    A mark is a PE's recorded progress in the current checkpoint or reset.
    Marks of removed PEs are dropped, and added PEs start without a mark. If all remaining PEs have already reported,
    no further report would arrive and the drain or reset would time out. One PE's mark is then cleared, and its
    report is returned so that it can be applied again.

    Returns:
        The updated region, and a report that the caller must apply, or None.
    """
    status = region.status
    marks = {pe: status.pe_to_completion.get(pe, Mark.NONE) for pe in spec.pes_in_region}
    replay = None
    if marks and all(mark in _REQUIRED_MARKS.get(status.state, ()) for mark in marks.values()):
        pe = next(iter(marks))
        replay = _report_for_mark(status, pe, marks[pe])
        marks[pe] = Mark.NONE
    return Region(spec, msgspec.structs.replace(status, pe_to_completion=marks)), replay


def _report_for_mark(status: RegionStatus, pe: int, mark: Mark) -> Report:
    """Reconstruct the "checkpoint done" or "reset done" event from the progress recorded for a PE."""
    if mark is Mark.RESET_DONE:
        return ResetDone(pe, status.last_completed_seq_id, status.current_reset_attempt - 1)
    if mark is Mark.BLOCKING_CHECKPOINT_DONE:
        return BlockingCheckpointDone(pe, status.current_seq_id)
    pending = status.state is State.CHECKPOINT_PENDING
    return CheckpointDone(pe, status.pending_seq_id if pending else status.current_seq_id)
