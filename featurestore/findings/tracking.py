"""Follow the findings from one fit to the next, and decide whether each is open or resolved.

A model covers weeks, so it reports a finding long after the fix. The state therefore comes from the check of
``scan --baseline``, which compares the last day with a *baseline*: the finding when it was last known to be there.
All times are those of the data, so a collection that has stopped resolves nothing.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from msgspec.structs import replace

from featurestore.finding_records import FixVerdict
from featurestore.findings.records import (
    CpuLimit,
    Finding,
    Findings,
    FindingState,
    NodeFinding,
    NoisyNeighbour,
    Resolution,
    Subject,
    TrackedFinding,
)

#: A fix is checked in this much of the newest data. A finding that fits stop reporting stays open for as long.
CHECKED_PERIOD: Final = timedelta(days=1)
#: A cause has ended if it has not occurred for this long, which outlasts a daily job's pause over a weekend.
ENDED_AFTER: Final = timedelta(days=3)
#: How long the history of the time lost is kept, and a finding that is no longer reported.
RETENTION: Final = timedelta(days=30)


class Entry(NamedTuple):
    """What is stored about one finding. The baseline is None if this version cannot read it."""

    record: TrackedFinding
    baseline: Finding | None


def build_baseline(entries: Sequence[Entry], until: datetime) -> Findings | None:
    """Return the earlier scan against which to check the data that ends at `until`, or None if none is needed."""
    measured = [entry.baseline for entry in entries if _has_reference(entry.baseline)]
    if not measured:
        return None
    return Findings(
        until=until - CHECKED_PERIOD,
        findings=[finding for finding in measured if isinstance(finding, NoisyNeighbour)],
        other_causes=[finding for finding in measured if isinstance(finding, CpuLimit)],
    )


def track_findings(entries: Sequence[Entry], findings: Findings, until: datetime) -> list[Entry]:
    """Return the entries after a fit, whose `findings` have been compared with the result of `build_baseline`."""
    verdicts = {}
    if findings.baseline:
        for outcome in findings.baseline.outcomes:
            subject = Subject(outcome.cause, outcome.victim, outcome.aggressor, outcome.node)
            verdicts[subject] = outcome.verdict
    reported = {finding.subject: finding for finding in findings.all_causes}
    known = {entry.record.subject: entry for entry in entries}
    for subject, finding in reported.items():
        record = TrackedFinding(id=subject.id, **subject._asdict(), first_seen=until, last_seen=until)
        known.setdefault(subject, Entry(record, finding))

    updated = []
    for subject, entry in known.items():
        if subject in reported or until - entry.record.last_seen <= RETENTION:
            updated.append(_update(entry, reported.get(subject), verdicts.get(subject), until))
    return updated


def list_resolved(entries: Sequence[Entry], until: datetime, findings: Findings) -> list[TrackedFinding]:
    """Return those of the `entries` that `track_findings` leaves resolved although the fit reports them."""
    known = {entry.record.subject for entry in entries}
    repeated = known & {finding.subject for finding in findings.all_causes}
    records = [entry.record for entry in track_findings(entries, findings, until)]
    return [record for record in records if record.resolution and record.subject in repeated]


def _update(entry: Entry, finding: Finding | None, verdict: FixVerdict | None, until: datetime) -> Entry:
    record, baseline = entry
    resolution = _find_resolution(record, finding, verdict, until)
    if resolution:
        resolved_at = record.resolved_at or until
        record = replace(record, state=FindingState.RESOLVED, resolution=resolution, resolved_at=resolved_at)
    else:
        record = replace(record, state=FindingState.OPEN, resolution=None, resolved_at=None)
    if finding is None:
        return Entry(record, baseline)

    is_confirmed = resolution is None and verdict is FixVerdict.STILL_THERE
    if _has_reference(finding) and (is_confirmed or not _has_reference(baseline)):
        baseline = finding
    cost = finding.latency_cost_s_per_day
    record = replace(record, last_seen=until, slowdown=finding.slowdown, latency_cost_s_per_day=cost)
    if isinstance(finding, NoisyNeighbour):
        record = replace(record, wait_s_per_day=finding.wait_s_per_day, added_wait=finding.added_wait)
        if finding.is_from_pressure:
            record = replace(record, slowdown=None)
    return Entry(record, baseline)


def _find_resolution(
    record: TrackedFinding, finding: Finding | None, verdict: FixVerdict | None, until: datetime
) -> Resolution | None:
    """Return why a finding is resolved, or None if it is open. `finding` is None if the fit did not report it."""
    if verdict is FixVerdict.FIXED:
        return Resolution.FIXED
    if finding is None:
        if record.resolution is None and until - record.last_seen > CHECKED_PERIOD:
            return Resolution.NOT_FOUND
        return record.resolution
    if record.resolution is Resolution.FIXED and record.resolved_at:
        checks_only_later_data = until - record.resolved_at >= CHECKED_PERIOD
        is_back = checks_only_later_data and verdict is FixVerdict.STILL_THERE
        if not is_back:
            return Resolution.FIXED
    last_occurrence = _find_last_occurrence(finding)
    if last_occurrence and until - last_occurrence > ENDED_AFTER:
        return Resolution.ENDED
    return None


def _has_reference(finding: Finding | None) -> bool:
    return isinstance(finding, NoisyNeighbour | CpuLimit) and finding.reference is not None


def _find_last_occurrence(finding: Finding) -> datetime | None:
    if isinstance(finding, NoisyNeighbour):
        return finding.last_met
    if isinstance(finding, NodeFinding):
        return max((end for _, end in finding.periods), default=None)
    return None
