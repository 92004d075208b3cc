"""Tell whether a collection has news for the service's report. If not, the report stays as it is."""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

from diagnosis.harm.traffic import Measurements
from diagnosis.problems import findings_table
from diagnosis.problems.published import NO_PLAN_NOTE
from diagnosis.proofs.changes import ROLLOUT, find_changes, list_roles
from featurestore.records.findings import Findings
from featurestore.records.incidents import Incident
from featurestore.records.memory import Memory
from featurestore.records.proofs import ChangeKind, FixVerdict
from featurestore.store.engine.database import Store
from featurestore.store.reads import window_queries
from featurestore.store.tables import incident_queries, loss_queries, memory_tables
from pipeline.records import Period

#: A report is made again after this time in any case.
MAX_AGE: Final = timedelta(minutes=15)


def find_news(store: Store, cluster: str, collected: Period) -> datetime | None:
    """Return the time since which the data has changed, or None if the last report can stay.

    It cannot if it is old or incomplete, awaits the test of a fix, or lacks some harm or a change.

    Args:
        store: The store, with the windows and the incidents that were just collected.
        cluster: The cluster's name.
        collected: The period of those, which is long after late samples.
    """
    report, memory = store.read(
        lambda con: (findings_table.read_report(con, cluster), memory_tables.read_memory(con, cluster))
    )
    if report is None or report.until is None:
        return collected.since
    until = report.until
    since = min(collected.since, until)
    newest = Period(until - ROLLOUT, collected.until)
    incidents = store.read(lambda con: incident_queries.read_incidents(con, cluster, since))
    has_news = (
        collected.until + ROLLOUT - until >= MAX_AGE  # Collections are not exactly evenly spaced.
        or until - since > MAX_AGE
        or NO_PLAN_NOTE in report.notes
        or any(proof.verdict is FixVerdict.TOO_EARLY for proof in memory.proofs.values())
        or _has_new_incident(report, memory, incidents, newest)
        or store.read(lambda con: loss_queries.has_unexplained_delay(con, cluster, until))
        or _has_new_change(store, cluster, report, newest)
    )
    return min([since, *(incident.start for incident in incidents)]) if has_news else None


def _has_new_incident(report: Findings, memory: Memory, incidents: Sequence[Incident], period: Period) -> bool:
    """Return whether an incident has a new victim or, in a period, has killed or has gone on without an alert."""
    linked = {name for alert in memory.alerts if not alert.has_ended(period.until) for name in alert.linked}
    for incident in incidents:
        findings = [finding for finding in report.all_causes if incident.id in finding.incidents]
        is_known = {each.workload for each in incident.victims} <= {finding.victim for finding in findings}
        has_alert = any(finding.id in linked for finding in findings)
        has_killed = any(each.at > period.since for victim in incident.victims for each in victim.disruptions)
        if has_killed or not is_known or (incident.last_seen > period.since and not has_alert):
            return True
    return False


def _has_new_change(store: Store, cluster: str, report: Findings, period: Period) -> bool:
    """Return whether somebody has tried to fix a listed finding in a period. Advice may show only as a revision."""
    listed = {name for finding in report.all_causes if not finding.is_background for name in list_roles(finding)}
    plans = (report.plan, *report.team_plans.values())
    advised = {change.target for plan in plans for step in plan for change in (*step.changes, *step.proposals)}
    windows = window_queries.read_windows(store, cluster, Period(period.since - MAX_AGE, period.until))
    if not len(windows):
        return False
    changes, _ = find_changes(Measurements(windows), listed, {})
    recent = [change for change in changes if change.at > period.since]
    return any(each.is_deliberate or (each.kind is ChangeKind.REVISION and each.target in advised) for each in recent)
