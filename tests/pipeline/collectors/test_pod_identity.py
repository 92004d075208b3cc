"""Which pod a series describes, and what the Kubernetes API adds to it."""

from typing import Any

import numpy as np
import pytest

from pipeline.collectors.windows.collector import collect_windows
from pipeline.collectors.windows.counters import Grid, to_datetime
from pipeline.collectors.windows.pod_history import (
    REQUESTS,
    KnownCluster,
    PodHistory,
    pod_from_cluster_labels,
    pod_from_labels,
)
from pipeline.collectors.windows.survey import CPU, QueryOptions, index_hosts, survey_server
from pipeline.node_timeline import NodeSeries, PodSeries
from pipeline.records import NodeFacts
from testbed.fakes.fake_prometheus import FakePrometheus
from testbed.fakes.timeline_reader import list_pods, read_timelines
from testbed.sketches.incident_nodes import RawSeries

WEB = ("shop", "web-0")


@pytest.mark.parametrize(
    "labels",
    [
        {"namespace": "shop", "pod": "web-0", "k8s_namespace_name": "otel", "k8s_pod_name": "collector"},
        {"namespace": "shop", "pod": "web-0", "kubernetes_namespace": "monitoring", "kubernetes_pod_name": "ksm"},
        {"exported_namespace": "shop", "exported_pod": "web-0", "namespace": "otel", "k8s_pod_name": "ksm"},
        {"k8s_namespace_name": "shop", "k8s_pod_name": "web-0"},
    ],
)
def test_a_collectors_labels_do_not_replace_those_of_kube_state_metrics(labels: dict[str, str]) -> None:
    assert pod_from_cluster_labels(labels) == WEB


def test_an_applications_own_attributes_replace_those_of_its_collector() -> None:
    labels = {"namespace": "otel", "pod": "collector", "k8s_namespace_name": "shop", "k8s_pod_name": "web-0"}
    assert pod_from_labels(labels) == WEB


def build_pod(name: str, since_s: int, until_s: int | None = None, **spec: object) -> dict[str, Any]:
    """Return a pod of the namespace shop with the address 10.1.0.5."""
    started = to_datetime(since_s).isoformat()
    status: dict[str, object] = {"phase": "Running", "podIP": "10.1.0.5", "startTime": started}
    if until_s is not None:
        finished = {"type": "Ready", "status": "False", "lastTransitionTime": to_datetime(until_s).isoformat()}
        status |= {"phase": "Succeeded", "conditions": [finished]}
    container = {"name": "app", "resources": {"requests": {"cpu": "200m", "memory": "1000"}, "limits": {"cpu": "1"}}}
    return {
        "metadata": {"namespace": "shop", "name": name, "creationTimestamp": started},
        "spec": {"nodeName": "n1", "containers": [container], **spec},
        "status": status,
    }


def sample(metric: str, since_s: int = 0, until_s: int = 600, **labels: str) -> RawSeries:
    """Return a counter that rises by 1 a second."""
    times = np.arange(since_s, until_s + 1, 15.0)
    return metric, labels, times, times


def use_cpu(pod: str, since_s: int = 0, until_s: int = 600) -> RawSeries:
    return sample(CPU, since_s, until_s, namespace="shop", pod=pod, container="app", node="n1")


def serve(metric: str = "http_server_request_duration_seconds", **labels: str) -> list[RawSeries]:
    return [sample(f"{metric}_{part}", instance="10.1.0.5:8080", **labels) for part in ("count", "sum")]


def read_column(column: str, series: list[RawSeries], pods: list[dict[str, Any]]) -> dict[str, dict[int, float]]:
    """Return each pod's values by the start of the window, which is 30 s long."""
    source = FakePrometheus(series)
    objects = list_pods(pods)
    survey = survey_server(source, 0, 600, QueryOptions(), index_hosts(None, objects))
    [part] = collect_windows(source, Grid(0, 600, 30), survey, QueryOptions(), KnownCluster(objects), {})
    values: dict[str, dict[int, float]] = {}
    for row in part.windows.to_pylist():
        if row[column] is not None:
            values.setdefault(row["pod"], {})[int(row["time"].timestamp())] = row[column]
    return values


@pytest.mark.parametrize("metric", ["http_server_request_duration_seconds", "checkout_request_duration_seconds"])
def test_an_address_identifies_a_pod_only_during_its_lifetime(metric: str) -> None:
    series = [*serve(metric), use_cpu("old", 0, 210), use_cpu("new", 390)]
    requests = read_column("requests", series, [build_pod("old", 60, 200), build_pod("new", 400)])
    assert requests == {
        "shop/old": dict.fromkeys(range(60, 180, 30), 30),
        "shop/new": dict.fromkeys(range(420, 600, 30), 30),
    }


def test_an_address_is_resolved_for_a_part_of_the_history() -> None:
    source = FakePrometheus([*serve(), use_cpu("new", 390)])
    objects = list_pods([build_pod("new", 400)])
    survey = survey_server(source, 0, 600, QueryOptions(), index_hosts(None, objects))
    history = PodHistory(source, Grid(0, 600, 30), survey, QueryOptions(), KnownCluster(objects))
    pods = history.find_pods_by_address({"instance": "10.1.0.5:8080"}, [("shop", "new")], Grid(360, 480, 30))
    assert pods["shop", "new"].tolist() == [False, False, True, True]


@pytest.mark.parametrize(
    ("labels", "spec", "is_matched"),
    [
        ({"namespace": "shop"}, {}, True),
        ({"namespace": "other"}, {}, False),
        ({"exported_job": "cart"}, {}, False),
        ({}, {"hostNetwork": True}, False),
    ],
)
def test_an_address_needs_the_stated_namespace_and_a_pod_that_serves_there(
    labels: dict[str, str], spec: dict[str, bool], is_matched: bool
) -> None:
    requests = read_column("requests", [*serve(**labels), use_cpu("web")], [build_pod("web", 0, **spec)])
    assert list(requests) == ["shop/web"] * is_matched


def test_kube_state_metrics_knows_the_address_of_a_deleted_pod() -> None:
    info = sample("kube_pod_info", namespace="shop", pod="deleted", node="n1", pod_ip="10.1.0.5")
    requests = read_column("requests", [*serve(), info, use_cpu("deleted"), use_cpu("new")], [build_pod("new", 310)])
    assert (max(requests["shop/deleted"]), min(requests["shop/new"])) == (270, 330)


@pytest.mark.parametrize(
    ("column", "value"), [("cpu_request_cores", 0.2), ("cpu_limit_cores", 1), ("memory_request_bytes", 1000)]
)
def test_the_apis_requests_do_not_describe_an_earlier_pod_of_the_same_name(column: str, value: float) -> None:
    values = read_column(column, [use_cpu("db-0")], [build_pod("db-0", 310)])
    assert values == {"shop/db-0": dict.fromkeys(range(300, 600, 30), value)}


def test_a_pod_that_kube_state_metrics_never_saw_has_no_request_of_zero() -> None:
    late = {"namespace": "shop", "pod": "late", "node": "n1"}
    exported = [sample("kube_pod_info", 300, **late), sample(REQUESTS, 300, **late, resource="memory")]
    requests = read_column("memory_request_bytes", [*exported, use_cpu("early", 0, 120), use_cpu("late")], [])
    assert list(requests) == ["shop/late"]


@pytest.mark.parametrize("has_api", [False, True])
@pytest.mark.parametrize(("column", "expected"), [("cpu_request_cores", 0.25), ("memory_request_bytes", 1500)])
def test_a_native_sidecar_adds_to_the_request_once(column: str, expected: float, has_api: bool) -> None:
    """The application requests 200m and 1000 bytes, and the sidecar 50m and 500."""

    def state(metric: str, value: float = 1, **labels: str) -> RawSeries:
        name, labels, times, _ = sample(metric, namespace="shop", pod="web", node="n1", **labels)
        return name, labels, times, np.full(len(times), value)

    series = [use_cpu("web"), state("kube_pod_info")]
    series += [state("kube_pod_init_container_info", container="proxy", restart_policy="Always")]
    series += [state("kube_pod_init_container_info", container="migrate")]
    for container, cpu, memory in [("app", 0.2, 1000), ("proxy", 0.05, 500), ("migrate", 0.1, 700)]:
        metric = REQUESTS if container == "app" else "kube_pod_init_container_resource_requests"
        series += [state(metric, cpu, container=container, resource="cpu")]
        series += [state(metric, memory, container=container, resource="memory")]
    sidecar = {"name": "proxy", "restartPolicy": "Always", "resources": {"requests": {"cpu": "50m", "memory": "500"}}}
    values = read_column(column, series, [build_pod("web", 0, initContainers=[sidecar])] * has_api)
    assert values["shop/web"][300] == pytest.approx(expected)


def test_the_api_supplies_capacities_and_exits_next_to_kubeletstats() -> None:
    labels = {"k8s_namespace_name": "shop", "k8s_pod_name": "web", "k8s_node_name": "n1"}
    series = [sample(f"k8s_pod_{name}", **labels) for name in ("cpu_time_seconds_total", "memory_working_set_bytes")]
    pod = build_pod("web", 0)
    killed = {"reason": "OOMKilled", "exitCode": 137, "finishedAt": to_datetime(400).isoformat()}
    pod["status"]["containerStatuses"] = [{"name": "app", "restartCount": 1, "lastState": {"terminated": killed}}]
    node = NodeFacts(cpu_cores=4, memory_bytes=8e9, allocatable_bytes=7e9, created=40)
    [timeline] = read_timelines(series, Grid(0, 600, 30), known=KnownCluster(list_pods([pod]), nodes={"n1": node}))
    assert [(each.pod, each.at) for each in timeline.exits] == [("shop/web", 400)]
    np.testing.assert_equal(timeline[NodeSeries.ALLOCATABLE][:2], [np.nan, 7e9])
    assert (timeline[PodSeries.CPU][0, 10], timeline[PodSeries.WORKING_SET][0, 10]) == (1, 315)


def test_an_eviction_for_space_in_a_status_replaces_the_kubelets_counter() -> None:
    pod = build_pod("web", 0, 400)
    message = "The node was low on resource: ephemeral-storage."
    pod["status"] |= {
        "phase": "Failed",
        "reason": "Evicted",
        "message": message,
        "containerStatuses": [{"name": "app"}],
    }
    [timeline] = read_timelines([use_cpu("web", 0, 400)], Grid(0, 600, 30), known=KnownCluster(list_pods([pod])))
    assert list(timeline.times[timeline[NodeSeries.SPACE_EVICTIONS] > 0]) == [390]
