"""The effects of state transitions in a consistent region, such as starting a checkpoint or a rollback.

Each action takes a region, an event and the time in epoch milliseconds, and returns an `TransitionResult`. In the
descriptions, `cur`, `last`, `pending` and `retire` are the region's sequence IDs, `limit` is the current limit on
reset attempts, and `max` is `maxConsecutiveResetAttempts`.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from msgspec.structs import replace

from rules.regions import events
from rules.regions.events import Timer, TimerKind, TransitionResult
from rules.regions.model import MAX_SAMPLES, Average, Mark, Region, RegionStatus, Span, State, empty_marks

#: The event is typed as Any because its type depends on the transition.
Effect = Callable[[Region, Any, int], TransitionResult]


class TransitionAction(NamedTuple):
    """A transition's effect, and its entry in the generated documentation.

    Attributes:
        description: Summary of the effect.
        apply: Function that computes the outcome.
        notifications: Type and message template of each notification that the action may send.
        timers: Timers that the action may start.
    """

    description: str
    apply: Effect
    notifications: tuple[tuple[str, str], ...] = ()
    timers: tuple[TimerKind, ...] = ()


def _with_status(region: Region, **changes: Any) -> Region:
    return Region(region.spec, replace(region.status, **changes))


def next_drain_timer(region: Region) -> Timer | None:
    """Return the timer for the next periodic drain, or None if stream operators trigger them."""
    if not region.spec.periodic or region.spec.period is None:
        return None
    return Timer(TimerKind.DRAIN_PERIOD, region.spec.period, region.status.current_timer_seq_id)


def _drain_timeout_timer(region: Region) -> Timer:
    return Timer(TimerKind.DRAIN_TIMEOUT, region.spec.drain_timeout, region.status.current_timer_seq_id)


def _add_sample(average: Average, milliseconds: int) -> Average:
    samples = (*average.samples, milliseconds)[-MAX_SAMPLES:]
    return Average(samples, MAX_SAMPLES, sum(samples))


def _append_span(spans: tuple[Span, ...], span: Span) -> tuple[Span, ...]:
    return (*spans, span)[-MAX_SAMPLES:]


def _start(region: Region, event: Any, now: int) -> TransitionResult:
    started = _with_status(
        region,
        state=State.PROCESSING,
        region_healthy=True,
        clean_start=event.clean,
        healthy_first_time=True,
    )
    return TransitionResult(started, timer=next_drain_timer(started))


def _start_by_reset(region: Region, event: Any, now: int) -> TransitionResult:
    healthy = _with_status(
        region, region_healthy=True, clean_start=event.clean, healthy_first_time=True, must_reset=False
    )
    return _reset(healthy, event, now)


def _reset(region: Region, event: Any, now: int) -> TransitionResult:
    """Start rolling a stream job's region back to its last completed checkpoint, or give up if no attempts remain."""
    status = region.status
    marks = empty_marks(region.spec.pes_in_region)
    timer = status.current_timer_seq_id + 1
    if status.current_reset_attempt >= status.current_max_reset_attempts:
        exhausted = _with_status(
            region,
            state=State.MAXIMUM_RESET_ATTEMPTS_REACHED,
            pe_to_completion=marks,
            current_timer_seq_id=timer,
        )
        return TransitionResult(exhausted, events.reset_failed_notification(exhausted.status))
    resetting = _with_status(
        region,
        state=State.RESETTING,
        pe_to_completion=marks,
        current_reset_attempt=status.current_reset_attempt + 1,
        reset_start_timestamp=now,
        current_timer_seq_id=timer,
    )
    timeout = Timer(TimerKind.RESET_TIMEOUT, region.spec.reset_timeout, timer)
    return TransitionResult(resetting, events.reset_notification(resetting.status), timeout)


def _reset_healthy(region: Region, event: Any, now: int) -> TransitionResult:
    return _reset(_with_status(region, region_healthy=True, clean_start=event.clean), event, now)


def _raise_attempt_limit(region: Region) -> Region:
    limit = region.status.current_reset_attempt + region.spec.max_consecutive_reset_attempts
    return _with_status(region, current_max_reset_attempts=limit)


def _forced_reset(region: Region, event: Any, now: int) -> TransitionResult:
    return _reset(_raise_attempt_limit(region), event, now)


def _forced_reset_of_exhausted(region: Region, event: Any, now: int) -> TransitionResult:
    return _reset(_with_status(_raise_attempt_limit(region), region_healthy=True), event, now)


def _wait_for_health(region: Region, event: Any, now: int) -> TransitionResult:
    """Mark a stream job's region as unhealthy, so that it rolls back to its checkpoint once its pods recover."""
    return TransitionResult(_with_status(_raise_attempt_limit(region), state=State.UNHEALTHY, region_healthy=False))


def _allow_more_attempts(region: Region, event: Any, now: int) -> TransitionResult:
    return TransitionResult(_raise_attempt_limit(region))


def _request_reset(region: Region, event: Any, now: int) -> TransitionResult:
    return TransitionResult(_with_status(region, must_reset=True))


def _request_forced_reset(region: Region, event: Any, now: int) -> TransitionResult:
    return TransitionResult(_with_status(_raise_attempt_limit(region), must_reset=True))


def _stay_unhealthy(region: Region, event: Any, now: int) -> TransitionResult:
    return TransitionResult(
        _with_status(region, region_healthy=False, clean_start=event.clean), clear_notifications=True
    )


def _store_healthy(region: Region, event: Any, now: int) -> TransitionResult:
    return TransitionResult(_with_status(region, region_healthy=True, clean_start=event.clean))


def _store_unhealthy(region: Region, event: Any, now: int) -> TransitionResult:
    return TransitionResult(_with_status(region, region_healthy=False, clean_start=event.clean))


def _become_unhealthy(region: Region, event: Any, now: int) -> TransitionResult:
    unhealthy = _with_status(
        region,
        state=State.UNHEALTHY,
        region_healthy=False,
        clean_start=event.clean,
        current_timer_seq_id=region.status.current_timer_seq_id + 1,
    )
    return TransitionResult(unhealthy, clear_notifications=True)


def _drain(region: Region, event: Any, now: int) -> TransitionResult:
    draining = _with_status(region, state=State.DRAINING, drain_start_timestamp=now)
    return TransitionResult(draining, events.drain_notification(draining.status), _drain_timeout_timer(draining))


def _drain_on_request(region: Region, event: Any, now: int) -> TransitionResult:
    draining = _with_status(region, state=State.DRAINING, drain_start_timestamp=now)
    return TransitionResult(draining, timer=_drain_timeout_timer(draining))


def _with_mark(region: Region, pe: int, mark: Mark) -> Region:
    return _with_status(region, pe_to_completion={**region.status.pe_to_completion, pe: mark})


def _mark_checkpoint(region: Region, event: Any, now: int) -> TransitionResult:
    return TransitionResult(_with_mark(region, event.pe, Mark.CHECKPOINT_DONE))


def _mark_blocking(region: Region, event: Any, now: int) -> TransitionResult:
    return TransitionResult(_with_mark(region, event.pe, Mark.BLOCKING_CHECKPOINT_DONE))


def _mark_reset(region: Region, event: Any, now: int) -> TransitionResult:
    return TransitionResult(_with_mark(region, event.pe, Mark.RESET_DONE))


def _with_completed_checkpoint(region: Region, completed: int, current: int, now: int) -> Region:
    """Mark checkpoint `completed` as done, make `current` the next checkpoint ID, and zero the rollback attempts."""
    status: RegionStatus = region.status
    duration = max(0, now - status.drain_start_timestamp)
    average = _add_sample(status.avg_drain_time, duration)
    return _with_status(
        region,
        state=State.PROCESSING,
        to_retire_seq_id=status.last_completed_seq_id,
        last_completed_seq_id=completed,
        current_seq_id=current,
        pending_seq_id=current,
        current_reset_attempt=0,
        current_max_reset_attempts=region.spec.max_consecutive_reset_attempts,
        current_timer_seq_id=status.current_timer_seq_id + 1,
        pe_to_completion=empty_marks(region.spec.pes_in_region),
        avg_drain_time=average,
        avg_drain_time_metric=average.mean,
        last_consistent_state_time=now,
        last_completed_drain=completed,
        recent_drains=_append_span(status.recent_drains, Span(completed, status.drain_start_timestamp, duration)),
    )


def _complete(region: Region, event: Any, now: int) -> TransitionResult:
    current = region.status.current_seq_id
    done = _with_completed_checkpoint(region, current, current + 1, now)
    return TransitionResult(done, events.resume_notification(done.status, pending=False), next_drain_timer(done))


def _complete_pending(region: Region, event: Any, now: int) -> TransitionResult:
    done = _with_completed_checkpoint(region, region.status.pending_seq_id, region.status.current_seq_id, now)
    return TransitionResult(done, events.drained_notification(done.status), next_drain_timer(done))


def _resume_pending(region: Region, mark: Mark, event: Any) -> TransitionResult:
    """Let the PEs resume while some are still writing their checkpoints. The drain timeout keeps running."""
    current = region.status.current_seq_id
    waiting = _with_status(
        _with_mark(region, event.pe, mark),
        state=State.CHECKPOINT_PENDING,
        pending_seq_id=current,
        current_seq_id=current + 1,
    )
    return TransitionResult(waiting, events.resume_notification(waiting.status, pending=True))


def _resume_after_checkpoint(region: Region, event: Any, now: int) -> TransitionResult:
    return _resume_pending(region, Mark.CHECKPOINT_DONE, event)


def _resume_after_blocking(region: Region, event: Any, now: int) -> TransitionResult:
    return _resume_pending(region, Mark.BLOCKING_CHECKPOINT_DONE, event)


def _complete_reset(region: Region, event: Any, now: int) -> TransitionResult:
    """Resume processing. Reset attempts stay counted until the next checkpoint completes and proves recovery."""
    status = region.status
    duration = max(0, now - status.reset_start_timestamp)
    average = _add_sample(status.avg_reset_time, duration)
    done = _with_status(
        region,
        state=State.PROCESSING,
        pe_to_completion=empty_marks(region.spec.pes_in_region),
        current_seq_id=status.current_seq_id + 1,
        current_timer_seq_id=status.current_timer_seq_id + 1,
        avg_reset_time=average,
        avg_reset_time_metric=average.mean,
        last_reset_time=now,
        last_completed_reset=status.last_completed_seq_id,
        recent_resets=_append_span(
            status.recent_resets, Span(status.last_completed_seq_id, status.reset_start_timestamp, duration)
        ),
    )
    return TransitionResult(done, events.resume_notification(done.status, pending=False), next_drain_timer(done))


_RESET_NOTIFICATIONS = (
    ("triggerReset", "seqId=<last>;resetAttempt=<attempt before +1>"),
    ("resetFailed", "seqId=<last>"),
)
_RESET_TIMERS = (TimerKind.RESET_TIMEOUT,)
_RESUME = ("resumeSubmission", "seqId=<cur>;retId=<retire>;pendCkpt=0")
_RESUME_PENDING = ("resumeSubmission", "seqId=<cur>;retId=<retire>;pendCkpt=1")
_NEXT_DRAIN = (TimerKind.DRAIN_PERIOD,)

START = TransitionAction("record first health", _start, timers=_NEXT_DRAIN)
START_BY_RESET = TransitionAction(
    "record first health, clear the reset request, start a reset",
    _start_by_reset,
    _RESET_NOTIFICATIONS,
    _RESET_TIMERS,
)
RESET = TransitionAction("start a reset", _reset, _RESET_NOTIFICATIONS, _RESET_TIMERS)
RESET_HEALTHY = TransitionAction("store health, start a reset", _reset_healthy, _RESET_NOTIFICATIONS, _RESET_TIMERS)
FORCED_RESET = TransitionAction(
    "limit = attempt + max, start a reset", _forced_reset, _RESET_NOTIFICATIONS[:1], _RESET_TIMERS
)
FORCED_RESET_OF_EXHAUSTED = TransitionAction(
    "limit = attempt + max, store healthy, start a reset",
    _forced_reset_of_exhausted,
    _RESET_NOTIFICATIONS[:1],
    _RESET_TIMERS,
)
WAIT_FOR_HEALTH = TransitionAction("limit = attempt + max, store unhealthy", _wait_for_health)
ALLOW_MORE_ATTEMPTS = TransitionAction("limit = attempt + max", _allow_more_attempts)
REQUEST_RESET = TransitionAction("request a reset", _request_reset)
REQUEST_FORCED_RESET = TransitionAction("request a reset, limit = attempt + max", _request_forced_reset)
STAY_UNHEALTHY = TransitionAction("store health, clear notifications", _stay_unhealthy)
STORE_HEALTHY = TransitionAction("store health", _store_healthy)
STORE_UNHEALTHY = TransitionAction("store health", _store_unhealthy)
BECOME_UNHEALTHY = TransitionAction("store health, clear notifications, cancel timers", _become_unhealthy)
DRAIN = TransitionAction(
    "record the drain's start time", _drain, (("triggerDrain", "seqId=<cur>"),), (TimerKind.DRAIN_TIMEOUT,)
)
DRAIN_ON_REQUEST = TransitionAction(
    "record the drain's start time", _drain_on_request, timers=(TimerKind.DRAIN_TIMEOUT,)
)
MARK_CHECKPOINT = TransitionAction("mark the PE", _mark_checkpoint)
MARK_BLOCKING = TransitionAction("mark the PE", _mark_blocking)
MARK_RESET = TransitionAction("mark the PE", _mark_reset)
COMPLETE = TransitionAction(
    "retire = last, last = cur, cur + 1, attempt = 0, limit = max, pending = cur, "
    "cancel timers, clear marks, update metrics",
    _complete,
    (_RESUME,),
    _NEXT_DRAIN,
)
COMPLETE_PENDING = TransitionAction(
    "retire = last, last = pending, attempt = 0, limit = max, pending = cur, "
    "cancel timers, clear marks, update metrics",
    _complete_pending,
    (("drained", "seqId=<pending>"),),
    _NEXT_DRAIN,
)
_RESUME_PENDING_DESCRIPTION = "mark the PE, pending = cur, cur + 1, keep timers and marks"
RESUME_AFTER_CHECKPOINT = TransitionAction(_RESUME_PENDING_DESCRIPTION, _resume_after_checkpoint, (_RESUME_PENDING,))
RESUME_AFTER_BLOCKING = TransitionAction(_RESUME_PENDING_DESCRIPTION, _resume_after_blocking, (_RESUME_PENDING,))
COMPLETE_RESET = TransitionAction(
    "cur + 1, cancel timers, clear marks, keep the attempt count, update metrics",
    _complete_reset,
    (_RESUME,),
    _NEXT_DRAIN,
)
