"""Collector for the resource usage of pods, from cAdvisor metrics.

The queries count each container exactly once:

* Before Kubernetes 1.16, the labels were ``pod_name`` and ``container_name``. They are used only for pods
  that have no series with ``pod`` and ``container``.
* A pod's usage is the sum of its containers, without the ``POD`` sandbox. The series of the pod's own cgroup is used
  only if it has no container series, as with cri-dockerd. Network metrics belong to the sandbox.
* One container can arrive through several scrape jobs, through the kubelet's ``/metrics/resource`` endpoint (without
  ``id``), per CPU and as a total, or under several cgroup paths (as in kind and minikube). These count once. A
  restarted container has a new ID, and its usage is added to that of its predecessor in the same step.
* A pod on the host network shows the traffic of the whole node. It gets no network usage if it can be recognised by
  the interfaces that exist only on the host.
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

#: Label matchers for the series of containers, and for those of a pod's own cgroup. The sandbox has an image.
_CONTAINERS = '$match$pod!="",$container!~"|POD"'
_POD_CGROUP = '$match$pod!="",$container="",image=""'
_HOST_INTERFACES = (
    "cni0|cbr0|docker0|cali.+|lxc.+|veth.+|cilium_.+|flannel.+|eni[0-9a-f]+|azv.+|gke[0-9a-f]+|ovs-system"
)


def _with_legacy_labels(promql: str) -> str:
    """Build a query that uses the current labels and falls back to those before Kubernetes 1.16."""
    current = promql.replace("$pod", "pod").replace("$container", "container")
    legacy = promql.replace("$pod", "pod_name").replace("$container", "container_name")
    return f'({current}) or on (namespace, pod) label_replace({legacy}, "pod", "$1", "pod_name", "(.+)")'


def _with_pod_cgroup(promql: str) -> str:
    """Build a query that reads ``$series`` from a pod's containers, or else from the pod's own cgroup."""
    containers, pod = (
        _with_legacy_labels(promql.replace("$series", series)) for series in (_CONTAINERS, _POD_CGROUP)
    )
    return f"{containers} or on (namespace, pod) {pod}"


def _rate(counter: str, part: str = "cpu", matchers: str = "") -> str:
    """Build a PromQL query for the rate of a counter, summed per pod so that each container counts once.

    Args:
        counter: Metric name.
        part: Label of the parts that add up to a container's usage: ``cpu`` or ``device``.
        matchers: Further label matchers, with a leading comma.
    """
    series = f"rate({counter}{{$series{matchers}}}[$step])"
    # The end of the cgroup path identifies a container. Series with and without it are alternative forms.
    series = f'label_replace({series}, "cgroup", "$1", "id", "(?:.*[/:-])?([^/:-]+?)(?:[.]scope)?")'
    series = f'label_replace({series}, "has_id", "1", "id", ".+")'
    series = f'label_replace({series}, "per_cpu", "1", "cpu", ".*[0-9]")'
    container = "namespace, $pod, $container"
    forms = (
        f"sum by ({container}, has_id, per_cpu) (max by ({container}, has_id, per_cpu, cgroup, {part}) ({series}))"
    )
    return f"sum by (namespace, $pod) (max by ({container}) ({forms}))"


def _network(counter: str) -> MetricQuery:
    def per_interface(matcher: str) -> str:
        return f'max by (namespace, $pod, interface) (rate({counter}{{$match$pod!="",interface{matcher}}}[$step]))'

    traffic, on_host = per_interface(f'!~"{VIRTUAL_INTERFACES}"'), per_interface(f'=~"{_HOST_INTERFACES}"')
    return MetricQuery(
        _with_legacy_labels(f"sum by (namespace, $pod) ({traffic} unless on (namespace, $pod) {on_host})")
    )


def _disk(counter: str) -> MetricQuery:
    return MetricQuery(_with_pod_cgroup(_rate(counter, "device", f',device!~"{VIRTUAL_BLOCK_DEVICES}"')))


def _pressure(counter: str) -> MetricQuery:
    # The pod-level series covers all containers. If it is missing, the worst container is a lower bound.
    return MetricQuery(f'max by (namespace, pod) (rate({counter}{{$matchpod!=""}}[$step]))')


_THROTTLED, _PERIODS = (_rate(f"container_cpu_cfs_{name}_total") for name in ("throttled_periods", "periods"))

POD_QUERIES: Mapping[str, MetricQuery] = {
    "cpu_cores": MetricQuery(_with_pod_cgroup(_rate("container_cpu_usage_seconds_total")), required=True),
    # Do not group by id: a container that was replaced within the step never ran alongside its successor.
    "memory_bytes": MetricQuery(
        _with_pod_cgroup(
            "sum by (namespace, $pod) (max by (namespace, $pod, $container) "
            "(avg_over_time(container_memory_working_set_bytes{$series}[$step])))"
        ),
        required=True,
    ),
    "network_receive_bytes_per_s": _network("container_network_receive_bytes_total"),
    "network_transmit_bytes_per_s": _network("container_network_transmit_bytes_total"),
    "disk_read_bytes_per_s": _disk("container_fs_reads_bytes_total"),
    "disk_write_bytes_per_s": _disk("container_fs_writes_bytes_total"),
    "cpu_throttled": MetricQuery(_with_legacy_labels(f"{_THROTTLED} / {_PERIODS}".replace("$series", _CONTAINERS))),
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
