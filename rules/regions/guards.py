"""The conditions of the transition table; each is asked only in the states and of the events of its rows."""

from collections.abc import Callable
from typing import Any, NamedTuple

from rules.regions.model import Mark, Region

_DRAINED_MARKS = (Mark.CHECKPOINT_DONE, Mark.BLOCKING_CHECKPOINT_DONE)

#: Holds or not; the event's type is that of the row, which a table cannot tell the type checker.
Condition = Callable[[Region, Any], bool]


class Guard(NamedTuple):
    """A condition and how the table words it."""

    description: str
    holds: Condition


def _is_clean_start(region: Region, event: Any) -> bool:
    return bool(event.clean) and not event.restarted and not region.status.must_reset


def _is_trigger_operator(region: Region, event: Any) -> bool:
    return not region.spec.periodic and region.spec.operators_to_trigger_map.get(event.operator, False)


def _is_current_drain_request(region: Region, event: Any) -> bool:
    return _is_trigger_operator(region, event) and event.seq == region.status.current_seq_id


def _is_current_timer(region: Region, event: Any) -> bool:
    return bool(event.timer == region.status.current_timer_seq_id)


def _is_new_report(region: Region, event: Any, mark: Mark, seq: int) -> bool:
    """Whether a member's report is about *seq* and says more than what it said before."""
    known = region.status.pe_to_completion.get(event.pe)
    if known is None or known is mark or event.seq != seq:
        return False
    return not (mark is Mark.BLOCKING_CHECKPOINT_DONE and known is Mark.CHECKPOINT_DONE)


def _all_others_marked(region: Region, event: Any, *marks: Mark) -> bool:
    """Whether every PE but the one that reports has one of *marks*; counted, which takes a microsecond."""
    known = list(region.status.pe_to_completion.values())
    have = sum(map(known.count, marks)) - (region.status.pe_to_completion[event.pe] in marks)
    return have == len(known) - 1


def _is_new_checkpoint(region: Region, event: Any) -> bool:
    return _is_new_report(region, event, Mark.CHECKPOINT_DONE, region.status.current_seq_id)


def _completes_checkpoint(region: Region, event: Any) -> bool:
    return _is_new_checkpoint(region, event) and _all_others_marked(region, event, Mark.CHECKPOINT_DONE)


def _is_last_checkpoint_with_blocking(region: Region, event: Any) -> bool:
    return _is_new_checkpoint(region, event) and _all_others_marked(region, event, *_DRAINED_MARKS)


def _is_new_blocking_checkpoint(region: Region, event: Any) -> bool:
    return _is_new_report(region, event, Mark.BLOCKING_CHECKPOINT_DONE, region.status.current_seq_id)


def _is_last_blocking_checkpoint(region: Region, event: Any) -> bool:
    return _is_new_blocking_checkpoint(region, event) and _all_others_marked(region, event, *_DRAINED_MARKS)


def _is_new_pending_checkpoint(region: Region, event: Any) -> bool:
    return _is_new_report(region, event, Mark.CHECKPOINT_DONE, region.status.pending_seq_id)


def _completes_pending_checkpoint(region: Region, event: Any) -> bool:
    return _is_new_pending_checkpoint(region, event) and _all_others_marked(region, event, Mark.CHECKPOINT_DONE)


def _is_new_reset(region: Region, event: Any) -> bool:
    expected = region.status.current_reset_attempt - 1
    return event.attempt == expected and _is_new_report(
        region, event, Mark.RESET_DONE, region.status.last_completed_seq_id
    )


def _completes_reset(region: Region, event: Any) -> bool:
    return _is_new_reset(region, event) and _all_others_marked(region, event, Mark.RESET_DONE)


ALWAYS = Guard("-", lambda region, event: True)
CLEAN = Guard("clean, the controller not restarted, no reset asked for", _is_clean_start)
FORCED = Guard("force", lambda region, event: bool(event.force))
FORCED_HEALTHY = Guard("force, healthy", lambda region, event: bool(event.force) and event.healthy is True)
TRIGGER_OPERATOR = Guard("a trigger operator of an operator-driven region", _is_trigger_operator)
CURRENT_DRAIN_REQUEST = Guard(
    "a trigger operator of an operator-driven region, the current id", _is_current_drain_request
)
CURRENT_TIMER = Guard("the timer is not stale", _is_current_timer)
CHECKPOINT = Guard("a PE of the region, the current id, not reported before", _is_new_checkpoint)
ALL_CHECKPOINTED = Guard("the last PE, all others CheckpointDone", _completes_checkpoint)
CHECKPOINT_LEAVES_BLOCKING = Guard("the last PE, another one is still blocking", _is_last_checkpoint_with_blocking)
BLOCKING = Guard("a PE of the region, the current id, nothing reported before", _is_new_blocking_checkpoint)
ALL_DRAINED = Guard("the last PE, all others CheckpointDone or BlockingCheckpointDone", _is_last_blocking_checkpoint)
PENDING = Guard("a PE of the region, the pending id, not reported before", _is_new_pending_checkpoint)
ALL_PENDING = Guard("the last PE, all others CheckpointDone", _completes_pending_checkpoint)
RESET = Guard("a PE of the region, the last completed id, the attempt announced, not reported before", _is_new_reset)
ALL_RESET = Guard("the last PE, all others ResetDone", _completes_reset)
