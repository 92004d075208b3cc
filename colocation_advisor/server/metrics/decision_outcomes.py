"""Metrics about the results of admission decisions. Live counters are in `jobs.runtime.request_counters`."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric

from jobs.runtime.status_files import OutcomeStatus

_OUTCOME_LABELS = ("cluster", "mode", "compliant")
#: The name, the field of `OutcomeStatus` and the description of each harm metric.
_HARM_METRICS = (
    (
        "colocation_estimated_harm_pods",
        "estimated_pods",
        "Scheduled pods whose harm (slowdown suffered plus caused) the model estimated at admission",
    ),
    (
        "colocation_estimated_harm_baseline",
        "baseline_harm",
        "Model estimate of the harm of these pods on the average node on which each could have run, summed over pods",
    ),
    (
        "colocation_estimated_harm_avoided",
        "avoided_harm",
        "Model estimate, not a measurement: the baseline minus the harm on the nodes to which the pods were bound",
    ),
)


def refusal_metric(namespaces: Iterable[str]) -> Metric:
    """Return the gauge of the namespaces that get no learned terms for now."""
    family = GaugeMetricFamily(
        "colocation_terms_refused",
        "1 while a namespace gets no learned terms, because the API server refused pods that had them",
        labels=("pod_namespace",),
    )
    for namespace in namespaces:
        family.add_metric((namespace,), 1)
    return family


def outcome_metrics(outcomes: Sequence[OutcomeStatus]) -> Iterator[Metric]:
    """Yield gauges for the harm that was avoided, the pods on a recommended node, and their relative latency."""
    pods = GaugeMetricFamily(
        "colocation_decided_pods",
        "Scheduled pods with a stored decision, by whether they ran on an expected or top-ranked node",
        labels=_OUTCOME_LABELS,
    )
    latency = GaugeMetricFamily(
        "colocation_decided_latency_ratio",
        "Median over decided pods of their median activation duration divided by the function's usual duration",
        labels=_OUTCOME_LABELS,
    )
    for outcome in outcomes:
        labels = (outcome.cluster, outcome.mode, outcome.compliant)
        pods.add_metric(labels, outcome.pods)
        if outcome.latency_ratio is not None:
            latency.add_metric(labels, outcome.latency_ratio)
    yield from (pods, latency)
    for name, field, description in _HARM_METRICS:
        totals: dict[tuple[str, str], float] = defaultdict(float)
        for outcome in outcomes:
            if outcome.estimated_pods:
                totals[outcome.cluster, outcome.mode] += getattr(outcome, field)
        family = GaugeMetricFamily(name, description, labels=("cluster", "mode"))
        for cluster_and_mode, total in totals.items():
            family.add_metric(cluster_and_mode, total)
        yield family
