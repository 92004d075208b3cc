"""Export the alerts that the service has stored. `diagnosis.problems.alerts` decides them."""

from collections.abc import Iterator
from datetime import datetime
from typing import Final

from msgspec.structs import replace
from prometheus_client.metrics_core import Metric

from colocation_advisor.server.metrics.gauge_builders import gauge_from_counts, limit_by_namespace
from diagnosis.problems.published import read_findings, read_plan
from diagnosis.problems.titles import describe_problem_effect, explain_severity
from diagnosis.team_access.namespaces import identify_for_receiver, identify_for_victim, map_function_teams
from featurestore.records.findings import Findings
from featurestore.records.problems import Alert
from featurestore.snapshot import Snapshot, map_function_namespaces
from pipeline.workload_names import WorkloadName

_COPIED_LABELS: Final = ("name", "aggressor", "kind", "severity", "summary", "cause", "named_cause")
_LABELS: Final = ("cluster", "victim_namespace", "aggressor_namespace", "finding", "problem", *_COPIED_LABELS)


class AlertSeries:
    """The alerts of one snapshot. They end at their stored times, also between two snapshots."""

    def __init__(self, snapshot: Snapshot, limit: int) -> None:
        self._clusters = snapshot.clusters
        self._limit = limit
        self._alerts = dict(entry for cluster in snapshot.clusters for entry in _label_alerts(snapshot, cluster))

    def collect(self, now: datetime) -> Iterator[Metric]:
        """Yield the alerts that fire: for each namespace at most `limit`, the most urgent first."""
        urgency: dict[tuple[str, ...], tuple[float, ...]] = {}
        counts: dict[tuple[str, ...], float] = {(cluster,): 0 for cluster in self._clusters}
        for labels, alert in self._alerts.items():
            if alert.is_firing(now):
                urgency[labels] = (alert.severity.level,)
                counts[labels[:1]] += 1
        states = dict.fromkeys(limit_by_namespace(urgency, _LABELS, self._limit), 1.0)
        description = "1 while the alert of one namespace about a problem fires"
        yield gauge_from_counts("colocation_alert", description, _LABELS, states)
        yield gauge_from_counts("colocation_alerts", "Number of firing alerts about problems", ("cluster",), counts)


def _label_alerts(snapshot: Snapshot, cluster: str) -> Iterator[tuple[tuple[str, ...], Alert]]:
    findings = read_plan(snapshot, cluster) or Findings()
    if not all(alert.has_ended(snapshot.created) for alert in findings.alerts):
        findings = read_findings(snapshot, cluster, with_neighbours=False)  # It has the figures of the linked page.
    by_id = {finding.id: finding for finding in findings.all_causes}
    of_functions = map_function_namespaces(snapshot, cluster)
    teams = map_function_teams(snapshot, cluster)
    for alert in findings.alerts:
        if alert.finding not in by_id:  # It has ended, and its finding has expired.
            continue
        aggressor_namespace = of_functions.get(alert.aggressor) or WorkloadName.parse(alert.aggressor).namespace
        finding = by_id[alert.finding]
        problem = identify_for_receiver(snapshot, alert, teams)
        link = identify_for_victim(snapshot, finding, teams)
        victim_namespace = of_functions.get(finding.victim) or WorkloadName.parse(finding.victim).namespace
        if alert.namespace == aggressor_namespace != victim_namespace:  # The advisor reports on itself.
            link = problem
        if alert.namespace == victim_namespace and finding.worst_times and not finding.harm.is_disruptive:
            effect = "; ".join(filter(None, [describe_problem_effect(finding), explain_severity(finding)]))
            alert = replace(alert, summary=f"{alert.summary}: {effect}")
        copied = (str(getattr(alert, label)) for label in _COPIED_LABELS)
        yield (cluster, alert.namespace, aggressor_namespace, link, problem, *copied), alert
