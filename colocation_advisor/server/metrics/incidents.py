"""The Prometheus metric about the incidents of the last day, on which their alert rests."""

from collections.abc import Iterator
from typing import Final

from prometheus_client.metrics_core import Metric

from colocation_advisor.server.metrics.gauge_builders import gauge_from_counts, limit_by_namespace
from featurestore.findings.acceptance import list_accepted, list_incident_subjects
from featurestore.findings.published import read_incidents, read_plan
from featurestore.records.findings import Findings
from featurestore.records.hourly_loss import DAY
from featurestore.records.incidents import IncidentCause
from featurestore.snapshot import Snapshot, map_function_namespaces
from pipeline.workload_names import WorkloadName

_LABELS: Final = ("cluster", "node", "resource", "cause", "aggressor", "victim", "victim_namespace", "harm")


def incident_metrics(snapshot: Snapshot, limit: int) -> Iterator[Metric]:
    """Yield each namespace's latest victims, except own failures, coincidences, and accepted or fixed harm."""
    last_seen: dict[tuple[str, ...], float] = {}
    for cluster in snapshot.clusters:
        of_functions = map_function_namespaces(snapshot, cluster)
        findings = read_plan(snapshot, cluster) or Findings()
        closed = {*list_accepted(findings), *(pair.subject for pair in findings.findings if pair.state.is_proven)}
        for incident in read_incidents(snapshot, cluster, snapshot.created - DAY):
            if incident.cause is IncidentCause.OWN or incident.may_be_coincidence or incident.is_provisional:
                continue
            subjects = [subject for subject in list_incident_subjects(incident) if subject not in closed]
            for victim in incident.victims:
                aggressors = [subject.aggressor for subject in subjects if subject.victim == victim.workload]
                if not aggressors:
                    continue
                place = (cluster, incident.node, str(incident.resource or ""), incident.cause.value, aggressors[0])
                namespace = of_functions.get(victim.workload) or WorkloadName.parse(victim.workload).namespace
                last_seen[*place, victim.workload, namespace, victim.harm[0].value] = incident.last_seen.timestamp()
    latest = limit_by_namespace(last_seen, _LABELS, limit)
    description = "When a shortage on a node last hurt a workload, within the last day"
    yield gauge_from_counts("colocation_incident_last_seen_timestamp_seconds", description, _LABELS, latest)
