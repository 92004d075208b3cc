"""Collector for the resource usage of pods, from cAdvisor metrics.

The queries count each container exactly once:

* Before Kubernetes 1.16, the labels were ``pod_name`` and ``container_name``. They are used only for pods
  that have no series with ``pod`` and ``container``.
* Series without a container (pod totals) and series of the ``POD`` sandbox are excluded. Network metrics are
  the exception, because they belong to the sandbox. A pod on the host network shows the host's traffic.
* ``max`` removes duplicates when several jobs or replicas scrape the same container.
"""

from collections.abc import Mapping
from datetime import timedelta

from pipeline.collectors.usage_query_runner import (
    VIRTUAL_BLOCK_DEVICES,
    VIRTUAL_INTERFACES,
    MetricQuery,
    collect_usage,
)
from pipeline.records import Batch, Labels, Rejection, Window
from pipeline.source_interfaces import RangeQuery

_CONTAINER = '{$match$pod!="",$container!~"|POD"}'


def _with_legacy_labels(promql: str) -> str:
    """Build a query that uses the current labels and falls back to those before Kubernetes 1.16."""
    current = promql.replace("$pod", "pod").replace("$container", "container")
    legacy = promql.replace("$pod", "pod_name").replace("$container", "container_name")
    return f'{current} or on (namespace, pod) label_replace({legacy}, "pod", "$1", "pod_name", "(.+)")'


def _rate(counter: str, labels: str, selector: str = _CONTAINER) -> str:
    """Build a PromQL query for the rate of a counter, summed per pod.

    Series of a pod that agree on `labels` count once, so that several scrape jobs do not inflate the sum.
    """
    return f"sum by (namespace, $pod) (max by (namespace, $pod, {labels}) (rate({counter}{selector}[$step])))"


def _network(counter: str) -> MetricQuery:
    return MetricQuery(
        _with_legacy_labels(_rate(counter, "interface", f'{{$match$pod!="",interface!~"{VIRTUAL_INTERFACES}"}}'))
    )


def _disk(counter: str) -> MetricQuery:
    selector = f'{{$match$pod!="",$container!~"|POD",device!~"{VIRTUAL_BLOCK_DEVICES}"}}'
    return MetricQuery(_with_legacy_labels(_rate(counter, "$container, id, device", selector)))


def _pressure(counter: str) -> MetricQuery:
    # The pod-level series covers all containers. If it is missing, the worst container is a lower bound.
    return MetricQuery(f'max by (namespace, pod) (rate({counter}{{$matchpod!=""}}[$step]))')


_THROTTLED, _PERIODS = (
    _rate(f"container_cpu_cfs_{name}_total", "$container, id") for name in ("throttled_periods", "periods")
)

POD_QUERIES: Mapping[str, MetricQuery] = {
    "cpu_cores": MetricQuery(
        _with_legacy_labels(_rate("container_cpu_usage_seconds_total", "$container, id, cpu")), required=True
    ),
    # Do not group by id: a container that was replaced within the step never ran alongside its successor.
    "memory_bytes": MetricQuery(
        _with_legacy_labels(
            "sum by (namespace, $pod) (max by (namespace, $pod, $container) "
            f"(avg_over_time(container_memory_working_set_bytes{_CONTAINER}[$step])))"
        ),
        required=True,
    ),
    "network_receive_bytes_per_s": _network("container_network_receive_bytes_total"),
    "network_transmit_bytes_per_s": _network("container_network_transmit_bytes_total"),
    "disk_read_bytes_per_s": _disk("container_fs_reads_bytes_total"),
    "disk_write_bytes_per_s": _disk("container_fs_writes_bytes_total"),
    "cpu_throttled": MetricQuery(_with_legacy_labels(f"{_THROTTLED} / {_PERIODS}")),
    "cpu_pressure": _pressure("container_pressure_cpu_waiting_seconds_total"),
    "memory_pressure": _pressure("container_pressure_memory_waiting_seconds_total"),
    "io_pressure": _pressure("container_pressure_io_waiting_seconds_total"),
}


def collect_pod_usage(
    query: RangeQuery,
    window: Window,
    *,
    step: timedelta = timedelta(minutes=5),
    queries: Mapping[str, str] | None = None,
    match: str = "",
) -> Batch:
    """Query Prometheus for each pod's CPU, memory, network and disk usage. Only CPU and memory are required.

    See `pipeline.collectors.usage_query_runner.collect_usage` for the arguments and errors.
    """
    return collect_usage(query, window, step, "pod", POD_QUERIES, _identify_pod, queries=queries or {}, match=match)


def _identify_pod(labels: Labels) -> tuple[str, str] | Rejection:
    namespace, pod = labels.get("namespace", ""), labels.get("pod", "")
    if not namespace or not pod:
        return Rejection("pod usage series", "the namespace or pod label is missing")
    return namespace, pod
