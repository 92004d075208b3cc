"""Thirty minutes of cAdvisor, latency and owner metrics with known values, including the usual irregularities.

Times are in seconds after `START`. cAdvisor samples each container every 10 to 20 s, and applications are scraped
every 15 s.
"""

import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np

START = datetime(2026, 3, 2, 10, tzinfo=UTC)
LENGTH_S = 1800
END = START + timedelta(seconds=LENGTH_S)

#: The pod `HOG` uses one core during these intervals, and none otherwise.
BURSTS = [(at, at + length) for at, length in zip(range(70, 1700, 83), [25, 40, 30, 35] * 5, strict=False)]

HOG, WEB, OTHER_WEB = "batch/hog-29537880-x2x7k", "shop/web-5d8f7c9b6-x2x7k", "shop/web-5d8f7c9b6-q4z9m"

#: The name of each further service, its latency metric with its labels, and the labels of requests to ignore.
#: Each serves 4 requests per second in 50 ms. `$` stands for the name of its pod.
FAMILY_EXAMPLES = {
    "istio": (
        "istio_request_duration_milliseconds",
        'namespace="shop",pod="$",source_workload="web",source_workload_namespace="shop",'
        'destination_workload="istio",destination_workload_namespace="shop"',
        [
            'reporter="destination",response_code="200"',
            'reporter="source"',
            'reporter="destination",response_code="0"',
        ],
    ),
    "linkerd": (
        "response_latency_ms",
        'namespace="shop",pod="$"',
        [
            'direction="inbound",status_code="200"',
            'direction="inbound",target_port="4191"',
            'direction="outbound",dst_namespace="shop",dst_statefulset="db"',
        ],
    ),
    "micrometer": (
        "http_server_requests_seconds",
        'kubernetes_namespace="shop",kubernetes_pod_name="$"',
        ['uri="/orders",exception="None"', 'uri="/actuator/prometheus"', 'uri="/orders",status="503"'],
    ),
    "grpc": (
        "grpc_server_handling_seconds",
        'namespace="shop",pod="$"',
        ['grpc_type="unary"', 'grpc_type="server_stream"', 'grpc_type="unary",grpc_service="grpc.health.v1.Health"'],
    ),
    "opentelemetry-rpc": (
        "rpc_server_call_duration_seconds",
        'job="shop/rpc",instance="7f3a"',  # named by target_info
        [
            'rpc_response_status_code="OK"',
            'rpc_response_status_code="INTERNAL"',
            'rpc_method="grpc.health.v1.Health/Check"',
        ],
    ),
    "knative": (
        "kn_serving_invocation_duration_seconds",
        'namespace="monitoring",pod="collector-0",k8s_namespace_name="shop",k8s_pod_name="$"',
        ['http_response_status_code="200"', 'http_response_status_code="502"'],
    ),
    "knative-1.19": (
        "kn_queueproxy_app_duration_seconds",
        'job="shop/hello",instance="$"',
        ['http_response_status_code="200"', 'http_response_status_code="503"'],
    ),
    "opentelemetry-rpc-legacy": (
        "rpc_server_duration_milliseconds",
        'namespace="monitoring",pod="collector-0",exported_job="shop/rpc",exported_instance="shop.$.app"',
        ['rpc_grpc_status_code="0"', 'rpc_grpc_status_code="14"', 'rpc_service="grpc.health.v1.Health"'],
    ),
    "beyla-rpc": (
        "rpc_server_duration_seconds",
        'namespace="beyla",pod="beyla-x2x7k",k8s_namespace_name="shop",k8s_pod_name="$"',
        ['rpc_grpc_status_code="0"', 'rpc_grpc_status_code="2"', 'rpc_method="/grpc.health.v1.Health/Check"'],
    ),
    "knative-opencensus": (
        "revision_app_request_latencies",
        'namespace_name="shop",pod_name="$"',
        ['response_code_class="2xx"', 'response_code_class="5xx"'],
    ),
    "openfaas-or-http": (
        "http_request_duration_seconds",
        'namespace="shop",pod="$"',
        ['code="200"', 'code="500"', 'endpoint="web",exported_endpoint="/healthz"'],
    ),
    "mailer": ("mail_send_milliseconds", 'namespace="shop",pod="$"', ['queue="fast"', 'queue="bulk"']),
}

Cumulative = Callable[[float], float]


def busy_seconds(until: float) -> float:
    """Return the CPU seconds that `HOG` has used up to a time."""
    return float(sum(np.clip(until, start, end) - start for start, end in BURSTS))


class _Writer:
    def __init__(self) -> None:
        self.lines = defaultdict[str, list[str]](list)
        self._random = random.Random(7)

    def add(self, metric: str, labels: str, times: Sequence[float], value: Cumulative) -> None:
        self.lines[metric] += (f"{metric}{{{labels}}} {value(at):.6f} {START.timestamp() + at:.3f}" for at in times)

    def irregular(self, start: float = -60, end: float = LENGTH_S + 60) -> list[float]:
        times = [start]
        while times[-1] < end - 20:
            times.append(times[-1] + self._random.uniform(10, 20))
        return times

    def scrapes(self) -> list[float]:
        return [at + offset for offset in [self._random.uniform(0, 15)] for at in range(-60, LENGTH_S + 60, 15)]

    def pod(self, pod: str, node: str, cpu: Cumulative, times: Sequence[float] = (), extra: str = "") -> str:
        """Add the CPU and memory series of a pod's container, sandbox and cgroup. Return the pod's labels."""
        namespace, name = pod.split("/")
        labels = f'namespace="{namespace}",pod="{name}",node="{node}"{extra}'
        for part, share in (('container="app",id="/c"', 1.0), ('image="pause",id="/p"', 0.0), ('id="/"', 1.0)):
            at = times or self.irregular()
            self.add("container_cpu_usage_seconds_total", f"{labels},{part}", at, lambda t, s=share: s * cpu(t))  # type: ignore[misc]
            self.add("container_memory_working_set_bytes", f"{labels},{part}", at, lambda t, s=share: s * 1e8)  # type: ignore[misc]
        return labels

    def latency(self, metric: str, labels: str, count: Cumulative, total: Cumulative) -> None:
        times = self.scrapes()
        self.add(f"{metric}_count", labels, times, count)
        self.add(f"{metric}_sum", labels, times, total)

    def __iter__(self) -> Iterator[str]:
        for lines in self.lines.values():
            yield from lines
        yield "# EOF\n"


def _steady(rate: float) -> Cumulative:
    return lambda at: rate * (at + 1000)


def write_history(path: Path) -> None:
    """Write the history as an OpenMetrics file. Only the namespace ``batch`` has kube-state-metrics series."""
    out = _Writer()
    hog = out.pod(HOG, "n1", busy_seconds)
    out.add(
        "container_fs_reads_bytes_total", f'{hog},container="app",device="/dev/vda"', out.irregular(), _steady(100)
    )
    for device in ("/dev/vda", "/dev/dm-0"):
        labels = f'{hog},container="app",device="{device}"'
        out.add("container_fs_writes_bytes_total", labels, out.irregular(), _steady(400))
    owned = 'namespace="batch",pod="hog-29537880-x2x7k",owner_kind="Job",owner_name="hog-29537880"'
    out.add("kube_pod_owner", owned, out.scrapes(), lambda _: 1)
    job = 'namespace="batch",job_name="hog-29537880",owner_kind="ScaledJob",owner_name="encoder"'
    out.add("kube_job_owner", job, out.scrapes(), lambda _: 1)

    # Two jobs and two replicas scrape WEB. It serves 10 requests per second in 20 ms, or 40 ms during a burst.
    for extra in (',job="a",prometheus_replica="0"', ',job="a",prometheus_replica="1"', ',job="b"'):
        web = out.pod(WEB, "n1", _steady(0.2), extra=extra)
        out.add("container_cpu_usage_seconds_total", f'{web},container="proxy"', out.irregular(), _steady(0.05))
        for direction, rate in (("receive", 1000), ("transmit", 3000)):
            metric = f"container_network_{direction}_bytes_total"
            out.add(metric, f'{web},interface="eth0"', out.irregular(), _steady(rate))
        times = out.irregular()
        out.add("container_cpu_cfs_periods_total", f'{web},container="app"', times, _steady(10))
        out.add("container_cpu_cfs_throttled_periods_total", f'{web},container="app"', times, _steady(1))
        for part, rate in (('id="/"', 0.3), ('image="pause"', 0.0), ('container="app"', 0.25)):
            out.add("container_pressure_cpu_waiting_seconds_total", f"{web},{part}", out.irregular(), _steady(rate))
        metric = "http_server_request_duration_seconds"
        out.latency(metric, f'{web},http_route="/cart"', _steady(10), lambda t: 0.2 * (t + 1000 + busy_seconds(t)))
        out.latency(metric, f'{web},http_route="/healthz"', _steady(5), _steady(0.001))
        out.latency(metric, f'{web},http_route="/cart",http_response_status_code="500"', _steady(1), _steady(9))

    # OTHER_WEB restarts at 600 s, which resets its counters. Its node does not measure pressure.
    other = out.pod(OTHER_WEB, "n2", lambda t: 0.2 * (t + 1000 if t < 600 else t - 600))
    out.add("container_pressure_cpu_waiting_seconds_total", f'{other},id="/"', out.irregular(), lambda _: 0)
    out.latency(
        "http_server_request_duration_seconds",
        other,
        lambda t: 10 * (t + 1000 if t < 600 else t - 600),
        lambda t: 0.2 * (t + 1000 if t < 600 else t - 600),
    )

    out.pod("shop/db-0", "n1", _steady(0.5), out.irregular(end=900))
    out.pod("shop/db-0", "n2", _steady(0.7), out.irregular(start=930))
    out.pod("shop/gap", "n2", _steady(0.1), out.irregular(end=600) + out.irregular(start=900))
    out.pod("shop/brief", "n2", _steady(0.9), [1201, 1214])
    agent = out.pod("kube-system/agent-x2x7k", "n1", _steady(0.01))
    for interface in ("eth0", "cni0"):
        for direction in ("receive", "transmit"):
            metric = f"container_network_{direction}_bytes_total"
            out.add(metric, f'{agent},interface="{interface}"', out.irregular(), _steady(1e9))

    for name, (metric, identity, (wanted, *ignored)) in FAMILY_EXAMPLES.items():
        out.pod(f"shop/{name}-0", "n2", _steady(0.1))
        labels = identity.replace("$", f"{name}-0")
        unit = 1 if metric.endswith("_seconds") else 1000
        out.latency(metric, f"{labels},{wanted}", _steady(4), _steady(0.2 * unit))
        for extra in ignored:
            out.latency(metric, f"{labels},{extra}", _steady(1), _steady(5 * unit))
    target = 'job="shop/rpc",instance="7f3a",k8s_namespace_name="shop",k8s_pod_name="opentelemetry-rpc-0"'
    out.add("target_info", target, out.scrapes(), lambda _: 1)
    out.latency("http_server_duration_milliseconds", 'job="outside"', _steady(1), _steady(5))
    path.write_text("\n".join(out), encoding="utf-8")
