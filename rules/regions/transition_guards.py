"""The conditions under which each state transition of a consistent region applies.

Each guard is only evaluated for the states and the event type of the transitions that use it.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from rules.regions.model import Mark, Region

_DRAINED_MARKS = (Mark.CHECKPOINT_DONE, Mark.BLOCKING_CHECKPOINT_DONE)

#: The event is typed as Any because its type depends on the transition.
Condition = Callable[[Region, Any], bool]


class Guard(NamedTuple):
    """A transition's condition, and its description in the generated documentation."""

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
    """Return whether a PE of the region reports progress on checkpoint `seq` that is not recorded yet."""
    previous = region.status.pe_to_completion.get(event.pe)
    if previous is None or previous is mark or event.seq != seq:
        return False
    return not (mark is Mark.BLOCKING_CHECKPOINT_DONE and previous is Mark.CHECKPOINT_DONE)


def _all_others_marked(region: Region, event: Any, *marks: Mark) -> bool:
    """Return whether all pods but the event's sender have reached one of these checkpoint or rollback stages."""
    all_marks = list(region.status.pe_to_completion.values())
    matching = sum(map(all_marks.count, marks)) - (region.status.pe_to_completion[event.pe] in marks)
    return matching == len(all_marks) - 1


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
CLEAN = Guard("clean start, controller not restarted, no reset requested", _is_clean_start)
FORCED = Guard("force", lambda region, event: bool(event.force))
FORCED_HEALTHY = Guard("force, healthy", lambda region, event: bool(event.force) and event.healthy is True)
TRIGGER_OPERATOR = Guard("sent by a trigger operator of an operator-driven region", _is_trigger_operator)
CURRENT_DRAIN_REQUEST = Guard("sent by a trigger operator, for the current ID", _is_current_drain_request)
CURRENT_TIMER = Guard("the timer is not stale", _is_current_timer)
CHECKPOINT = Guard("member PE, current ID, not a duplicate", _is_new_checkpoint)
ALL_CHECKPOINTED = Guard("last PE to report, all others CheckpointDone", _completes_checkpoint)
CHECKPOINT_LEAVES_BLOCKING = Guard(
    "last PE to report, another PE is still writing its checkpoint", _is_last_checkpoint_with_blocking
)
BLOCKING = Guard("member PE, current ID, its first report", _is_new_blocking_checkpoint)
ALL_DRAINED = Guard(
    "last PE to report, all others CheckpointDone or BlockingCheckpointDone", _is_last_blocking_checkpoint
)
PENDING = Guard("member PE, pending ID, not a duplicate", _is_new_pending_checkpoint)
ALL_PENDING = Guard("last PE to report, all others CheckpointDone", _completes_pending_checkpoint)
RESET = Guard("member PE, last completed ID, current attempt, not a duplicate", _is_new_reset)
ALL_RESET = Guard("last PE to report, all others ResetDone", _completes_reset)
