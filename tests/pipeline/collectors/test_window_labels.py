"""Pods get the right node, workload and latency under the labels that different scrape configurations produce.

One Prometheus holds all configurations, each under its own value of the label ``cluster``.
"""

from collections.abc import Iterator
from contextlib import closing

import pandas as pd
import pytest

from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors.windows.collector import collect_windows
from pipeline.collectors.windows.counters import Grid
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.windows.survey import CPU, OWNER_RULE, QueryOptions, survey_server
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.openmetrics import MetricHistory, linear_counter

pytestmark = [pytest.mark.slow, needs_prometheus]

START, LENGTH_S, MOVED_S = 1_772_445_600, 1200, 600
HTTP = "http_server_request_duration_seconds"

#: The labels that the recording rule gives to each pod, and the pod's workload.
RULE_EXAMPLES = {
    "a": ("deployment", "web", "shop/deployment/web"),
    "b": ("job", "backup-29537880", "shop/cronjob/backup"),
    "c": ("Rollout", "canary", "shop/rollout/canary"),
    "d": ("barepod", "d", "shop/pod/d"),
    "e": ("deployment", "<none>", "shop/pod/e"),
    "f": ("deployment", "hello-00002-deployment", "shop/service/hello"),
}


def _build_history() -> MetricHistory:
    history = MetricHistory(START, START + LENGTH_S, 15)

    def usage(cluster: str, pod: str, **labels: str) -> None:
        history.add(CPU, linear_counter(0.5), cluster=cluster, namespace="shop", pod=pod, container="app", **labels)

    def info(metric: str, cluster: str, since: int = 0, until: int = LENGTH_S + 1, **labels: str) -> None:
        history.add(metric, lambda at: 1 if since <= at < until else None, cluster=cluster, **labels)

    def latency(cluster: str, mean_s: float, **labels: str) -> None:
        history.add(f"{HTTP}_count", linear_counter(10), cluster=cluster, **labels)
        history.add(f"{HTTP}_sum", linear_counter(10 * mean_s), cluster=cluster, **labels)

    for pod, (kind, name, _) in RULE_EXAMPLES.items():
        usage("rule", pod, node="n1")
        info(OWNER_RULE, "rule", namespace="shop", pod=pod, workload_type=kind, workload=name)

    placements = [("a", "n1", 0, 9999), ("b", "n2", 0, 9999), ("db", "n1", 0, MOVED_S), ("db", "n2", MOVED_S, 9999)]
    targets = {"no-instance": {}, "proxy": {"instance": "kubernetes.default.svc:443"}, "forged": {}}
    for cluster, target in targets.items():
        for pod in ("a", "b", "db"):
            usage(cluster, pod, **target)
        for pod, node, since, until in placements:
            info("kube_pod_info", cluster, since, until, namespace="shop", pod=pod, node=node)
    tenant = {"job": "pods", "instance": "10.1.0.6:80", "namespace": "evil", "pod": "forger"}
    info("up", "forged", **tenant)
    info("kube_pod_info", "forged", exported_namespace="shop", exported_pod="db", node="n1", **tenant)

    usage("pending", "a")
    exporter = {"namespace": "monitoring", "pod": "ksm", "node": "n9", "exported_namespace": "shop"}
    info("kube_pod_info", "pending", 0, 60, exported_pod="a", **exporter)
    info("kube_pod_info", "pending", 60, exported_pod="a", exported_node="n1", **exporter)

    for pod, addresses in {"a": ["h1:1"], "b": ["h1:2"], "c": ["h2:10250", "h2:10255"], "d": ["h3:10250"]}.items():
        for address in addresses:
            usage("ports", pod, instance=address)
    usage("ports", "d", node="n3", job="second")

    collector = {"namespace": "shop", "pod": "collector", "job": "collector", "instance": "10.1.0.9:8889"}
    for pod in ("a", "b", "c", "d", "collector"):
        usage("collector", pod, node="n1")
    processes = (("1", "a", 0.02), ("2", "b", 0.06), ("3", "b", 0.08), ("shared", "cd", 0.5), ("unknown", "", 0.9))
    for instance, pods, mean_s in processes:
        process = {**collector, "exported_job": "web", "exported_instance": instance}
        latency("collector", mean_s, **process)
        for pod in pods:
            info("target_info", "collector", k8s_namespace_name="shop", k8s_pod_name=pod, **process)

    usage("containers", "a", node="n1")
    for container in ("app", "sidecar"):
        latency("containers", 0.02, namespace="shop", pod="a", instance="10.1.0.2:9090", container=container)

    own = {"job": "pods", "instance": "10.1.0.7:80", "namespace": "shop", "pod": "a"}
    for cluster in ("ghost", "right guess", "wrong guess"):
        usage(cluster, "a", node="n1")
        info("up", cluster, **own)
        history.add(CPU, linear_counter(1), cluster=cluster, namespace="bank", pod="db-0", container="app", node="n2")
    info("kube_pod_info", "ghost", namespace="shop", pod="ghost", node="n2")
    latency("ghost", 0.02, k8s_namespace_name="shop", k8s_pod_name="ghost", **own)
    latency("right guess", 0.02, k8s_namespace_name="bank", exported_instance="db-0", **own)
    latency("wrong guess", 0.02, k8s_namespace_name="bank", exported_instance="db-1", **own)
    return history


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrometheusClient]:
    history = _build_history().write(tmp_path_factory.mktemp("labels") / "history.txt")
    with start_prometheus(history) as url, closing(PrometheusClient(url)) as client:
        yield client


def _collect(client: PrometheusClient, cluster: str, seconds: int = 60) -> pd.DataFrame:
    options, grid = QueryOptions(f'cluster="{cluster}"'), Grid(START, START + LENGTH_S, seconds)
    survey = survey_server(client, grid.start, grid.end, options)
    [part] = collect_windows(client, grid, survey, options, KnownCluster(), {})
    frame: pd.DataFrame = part.windows.to_pandas()
    return frame.assign(pod=frame["pod"].str.removeprefix("shop/")).sort_values(["pod", "time"])


def _values_by_pod(frame: pd.DataFrame, column: str) -> dict[str, list[str]]:
    return {str(pod): list(dict.fromkeys(rows[column])) for pod, rows in frame.groupby("pod")}


def test_owners_come_from_the_recording_rule(client: PrometheusClient) -> None:
    expected = {pod: [workload] for pod, (_, _, workload) in RULE_EXAMPLES.items()}
    assert _values_by_pod(_collect(client, "rule"), "workload") == expected


@pytest.mark.parametrize("cluster", ["no-instance", "proxy", "forged"])
def test_kube_pod_info_alone_follows_a_pod_that_moves(client: PrometheusClient, cluster: str) -> None:
    frame = _collect(client, cluster)
    assert _values_by_pod(frame, "node") == {"a": ["n1"], "b": ["n2"], "db": ["n1", "n2"]}
    on_first_node = ((frame["pod"] == "db") & (frame["node"] == "n1")).sum()
    assert on_first_node == pytest.approx(MOVED_S / 60, abs=1)


def test_forged_placements_are_not_downloaded(client: PrometheusClient, monkeypatch: pytest.MonkeyPatch) -> None:
    query_range = PrometheusClient.__call__
    namespaces = set()

    def record_namespaces(*arguments):
        result = query_range(*arguments)
        namespaces.update(series.labels.get("namespace") for series in result if "node" in series.labels)
        return result

    monkeypatch.setattr(PrometheusClient, "__call__", record_namespaces)
    _collect(client, "forged")
    assert namespaces == {"shop"}


def test_a_pending_pod_is_not_on_the_node_of_kube_state_metrics(client: PrometheusClient) -> None:
    assert _values_by_pod(_collect(client, "pending"), "node") == {"a": ["n1"]}


def test_addresses_neither_merge_nor_split_nodes(client: PrometheusClient) -> None:
    nodes = _values_by_pod(_collect(client, "ports"), "node")
    assert nodes == {"a": ["h1:1"], "b": ["h1:2"], "c": ["h2"], "d": ["n3"]}


@pytest.mark.parametrize("seconds", [15, 60])
def test_a_collector_does_not_get_the_latency_that_it_relays(client: PrometheusClient, seconds: int) -> None:
    frame = _collect(client, "collector", seconds).dropna(subset="requests")
    means = (frame["latency_sum_s"] / frame["requests"]).groupby(frame["pod"]).median()
    assert means.to_dict() == pytest.approx({"a": 0.02, "b": 0.07}, rel=1e-3)


def test_a_pod_that_is_scraped_once_per_container_counts_once(client: PrometheusClient) -> None:
    assert _collect(client, "containers")["requests"].median() == pytest.approx(600, rel=1e-3)


def test_latency_does_not_put_a_pod_on_a_node_where_it_never_ran(client: PrometheusClient) -> None:
    assert _values_by_pod(_collect(client, "ghost"), "node") == {"a": ["n1"], "bank/db-0": ["n2"]}


def test_a_tenants_requests_confirm_no_guess_at_a_foreign_pod(client: PrometheusClient) -> None:
    right, wrong = (_collect(client, f"{guess} guess")["requests"].sum() for guess in ("right", "wrong"))
    assert right == wrong
