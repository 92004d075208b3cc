"""Decide which spans are runs, what they are called, and where their time went."""

from datetime import timedelta
from itertools import permutations
from pathlib import Path

import pytest

from featurestore.store.tables import queries
from tests.support.functions.traces import CLIENT, CONSUMER, INTERNAL, PRODUCER, START, request, resource, span

pytestmark = pytest.mark.slow
DURATION = 'epoch_ms("end") - epoch_ms("start")'
RPC = {"rpc.system": "grpc"}
ACTIVATOR = resource("activator", namespace="knative-serving")


def describe_revision(service, revision, more):
    pod = f"{revision}-deployment-6d5f8c7b9d-x2k4p"
    return resource(service, pod=pod, more={"k8s.deployment.name": f"{revision}-deployment", **more})


def write_queue_proxy(revision="resize-00001", trace=1):
    """A request arrives at 300 ms, waits for 600 ms, and is served until 1,000 ms."""
    marks = {"k8s.container.name": "queue-proxy", "kn.service.name": "resize", "kn.revision.name": revision}
    return request(
        describe_revision("resize", revision, marks),
        span(10, 300, 1000, trace=trace, parent=9, name="POST"),
        span(11, 300, 900, trace=trace, parent=10, kind=INTERNAL, name="kn.queueproxy.wait"),
        span(12, 900, 1000, trace=trace, parent=10, kind=CLIENT),
    )


def write_container(revision="resize-00001", trace=1):
    origin = describe_revision(f"{revision}-deployment", revision, {})
    return request(origin, span(13, 910, 990, trace=trace, parent=12, name="POST"))


def expire(history, days):
    history.now = START + timedelta(days=days)
    history.store.write(lambda con: queries.apply_retention(con, history.now, queries.Retention()))


def count_no_runs(result):
    return {each.kind: each.spans for each in result.no_runs}


def test_forwarders_are_no_runs_but_functions_with_similar_names_are(history):
    gateways = [
        ACTIVATOR,
        resource("activator", namespace=None, pod=None, more={"kn.service.name": "resize"}),
        resource("Fission-Router", namespace="faas"),
        resource("router", namespace="fission"),
        resource("gateway", namespace="openfaas"),
        resource("traefik", namespace="kube-system"),
        resource("public.shop", pod="public-6d5f8c7b9d-x2k4p", more={"node_id": "router~10.0.0.1~public"}),
        resource("edge", pod="edge-gateway-6d5f8c7b9d-x2k4p", more={"component": "proxy"}),
    ]
    brokers = [resource("mt-broker-filter", namespace="knative-eventing"), resource("imc-dispatcher", namespace=None)]
    functions = ["activator", "gateway", "image-proxy", "router", "stock-broker"]
    origins = [*gateways, *brokers, *map(resource, functions)]
    result = history.add("".join(request(each, span(1, trace=number)) for number, each in enumerate(origins, 1)))
    assert history.select("function") == [(f"shop/{name}.run",) for name in functions]
    assert count_no_runs(result) == {"forwarding by a gateway": len(gateways), "forwarding by a broker": len(brokers)}
    assert result.no_runs[0].example == "'run' of activator"


def test_polls_and_open_connections_are_no_runs(history):
    messages = [{"name": "message", "attributes": [{"value": {"stringValue": "SENT"}}]}] * 2
    spans = [
        span(1, 0, 900, kind=CONSUMER, name="jobs", attributes={"messaging.operation.type": "receive"}),
        span(2, 899, 1200, parent=1, kind=CONSUMER, name="job", attributes={"messaging.operation": "process"}),
        span(3, kind=CONSUMER, name="recv"),
        span(4, kind=CONSUMER, name="orders receive"),
        span(5, name="/live-feed", attributes={"http.scheme": "ws"}),
        span(6, name="GET", attributes={"http.response.status_code": 101}),
        span(7, 0, 5000, name="/shop.Stock/WatchPrices", attributes=RPC),
        span(8, 0, 5000, name="shop.Stock/Prices", attributes=RPC, events=messages),
        span(9, 0, 5000, name="GET", attributes={"http.response.header.content-type": "text/event-stream"}),
        span(10, 0, 5000, name="Stock/Recount", attributes=RPC),
        span(11, name="News/Subscribe", attributes=RPC),
    ]
    callback = span(12, kind=CONSUMER, name="mail receive", attributes={"messaging.operation": "receive"})
    rabbit = request(resource(), callback).replace('"test"', '"opentelemetry.instrumentation.pika.pika_instrumentor"')
    result = history.add(request(resource(), *spans) + rabbit)
    assert count_no_runs(result) == {"polls for messages": 3, "open connections": 5}
    runs = dict(history.select(f"function[11:], {DURATION}"))
    assert runs == {"job": 301, "Stock_Recount": 5000, "News_Subscribe": 50, "mail_receive": 50}


#: The work of each real program, with the milliseconds that it slept.
REAL_WORK = {
    "python-flask.jsonl": [("GET_orders_ready", 150), ("GET_transcode_1080p", 200), ("GET_transcode_720p", 100)],
    "python-grpc.jsonl": 2 * [("shop.Stock_Count", 100)],
    "python-celery.jsonl": 2 * [("run_tasks.resize", 300)],
    "python-sqs.jsonl": 2 * [("jobs_process", 300)],
    "javascript-http-grpc.json": [("GET", 200), ("grpc.shop.Stock_Count", 100)],
}


@pytest.mark.parametrize("file", REAL_WORK)
def test_runs_of_real_instrumentations_are_the_work_of_their_programs(history, file):
    history.import_paths(Path(__file__).parents[3] / "inputs/instrumentations" / file)
    runs = [(name.partition(".")[2], duration) for name, duration in history.select(f"function, {DURATION}")]
    assert runs == [(name, pytest.approx(slept, abs=25)) for name, slept in REAL_WORK[file]]


def test_declared_routes_stay_apart_and_are_no_probes(history):
    real = ["/video/720p", "/video/1080p", "/orders/ready", "/api/metrics", "/q/search", "/health/records"]
    probes = ["/healthz", "/api/v1/health", "/q/health/live", "/actuator/info", "/-/ready", "metrics/"]
    routes = [{"http.request.method": "GET", "http.route": path} for path in real + probes]
    spans = [span(number, attributes=each) for number, each in enumerate(routes, 1)]
    result = history.add(request(resource(), *spans, span(20, name="Hash/Sha256", attributes=RPC)))
    assert count_no_runs(result) == {"health probes": len(probes)}
    names = {f"GET{path.replace('/', '_')}" for path in real} | {"Hash_Sha256"}
    assert {name for (name,) in history.select("function[11:]")} == names


def test_accents_give_one_name_in_both_encodings(history):
    history.add(request(resource(), span(1, name="caf\u00e9"), span(2, name="cafe\u0301")))
    assert history.select("function") == 2 * [("shop/cart.caf\u00e9",)]


def test_sidecar_less_its_wait_is_the_run(history):
    history.add(write_queue_proxy())
    assert history.select(f'function, version, "start", {DURATION}, wait_ms, calls') == [
        ("shop/resize.POST", "resize-00001", START + timedelta(milliseconds=900), 100, 600, None)
    ]


@pytest.mark.extended
def test_waits_and_calls_are_the_same_in_any_order_of_arrival(history):
    call = span(2, 10, 1020, parent=1, kind=CLIENT, attributes={"server.address": "resize.shop"})
    parts = [
        request(resource("front"), span(1, 0, 1100), call),
        # The activator's clock is 5 s ahead. It holds the request for 280 ms.
        request(ACTIVATOR, span(8, 5015, 6010, parent=2), span(9, 5295, 6005, parent=8, kind=CLIENT)),
        write_queue_proxy(),
        write_container(),
    ]
    for order in list(permutations(range(4)))[::5]:
        history.cluster += "+"
        assert sum(history.add(parts[number]).rows for number in order) == 2
        assert history.list_calls() == [("shop/front.run", None), ("shop/resize.POST", "shop/front.run")]
        calls = [{"callee": "shop/resize.POST", "host": "resize.shop", "calls": 1, "wait_ms": 1010}]
        assert history.select(f"function, {DURATION}, wait_ms, call_ms, calls") == [
            ("shop/front.run", 1100, None, 1010, calls),
            ("shop/resize.POST", 80, 280 + 610, None, None),
        ]


def test_parallel_and_nested_calls_count_once_and_keep_only_their_host(history):
    url = {"url.full": "https://ann:secret@API.example:8443/users/ann?token=secret"}
    database = {"db.system.name": "postgresql", "server.address": "/run/secret/socket"}
    spans = [
        span(1, 0, 100),
        span(2, 10, 40, parent=1, kind=CLIENT, attributes=url),
        span(3, 11, 39, parent=2, kind=CLIENT, attributes={"server.address": "inner"}),
        span(4, 20, 50, parent=1, kind=CLIENT, attributes=url),
        span(5, 44, 70, parent=1, kind=INTERNAL),
        span(6, 45, 60, parent=5, kind=CLIENT, attributes=database),
        span(7, 95, 500, parent=1, kind=CLIENT, attributes={"server.address": "fd00::1"}),
    ]
    history.add(request(resource(), *spans))
    [(call_ms, calls)] = history.select("call_ms, calls")
    assert call_ms == 50 + 5
    assert [tuple(each.values()) for each in calls] == [
        (None, "api.example", 2, 40),
        (None, "fd00::1", 1, 5),
        (None, "postgresql", 1, 15),
    ]
    assert "secret" not in str(history.select("COLUMNS(*)::VARCHAR", "spans"))


def test_message_waits_from_the_end_of_its_producer(history):
    job = request(resource("worker"), span(2, 700, 800, parent=1, kind=CONSUMER))
    history.add(request(resource(), span(1, 0, 5, kind=PRODUCER)) + job)
    assert history.select("wait_ms") == [(695,)]


def test_function_keeps_its_name_across_revisions(history):
    revisions = {1: "resize-00001", 2: "resize-00002", 3: "resize-blue"}
    history.add(write_container("resize-00001") + write_container("resize-00002", 2))
    history.add(write_container("resize-blue", 3) + write_queue_proxy("resize-blue", 3))
    assert history.select("function, version") == [("shop/resize.POST", name) for name in revisions.values()]
    assert set(history.select("workload", "traced_pods")) == {("shop/service/resize",)}


@pytest.mark.parametrize("parts", list(permutations([write_queue_proxy(), write_container()])), ids=["a", "b"])
def test_span_that_is_too_late_to_be_joined_is_no_second_run(history, parts):
    history.add(parts[0])
    expire(history, days=2)
    result = history.add(parts[1] + request(resource("other"), span(20, 920, 930)))
    assert count_no_runs(result)["too late to join their stored run"] == 1
    assert history.select("function") == [("shop/other.run",), ("shop/resize.POST",)]


def test_repeated_part_of_an_expired_trace_takes_nothing_away(history):
    history.add(write_queue_proxy() + write_container())
    expire(history, days=2)
    history.add(write_container())
    history.add(write_container())
    assert history.select("wait_ms") == [(610,)]


def test_name_is_free_once_its_runs_have_expired(history):
    history.add(request(resource(), *(span(number, name=f"old{number}") for number in range(1, 21))))
    expire(history, days=40)
    history.add(request(resource(), span(1, trace=2, name="new")))
    assert history.select("function") == [("shop/cart.new",)]


def test_warns_of_a_span_in_the_future(history):
    days_ms = 400 * 86_400_000
    assert "in the future" in history.add(request(resource(), span(1, days_ms, days_ms + 1))).notes[0]
