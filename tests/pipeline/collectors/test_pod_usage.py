"""The windows count each container once. A real Prometheus holds duplicate series with known rates."""

import math
import re
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors.windows.collector import collect_windows
from pipeline.collectors.windows.counters import Grid
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.windows.survey import QueryOptions, survey_server
from pipeline.errors import PermanentError
from pipeline.schemas import WINDOW_MEASUREMENTS
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.openmetrics import MetricHistory, linear_counter

pytestmark = [pytest.mark.slow, pytest.mark.prometheus, needs_prometheus]

#: A multiple of 300; the history lasts from here to twenty minutes later.
T0 = 1_700_000_100
CPU, MEMORY = "container_cpu_usage_seconds_total", "container_memory_working_set_bytes"
PERIODS, THROTTLED = "container_cpu_cfs_periods_total", "container_cpu_cfs_throttled_periods_total"
RECEIVED = "container_network_receive_bytes_total"


class NodeHistory(MetricHistory):
    """A history whose series all come from one node."""

    def add_raw(self, name, value, inner):
        super().add_raw(name, value, f'{inner},node="n"' if inner else inner)


def history(path: Path) -> Path:
    """Write a history with the cases that could cause doubled, zero, negative or huge usage."""
    metrics = NodeHistory(T0, T0 + 1200)
    # web: two containers, the sandbox and the pod's total; each scraped by two replicas of the server
    for replica in ("a", "b"):
        for container, rate, memory in (
            ("app", 0.5, 100),
            ("sidecar", 0.25, 50),
            ("POD", 0.125, 1),
            ("", 0.875, 151),
        ):
            labels = {"namespace": "shop", "pod": "web", "container": container, "id": f"/web/{container}"}
            metrics.add(CPU, linear_counter(rate), **labels, cpu="total", replica=replica)
            metrics.add(MEMORY, lambda _, memory=memory: memory, **labels, replica=replica)
    # both: one container under either naming at once; dual: both namings on one series
    metrics.add(CPU, linear_counter(0.5), namespace="shop", pod="both", container="c", id="/both/c")
    metrics.add(CPU, linear_counter(0.5), namespace="shop", pod_name="both", container_name="c", id="/both/c")
    metrics.add(
        CPU,
        linear_counter(0.25),
        namespace="shop",
        pod="dual",
        container="c",
        pod_name="dual",
        container_name="c",
        id="/d",
    )
    # reset: the counter restarts at 0 after 450 s
    metrics.add(
        CPU, lambda s: (900 if s < 450 else -210) + 0.5 * s, namespace="shop", pod="reset", container="c", id="/r"
    )
    # replaced: another container of the same name from 450 s on
    for identity, alive in (("/one", lambda s: s < 450), ("/two", lambda s: s >= 450)):
        labels = {"namespace": "shop", "pod": "replaced", "container": "c", "id": identity}
        metrics.add(MEMORY, lambda s, alive=alive: 40 if alive(s) else None, **labels)
    # twice: cAdvisor's total and its two CPUs, the kubelet's /metrics/resource, and a second cgroup path as in kind
    for rate, labels in (
        (0.5, {"id": "/kubepods/pod1/cri-containerd-0a1b.scope", "cpu": "total"}),
        (0.25, {"id": "/kubepods/pod1/cri-containerd-0a1b.scope", "cpu": "cpu00"}),
        (0.25, {"id": "/kubepods/pod1/cri-containerd-0a1b.scope", "cpu": "cpu01"}),
        (0.5, {"id": "/docker/ffff/kubepods/pod1/0a1b", "cpu": "total"}),
        (0.5, {"metrics_path": "/metrics/resource"}),
    ):
        metrics.add(CPU, linear_counter(rate), namespace="shop", pod="twice", container="c", **labels)
    # bare: only the pod's own cgroup, scraped twice; sandbox: only the pause container, which is not the pod's usage
    for job in ("a", "b"):
        metrics.add(CPU, linear_counter(0.5), namespace="shop", pod="bare", id="/bare", job=job)
        metrics.add(MEMORY, lambda _: 30, namespace="shop", pod="bare", id="/bare", job=job)
    metrics.add(CPU, linear_counter(0.001), namespace="shop", pod="sandbox", id="/s/1", image="pause")
    # host: on the host network, so eth0 carries the traffic of all pods
    for interface in ("eth0", "cni0"):
        metrics.add(RECEIVED, linear_counter(7000), namespace="shop", pod="host", interface=interface)
    metrics.add("kube_pod_info", lambda _: 1, namespace="shop", pod="host", host_network="true")
    # non-finite values
    metrics.add(MEMORY, lambda _: math.nan, namespace="shop", pod="odd", container="nan", id="/odd/nan")
    metrics.add(MEMORY, lambda _: math.inf, namespace="shop", pod="endless", container="inf", id="/odd/inf")
    # throttling: a quarter of web's periods; idle had none, 0/0
    for pod, periods, throttled in (("web", 10, 2.5), ("idle", 0, 0)):
        for container in ("app", ""):
            labels = {"namespace": "shop", "pod": pod, "container": container, "id": f"/{pod}/{container}"}
            metrics.add(PERIODS, linear_counter(periods), **labels)
            metrics.add(THROTTLED, linear_counter(throttled), **labels)
    # network: the sandbox's two interfaces, the first repeated under a container, and interfaces that count double
    for interface, rate in (("eth0", 1000), ("net1", 500), ("lo", 9000), ("tunl0", 9000), ("sit0", 0)):
        labels = {"namespace": "shop", "pod": "web", "interface": interface}
        metrics.add(RECEIVED, linear_counter(rate), **labels, container="POD", id="/web/POD")
        metrics.add(RECEIVED, linear_counter(rate), **labels, container="app", id="/web/app")
    # disks: what goes to a mapped device goes to the disk below it too
    for device, rate in (("/dev/sda", 4096), ("/dev/dm-0", 4096), ("/dev/sdb", 1024), ("/dev/loop3", 7)):
        labels = {"namespace": "shop", "pod": "web", "device": device}
        metrics.add("container_fs_writes_bytes_total", linear_counter(rate), **labels, container="app", id="/web/app")
        metrics.add("container_fs_writes_bytes_total", linear_counter(rate), **labels, container="", id="/web")
    # pressure: the pod-level series is at least that of its worst container
    for container, rate in (("app", 0.125), ("sidecar", 0.0625), ("", 0.15625)):
        labels = {"namespace": "shop", "pod": "web", "container": container, "id": f"/web/{container}"}
        metrics.add("container_pressure_cpu_waiting_seconds_total", linear_counter(rate), **labels)
        metrics.add("container_pressure_memory_waiting_seconds_total", linear_counter(rate / 2), **labels)
    return metrics.write(path)


#: By hand from the rates above.
CONSTANT = {
    ("web", "cpu_cores"): 0.75,
    ("both", "cpu_cores"): 0.5,
    ("dual", "cpu_cores"): 0.25,
    ("twice", "cpu_cores"): 0.5,
    ("bare", "cpu_cores"): 0.5,
    ("bare", "memory_bytes"): 30.0,
    ("web", "memory_bytes"): 150.0,
    ("replaced", "memory_bytes"): 40.0,
    ("web", "throttled_ratio"): 0.25,
    ("idle", "throttled_ratio"): 0.0,
    ("reset", "cpu_cores"): 0.5,
    ("web", "memory_pressure"): 0.078125,
    ("web", "network_bytes_per_s"): 1500.0,
    ("web", "disk_bytes_per_s"): 5120.0,
    ("web", "cpu_pressure"): 0.15625,
}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with start_prometheus(history(tmp_path_factory.mktemp("history") / "pods.txt")) as url:
        client = PrometheusClient(url)
        yield client
        client.close()


def read(client, seconds=300, **options) -> dict[tuple[str, str], list[float]]:
    """Return the values from the fifth to the tenth minute by pod and column."""
    queries = QueryOptions(**options)
    survey = survey_server(client, T0 + 300, T0 + 600, queries)
    values = defaultdict(list)
    for part in collect_windows(client, Grid(T0 + 300, T0 + 600, seconds), survey, queries, KnownCluster(), {}):
        for row in part.windows.to_pylist():
            for column in WINDOW_MEASUREMENTS:
                if row[column] is not None:
                    values[row["pod"].partition("/")[2], column].append(row[column])
    return values


@pytest.mark.parametrize("seconds", [30, 300], ids=["raw samples", "rates of the server"])
def test_collects_each_pod_once_with_expected_rates(server, seconds):
    expected = {key: pytest.approx([value] * (300 // seconds), rel=1e-9) for key, value in CONSTANT.items()}
    assert read(server, seconds) == expected


def test_match_restricts_series(server):
    assert read(server, match='pod="dual"') == {("dual", "cpu_cores"): pytest.approx([0.25])}


def test_configured_queries_replace_or_disable_the_built_in_ones(server):
    queries = {
        "pod.memory_bytes": f'max by (namespace, pod) (increase({CPU}{{$matchcontainer="app"}}[$step]))',
        "pod.cpu_throttled": "",
        "pod.disk_read_bytes_per_s": f"max by (namespace) ({CPU})",
    }
    values = read(server, match='pod="web"', queries=queries)
    assert values["web", "memory_bytes"] == pytest.approx([0.5 * 300])
    assert values.keys() == {key for key in CONSTANT if key[0] == "web"} - {
        ("web", "throttled_ratio"),
        ("web", "disk_bytes_per_s"),
    }


def test_invalid_query_fails(server):
    with pytest.raises(PermanentError, match="parse error"):
        read(server, queries={"pod.cpu_cores": "rate("})


def test_split_query_loses_no_samples(tmp_path):
    metrics = MetricHistory(T0, T0 + 11_040, every=10)
    metrics.add("seconds_total", lambda seconds: seconds)
    with start_prometheus(metrics.write(tmp_path / "long.txt")) as url:
        since, until = (datetime.fromtimestamp(T0 + seconds, UTC) for seconds in (0, 11_040))
        [series] = PrometheusClient(url)("seconds_total", since, until, timedelta(seconds=1))
        assert PrometheusClient(url).instant("seconds_total") == []  # the history ended years ago
    assert series.times.tolist() == [T0 + seconds for seconds in range(11_041)]
    assert series.values.tolist() == [seconds // 10 * 10 for seconds in range(11_041)]


def as_history(page: str, path: Path) -> Path:
    """Extend a scrape to twenty minutes. Counters grow by a thousandth of their value per second."""
    metrics = NodeHistory(T0, T0 + 1200, every=60)
    metrics.add_page(page, lambda name, value: linear_counter(value / 1000 if name.endswith("_total") else 0, value))
    metrics.add(CPU, linear_counter(1), namespace="shop", pod="other", container="c")  # the scrape has no CPU usage
    return metrics.write(path)


def traffic(page: str) -> dict[str, float]:
    """Calculate each pod's expected network rate directly from the scrape."""
    rates: dict[str, float] = {}
    for line in page.splitlines():
        actual = re.fullmatch(
            r'container_network_(?:receive|transmit)_bytes_total\{.*interface="eth\d".*,pod="(.+?)"\} (\S+)', line
        )
        if actual:
            rates[actual[1]] = rates.get(actual[1], 0.0) + float(actual[2]) / 1000
    return rates


def test_reads_a_real_scrape(real, tmp_path):
    page = (real / "cadvisor_k8s_1_16_new_labels.txt").read_text()
    with start_prometheus(as_history(page, tmp_path / "history.txt")) as url:
        values = read(PrometheusClient(url))
    network = {pod: value for (pod, column), [value] in values.items() if column == "network_bytes_per_s"}
    assert len(network) == 8
    assert network == pytest.approx(traffic(page))
    # addon-resizer and kube-state-metrics: 2507 and 3964 of 8495 and 13781 periods
    throttled = values["kube-state-metrics-57f4659995-6n2qq", "throttled_ratio"]
    assert throttled == pytest.approx([(2507 + 3964) / (8495 + 13781)])
