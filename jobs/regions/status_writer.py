"""Writes regions' resources at the version that is known, and finds out what became of a write that was refused.

One region in the operator's memory: as it is, as its resource was last written, and what waits for a write.
"""

from collections import deque
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol

import structlog

from jobs.regions.resources import Conflict, RegionResource
from pipeline.errors import BadInput, SourceError
from rules.regions.events import Event, Outcome
from rules.regions.model import Region, RegionSpec, RegionStatus, restart_region

#: Events that wait behind a write that does not succeed, for one region; the oldest go first.
MAX_DEFERRED_EVENTS = 10_000


@dataclass(slots=True)
class RegionEntry:
    """*written* is the status that the API server accepted last, at *version*; None before the first write.

    *shown* is the status that the resource has at *shown_at*, as an accepted write or an event said: what the gauges
    show, whoever wrote it. *unwritten* is a transition whose resource is not written yet: nothing more happens to the
    region until it is, and what comes is *waiting* (None: a look at the health). *asked* is the static part that was
    seen last. *restarted*: the region's first healthy moment has to reset it.
    """

    name: str
    version: str
    region: Region
    written: RegionStatus | None
    desired_spec: RegionSpec
    restarted: bool
    observed: RegionStatus
    observed_version: str
    pending: Outcome | None = None
    failures: int = 0
    catching_up: bool = False
    deferred: deque[Event | None] = field(default_factory=lambda: deque(maxlen=MAX_DEFERRED_EVENTS))

    @property
    def index(self) -> int:
        return self.region.spec.region_index

    def observe(self, version: str, status: RegionStatus) -> None:
        """Have the gauges show *status*, unless what they show is known to be newer."""
        if not _is_older(version, self.observed_version):
            self.observed, self.observed_version = status, version

    def defer(self, event: Event | None) -> None:
        """Keep *event* for later; looks at the health in a row are one."""
        if event is not None or not self.deferred or self.deferred[-1] is not None:
            self.deferred.append(event)


def _is_older(one: str, other: str) -> bool:
    """Whether version *one* of a resource came before *other*; versions that are no numbers have no order."""
    return one.isdecimal() and other.isdecimal() and int(one) < int(other)


def changes_only_marks(before: RegionStatus, outcome: Outcome) -> bool:
    """Whether a PE was marked and nothing else happened."""
    after = outcome.region.status
    return (
        outcome.notification is None
        and outcome.timer is None
        and after.state is before.state
        and after.pe_to_completion is not before.pe_to_completion
    )


_log = structlog.get_logger(__name__)

#: Times that a write is tried at once where others change the resource meanwhile.
_MAX_CONFLICT_ATTEMPTS = 5


class RegionApi(Protocol):
    """What is needed of `jobs.regions.resources.JobResources`."""

    def read_region(self, name: str) -> RegionResource: ...

    def write_status(self, name: str, version: str, spec: RegionSpec, status: RegionStatus) -> str: ...


class WriteResult(Enum):
    """What became of a write."""

    ACCEPTED = "accepted"
    RETRY = "later"
    GONE = "gone"


class RegionStatusWriter:
    """Writes what a region has *unwritten*."""

    def __init__(self, resources: RegionApi) -> None:
        self._resources = resources

    def write(self, held: RegionEntry) -> WriteResult:
        """Write once, and again only where the refusal itself says how.

        LATER leaves everything as it is, with one failure more. Where others changed the dynamic part, *unwritten*
        is replaced by what a controller does that starts again: nobody here knows what was told meanwhile.
        """
        for _ in range(_MAX_CONFLICT_ATTEMPTS):
            outcome = held.pending
            assert outcome is not None
            try:
                held.version = self._resources.write_status(
                    held.name, held.version, outcome.region.spec, outcome.region.status
                )
            except Conflict as conflict:
                wrote = self._resolve_conflict(held, outcome, conflict)
                if wrote is None:
                    continue
                return wrote
            except SourceError as error:
                return self._handle_error(held, error)
            held.failures = 0
            held.observe(held.version, outcome.region.status)
            return WriteResult.ACCEPTED
        return self._retry_later(held, "others change it all the time")

    def _resolve_conflict(self, held: RegionEntry, outcome: Outcome, conflict: SourceError) -> WriteResult | None:
        """Look at what the resource is now; None where the write is to be tried again."""
        try:
            current = self._resources.read_region(held.name)
        except SourceError as error:
            return self._handle_error(held, error)
        except BadInput as error:
            return self._retry_later(held, f"{conflict}; {error}")
        held.version = current.version
        status = current.region.status
        held.observe(current.version, status)
        if status == outcome.region.status:  # our own write, whose answer was lost
            return WriteResult.ACCEPTED
        if status != held.written and (held.written is not None or current.has_status):
            _log.warning("region was changed by others: taken up as after a restart", region=held.index)
            region = restart_region(current.region)
            held.restarted, held.written = True, status
            held.pending = Outcome(region, clear_notifications=True)
            held.defer(None)
        return None

    def _handle_error(self, held: RegionEntry, error: SourceError) -> WriteResult:
        if error.reason == "status_404":
            return WriteResult.GONE
        return self._retry_later(held, str(error))

    def _retry_later(self, held: RegionEntry, why: str) -> WriteResult:
        held.failures += 1
        _log.warning("region not written yet", region=held.index, error=why)
        return WriteResult.RETRY
