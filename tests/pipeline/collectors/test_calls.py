"""Reading who calls whom from client metrics and service meshes."""

import json
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import msgspec
import pyarrow as pa
import pytest

from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors.windows.addresses import AddressBook, parse_host
from pipeline.collectors.windows.collector import CollectedWindows, collect_windows
from pipeline.collectors.windows.counters import Grid
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.windows.survey import CPU, QueryOptions, survey_server
from pipeline.collectors.workloads import ClusterObjects, read_objects
from pipeline.errors import PermanentError
from pipeline.monitoring.call_sources import select_call_sources
from pipeline.objects.workloads import Workload
from pipeline.records import Listing
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.openmetrics import MetricHistory, linear_counter

START = 1_767_225_600
END = START + 600
HTTP = "http_client_request_duration_seconds"
DB = "shop/statefulset/db"


@pytest.mark.parametrize(
    ("address", "host"),
    [
        ("DB.shop.svc.cluster.local.:5432", "db.shop.svc.cluster.local"),
        ("https://user:p@ss@pay.example.com:443/v1?key=secret", "pay.example.com"),
        ("jdbc:postgresql://db:5432/orders?password=secret", "db"),
        ("mongodb://user:secret@db-0.db:27017,db-1.db:27017/orders", "db-0.db"),
        ("user:secret@tcp(db:3306)/orders", "db"),
        ("user=app password=se@cret host=db.shop port=5432", "db.shop"),
        ("Server=tcp:db,1433;Password=secret", "db"),
        ("dns:///cart:50051", "cart"),
        ("[fd00::0:1]:80", "fd00::1"),
        ("postgres://user:1/secret@db/orders", ""),
        ("jdbc:sqlserver://db:1433;password=se@cret", ""),
        ("password=se@cret", ""),
        ("user:secret", ""),
        ("/var/run/postgresql", ""),
        ("localhost:8080", ""),
        ("127.0.0.6", ""),
        ("::1", ""),
    ],
)
def test_keeps_only_the_host_of_an_address(address: str, host: str) -> None:
    assert parse_host(address) == host


def test_recognises_each_spelling_of_a_metric() -> None:
    names = ["http.client.duration_count", "rpc_client_duration_seconds_count", HTTP, "istio_requests_total_count"]
    assert [(each.metric, each.unit_s, each.is_native) for each in select_call_sources(names)] == [
        ("http.client.duration", 1e-3, False),
        (HTTP, 1.0, True),
        ("rpc_client_duration_seconds", 1.0, False),
    ]


def _read_api(*, may_list_services: bool) -> ClusterObjects:
    def pod(name: str, app: str, phase: str = "Running") -> dict[str, object]:
        owner = {"kind": "StatefulSet", "name": name, "controller": True}
        metadata = {"namespace": "shop", "name": f"{name}-0", "uid": name, "labels": {"app": app}}
        metadata |= {"ownerReferences": [owner], "creationTimestamp": "2026-01-01T00:00:00Z"}
        return {"metadata": metadata, "spec": {"nodeName": "n1"}, "status": {"phase": phase}}

    def service(name: str, **spec: object) -> dict[str, object]:
        return {"metadata": {"namespace": "shop", "name": name}, "spec": spec}

    lists = {
        "pods": [pod("db", "db"), pod("migration", "db", "Succeeded"), pod("cart", "cart"), pod("canary", "cart")],
        "statefulsets": [{"metadata": {"namespace": "shop", "name": "canary"}}],
        "services": [
            service("db", selector={"app": "db"}, clusterIP="None"),
            service("orders", selector={"app": "db"}, clusterIP="10.96.0.7"),
            service("cart", selector={"app": "cart"}, clusterIP="10.96.0.8"),
        ],
    }

    def list_objects(path: str, label_selector: str = "", field_selector: str = "") -> Listing:
        plural = path.rpartition("/")[2]
        if plural == "services" and not may_list_services:
            raise PermanentError("kubernetes", "status_403", "forbidden")
        return Listing(tuple(msgspec.Raw(json.dumps(item).encode()) for item in lists.get(plural, ())), "1")

    return read_objects(list_objects, with_services=True)


@pytest.mark.parametrize(
    ("host", "with_services", "without_services"),
    [
        *((host, DB, DB) for host in ("db", "db.shop", "db.shop.svc", "db.shop.svc.cluster.local")),
        *((host, DB, DB) for host in ("db-0.db", "db-0.db.shop.svc.cluster.local")),
        ("orders", DB, "orders.shop"),
        ("10.96.0.7", DB, "10.96.0.7"),
        ("cart.shop.svc", "cart.shop", "shop/statefulset/cart"),  # two workloads
        ("10.96.0.8", "10.96.0.8", "10.96.0.8"),
        ("canary", "canary.shop", "shop/statefulset/canary"),  # no Service
        ("twin", "twin.shop", "twin.shop"),
        ("db.other", "db.other", "db.other"),
        ("db.shop.example.com", "db.shop.example.com", "db.shop.example.com"),
    ],
)
def test_resolves_a_host_to_a_single_workload(host: str, with_services: str, without_services: str) -> None:
    workloads = [Workload("shop", "StatefulSet", name) for name in ("db", "cart", "canary", "twin")]
    workloads.append(Workload("shop", "Deployment", "twin"))
    for may_list, expected in ((True, with_services), (False, without_services)):
        objects = _read_api(may_list_services=may_list)
        assert not objects.failures
        assert AddressBook(workloads, {("shop", "db-0"): DB}, objects).resolve(host, "shop") == expected


def _write_history(history: MetricHistory) -> None:
    def add_pod(namespace: str, pod: str, node: str = "n1") -> dict[str, str]:
        history.add(CPU, linear_counter(0.1), namespace=namespace, pod=pod, container="app", node=node)
        target = {"namespace": namespace, "pod": pod, "job": namespace, "instance": f"{pod}:8080"}
        history.add("up", lambda _: 1, **target)
        return target

    def add_timer(metric: str, rate: float, duration: float, **labels: str) -> None:
        history.add(f"{metric}_count", linear_counter(rate), **labels)
        history.add(f"{metric}_sum", linear_counter(rate * duration), **labels)

    def istio(caller: str, callee: str, reporter: str) -> dict[str, str]:
        labels = {"reporter": reporter}
        for end, name in (("source", caller), ("destination", callee)):
            labels[f"{end}_workload_namespace"], labels[f"{end}_workload"] = name.split("/")
        return labels

    database = add_pod("shop", "db-0", "n2")
    ledger = add_pod("bank", "ledger-0", "n2")
    # The client library, a second scrape of it and both proxies see the same calls.
    for name in ("web-0", "web-1"):
        web = add_pod("shop", name)
        add_timer(HTTP, 4, 0.05, **web, server_address="db")
        add_timer(HTTP, 4, 0.05, **web | {"job": "second"}, server_address="db")
        add_timer(HTTP, 9, 0.05, **web, server_address="localhost")
        add_timer(HTTP, 9, 0.05, **web, server_address="web")
        add_timer("istio_request_duration_milliseconds", 4, 45, **web, **istio("shop/web", "shop/db", "source"))
    add_timer("istio_request_duration_milliseconds", 8, 40, **database, **istio("shop/web", "shop/db", "destination"))

    meshed = add_pod("shop", "meshed-0")  # A proxy rounds down, and so loses 0.5 ms on average.
    for target, reporter, milliseconds in ((meshed, "source", 29.5), (ledger, "destination", 900)):
        labels = istio("shop/meshed", "bank/ledger", reporter) | {"destination_service": "books.bank.svc"}
        add_timer("istio_request_duration_milliseconds", 2, milliseconds, **target, **labels)
    add_timer(HTTP, 2, 0.035, **meshed, server_address="books.bank")
    to_database = istio("shop/meshed", "shop/db", "source")
    history.add("istio_tcp_connections_opened_total", linear_counter(0.5), **meshed, **to_database)

    linked = add_pod("shop", "linked-0") | {"direction": "outbound"}
    add_timer("response_latency_ms", 3, 19.5, **linked, dst_namespace="shop", dst_statefulset="db", dst_service="db")
    to_ledger = {"peer": "dst", "dst_namespace": "bank", "dst_statefulset": "ledger"}
    history.add("tcp_open_total", linear_counter(1), **linked, **to_ledger)
    identity = "default.shop.serviceaccount.identity.linkerd.cluster.local"
    history.add("inbound_tcp_authz_allow_total", linear_counter(1), **ledger, client_id=identity)

    legacy = add_pod("shop", "legacy-0")
    add_pod("bank", "audit-0", "n2")
    add_timer("rpc_client_duration_milliseconds", 1, 70, **legacy, net_peer_name="audit.bank")
    add_timer("http_client_requests_seconds", 1, 0.2, **legacy, client_name="pay.example.com")
    add_timer("db_client_operation_duration_seconds", 1, 0.01, **legacy, server_address="pg://me:secret@db/x")

    evil = add_pod("evil", "evil-0")
    add_timer(HTTP, 1, 9, **evil, exported_namespace="shop", exported_pod="web-0", server_address="evil.evil")
    add_timer("istio_request_duration_milliseconds", 1, 9, **evil, **istio("shop/web", "evil/evil", "source"))

    crawler = add_pod("shop", "crawler-0")
    for number in range(10_000):
        for part, rate in (("count", 1), ("sum", number / 1000)):
            samples = [(at, at * rate) for at in (range(0, 601, 30) if number >= 9_970 else (270, 300))]
            history.add_samples(f"{HTTP}_{part}", samples, **crawler, server_address=f"site-{number}.example.com")


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrometheusClient]:
    history = MetricHistory(START, END)
    _write_history(history)
    path = history.write(tmp_path_factory.mktemp("calls") / "history.txt")
    with start_prometheus(path) as url, closing(PrometheusClient(url)) as client:
        yield client


def _summarise(parts: list[CollectedWindows]) -> dict[tuple[str, str], tuple[object, ...]]:
    """Return the address, the calls per second, their mean seconds and the confirmation, in one window."""
    summary: dict[tuple[str, str], tuple[object, ...]] = {}
    for row in pa.concat_tables(part.calls for part in parts).to_pylist():
        if row["time"].timestamp() == START + 240:
            key = (row["caller"].rpartition("/")[2], row["callee"].rpartition("/")[2])
            assert key not in summary
            mean_s = row["duration_s"] and round(row["duration_s"] / row["calls"], 3)
            summary[key] = (row["address"], round(row["calls"] / row["seconds"], 3), mean_s, row["is_confirmed"])
    return summary


EXPECTED = {
    ("web", "db"): ("db", 8, 0.05, True),
    ("meshed", "ledger"): ("books.bank.svc", 2, 0.03, True),
    ("meshed", "db"): ("", 0.5, None, True),
    ("linked", "db"): ("db.shop", 3, 0.02, True),
    ("linked", "ledger"): ("", 1, None, True),
    ("legacy", "audit"): ("audit.bank", 1, 0.07, False),
    ("legacy", "pay.example.com"): ("pay.example.com", 1, 0.2, False),
    ("legacy", "db"): ("db", 1, 0.01, True),
} | {
    ("crawler", f"site-{number}.example.com"): (f"site-{number}.example.com", 1, number / 1000, False)
    for number in range(9_980, 10_000)
}


@pytest.mark.slow
@needs_prometheus
def test_counts_each_genuine_call_once(client: PrometheusClient) -> None:
    survey = survey_server(client, START, END, QueryOptions())
    for seconds in (30, 120):
        parts = list(collect_windows(client, Grid(START, END, seconds), survey, QueryOptions(), KnownCluster(), {}))
        assert _summarise(parts) == EXPECTED
        assert any("very many addresses" in note for note in parts[0].notes)

    class Refusing(PrometheusClient):
        def instant(self, promql, at):
            if HTTP in promql:
                raise PermanentError("prometheus", "too_large", "too many samples")
            return client.instant(promql, at)

    without_latency = replace(survey, latency=())
    with closing(Refusing(client.url)) as refusing:
        [part] = collect_windows(refusing, Grid(START, END, 30), without_latency, QueryOptions(), KnownCluster(), {})
    assert _summarise([part])["web", "db"] == ("", 8, 0.045, True)
    assert any(HTTP in note for note in part.notes)
