"""Tests of the pod usage collector against a real Prometheus with known rates."""

import math
import re
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors import pod_usage
from pipeline.errors import PermanentError
from pipeline.records import Batch, Series, Window
from pipeline.schemas import METRICS, USAGE
from tests.support.http_server import Reply, serve_http
from tests.support.openmetrics import MetricHistory, linear_counter
from tests.support.prometheus import needs_prometheus, start_prometheus

pytestmark = [pytest.mark.slow, pytest.mark.prometheus, needs_prometheus]

#: A multiple of 300; the history lasts from here to ten minutes later.
T0 = 1_700_000_100
FIRST, SECOND = (datetime.fromtimestamp(T0 + seconds, UTC) for seconds in (300, 600))
CPU, MEMORY = "container_cpu_usage_seconds_total", "container_memory_working_set_bytes"
PERIODS, THROTTLED = "container_cpu_cfs_periods_total", "container_cpu_cfs_throttled_periods_total"
RECEIVED = "container_network_receive_bytes_total"


def history(path: Path) -> Path:
    """Write a history with the cases that could cause doubled, zero, negative or huge usage."""
    metrics = MetricHistory(T0, T0 + 600)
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
    # legacy: only the labels from before Kubernetes 1.16, a counter for each processor
    for container, rate in (("main", 0.25), ("POD", 0.125), ("", 0.5)):
        labels = {"namespace": "shop", "pod_name": "legacy", "container_name": container, "id": f"/old/{container}"}
        for cpu in ("cpu00", "cpu01"):
            metrics.add(CPU, linear_counter(rate), **labels, cpu=cpu)
        metrics.add(MEMORY, lambda _: 70, **labels)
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
    # reset: the counter restarts at 0 after 150 s, so one 30 s interval contributes nothing
    metrics.add(
        CPU, lambda s: (900 if s < 150 else -75) + 0.5 * s, namespace="shop", pod="reset", container="c", id="/r"
    )
    # replaced: another container of the same name from 150 s on
    for identity, alive in (("/one", lambda s: s < 150), ("/two", lambda s: s >= 150)):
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
    metrics.add(
        RECEIVED, linear_counter(25), namespace="shop", pod_name="legacy", container_name="POD", interface="eth0"
    )
    # disks: what goes to a mapped device goes to the disk below it too
    for device, rate in (("/dev/sda", 4096), ("/dev/dm-0", 4096), ("/dev/sdb", 1024), ("/dev/loop3", 7)):
        labels = {"namespace": "shop", "pod": "web", "device": device}
        metrics.add("container_fs_writes_bytes_total", linear_counter(rate), **labels, container="app", id="/web/app")
        metrics.add("container_fs_writes_bytes_total", linear_counter(rate), **labels, container="", id="/web")
    # pressure: the pod-level series is at least that of its worst container
    for container, rate in (("app", 0.125), ("sidecar", 0.0625), ("", 0.15625)):
        labels = {"namespace": "shop", "pod": "web", "container": container, "id": f"/web/{container}"}
        metrics.add("container_pressure_cpu_waiting_seconds_total", linear_counter(rate), **labels)
    return metrics.write(path)


#: By hand from the rates above; constant from step to step but for reset and replaced.
CONSTANT = {
    ("web", "cpu_cores"): 0.75,
    ("legacy", "cpu_cores"): 0.5,
    ("both", "cpu_cores"): 0.5,
    ("dual", "cpu_cores"): 0.25,
    ("twice", "cpu_cores"): 0.5,
    ("bare", "cpu_cores"): 0.5,
    ("bare", "memory_bytes"): 30.0,
    ("web", "memory_bytes"): 150.0,
    ("legacy", "memory_bytes"): 70.0,
    ("replaced", "memory_bytes"): 40.0,
    ("web", "cpu_throttled"): 0.25,
    ("web", "network_receive_bytes_per_s"): 1500.0,
    ("legacy", "network_receive_bytes_per_s"): 25.0,
    ("web", "disk_write_bytes_per_s"): 5120.0,
    ("web", "cpu_pressure"): 0.15625,
}
RESET = {FIRST: 0.5 * 270 / 300, SECOND: 0.5}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with start_prometheus(history(tmp_path_factory.mktemp("history") / "pods.txt")) as url:
        client = PrometheusClient(url)
        yield client
        client.close()


def window(until: datetime) -> Window:
    return Window(FIRST - timedelta(seconds=1), until)


def rows(batch: Batch) -> dict[tuple[str, str, str, datetime], float]:
    assert batch.rows is not None
    assert batch.rows.schema == USAGE
    actual = {
        (row["namespace"], row["name"], row["metric"], row["at"]): row["value"] for row in batch.rows.to_pylist()
    }
    assert len(actual) == batch.rows.num_rows, "duplicate key"
    return actual


def test_collects_each_pod_once_with_expected_rates(server):
    batch = pod_usage.collect_pod_usage(server, window(SECOND + timedelta(seconds=1)))
    expected = {
        ("shop", pod, metric, at): value for (pod, metric), value in CONSTANT.items() for at in (FIRST, SECOND)
    }
    expected |= {("shop", "reset", "cpu_cores", at): value for at, value in RESET.items()}
    assert rows(batch) == pytest.approx(expected, rel=1e-9)
    assert set(batch.rows["scope"].to_pylist()) == {"pod"}
    assert (batch.failures, batch.rejected) == ((), ())
    assert batch.watermark == SECOND + timedelta(seconds=1)


def test_adjacent_windows_share_no_rows(server):
    first = pod_usage.collect_pod_usage(server, window(SECOND))
    second = pod_usage.collect_pod_usage(server, Window(SECOND, SECOND + timedelta(minutes=4)))
    assert set(first.rows["at"].to_pylist()) == {FIRST}
    assert set(second.rows["at"].to_pylist()) == {SECOND}


def test_collections_of_overlapping_windows_agree_row_by_row(server):
    until = SECOND + timedelta(seconds=1)
    whole = pod_usage.collect_pod_usage(server, window(until))
    assert pod_usage.collect_pod_usage(server, window(until)).rows.equals(whole.rows)
    late = rows(pod_usage.collect_pod_usage(server, Window(FIRST + timedelta(seconds=7), until)))
    assert late == {key: value for key, value in rows(whole).items() if key[3] == SECOND}


def test_window_without_steps_is_not_a_failure(server):
    batch = pod_usage.collect_pod_usage(server, Window(FIRST + timedelta(seconds=1), SECOND))
    assert (batch.rows.num_rows, batch.failures, batch.watermark) == (0, (), SECOND)


def test_match_restricts_series(server):
    batch = pod_usage.collect_pod_usage(server, window(SECOND), match='pod="dual"', queries={"pod.memory_bytes": ""})
    assert rows(batch) == {("shop", "dual", "cpu_cores", FIRST): 0.25}


def test_a_configured_query_replaces_the_built_in_one(server):
    custom = {"pod.memory_bytes": f"max by (namespace) ({MEMORY})"}
    batch = pod_usage.collect_pod_usage(server, window(SECOND), queries=custom)
    [refusal] = batch.rejected
    assert "pod label is missing" in refusal.why
    assert [failure.reason for failure in batch.failures] == ["empty"]
    custom = {
        "pod.memory_bytes": f'sum by (namespace, pod) (increase({CPU}{{pod="web",container="app"}}[$step])) / 2'
    }
    actual = rows(pod_usage.collect_pod_usage(server, window(SECOND), queries=custom))
    assert {key: value for key, value in actual.items() if key[2] == "memory_bytes"} == pytest.approx(
        {("shop", "web", "memory_bytes", FIRST): 0.5 * 300}
    )


def test_empty_required_metric_is_partial_failure(server):
    batch = pod_usage.collect_pod_usage(server, window(SECOND), queries={"pod.cpu_cores": "no_such_metric"})
    [failure] = batch.failures
    assert (failure.reason, str(failure).split(":")[0]) == ("empty", "pod.cpu_cores")
    assert set(batch.rows["metric"].to_pylist()) == set(METRICS["pod"]) - {
        "cpu_cores", "network_transmit_bytes_per_s", "disk_read_bytes_per_s", "memory_pressure", "io_pressure",
    }  # fmt: skip


def test_invalid_query_is_partial_failure(server):
    batch = pod_usage.collect_pod_usage(server, window(SECOND), queries={"pod.io_pressure": "rate("})
    [failure] = batch.failures
    assert isinstance(failure, PermanentError)
    assert failure.reason == "bad_query"
    assert "parse error" in str(failure)
    assert ("shop", "web", "cpu_cores", FIRST) in rows(batch)


def test_window_without_data_fails_but_advances_watermark(server):
    before = datetime.fromtimestamp(T0 - 86_400, UTC)
    batch = pod_usage.collect_pod_usage(server, Window(before, before + timedelta(minutes=10)))
    assert batch.rows.num_rows == 0
    assert [(failure.reason, str(failure).split(":")[0]) for failure in batch.failures] == [
        ("empty", "pod.cpu_cores"),
        ("empty", "pod.memory_bytes"),
    ]
    assert batch.watermark == before + timedelta(minutes=10)


def test_split_query_loses_no_samples(tmp_path):
    metrics = MetricHistory(T0, T0 + 11_040, every=10)
    metrics.add("seconds_total", lambda seconds: seconds)
    with start_prometheus(metrics.write(tmp_path / "long.txt")) as url:
        since, until = (datetime.fromtimestamp(T0 + seconds, UTC) for seconds in (0, 11_040))
        [series] = PrometheusClient(url)("seconds_total", since, until, timedelta(seconds=1))
        assert PrometheusClient(url).instant("seconds_total") == []  # the history ended years ago
    assert series.times.tolist() == [T0 + seconds for seconds in range(11_041)]
    assert series.values.tolist() == [seconds // 10 * 10 for seconds in range(11_041)]


OLD, NEW = "cadvisor_k8s_1_15_old_labels.txt", "cadvisor_k8s_1_16_new_labels.txt"


def as_history(page: str, path: Path) -> Path:
    """Extend a scrape to ten minutes. Counters grow by a thousandth of their value per second."""
    metrics = MetricHistory(T0, T0 + 600, every=60)
    metrics.add_page(page, lambda name, value: linear_counter(value / 1000 if name.endswith("_total") else 0, value))
    return metrics.write(path)


def received(page: str) -> dict[str, float]:
    """Calculate each pod's expected receive rate directly from the scrape."""
    rates: dict[str, float] = {}
    for line in page.splitlines():
        actual = re.fullmatch(RECEIVED + r'\{.*interface="eth\d".*,pod="(.+?)"\} (\S+)', line)
        if actual:
            rates[actual[1]] = rates.get(actual[1], 0.0) + float(actual[2]) / 1000
    return rates


def test_old_and_new_labels_of_the_same_samples_give_the_same_rows(real, tmp_path):
    """The two real scrapes differ only in their label names. Neither has pod CPU metrics."""
    batches = []
    for name in (OLD, NEW):
        with start_prometheus(as_history((real / name).read_text(), tmp_path / name)) as url:
            batches.append(pod_usage.collect_pod_usage(PrometheusClient(url), window(SECOND)))
    old, new = batches
    assert old.rows.equals(new.rows)
    actual = {(key[1], key[2]): value for key, value in rows(new).items()}
    expected = received((real / NEW).read_text())
    assert len(expected) == 8
    network = {pod: value for (pod, metric), value in actual.items() if metric == "network_receive_bytes_per_s"}
    assert network == pytest.approx(expected)
    # addon-resizer and kube-state-metrics: 2507 and 3964 of 8495 and 13781 periods
    throttled = actual["kube-state-metrics-57f4659995-6n2qq", "cpu_throttled"]
    assert throttled == pytest.approx((2507 + 3964) / (8495 + 13781))
    assert [str(failure).split(":")[0] for failure in old.failures] == ["pod.cpu_cores", "pod.memory_bytes"]
    assert [str(failure).split(":")[0] for failure in new.failures] == ["pod.cpu_cores", "pod.memory_bytes"]


PAGES = {"/old": OLD, "/new": NEW, "/failed": "cadvisor_scrape_error.txt"}


@pytest.fixture(scope="module")
def scraping(real):
    """Yield a client of a Prometheus that is scraping each page, and a window of the last two seconds."""
    with (
        serve_http(lambda request: Reply((real / PAGES[request.path]).read_text())) as target,
        start_prometheus(scrape=[target + path for path in PAGES], interval="200ms") as url,
    ):
        client = PrometheusClient(url)
        scraped: list[Series] = []
        for _ in range(300):
            scraped = client.instant("count_over_time(up[1m]) >= 15 and min_over_time(up[1m]) == 1")
            if len(scraped) == len(PAGES):
                break
            time.sleep(0.1)
        assert len(scraped) == len(PAGES), "the pages were not scraped"
        now = datetime.fromtimestamp(client.instant("time()")[0].values[0], UTC)
        yield client, Window(now - timedelta(seconds=2), now)


def test_collects_from_scrapes_with_either_label_style(real, scraping):
    client, seconds = scraping
    actual = [
        pod_usage.collect_pod_usage(client, seconds, step=timedelta(seconds=1), match=f'job="{job}"')
        .rows["name"]
        .to_pylist()
        for job in ("0/old", "1/new")
    ]
    assert set(actual[0]) == set(actual[1]) == set(received((real / NEW).read_text()))


def test_failed_scrape_is_failure_and_not_zero_usage(scraping):
    client, seconds = scraping
    assert client.instant("container_scrape_error")
    batch = pod_usage.collect_pod_usage(client, seconds, step=timedelta(seconds=1), match='job="2/failed"')
    assert batch.rows.num_rows == 0
    assert [failure.reason for failure in batch.failures] == ["empty", "empty"]


def test_queries_match_schema_metrics():
    assert tuple(pod_usage.POD_QUERIES) == METRICS["pod"]
