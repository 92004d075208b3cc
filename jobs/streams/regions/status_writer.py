"""Write the status of consistent regions to the API server with optimistic locking, and track unsaved changes."""

from collections import deque
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol

import structlog

from jobs.streams.regions.kubernetes_resources import RegionResource, VersionConflict
from pipeline.errors import BadInput, SourceError
from rules.regions.events import Event, TransitionResult
from rules.regions.model import Region, RegionSpec, RegionStatus, restart_region

_log = structlog.get_logger(__name__)

#: Maximum number of deferred events per region. The oldest are dropped first.
MAX_DEFERRED_EVENTS = 10_000


@dataclass(slots=True, kw_only=True)
class RegionEntry:
    """The operator's in-memory state of one region.

    Attributes:
        name: Name of the resource.
        version: Resource version for the next write.
        region: Current state, including progress of processing elements that is not written yet.
        written: Last status that the API server accepted, or None before the first write.
        desired_spec: Latest spec from the watch.
        restarted: Whether the region must be reset when it first becomes healthy.
        observed: Latest status in the API server, whoever wrote it. The metrics report this one.
        observed_version: Resource version of `observed`.
        pending: Transition that is not written yet. It blocks all further events.
        failures: Number of consecutive failed writes.
        catching_up: Whether deferred events are being applied.
        deferred: Events that arrived while a write was pending. None stands for a health check.
    """

    name: str
    version: str
    region: Region
    written: RegionStatus | None
    desired_spec: RegionSpec
    restarted: bool
    observed: RegionStatus
    observed_version: str
    pending: TransitionResult | None = None
    failures: int = 0
    catching_up: bool = False
    deferred: deque[Event | None] = field(default_factory=lambda: deque(maxlen=MAX_DEFERRED_EVENTS))

    @property
    def index(self) -> int:
        """Index of the region within its job."""
        return self.region.spec.region_index

    def observe(self, version: str, status: RegionStatus) -> None:
        """Remember the region's status as read from Kubernetes, unless one with a newer resourceVersion is known."""
        if not _is_older(version, self.observed_version):
            self.observed = status
            self.observed_version = version

    def defer(self, event: Event | None) -> None:
        """Queue an event until the region's status has been written to the API server.

        None stands for a health check, and consecutive health checks are merged.
        """
        if event is not None or not self.deferred or self.deferred[-1] is not None:
            self.deferred.append(event)


def _is_older(version: str, other: str) -> bool:
    """Return whether Kubernetes resourceVersion `version` precedes `other`. False if either is not a number."""
    return version.isdecimal() and other.isdecimal() and int(version) < int(other)


def changes_only_marks(before: RegionStatus, outcome: TransitionResult) -> bool:
    """Return whether a state transition only records one processing element's progress in a drain or reset.

    Such a transition sends no notification and sets no timer, so writing it to the API server can wait.
    """
    after = outcome.region.status
    return (
        outcome.notification is None
        and outcome.timer is None
        and after.state is before.state
        and after.pe_to_completion is not before.pe_to_completion
    )


#: Number of immediate attempts when a write conflicts with another change.
_MAX_CONFLICT_ATTEMPTS = 5


class RegionApi(Protocol):
    """The part of `jobs.streams.regions.kubernetes_resources.JobResources` that the status writer uses."""

    def read_region(self, name: str) -> RegionResource:
        """Read a region's resource."""
        ...

    def write_status(self, name: str, version: str, spec: RegionSpec, status: RegionStatus) -> str:
        """Replace the status of a ConsistentRegion at resourceVersion `version`, and return the new version."""
        ...


class WriteResult(Enum):
    """Result of a status write: accepted, to be retried later, or the resource was deleted."""

    ACCEPTED = "accepted"
    RETRY = "later"
    GONE = "gone"


class RegionStatusWriter:
    """Writes the new status of a consistent region to the API server and resolves update conflicts."""

    def __init__(self, resources: RegionApi) -> None:
        self._resources = resources

    def write(self, entry: RegionEntry) -> WriteResult:
        """Write a region's unsaved status to the API server, retrying immediately after update conflicts.

        If another client changed the status, this operator cannot know which notifications the processing elements
        received. It then discards the unsaved status and acts as after a restart, which resets the region.
        """
        for _ in range(_MAX_CONFLICT_ATTEMPTS):
            outcome = entry.pending
            assert outcome is not None
            try:
                entry.version = self._resources.write_status(
                    entry.name, entry.version, outcome.region.spec, outcome.region.status
                )
            except VersionConflict as conflict:
                result = self._resolve_conflict(entry, outcome, conflict)
                if result is None:
                    continue
                return result
            except SourceError as error:
                return self._handle_error(entry, error)
            entry.failures = 0
            entry.observe(entry.version, outcome.region.status)
            return WriteResult.ACCEPTED
        return self._retry_later(entry, "too many conflicting updates")

    def _resolve_conflict(
        self, entry: RegionEntry, outcome: TransitionResult, conflict: SourceError
    ) -> WriteResult | None:
        """Reread a ConsistentRegion after Kubernetes rejected a status update with a version conflict.

        Return None if the update should be retried now, and otherwise its result.
        """
        try:
            current = self._resources.read_region(entry.name)
        except SourceError as error:
            return self._handle_error(entry, error)
        except BadInput as error:
            return self._retry_later(entry, f"{conflict}; {error}")
        entry.version = current.version
        status = current.region.status
        entry.observe(current.version, status)
        if status == outcome.region.status:  # an earlier write succeeded, but its response was lost
            return WriteResult.ACCEPTED
        if status != entry.written and (entry.written is not None or current.has_status):
            _log.warning("region status was changed externally; resetting it as after a restart", region=entry.index)
            region = restart_region(current.region)
            entry.restarted = True
            entry.written = status
            entry.pending = TransitionResult(region, clear_notifications=True)
            entry.defer(None)
        return None

    def _handle_error(self, entry: RegionEntry, error: SourceError) -> WriteResult:
        if error.reason == "status_404":
            return WriteResult.GONE
        return self._retry_later(entry, str(error))

    def _retry_later(self, entry: RegionEntry, reason: str) -> WriteResult:
        entry.failures += 1
        _log.warning("failed to write region status; will retry", region=entry.index, error=reason)
        return WriteResult.RETRY
