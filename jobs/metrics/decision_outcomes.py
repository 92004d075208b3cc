"""Metrics about the results of admission decisions. Live counters are in `jobs.metrics.request_counters`."""

from collections.abc import Iterable, Iterator, Mapping

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric

from jobs.metrics.request_counters import DECISION_LABELS, DECISIONS_HELP
from jobs.runtime.status_files import OutcomeStatus

_OUTCOME_LABELS = ("cluster", "mode", "followed")


def outcome_metrics(outcomes: Iterable[OutcomeStatus]) -> Iterator[Metric]:
    """Yield gauges for how many pods ran on a recommended node, and their latency relative to the usual."""
    pods = GaugeMetricFamily(
        "colocation_decided_pods",
        "Scheduled pods with a stored decision, by whether they ran on a top-ranked node",
        labels=_OUTCOME_LABELS,
    )
    latency = GaugeMetricFamily(
        "colocation_decided_latency_ratio",
        "Median over decided pods of their median activation duration divided by the function's usual duration",
        labels=_OUTCOME_LABELS,
    )
    for outcome in outcomes:
        labels = (outcome.cluster, outcome.mode, outcome.followed)
        pods.add_metric(labels, outcome.pods)
        if outcome.latency_ratio is not None:
            latency.add_metric(labels, outcome.latency_ratio)
    yield from (pods, latency)


def decision_counts(counts: Mapping[tuple[str, str, str], int]) -> Metric:
    """Build the ``colocation_decisions`` counter from stored admission decisions, for the OpenMetrics export."""
    family = CounterMetricFamily("colocation_decisions", DECISIONS_HELP, labels=DECISION_LABELS)
    for labels, count in sorted(counts.items()):
        family.add_metric(labels, count)
    return family
