"""Inputs and outputs of the region state machine: events, timers and notifications to PEs."""

from enum import Enum
from typing import NamedTuple

from rules.regions.model import Region, RegionStatus


class BecameHealthy(NamedTuple):
    """All PEs are connected and their pods are running.

    Attributes:
        clean: No PE has been relaunched.
        restarted: The controller has restarted.
    """

    clean: bool
    restarted: bool = False


class BecameUnhealthy(NamedTuple):
    """A PE is not fully connected, or its pod is not running."""

    clean: bool = False


class OperatorDrain(NamedTuple):
    """Event: a stream operator asks the region to start the drain with sequence ID `seq`."""

    operator: str
    seq: int


class OperatorReset(NamedTuple):
    """A stream operator or a user requests a reset. `healthy` is the region's health, or None if unknown."""

    operator: str
    force: bool
    healthy: bool | None = None


class CheckpointDone(NamedTuple):
    """A PE has written its checkpoint for sequence ID `seq`."""

    pe: int
    seq: int


class BlockingCheckpointDone(NamedTuple):
    """A PE has captured its state and can resume while the checkpoint is still being written."""

    pe: int
    seq: int


class ResetDone(NamedTuple):
    """A PE has restored the checkpoint `seq` in the given reset attempt."""

    pe: int
    seq: int
    attempt: int


class DrainPeriod(NamedTuple):
    """Event: the region's next periodic drain is due."""

    timer: int


class DrainTimeout(NamedTuple):
    """Event: the region's PEs did not finish a drain in time."""

    timer: int


class ResetTimeout(NamedTuple):
    """Event: the region's PEs did not finish a reset in time."""

    timer: int


Report = CheckpointDone | BlockingCheckpointDone | ResetDone
Timeout = DrainPeriod | DrainTimeout | ResetTimeout
Event = BecameHealthy | BecameUnhealthy | OperatorDrain | OperatorReset | Report | Timeout


class TimerKind(Enum):
    """Type of the event that a timer produces when it expires."""

    DRAIN_PERIOD = "DrainPeriod"
    DRAIN_TIMEOUT = "DrainTimeout"
    RESET_TIMEOUT = "ResetTimeout"


class Timer(NamedTuple):
    """Request to start a timer. Its expiry is ignored if the region's timer counter no longer equals `seq`."""

    kind: TimerKind
    seconds: float
    seq: int


_TIMEOUT_EVENTS: dict[TimerKind, type[DrainPeriod] | type[DrainTimeout] | type[ResetTimeout]] = {
    TimerKind.DRAIN_PERIOD: DrainPeriod,
    TimerKind.DRAIN_TIMEOUT: DrainTimeout,
    TimerKind.RESET_TIMEOUT: ResetTimeout,
}


def timeout_event(timer: Timer) -> Timeout:
    """Return the event that an expired timer produces."""
    return _TIMEOUT_EVENTS[timer.kind](timer.seq)


class Notification(NamedTuple):
    """Message to the PEs of a region. `message` holds ``key=value`` pairs in a fixed order, joined by ``;``."""

    type: str
    message: str


class TransitionResult(NamedTuple):
    """The region after an event, with the notification to send to its PEs and the timer to start.

    Attributes:
        clear_notifications: Whether the region's earlier notifications must be withdrawn.
        ignored: Whether no transition matched the event.
    """

    region: Region
    notification: Notification | None = None
    timer: Timer | None = None
    clear_notifications: bool = False
    ignored: bool = False


def drain_notification(status: RegionStatus) -> Notification:
    """Build the notification that makes PEs checkpoint with the current sequence ID."""
    return Notification("triggerDrain", f"seqId={status.current_seq_id}")


def reset_notification(status: RegionStatus) -> Notification:
    """Build the notification that makes PEs restore the last completed checkpoint.

    PEs must repeat the attempt number in their reports.
    """
    attempt = status.current_reset_attempt - 1
    return Notification("triggerReset", f"seqId={status.last_completed_seq_id};resetAttempt={attempt}")


def resume_notification(status: RegionStatus, *, pending: bool) -> Notification:
    """Build the message that lets a region's pods resume processing and delete their obsolete checkpoints."""
    ids = f"seqId={status.current_seq_id};retId={status.to_retire_seq_id}"
    return Notification("resumeSubmission", f"{ids};pendCkpt={int(pending)}")


def drained_notification(status: RegionStatus) -> Notification:
    """Build the message that tells a region's pods that the checkpoint written in the background is complete."""
    return Notification("drained", f"seqId={status.last_completed_seq_id}")


def reset_failed_notification(status: RegionStatus) -> Notification:
    """Build the message that tells a region's pods that every attempt to roll back to a checkpoint has failed."""
    return Notification("resetFailed", f"seqId={status.last_completed_seq_id}")
