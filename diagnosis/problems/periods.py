"""Say when each problem did harm, from its incidents and from the minutes of its hourly loss."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from diagnosis.harm.course import Span, join_spans
from diagnosis.harm.loss_rows import index_subjects, select_causes, select_loss
from diagnosis.incidents.history import loss as incident_loss
from diagnosis.problems.grouping import list_leading
from featurestore.arrow_conversion import to_floats
from featurestore.numeric.minutes import MinuteIndex
from featurestore.records.causes import Cause
from featurestore.records.findings import Finding, Findings
from featurestore.records.problems import Problem
from pipeline.records import Period

#: The loss of this many findings of a problem is read. A busy cluster is one problem with hundreds of them.
_MAX_FINDINGS: Final = 5
#: A model finds a little loss in almost every minute. The calmest minutes are left out, up to this share of the loss.
_IGNORED_SHARE: Final = 0.05
#: A pause is left out if it is shorter than this share of the report's period, which limits the number of periods.
_MIN_PAUSE_SHARE: Final = 0.01
_MINUTE: Final = timedelta(minutes=1)


def list_harm_periods(findings: Findings, problems: Sequence[Problem], loss: pa.Table) -> dict[str, list[Span]]:
    """Return the times of harm within the period of the findings, in time order, by the ID of each problem.

    Args:
        findings: The findings, with their incidents.
        problems: Some of their problems.
        loss: Rows of `featurestore.records.hourly_loss`.
    """
    if findings.since is None or findings.until is None or findings.since >= findings.until:
        return {}
    period = Period(findings.since, findings.until)
    spans = defaultdict[str, list[Span]](list)
    for problem_id, span in _list_lossy_minutes(findings, problems, select_loss(loss, period)):
        spans[problem_id].append(span)
    for problem in problems:
        ids = set(problem.incidents)
        incidents = [(each.start, each.last_seen) for each in findings.incidents if each.id in ids]
        last = find_last_harm(findings, problem)
        spans[problem.id] = list(_add_incidents(spans[problem.id], incidents, last))
        if last:  # That may be among the calmest minutes, but the card names it.
            spans[problem.id] = [(start, min(end, last)) for start, end in [*spans[problem.id], (last, last)]]
    return {problem.id: _join_within(spans[problem.id], period) for problem in problems}


def find_last_harm(findings: Findings, problem: Problem) -> datetime | None:
    """Return the end of the last minute in which a problem did harm within the period of the findings, if any."""
    last = max(filter(None, (each.harm.last_seen for each in _list_own(findings, problem))), default=None)
    return min(last, findings.until) if last and findings.until else last


def _list_own(findings: Findings, problem: Problem) -> list[Finding]:
    ids = set(problem.findings)
    by_id = {finding.id: finding for finding in findings.all_causes if finding.id in ids}
    return list_leading([by_id[name] for name in problem.findings if name in by_id])


def _add_incidents(minutes: Iterable[Span], incidents: Sequence[Span], last: datetime | None) -> Iterator[Span]:
    """Yield the exact times of some incidents, and those runs of whole minutes of loss that they do not touch."""
    touched = []
    for start, end in incidents:
        stop = _floor_minute(end - timedelta.resolution) + _MINUTE
        touched.append((_floor_minute(start), stop))
        yield start, last if last and start < end < last <= stop else end
    touched = join_spans(touched)
    for start, end in minutes:
        for first, stop in touched:
            if first < end and start < stop:
                if start < first:
                    yield start, first
                start = stop
        if start < end:
            yield start, end


def _floor_minute(at: datetime) -> datetime:
    return at.replace(second=0, microsecond=0)


def _list_lossy_minutes(
    findings: Findings, problems: Sequence[Problem], loss: pa.Table
) -> Iterator[tuple[str, Span]]:
    """Yield a problem's ID with each run of minutes in which one of its worst findings lost time or requests."""
    by_subject = {each.subject: each for problem in problems for each in _list_own(findings, problem)[:_MAX_FINDINGS]}
    victims = pa.array([subject.victim for subject in by_subject], pa.string())
    # The records of the incidents have more exact times than their rows.
    is_wanted = (pc.field("source") != incident_loss.SOURCE) & pc.field("last_seen").is_valid()
    loss = select_causes(loss.filter(is_wanted & pc.field("victim").isin(victims)), list(Cause))
    if not loss.num_rows:
        return
    subjects, subject_of_row = index_subjects(loss)
    index = MinuteIndex(loss)
    for position, subject in enumerate(subjects):
        finding = by_subject.get(subject)
        if finding is None:
            continue
        measure = next((name for name in ("request_s", "wait_s") if getattr(finding.harm, name)), "errors")
        shares = index.spread(np.flatnonzero(subject_of_row == position))
        first = int(shares.minute.min())
        amounts = shares.sum_by_minute(to_floats(loss[measure]).clip(0), first, int(shares.minute.max()) - first + 1)
        ascending = np.sort(amounts)
        threshold = ascending[np.searchsorted(ascending.cumsum(), _IGNORED_SHARE * amounts.sum())]
        is_lossy = (amounts >= threshold) & (amounts > 0)
        edges = first + np.flatnonzero(np.diff(is_lossy, prepend=False, append=False))
        for start, end in edges.reshape(-1, 2).tolist():
            yield finding.problem_id, (datetime.fromtimestamp(60 * start, UTC), datetime.fromtimestamp(60 * end, UTC))


def _join_within(spans: Iterable[Span], period: Period) -> list[Span]:
    """Cut spans to a period, and join those that overlap or nearly touch."""
    min_pause: timedelta = _MIN_PAUSE_SHARE * (period.until - period.since)
    cut = [(max(start, period.since), min(end, period.until)) for start, end in spans]
    return join_spans([(start, end) for start, end in cut if start <= end], min_pause)
