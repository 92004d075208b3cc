"""Reads what the windows lack to judge a pod's memory: its peak without cache, and the size of its node."""

import math

import pyarrow as pa

from pipeline.collectors.windows.survey import MEMORY
from pipeline.monitoring.promql import build_selector, quote_string
from pipeline.records import Period
from pipeline.source_interfaces import MetricsSource
from pipeline.workload_names import WorkloadName


def read_held_peak(source: MetricsSource, match: str, pod: str, period: Period) -> float | None:
    """Return the most memory of a pod that the kernel could not reclaim, or None if no series shows it.

    The working set without active files is preferred, because the RSS lacks tmpfs and shared memory.

    Args:
        source: The Prometheus server.
        match: Label matchers that select the cluster.
        pod: The pod, as ``namespace/name``.
        period: The time to search.

    Raises:
        SourceError: If the query fails.
    """
    namespace, _, name = WorkloadName.parse(pod)
    in_pod = f'namespace={quote_string(namespace)},pod={quote_string(name)},exported_pod=""'

    def sum_containers(metric: str) -> str:
        selector = build_selector(metric, match, in_pod, 'container!~"|POD"')
        return f"sum(max by (container) ({selector}))"

    without_files = f"{sum_containers(MEMORY)} - {sum_containers('container_memory_total_active_file_bytes')}"
    seconds = math.ceil((period.until - period.since).total_seconds())
    query = f"max_over_time(({without_files} or {sum_containers('container_memory_rss')})[{seconds}s:15s])"
    peaks = (float(series.values[-1]) for series in source.instant(query, period.until))
    return next(filter(math.isfinite, peaks), None)


def index_allocatable(nodes: pa.Table) -> dict[str, float]:
    """Return each node's allocatable memory from the collected rows of the Kubernetes API."""
    return {
        row["node"]: row["memory_bytes"] for row in nodes.select(["node", "memory_bytes"]).drop_null().to_pylist()
    }


def read_allocatable(source: MetricsSource, match: str, period: Period) -> dict[str, float]:
    """Return each node's allocatable memory from kube-state-metrics. Raises `SourceError` if the query fails."""
    selector = build_selector("kube_node_status_allocatable", match, 'resource="memory",node!=""')
    results = source.instant(f"max by (node) ({selector})", period.until)
    return {series.labels["node"]: float(series.values[-1]) for series in results}
