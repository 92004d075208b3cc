"""The Prometheus metric about the incidents of the last day, on which their alert rests."""

from collections.abc import Iterator
from datetime import datetime
from typing import Final

from prometheus_client.metrics_core import Metric

from colocation_advisor.server.metrics.gauge_builders import gauge_from_counts, limit_by_namespace
from featurestore.findings.acceptance import list_accepted, list_incident_subjects
from featurestore.findings.harm import rank_urgency
from featurestore.findings.namespaces import identify_for_victim, map_function_teams
from featurestore.findings.published import read_incidents, read_plan
from featurestore.records.finding_parts import Cause, Severity
from featurestore.records.findings import Finding, Findings
from featurestore.records.hourly_loss import DAY
from featurestore.records.incidents import HarmKind, rank_harm
from featurestore.snapshot import Snapshot, map_function_namespaces
from pipeline.workload_names import WorkloadName

#: An incident alerts for this long. Until then, no lesser harm may displace its series.
_ALERT_S: Final = 1800
_LABELS: Final = (
    "cluster",
    "node",
    "resource",
    "cause",
    "aggressor",
    "victim",
    "victim_namespace",
    "harm",
    "kind",
    "severity",
    "finding",
    "worst",
)


def incident_metrics(snapshot: Snapshot, limit: int) -> Iterator[Metric]:
    """Yield each namespace's latest victims, except own failures, coincidences, and accepted or fixed harm."""
    last_seen: dict[tuple[str, ...], float] = {}
    priorities: dict[tuple[str, ...], tuple[float, ...]] = {}
    for cluster in snapshot.clusters:
        for labels, at in _list_victims(snapshot, cluster):
            key = tuple(str(labels[name]) for name in _LABELS)
            last_seen[key] = max(at.timestamp(), last_seen.get(key, 0.0))
            can_alert = labels["worst"] == "yes" and snapshot.created.timestamp() - last_seen[key] <= _ALERT_S
            urgency = len(HarmKind) - rank_harm(HarmKind(labels["harm"])) if can_alert else 0
            priorities[key] = (urgency, last_seen[key])
    latest = {key: last_seen[key] for key in limit_by_namespace(priorities, _LABELS, limit)}
    description = "When a shortage on a node last hurt a workload, within the last day"
    yield gauge_from_counts("colocation_incident_last_seen_timestamp_seconds", description, _LABELS, latest)


def _list_victims(snapshot: Snapshot, cluster: str) -> Iterator[tuple[dict[str, str], datetime]]:
    """Yield labels and times. In an incident, ``worst`` marks one victim for each aggressor and namespace."""
    of_functions = map_function_namespaces(snapshot, cluster)
    teams = map_function_teams(snapshot, cluster)
    findings = read_plan(snapshot, cluster) or Findings()
    closed = {*list_accepted(findings), *(pair.subject for pair in findings.findings if pair.state.is_proven)}
    ranked = sorted(findings.all_causes, key=rank_urgency, reverse=True)
    by_subject = {finding.subject: finding for finding in ranked}
    positions = {subject: position for position, subject in enumerate(by_subject)}
    of_nodes = {name: finding for finding in findings.other_causes for name in finding.incidents}
    for incident in read_incidents(snapshot, cluster, snapshot.created - DAY):
        if incident.concerns_one_pod or incident.may_be_coincidence or incident.is_provisional:
            continue
        harms = {victim.workload: victim.harm[0] for victim in incident.victims}
        subjects = [subject for subject in list_incident_subjects(incident) if subject not in closed]
        subjects.sort(key=lambda subject: (rank_harm(harms[subject.victim]), positions.get(subject, 0)))
        alerts = set[tuple[str, str]]()
        for subject in subjects:
            namespace = of_functions.get(subject.victim) or WorkloadName.parse(subject.victim).namespace
            finding = by_subject.get(subject) or of_nodes.get(incident.id)
            labels = {
                "cluster": cluster,
                "node": incident.node,
                "resource": incident.resource or "",
                "cause": incident.cause,
                "aggressor": subject.aggressor,
                "victim": subject.victim,
                "victim_namespace": namespace,
                "harm": harms[subject.victim],
                "kind": incident.kind,
                "severity": _rate_alert(finding),
                "finding": identify_for_victim(snapshot, finding.subject, teams) if finding else "",
                "worst": "no" if (subject.aggressor, namespace) in alerts else "yes",
            }
            alerts.add((subject.aggressor, namespace))
            yield labels, incident.last_seen


def _rate_alert(finding: Finding | None) -> Severity:
    """Harm without a known cause is at most a warning, because nobody could act on it at once."""
    if finding is None or (finding.cause is Cause.UNKNOWN and finding.severity is Severity.CRITICAL):
        return Severity.WARNING
    return finding.severity
