"""Test regions from the worked cases, and a driver that applies events to them."""

from msgspec.structs import replace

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
    ResetDone,
    ResetTimeout,
    TimerKind,
    TransitionResult,
    timeout_event,
)
from rules.regions.model import Mark, Region, RegionSpec, State, Trigger, create_region
from rules.regions.state_machine import step

__all__ = [
    "BecameHealthy",
    "BecameUnhealthy",
    "BlockingCheckpointDone",
    "CheckpointDone",
    "DrainPeriod",
    "DrainTimeout",
    "Mark",
    "OperatorDrain",
    "OperatorReset",
    "RegionDriver",
    "ResetDone",
    "ResetTimeout",
    "State",
    "TimerKind",
    "attempts",
    "ids",
    "operator_driven_region",
    "periodic_region",
    "with_status",
]  # fmt: skip

#: Start time of a driver, in epoch milliseconds.
START_MS = 1_800_000_000_000


def periodic_region(pes: tuple[int, ...] = (0, 1), period: float = 5.0, **more: object) -> Region:
    """A region that drains every `period` seconds."""
    return create_region(
        RegionSpec(region_index=0, pes_in_region=pes, trigger=Trigger.PERIODIC, period=period, **more)
    )  # type: ignore[arg-type]


def operator_driven_region(**triggers: bool) -> Region:
    """Return an operator-driven region. Operators with a true value may trigger drains."""
    spec = RegionSpec(
        region_index=0, pes_in_region=(0, 1), trigger=Trigger.OPERATOR, operators_to_trigger_map=triggers
    )
    return create_region(spec)


def with_status(region: Region, **changes: object) -> Region:
    """The region with parts of its status changed."""
    return Region(region.spec, replace(region.status, **changes))


def ids(region: Region) -> tuple[int, int, int, int]:
    """Return the current, last completed, pending and to-retire sequence IDs."""
    status = region.status
    return (
        status.current_seq_id,
        status.last_completed_seq_id,
        status.pending_seq_id,
        status.to_retire_seq_id,
    )


def attempts(region: Region) -> tuple[int, int]:
    """Return the number of reset attempts and their limit."""
    return region.status.current_reset_attempt, region.status.current_max_reset_attempts


class RegionDriver:
    """Applies events to a region and remembers the last outcome."""

    def __init__(self, region: Region, now: int = START_MS) -> None:
        self.region, self.now = region, now
        self.outcome = TransitionResult(region)

    def __call__(self, event: Event) -> TransitionResult:
        """Advance the clock by one second and apply an event."""
        self.now += 1000
        self.outcome = step(self.region, event, self.now)
        self.region = self.outcome.region
        return self.outcome

    def expire_timer(self) -> TransitionResult:
        """Let the timer that the last event started run out."""
        timer = self.outcome.timer
        assert timer is not None
        return self(timeout_event(timer))

    @property
    def state(self) -> State:
        return self.region.status.state

    @property
    def marks(self) -> dict[int, Mark]:
        return self.region.status.pe_to_completion

    @property
    def notification(self) -> tuple[str, str] | None:
        return None if self.outcome.notification is None else tuple(self.outcome.notification)  # type: ignore[return-value]

    @property
    def timer(self) -> tuple[TimerKind, float] | None:
        return None if self.outcome.timer is None else (self.outcome.timer.kind, self.outcome.timer.seconds)
