"""The webhook: decisions by mode, outcome and reason, latency, and what failed open or held no review, by cause.

What was asked for and could not be given: hardware intents, stream jobs and volumes, by cause.

What became of decisions: whether pods went where they were advised to, and how these fared beside the others.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric

from jobs.metrics.counters import LATENCY_BUCKETS, ServerCounters
from jobs.runtime.status import OutcomeStatus


def admission_metrics(tally: ServerCounters) -> Iterator[Metric]:
    """Yield the counts of all serving processes together."""
    errors = CounterMetricFamily(
        "colocation_webhook_errors", "Reviews admitted unchanged after an error", labels=("cause",)
    )
    for cause, count in sorted(tally.errors.items()):
        errors.add_metric((cause,), count)
    rejected = CounterMetricFamily(
        "colocation_webhook_rejected",
        "Requests to the webhook that held no review, answered with an error (empty, not_utf8, not_json,"
        " not_a_review, too_large, method)",
        labels=("cause",),
    )
    for cause, count in sorted(tally.rejections.items()):
        rejected.add_metric((cause,), count)
    latency = HistogramMetricFamily("colocation_webhook_duration_seconds", "Time to answer a review")
    bounds = [*(str(bound) for bound in LATENCY_BUCKETS), "+Inf"]
    latency.add_metric((), list(zip(bounds, accumulate(tally.buckets), strict=True)), tally.seconds)
    dropped = CounterMetricFamily("colocation_decisions_dropped", "Decisions that were not kept for the history")
    dropped.add_metric((), tally.dropped)
    refused = CounterMetricFamily("colocation_unauthorized_requests", "Requests without the right credentials")
    refused.add_metric((), tally.unauthorized)
    left_out = CounterMetricFamily(
        "colocation_rules_left_out", "Answers that a rule was left out of", labels=("rule", "cause")
    )
    for (rule, cause), count in sorted(tally.left_out.items()):
        left_out.add_metric((rule, cause), count)
    yield from (decision_counts(tally.decisions), errors, rejected, latency, dropped, refused, left_out)


def decision_counts(counts: Mapping[tuple[str, str, str], int]) -> Metric:
    """Return the decisions by mode, outcome and reason."""
    family = CounterMetricFamily(
        "colocation_decisions", "Pods decided about at admission", labels=("mode", "outcome", "reason")
    )
    for key, count in sorted(counts.items()):
        family.add_metric(key, count)
    return family


def refusal_metrics(counted: Counter[tuple[str, str]]) -> Iterator[Metric]:
    """Yield the counts of all serving processes together, keyed by (part, cause)."""
    family = CounterMetricFamily(
        "colocation_refusals",
        "Requests about hardware (hpa), stream jobs (hosts) and volumes (disks) that were refused",
        labels=("part", "cause"),
    )
    for key, count in sorted(counted.items()):
        family.add_metric(key, count)
    yield family


_OUTCOME_LABELS = ("cluster", "mode", "followed")


def outcome_metrics(known: Iterable[OutcomeStatus]) -> Iterator[Metric]:
    """Yield the decided pods that ran, and their run time beside what is usual for their functions."""
    pods = GaugeMetricFamily(
        "colocation_decided_pods",
        "Pods of stored decisions that were seen on a node, by whether that was one ranked first",
        labels=_OUTCOME_LABELS,
    )
    latency = GaugeMetricFamily(
        "colocation_decided_latency_ratio",
        "Median, over such pods, of the median run time over what is usual for the function",
        labels=_OUTCOME_LABELS,
    )
    for each in known:
        labels = (each.cluster, each.mode, each.followed)
        pods.add_metric(labels, each.pods)
        if each.latency_ratio is not None:
            latency.add_metric(labels, each.latency_ratio)
    yield from (pods, latency)
