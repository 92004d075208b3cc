"""Reads which containers of a workload were throttled. The windows have only the total of each pod."""

import math
from typing import Final

from pipeline.collectors.windows.survey import THROTTLING
from pipeline.monitoring.promql import build_selector, quote_string
from pipeline.objects.cluster_state import Throttling
from pipeline.records import Period
from pipeline.source_interfaces import MetricsSource
from pipeline.workload_names import WorkloadName

#: The metrics that hold a container's limit, their matchers, and their value for one core.
_LIMIT_METRICS: Final = (
    ("kube_pod_container_resource_limits", 'resource="cpu"', 1),
    ("kube_pod_init_container_resource_limits", 'resource="cpu"', 1),
    ("container_spec_cpu_quota", "", 100_000),
)


def read_throttling(source: MetricsSource, match: str, pod: str, period: Period) -> dict[str, Throttling]:
    """Read the throttling of each container in a pod.

    Args:
        source: The Prometheus server.
        match: Label matchers that select the cluster.
        pod: The pod, as ``namespace/name``.
        period: The time in which it was throttled.

    Raises:
        SourceError: If a query fails.
    """
    namespace, _, name = WorkloadName.parse(pod)
    in_pod = f"namespace={quote_string(namespace)},pod={quote_string(name)}"
    seconds = math.ceil((period.until - period.since).total_seconds())

    def select(metric: str, matchers: str = "") -> str:
        selector = build_selector(metric, match, in_pod, 'container!~"|POD",exported_pod=""', matchers)
        return f"{selector}[{seconds}s]"

    def query(promql: str) -> dict[str, float]:
        values = {each.labels["container"]: float(each.values[-1]) for each in source.instant(promql, period.until)}
        return {container: value for container, value in values.items() if math.isfinite(value)}

    shares = query(" / ".join(f"sum by (container) (increase({select(metric)}))" for metric in THROTTLING))
    alternatives = [
        f"min by (container) (min_over_time({select(metric, matchers)})) / {one_core}"
        for metric, matchers, one_core in _LIMIT_METRICS
    ]
    limits = query(" or ".join(alternatives))
    return {container: Throttling(share, limits.get(container)) for container, share in shares.items()}
