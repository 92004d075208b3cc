"""Reading the latency that ingress controllers, waypoints and collectors measure for other workloads.

``traefik-kubernetes.txt`` was scraped from Traefik 3.7.1, whose three Kubernetes providers watched a real API server.
Each of its routes got 20 requests, which the backend answered after 40 ms, and one more request failed after 500 ms.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pyarrow.compute as pc
import pytest

from colocation_advisor.scanner.analysis import run_scan
from colocation_advisor.scanner.options import ScanSettings
from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors.windows.addresses import AddressBook, parse_upstream
from pipeline.collectors.windows.collector import CollectedWindows, collect_windows
from pipeline.collectors.windows.counters import Grid
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.windows.survey import CPU, QueryOptions, survey_server
from pipeline.collectors.workloads import ClusterObjects, ServiceTargets
from pipeline.objects.workloads import Workload
from pipeline.workload_names import WorkloadName
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.openmetrics import MetricHistory, linear_counter

START = 1_767_225_600
END = START + 600
TRAEFIK_OUTPUT = Path(__file__).parents[1] / "expositions" / "traefik-kubernetes.txt"
NGINX = "nginx_ingress_controller_response_duration_seconds"
TRAEFIK = "traefik_service_request_duration_seconds"
ENVOY = "envoy_cluster_upstream_rq_time"
SPANS = "traces_span_metrics_duration_milliseconds"
GRAPH = "traces_service_graph_request_server_seconds"
HUBBLE = "hubble_http_request_duration_seconds"
ISTIO = "istio_request_duration_milliseconds"
SERVER = "SPAN_KIND_SERVER"


def _list_services(*names: str) -> ClusterObjects:
    """Each Service has the port 80, named http-web, and selects the StatefulSet of its name."""
    services = {}
    for namespace, name in (each.split("/") for each in names):
        workloads = frozenset([Workload(namespace, "StatefulSet", name)])
        services[namespace, name] = ServiceTargets(workloads, ports=frozenset(["80", "http-web"]))
    return ClusterObjects(services=services)


@pytest.mark.parametrize(
    ("name", "service"),
    [
        ("web-shop-cart-80@kubernetes", "web-shop/cart"),
        ("web-shop-cart-http-web@kubernetes", "web-shop/cart"),
        ("web-shop-cart-v2-80@kubernetes", "web-shop/cart-v2"),
        ("web-shop-cart-v2-http-80@kubernetesgateway", "web-shop/cart-v2"),
        (
            f"httproute-shop-www-gw-a-b-ep-web-0-{'ab' * 10}-svc-web-shop-cart-v2-0@kubernetesgateway",
            "web-shop/cart-v2",
        ),
        (f"grpcroute-shop-www-gw-a-b-ep-web-0-{'ab' * 10}-svc-web-shop-cart-v1-0@kubernetesgateway", None),
        ("web-shop-my-site-cart-http-web@kubernetesingressnginx", "web-shop/cart"),
        ("web-shop-my-cart-my-cart-80@kubernetesingressnginx", "web-shop/my-cart"),
        ("web-shop-cart-80@kubernetesingressnginx", None),
        ("web-shop_cart-v2_80", "web-shop/cart-v2"),
        ("grpcroute/web-shop/cart/rule/0", "web-shop/cart"),
        ("service/web-shop/cart-v2/80/http", "web-shop/cart-v2"),
        ("backend/web-shop/cart/80/http", None),
        ("web-shop-cart-v1-80@kubernetes", None),  # deleted
        ("web-shop-pay-80@kubernetes", None),  # in either namespace
        ("web-shop-cart-80@file", None),
        ("a-" * 5000 + "80@kubernetes", None),
    ],
    ids=lambda value: str(value)[:50],
)
def test_finds_the_only_service_that_an_upstream_can_mean(name: str, service: str | None) -> None:
    objects = _list_services("web-shop/cart", "web-shop/cart-v2", "web-shop/my-cart", "web-shop/pay", "web/shop-pay")
    upstream = parse_upstream(name)
    found = upstream and AddressBook([], {}, objects).find_service(upstream)
    assert (found and "/".join(found)) == service


class _Cluster:
    """Writes the series of pods that each belong to a StatefulSet."""

    def __init__(self) -> None:
        self.history = MetricHistory(START, END)

    def add_pod(self, workload: str, replica: int = 0) -> dict[str, str]:
        """Return the labels that a ServiceMonitor adds."""
        namespace, name = workload.split("/")
        pod = {"namespace": namespace, "pod": f"{name}-{replica}"}
        self.history.add(CPU, linear_counter(0.1), **pod, container="app", node="n1")
        target = pod | {"job": name, "service": name, "instance": f"{name}-{replica}.{namespace}:80"}
        self.history.add("up", lambda _: 1, **target)
        return target

    def add_timer(self, metric: str, rate: float, duration: float, target: dict[str, str], **labels: str) -> None:
        """Rename the labels that the target has too, as Prometheus does."""
        labels = {f"exported_{name}" if name in target else name: value for name, value in labels.items()} | target
        self.history.add(f"{metric}_count", linear_counter(rate), **labels)
        self.history.add(f"{metric}_sum", linear_counter(rate * duration), **labels)


def _add_ingresses(cluster: _Cluster) -> None:
    traefik = cluster.add_pod("traefik/traefik")
    for name, text, value in re.findall(r"^(\w+)\{(.*)\} (\S+)$", TRAEFIK_OUTPUT.read_text(), re.MULTILINE):
        labels = dict(re.findall(r'(\w+)="([^"]*)"', text.replace("service=", "exported_service=")))
        cluster.history.add(name, linear_counter(float(value)), **labels, **traefik)

    for replica in range(2):
        nginx = cluster.add_pod("ingress-nginx/nginx", replica)
        cluster.history.add("up", lambda _: 1, **nginx | {"job": "second"})
        route = {"namespace": "shop", "service": "front", "ingress": "www"}
        cluster.add_timer(NGINX, 35, 0.05, nginx, **route, status="200")
        cluster.add_timer(NGINX, 35, 0.05, nginx | {"job": "second"}, **route, status="200")
        cluster.add_timer(NGINX, 1, 600, nginx, **route, status="101")
        cluster.add_timer(NGINX, 1, 9, nginx, **route, status="200", canary="shop-next-80")
        cluster.add_timer(NGINX, 1, 9, nginx, **route | {"service": "deleted"}, status="200")
    # With honor_labels, the namespace and the Service are those of the route.
    cluster.add_timer(NGINX, 3, 0.05, nginx | {"namespace": "shop", "service": "honoured"}, status="200")
    # The ingress is believed only about calls, and a tenant only about itself.
    cluster.add_timer("http_request_duration_seconds", 1, 9, nginx, namespace="shop", pod="unmeasured-0")
    evil = cluster.add_pod("evil/proxy")
    cluster.add_timer(NGINX, 1, 9, evil, namespace="shop", service="unmeasured", status="200")
    cluster.add_timer(TRAEFIK, 1, 9, evil, service="shop-unmeasured-80@kubernetes", code="200")
    cluster.add_timer(SPANS, 1, 9, evil, service_name="unmeasured", job="shop/unmeasured", span_kind=SERVER)
    cluster.add_timer(SPANS, 1, 9, evil, service_name="unmeasured", span_kind=SERVER)
    cluster.add_timer(NGINX, 2, 0.05, evil, namespace="evil", service="site", status="200")

    envoy = cluster.add_pod("envoy-gateway-system/envoy")
    for name in (
        "httproute/shop/routed/rule/0",
        "httproute/shop/unmeasured/rule/0",
        "httproute/shop/unmeasured/rule/1",
    ):
        cluster.add_timer(ENVOY, 4, 29.5, envoy, envoy_cluster_name=name)
    contour = cluster.add_pod("projectcontour/contour")
    cluster.add_timer(ENVOY, 5, 29.5, contour, envoy_cluster_name="shop_routed_80")
    for number in range(10_000):  # These routes take more time, but lead nowhere.
        for part, rate in (("count", 1), ("sum", 9000)):
            samples = [(270, 0), (300, 30 * rate)]
            cluster.history.add_samples(f"{ENVOY}_{part}", samples, **contour, envoy_cluster_name=f"old_s{number}_80")


def _add_observers(cluster: _Cluster) -> None:
    def name_ends(source: str, destination: str, suffix: str) -> dict[str, str]:
        labels = {}
        for end, name in (("source", source), ("destination", destination)):
            labels[f"{end}{suffix}"], labels[f"{end}_workload"] = name.split("/")
        return labels

    # The ingress, Hubble at both ends and the spans see the same 70 requests. The last two see 30 more.
    cilium = cluster.add_pod("kube-system/cilium")
    for reporter in ("client", "server"):
        ends = name_ends("ingress-nginx/nginx", "shop/front", "_namespace")
        cluster.add_timer(HUBBLE, 70, 0.045, cilium, **ends, reporter=reporter)
    by_pods = {"source_namespace": "shop", "source_pod": "routed-0", "destination_namespace": "shop"}
    cluster.add_timer(HUBBLE, 9, 0.015, cilium, **by_pods, destination_pod="hubbled-0", reporter="client")
    for replica in range(2):
        alloy = cluster.add_pod("monitoring/alloy", replica)
        front = {"service_name": "front", "job": "shop/front"}
        cluster.add_timer(SPANS, 50, 40, alloy, **front, span_kind=SERVER, span_name="GET /")
        cluster.add_timer(SPANS, 9, 1, alloy, **front, span_kind=SERVER, span_name="GET /healthz")
        cluster.add_timer(SPANS, 9, 1, alloy, **front, span_kind=SERVER, status_code="STATUS_CODE_ERROR")
        cluster.add_timer(SPANS, 9, 1, alloy, **front, span_kind=SERVER, otel_status_code="ERROR")
        cluster.add_timer(SPANS, 9, 1, alloy, **front, span_kind="SPAN_KIND_CLIENT")
    cluster.add_timer(SPANS, 9, 1, alloy, service_name="twin", span_kind=SERVER)
    pod = {"k8s_namespace_name": "shop", "k8s_pod_name": "named-0"}
    cluster.add_timer(SPANS, 8, 20, alloy, **pod, service_name="named", span_kind=SERVER, span_name="a", method="GET")
    cluster.add_timer("traces_spanmetrics_latency", 6, 0.02, {}, service="traced", span_kind=SERVER)
    cluster.add_timer(GRAPH, 7, 0.01, alloy, client="front", server="stock")
    cluster.add_timer(GRAPH, 2, 0.01, alloy, client="user", server="stock", connection_type="virtual_node")
    cluster.add_timer(GRAPH, 2, 0.0, alloy, client="front", server="unmeasured", connection_type="virtual_node")
    cluster.add_timer(GRAPH, 2, 0.5, alloy, client="front", server="unmeasured", connection_type="database")

    waypoint = cluster.add_pod("bank/waypoint")
    ends = name_ends("shop/front", "bank/ledger", "_workload_namespace")
    cluster.add_timer(ISTIO, 3, 59.5, waypoint, **ends, reporter="waypoint")
    gateway = cluster.add_pod("istio-ingress/gateway")
    ends = name_ends("istio-ingress/gateway", "bank/portal", "_workload_namespace")
    cluster.add_timer(ISTIO, 4, 69.5, gateway, **ends, reporter="source")


BEHIND_TRAEFIK = {"cart": 20, "cart-v2": 20, "check-out": 20, "search": 20, "blue": 10, "green": 10}
SERVICES = (
    *(f"web-shop/{name}" for name in BEHIND_TRAEFIK),
    *(f"shop/{name}" for name in ("front", "honoured", "routed", "unmeasured", "named", "traced", "stock", "twin")),
    *("shop/hubbled", "bank/ledger", "bank/portal", "bank/twin", "evil/site"),
)
#: The requests per second and their milliseconds, by caller and callee.
EXPECTED = {
    **{("traefik", name): (rate, 41) for name, rate in BEHIND_TRAEFIK.items()},
    ("nginx", "front"): (70, 50),
    ("", "front"): (30, 40),
    ("nginx", "honoured"): (3, 50),
    ("proxy", "site"): (2, 50),
    ("envoy", "routed"): (4, 30),
    ("contour", "routed"): (5, 30),
    ("routed", "hubbled"): (9, 15),
    ("", "named"): (8, 20),
    ("", "traced"): (6, 20),
    ("front", "stock"): (7, 10),
    ("", "stock"): (2, 10),
    ("", "ledger"): (3, 60),
    ("gateway", "portal"): (4, 70),
}


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = _Cluster()
    for name in SERVICES:
        cluster.add_pod(name)
    _add_ingresses(cluster)
    _add_observers(cluster)
    with start_prometheus(cluster.history.write(tmp_path_factory.mktemp("relays") / "history.txt")) as url:
        yield url


@pytest.fixture(scope="module")
def collected(url: str) -> CollectedWindows:
    with closing(PrometheusClient(url)) as client:
        survey = survey_server(client, START, END, QueryOptions())
        known = KnownCluster(_list_services(*SERVICES))
        [part] = collect_windows(client, Grid(START, END, 30), survey, QueryOptions(), known, {})
    return part


@pytest.mark.slow
@needs_prometheus
def test_counts_each_believed_request_once(collected: CollectedWindows) -> None:
    rows = defaultdict(list)
    for row in collected.calls.to_pylist():
        assert row["is_confirmed"]
        if row["time"].timestamp() == START + 240:
            ends = tuple(WorkloadName.parse(row[end]).name for end in ("caller", "callee"))
            rows[ends].append((round(row["calls"] / 30, 2), round(1000 * row["duration_s"] / row["calls"])))
    assert rows == {ends: [values] for ends, values in EXPECTED.items()}
    assert any("namespace evil" in note for note in collected.notes)


@pytest.mark.slow
@needs_prometheus
def test_gives_no_relay_the_latency_of_others(collected: CollectedWindows) -> None:
    serving = collected.windows.filter(pc.field("requests") > 0)
    assert set(serving["pod"].to_pylist()) == {"shop/named-0"}
    assert not collected.unmatched_families


@pytest.mark.slow
@needs_prometheus
def test_a_scan_names_the_source_of_each_service(url: str, tmp_path: Path) -> None:
    since, until = (datetime.fromtimestamp(at, UTC) for at in (START, END))
    findings = run_scan(ScanSettings(url, since=since, until=until, cache_directory=tmp_path)).findings
    metrics = {WorkloadName.parse(name).name: metric for name, metric in findings.latency_metrics.items()}
    expected = {"cart-v2": TRAEFIK, "front": NGINX, "routed": ENVOY, "stock": GRAPH, "ledger": ISTIO, "named": SPANS}
    assert expected.items() <= metrics.items()
    assert metrics.keys().isdisjoint({"unmeasured", "twin", "alloy", "nginx", "waypoint"})
    assert not any("No latency metric" in note for note in findings.notes)
