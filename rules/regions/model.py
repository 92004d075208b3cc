"""Data model of a consistent region: the `spec` and `status` of its custom resource.

Fields are serialized under the custom resource's names. Sequence IDs are integers that only increase. Durations are
seconds in the spec and milliseconds in the status. Timestamps are epoch milliseconds.
"""

from collections.abc import Iterable
from enum import Enum
from typing import NamedTuple

import msgspec

#: Number of recent drains or resets that are averaged.
MAX_SAMPLES = 10


class State(Enum):
    """Stage of a consistent region's checkpoint and rollback cycle. The member order sets the `state` metric."""

    STARTED = "STARTED"
    PROCESSING = "PROCESSING"
    UNHEALTHY = "UNHEALTHY"
    DRAINING = "DRAINING"
    RESETTING = "RESETTING"
    MAXIMUM_RESET_ATTEMPTS_REACHED = "MAXIMUM_RESET_ATTEMPTS_REACHED"
    CHECKPOINT_PENDING = "CHECKPOINT_PENDING"

    __hash__ = object.__hash__  # Enum.__hash__ is slower than the transition lookup itself

    @property
    def ordinal(self) -> int:
        """Value of this state in the `state` metric."""
        return _ORDINALS[self]


_ORDINALS = {state: number for number, state in enumerate(State)}


class Mark(Enum):
    """Progress of one processing element (PE) in the current checkpoint (drain) or rollback (reset)."""

    NONE = "None"
    CHECKPOINT_DONE = "CheckpointDone"
    BLOCKING_CHECKPOINT_DONE = "BlockingCheckpointDone"
    RESET_DONE = "ResetDone"


class Trigger(Enum):
    """What starts a region's checkpoints (drains): a timer, or a request from a stream operator."""

    PERIODIC = "periodic"
    OPERATOR = "operator driven"


_IRREGULAR_WIRE_NAMES = {
    "current_seq_id": "currentSeqID",
    "last_completed_seq_id": "lastCompletedSeqID",
    "pending_seq_id": "pendingSeqID",
    "to_retire_seq_id": "toRetireSeqID",
    "pes_in_region": "pesInRegion",
}


def _wire_name(name: str) -> str:
    first, *rest = name.split("_")
    return _IRREGULAR_WIRE_NAMES.get(name) or first + "".join(word.capitalize() for word in rest)


class RegionSpec(msgspec.Struct, frozen=True, kw_only=True, rename=_wire_name):
    """Static configuration of a region. Periodic regions require `period`."""

    region_index: int
    pes_in_region: tuple[int, ...]
    trigger: Trigger
    logical_index: int = 0
    num_start_operators: int = 1
    period: float | None = None
    drain_timeout: float = 180.0
    reset_timeout: float = 180.0
    max_consecutive_reset_attempts: int = 5
    operators_to_start_region_map: dict[str, bool] = {}
    operators_to_trigger_map: dict[str, bool] = {}

    @property
    def periodic(self) -> bool:
        """Whether a timer, and not a stream operator, triggers the region's checkpoints."""
        return self.trigger is Trigger.PERIODIC


class Span(msgspec.Struct, frozen=True, rename=_wire_name):
    """Sequence ID, start time and duration (in milliseconds) of a completed checkpoint or rollback."""

    seq_id: int
    started_at: int
    milliseconds: int


class Average(msgspec.Struct, frozen=True, rename=_wire_name):
    """Moving average of checkpoint or rollback durations: the most recent ones in milliseconds, and their sum."""

    samples: tuple[int, ...] = ()
    max_size: int = MAX_SAMPLES
    total: int = 0

    @property
    def mean(self) -> int:
        """Mean duration, rounded down to milliseconds, or 0 without samples."""
        return self.total // len(self.samples) if self.samples else 0


class RegionStatus(msgspec.Struct, frozen=True, kw_only=True, rename=_wire_name):
    """Runtime state of a region, as stored in the resource's `status`."""

    state: State = State.STARTED
    pe_to_completion: dict[int, Mark]
    region_healthy: bool = False
    clean_start: bool = False
    healthy_first_time: bool = False
    must_reset: bool = False
    current_reset_attempt: int = 0
    current_max_reset_attempts: int
    current_seq_id: int = 1
    last_completed_seq_id: int = 0
    pending_seq_id: int = 0
    to_retire_seq_id: int = 0
    current_timer_seq_id: int = 0
    drain_start_timestamp: int = 0
    reset_start_timestamp: int = 0
    avg_drain_time: Average = Average()
    avg_reset_time: Average = Average()
    avg_drain_time_metric: int = 0
    avg_reset_time_metric: int = 0
    last_consistent_state_time: int = 0
    last_reset_time: int = 0
    last_completed_drain: int = -1
    last_completed_reset: int = -1
    recent_drains: tuple[Span, ...] = ()
    recent_resets: tuple[Span, ...] = ()


class Region(NamedTuple):
    """Spec and status of a consistent region: the pods of a stream job that checkpoint and roll back together."""

    spec: RegionSpec
    status: RegionStatus


def empty_marks(pes: Iterable[int]) -> dict[int, Mark]:
    """Return a progress table in which no PE has reported on the current checkpoint or reset yet."""
    return dict.fromkeys(pes, Mark.NONE)


def create_region(spec: RegionSpec) -> Region:
    """Return a region in its initial state."""
    return Region(
        spec,
        RegionStatus(
            pe_to_completion=empty_marks(spec.pes_in_region),
            current_max_reset_attempts=spec.max_consecutive_reset_attempts,
        ),
    )


def restart_region(region: Region) -> Region:
    """Return the region as seen by a restarted controller: STARTED and unhealthy, with all other fields kept."""
    status = msgspec.structs.replace(region.status, state=State.STARTED, region_healthy=False)
    return region if status == region.status else Region(region.spec, status)
