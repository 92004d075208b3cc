"""The notes that say what is missing from a scan's history."""

import re
from collections.abc import Iterator, Sequence

from colocation_advisor.scanner.cache import CacheState, CacheSummary
from colocation_advisor.scanner.connection import ClusterView
from pipeline.collectors.windows import survey as surveys
from pipeline.collectors.windows.counters import to_datetime
from pipeline.formats import format_duration, join_names
from pipeline.function_names import is_function


def list_notes(
    summary: CacheSummary,
    state: CacheState,
    view: ClusterView,
    period: tuple[float, float],
    namespaces: Sequence[str],
) -> Iterator[str]:
    """Say what is missing from the history, and what follows from that."""
    if summary.first is None or summary.last is None:
        since, until = (f"{to_datetime(at):%Y-%m-%d %H:%M}" for at in period)
        yield from sorted(state.notes)
        yield (
            f"Prometheus has no CPU usage of pods ({surveys.CPU}) from {since} to {until} UTC. Check the period, the"
            " tenant, and that Prometheus scrapes the kubelets' /metrics/cadvisor or receives OpenTelemetry's"
            " kubeletstats metrics with the label k8s_pod_name."
        )
        return
    yield from sorted(state.notes)
    if not summary.serving:
        consequence = (
            "The results rest on pressure, which is weaker evidence and shows only waiting for a CPU or for I/O."
            if summary.has_pressure
            else "CPU pressure is missing or always zero too, so no slowdown can be measured."
        )
        yield f"No latency metric was found. {consequence} Name a histogram of your own with --latency-metric."
    for family in sorted(state.unmatched_families):
        yield f"The latency metric {family} was not used, because its series have no labels that name a running pod."
    observed = summary.periods * state.window_s
    requested = period[1] - period[0]
    if observed < 0.9 * requested - 2 * state.window_s:
        yield (
            f"Prometheus has data for {format_duration(observed)} of the {format_duration(requested)} requested."
            " Small or"
            " rare slowdowns may be missed."
        )
    if len(summary.nodes) == 1:
        yield "All pods ran on one node, so no replica elsewhere serves as a comparison, and no pod can be moved."
    scheduled = {pod.node for pod in view.objects.pods.values()} | state.nodes_without_usage
    if unseen := sorted(scheduled - summary.nodes):
        yield (
            f"Prometheus has no usage of pods on the node {join_names(unseen, 5)} in this period, so these pods were"
            " not analysed."
        )
    if state.resolution_s >= 60:
        yield (
            f"Prometheus has only one sample in {state.resolution_s} s, so a slowdown of 25 % can be missed if it"
            f" lasts less than {format_duration(3 * state.resolution_s)} at a time. Scrape cAdvisor and the services"
            " every 15 s."
        )
    if guessed := len(state.guessed_pods & summary.pods.keys()):
        yield (
            f"The workloads of {guessed:,} of {len(summary.pods):,} pods were guessed from their names, because"
            " neither kube-state-metrics nor the Kubernetes API knows their owners."
        )
    if any(map(is_function, summary.pods.values())):
        yield (
            "Functions were identified by the labels or names of their pods, which omit the package. Only their"
            " waiting was measured; colocate collect would measure their durations."
        )
    if view.problem:
        yield f"The Kubernetes API was not used ({view.problem})."
    elif denials := [error for error in view.objects.failures if error.reason == "status_403"]:
        kinds = sorted({match for error in denials for match in re.findall(r"/v1/(\w+)", str(error))})
        yield f"Permission to list {', '.join(kinds)} in all namespaces is missing, so some selectors are unknown."
    yield from (f"{error}." for error in view.objects.failures if error.reason != "status_403")
    present = {pod.partition("/")[0] for pod in summary.pods}
    for namespace in sorted(set(namespaces) - present):
        yield f"No pod ran in the namespace {namespace} during the period."
