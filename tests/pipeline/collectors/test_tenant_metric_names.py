"""The names that a tenant exposes do not change which metrics are read for the others."""

import math
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest

from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors.windows.survey import CPU, PRESSURE, RESTARTS, QueryOptions, Survey, survey_server
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.openmetrics import MetricHistory, linear_counter
from tests.support.services.small_cluster import START

pytestmark = [pytest.mark.slow, needs_prometheus]

KUBELETSTATS = "k8s_pod_cpu_time_seconds_total"
TIMER = "checkout_service_request_duration_seconds"


@pytest.fixture(scope="module")
def survey(tmp_path_factory: pytest.TempPathFactory) -> Survey:
    history = MetricHistory(START, START + 900)
    counter = linear_counter(1)

    def expose(namespace: str, pod: str, *metrics: str) -> None:
        for metric in ("up", *metrics):
            history.add(metric, counter, job="pods", instance=pod, namespace=namespace, pod=pod)

    history.add(KUBELETSTATS, counter, k8s_node_name="n1", k8s_namespace_name="shop", k8s_pod_name="cart")
    expose("shop", "cart", f"{TIMER}_count", f"{TIMER}_sum", "http_requests_total")
    units = product(("s", "ms", "us", "ns"), repeat=3)
    expose("evil", "timers", *(f"http_requests_{'_'.join(words)}_total" for words in units))
    for number in range(25):  # more than a query can exclude
        expose("evil", f"impostor-{number}", CPU, RESTARTS)
    history.add(f"{TIMER}_count", counter, k8s_namespace_name="shop", k8s_pod_name="cart")
    for number in range(10_001):  # A collector relays them for a pod that has the victim's name.
        history.add(f"{TIMER}_count", counter, k8s_namespace_name="evil", k8s_pod_name="cart", user=str(number))
    path = history.write(tmp_path_factory.mktemp("names") / "history.txt")
    with start_prometheus(path) as url, closing(PrometheusClient(url)) as client:
        return survey_server(client, history.since, history.until, QueryOptions())


def test_forged_metrics_of_the_cluster_count_as_missing(survey: Survey) -> None:
    assert survey.cpu_metric == KUBELETSTATS
    assert survey.series.keys().isdisjoint({CPU, RESTARTS})


def test_counters_of_time_use_up_no_other_namespaces_timers(survey: Survey) -> None:
    assert [signal.family.metric for signal in survey.latency] == [TIMER]


def test_flood_excludes_no_pod_of_the_same_name_in_another_namespace(survey: Survey) -> None:
    assert survey.latency[0].family.matchers == 'k8s_namespace_name!="evil"'


def test_a_tenants_many_targets_decide_nothing_about_the_kubelets_series(tmp_path: Path) -> None:
    history = MetricHistory(START, START + 900, every=30)
    for metric in (CPU, PRESSURE):
        history.add(metric, linear_counter(1), job="kubelet", instance="n1", namespace="a", pod="b", container="app")
    for number in range(25):  # more than a query can exclude
        target = {"job": "pods", "instance": f"p{number}", "namespace": "evil", "pod": f"p{number}"}
        history.add("up", lambda _: 1, **target)
        history.add(CPU, lambda seconds: None if seconds % 300 else seconds, container="app", **target)
        history.add(PRESSURE, lambda _: math.inf, **target)
    with start_prometheus(history.write(tmp_path / "history.txt")) as url, closing(PrometheusClient(url)) as client:
        survey = survey_server(client, history.since, history.until, QueryOptions())
    assert (survey.interval_s, survey.has_pressure) == (30, True)
    assert PRESSURE not in survey.per_pod


@pytest.mark.parametrize("label", ["namespace", "kubernetes_namespace"])
def test_a_tenants_values_do_not_discredit_the_timer_of_another(tmp_path: Path, label: str) -> None:
    metric = "registry_query_duration_seconds"
    history = MetricHistory(START, START + 900, every=30)
    history.add(CPU, linear_counter(1), job="kubelet", instance="n1", namespace="shop", pod="cart", container="app")
    for suffix in ("count", "sum"):
        history.add(f"{metric}_{suffix}", linear_counter(1), job="pods", pod="cart", **{label: "shop"})
    for number in range(25):
        history.add(f"{metric}_count", lambda _: float("inf"), job="pods", pod=f"p{number}", **{label: "evil"})
    with start_prometheus(history.write(tmp_path / "history.txt")) as url, closing(PrometheusClient(url)) as client:
        survey = survey_server(client, history.since, history.until, QueryOptions())
    assert [signal.family.metric for signal in survey.latency] == [metric]
