"""Prometheus metrics about the findings: who slows whom, and the time that it costs.

Only open findings have series of their own, and only the most costly ones, which bounds the number of series.
Request time and waiting overlap, so they have separate metrics.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import asdict
from prometheus_client.metrics_core import Metric

from colocation_advisor.server.metrics.gauge_builders import gauge_from_counts, gauges_from_rows
from featurestore.findings.published import read_time_lost, read_tracked
from featurestore.findings.records import FindingState, TrackedFinding
from featurestore.snapshot import Snapshot, map_function_namespaces
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import WorkloadName

_FINDING_LABELS: Final = ("cluster", "id", "cause", "victim", "aggressor", "node")
_FINDING_GAUGES: Final = (
    ("slowdown", "colocation_finding_slowdown_ratio", "Relative rise in latency of an open finding"),
    (
        "added_wait",
        "colocation_finding_added_wait_ratio",
        "Seconds of waiting per CPU second that an open finding from pressure adds",
    ),
    (
        "latency_cost_s_per_day",
        "colocation_finding_time_lost_seconds",
        "Request seconds per day that an open finding costs, if that is known",
    ),
    (
        "wait_s_per_day",
        "colocation_finding_waiting_seconds",
        "Pod seconds per day for which an open finding makes its victim wait, if that reports pressure",
    ),
    ("first_seen_s", "colocation_finding_first_seen_timestamp_seconds", "When an open finding was first reported"),
)


def finding_metrics(snapshot: Snapshot, limit: int) -> Iterator[Metric]:
    """Yield the totals of each cluster, and gauges for the `limit` most costly findings, aggressors and victims."""
    counts = Counter[tuple[str, ...]]()
    totals: dict[tuple[str, ...], float] = {}
    rows = []
    for cluster in snapshot.clusters:
        namespaces = map_function_namespaces(snapshot, cluster)
        for record in read_tracked(snapshot, cluster):
            counts[cluster, record.cause.value, record.state.value] += 1
            if record.state is FindingState.OPEN:
                rows.append(_describe(cluster, record, namespaces))
        if history := read_time_lost(snapshot, cluster):
            totals[cluster,] = history[-1].s_per_day
    rows.sort(key=lambda row: -max(row["cost"], row["waiting"]))

    yield gauge_from_counts(
        "colocation_findings", "Open and resolved findings", ("cluster", "cause", "state"), counts
    )
    yield gauge_from_counts(
        "colocation_time_lost_seconds",
        "Request seconds per day that all open noisy neighbours cost",
        ("cluster",),
        totals,
    )
    yield from gauges_from_rows(_FINDING_GAUGES, _FINDING_LABELS, rows[:limit])
    by_aggressor = ("cluster", "aggressor", "aggressor_namespace", "victim_namespace")
    yield gauge_from_counts(
        "colocation_aggressor_time_lost_seconds",
        "Request seconds per day that an aggressor costs its victims in one namespace",
        by_aggressor,
        _sum_largest(rows, "cost", by_aggressor, limit),
    )
    # This metric raises the alert, and batch workloads are expected to wait.
    service_rows = [row for row in rows if not is_batch(row["victim"])]
    yield gauge_from_counts(
        "colocation_aggressor_waiting_seconds",
        "Pod seconds per day for which an aggressor makes its victims in one namespace wait, except batch workloads",
        by_aggressor,
        _sum_largest(service_rows, "waiting", by_aggressor, limit),
    )
    by_victim = ("cluster", "victim", "victim_namespace")
    yield gauge_from_counts(
        "colocation_victim_time_lost_seconds",
        "Request seconds per day that a victim loses to all of its aggressors",
        by_victim,
        _sum_largest(rows, "cost", by_victim, limit),
    )
    yield gauge_from_counts(
        "colocation_victim_waiting_seconds",
        "Pod seconds per day for which a victim waits because of all of its aggressors",
        by_victim,
        _sum_largest(rows, "waiting", by_victim, limit),
    )


def _describe(cluster: str, record: TrackedFinding, namespaces: Mapping[str, str]) -> dict[str, Any]:
    return {
        **asdict(record),
        "cluster": cluster,
        "cost": record.open_cost_s_per_day,
        "waiting": record.wait_s_per_day or 0.0,
        "first_seen_s": record.first_seen.timestamp(),
        "aggressor_namespace": namespaces.get(record.aggressor) or WorkloadName.parse(record.aggressor).namespace,
        "victim_namespace": namespaces.get(record.victim) or WorkloadName.parse(record.victim).namespace,
    }


def _sum_largest(
    rows: Sequence[dict[str, Any]], measure: str, labels: Sequence[str], limit: int
) -> dict[tuple[str, ...], float]:
    """Sum one measure of the noisy neighbours by some labels, and keep the largest sums."""
    sums = defaultdict[tuple[str, ...], float](float)
    for row in rows:
        if row["aggressor"] and row[measure] > 0:
            key = tuple(row[label] for label in labels)
            sums[key] += row[measure]
    ranked = sorted(sums.items(), key=lambda item: -item[1])
    return dict(ranked[:limit])
