"""Tell whether the newest minutes can change the service's report. If not, a collection leaves it as it is."""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from featurestore.findings.impact import rate_harm
from featurestore.findings.loss_rows import IS_FELT, index_subjects, select_causes
from featurestore.loss.traffic import Measurements
from featurestore.proofs.changes import ROLLOUT, find_changes, list_involved
from featurestore.records.causes import Cause
from featurestore.records.finding_parts import FindingState
from featurestore.records.findings import Findings
from featurestore.records.incidents import Incident
from featurestore.records.memory import Memory
from featurestore.records.proofs import ChangeKind, FixVerdict

#: A report is made again after this time in any case. That ends alerts, and reads the cluster's objects anew.
MAX_AGE: Final = timedelta(minutes=15)
#: Schedulers and autoscalers make these changes all the time.
_ROUTINE: Final = (ChangeKind.MOVE, ChangeKind.SCALING, ChangeKind.NEW_NODE)


def has_news(
    report: Findings,
    memory: Memory,
    until: datetime,
    incidents: Sequence[Incident],
    loss: pa.Table,
    windows: pa.Table,
) -> bool:
    """Return whether a report is old, awaits the test of a fix, or lacks an incident, some harm or a change.

    Args:
        report: The last report.
        memory: What the service remembers with it.
        until: The end of the newest windows.
        incidents: The stored incidents.
        loss: The rows of `HOURLY_LOSS` in the reported period, up to `until`.
        windows: The newest rows of `pipeline.schemas.WINDOWS`.
    """
    if report.until is None or until - report.until >= MAX_AGE:
        return True
    since = report.until - ROLLOUT
    if any(each.verdict is FixVerdict.TOO_EARLY for each in memory.proofs.values()):
        return True
    if any(incident.last_seen > since for incident in incidents) or _has_new_harm(report, since, loss):
        return True
    changes, _ = find_changes(Measurements(windows), list_involved(report.all_causes), {})
    return any(change.at > since and change.kind not in _ROUTINE for change in changes)


def _has_new_harm(report: Findings, since: datetime, loss: pa.Table) -> bool:
    """Return whether a victim has felt a cause that is not known to be active, or one that has become worse."""
    newest = select_causes(loss.filter(IS_FELT & (pc.field("last_seen") > since)), list(Cause))
    if not len(newest):
        return False
    subjects, _ = index_subjects(newest)
    active = {each.subject: each for each in report.all_causes if each.state is FindingState.ACTIVE}
    if not active.keys() >= set(subjects):
        return True
    ratings = rate_harm(report.all_causes, loss)
    for finding in map(active.__getitem__, subjects):
        level = ratings[finding.id].level
        if level and (finding.is_background or level.level > finding.severity.level):
            return True
    return False
