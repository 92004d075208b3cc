"""Prometheus metrics about the problems and their findings: who harmed whom in the last day.

Only the worst findings of each namespace have series, which bounds their number. Request time and waiting
overlap, so they have separate metrics.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from msgspec.structs import asdict
from prometheus_client.metrics_core import Metric

from colocation_advisor.server.metrics.gauge_builders import gauge_from_counts, gauges_from_rows, limit_by_namespace
from diagnosis.problems.published import read_findings
from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.snapshot import Snapshot, map_function_namespaces
from pipeline.workload_names import WorkloadName

_Row = dict[str, Any]

_FINDING_LABELS: Final = ("cluster", "id", "cause", "victim", "aggressor", "node")
_FINDING_GAUGES: Final = (
    ("slowdown", "colocation_finding_slowdown_ratio", "Long-term relative rise in latency of a finding"),
    (
        "added_wait",
        "colocation_finding_added_wait_ratio",
        "Seconds of waiting per CPU second that a finding from pressure adds",
    ),
    ("request_s", "colocation_finding_time_lost_seconds", "Request time that a finding cost in the last day"),
    ("wait_s", "colocation_finding_waiting_seconds", "Waiting that a finding caused in the last day"),
    ("first_seen_s", "colocation_finding_first_seen_timestamp_seconds", "When a finding first did harm"),
    ("last_seen_s", "colocation_finding_last_seen_timestamp_seconds", "When a finding last did harm"),
)
_BY_AGGRESSOR: Final = ("cluster", "aggressor", "aggressor_namespace", "victim_namespace")
_PROBLEM_LABELS: Final = (*_BY_AGGRESSOR, "problem", "cause", "resource", "severity", "state")
_BY_VICTIM: Final = ("cluster", "victim", "victim_namespace")
_SUMS: Final = (
    (
        "request_s",
        _BY_AGGRESSOR,
        "colocation_aggressor_time_lost_seconds",
        "Request time that a culprit cost one namespace in the last day",
    ),
    (
        "request_s",
        _BY_VICTIM,
        "colocation_victim_time_lost_seconds",
        "Request time that a victim lost to its culprits in the last day",
    ),
)


def finding_metrics(snapshot: Snapshot, limit: int) -> Iterator[Metric]:
    """Yield the totals of each cluster, and gauges for the `limit` worst of each kind in each namespace."""
    counts = Counter[tuple[str, ...]]()
    totals: dict[tuple[str, ...], float] = {}
    waiting: dict[tuple[str, ...], float] = {}
    aggressor_counts: dict[tuple[str, ...], float] = {}
    rows: list[_Row] = []
    problems: list[_Row] = []
    harms: list[_Row] = []
    for cluster in snapshot.clusters:
        findings = read_findings(snapshot, cluster, with_neighbours=False)
        counts.update((cluster, finding.cause.value, finding.state.value) for finding in findings.all_causes)
        label = partial(_add_labels, cluster, map_function_namespaces(snapshot, cluster))
        rows += map(label, _describe_findings(findings))
        problems += map(label, _describe_problems(findings))
        harms += [label(asdict(pair)) for pair in findings.findings]
        aggressors = {entry.aggressor for entry in findings.current}
        if aggressors or findings.assessed:
            aggressor_counts[cluster,] = len(aggressors)
        request_s = sum(pair.request_s or 0.0 for pair in findings.findings)
        if wait_s := sum(pair.wait_s or 0.0 for pair in findings.findings):
            waiting[cluster,] = wait_s
        if request_s or (findings.assessed and not wait_s):  # Otherwise the request time is unknown, not zero.
            totals[cluster,] = request_s
    rows.sort(key=lambda row: row["position"])
    by_namespace = defaultdict(list)
    for row in rows:
        by_namespace[row["cluster"], row["victim_namespace"]].append(row)
    worst_rows = [row for group in by_namespace.values() for row in group[:limit]]

    yield gauge_from_counts("colocation_findings", "Findings by state", ("cluster", "cause", "state"), counts)
    description = "Request time that all noisy neighbours cost in the last day"
    yield gauge_from_counts("colocation_time_lost_seconds", description, ("cluster",), totals)
    description = "Waiting that all noisy neighbours caused in the last day"
    yield gauge_from_counts("colocation_waiting_seconds", description, ("cluster",), waiting)
    description = "Workloads that the overview of the last day lists as noisy neighbours"
    yield gauge_from_counts("colocation_noisy_workloads", description, ("cluster",), aggressor_counts)
    yield from gauges_from_rows(_FINDING_GAUGES, _FINDING_LABELS, worst_rows)
    for measure, labels, name, description in _SUMS:
        yield gauge_from_counts(name, description, labels, _keep_largest(harms, measure, labels, limit))
    victims = _keep_largest(problems, "count", _PROBLEM_LABELS, limit)
    description = "Workloads of one namespace that are victims of a problem on the overview"
    yield gauge_from_counts("colocation_problem_victims", description, _PROBLEM_LABELS, victims)


def _describe_problems(findings: Findings) -> Iterator[_Row]:
    """Yield a row for each victim of each current problem."""
    for problem in findings.problems:
        row = asdict(problem) | {"problem": problem.id, "aggressor": next(iter(problem.culprits), ""), "count": 1}
        if problem.is_current:
            yield from (row | {"victim": victim} for victim in problem.victims)


def _describe_findings(findings: Findings) -> Iterator[_Row]:
    """Yield the findings that are open or did harm in the last day."""
    for position, finding in enumerate(findings.all_causes):
        row = dict.fromkeys(("added_wait", "wait_s")) | asdict(finding) | finding.subject._asdict()
        row["position"] = position
        row["first_seen_s"] = finding.first_seen and finding.first_seen.timestamp()
        row["last_seen_s"] = finding.last_seen and finding.last_seen.timestamp()
        if isinstance(finding, NoisyNeighbour) and finding.is_from_pressure:
            row["slowdown"] = None
        if finding.is_current:
            yield row


def _add_labels(cluster: str, namespaces: Mapping[str, str], row: _Row) -> _Row:
    labels = {"cluster": cluster}
    for role in ("aggressor", "victim"):
        labels[f"{role}_namespace"] = namespaces.get(row[role]) or WorkloadName.parse(row[role]).namespace
    return row | labels


def _keep_largest(
    rows: Sequence[_Row], measure: str, labels: Sequence[str], limit: int
) -> dict[tuple[str, ...], float]:
    """Sum one measure by some labels, and keep the largest results."""
    groups = defaultdict(list)
    for row in rows:
        if row[measure]:
            groups[tuple(row[label] for label in labels)].append(row[measure])
    results = {key: sum(values) for key, values in groups.items()}
    return limit_by_namespace(results, labels, limit)
