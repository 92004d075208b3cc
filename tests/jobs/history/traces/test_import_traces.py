"""Import OpenTelemetry traces as activations."""

import gzip
import json
import re
from compression import zstd
from datetime import timedelta
from itertools import permutations
from pathlib import Path

import pytest

from featurestore.store.reads import training_data
from featurestore.store.tables import queries
from pipeline.errors import BadInput
from pipeline.importers.traces import batches, files
from pipeline.records import Period
from tests.support.functions.traces import CLIENT, CONSUMER, INTERNAL, PRODUCER, START, request, resource, span

SDK_FILES = sorted((Path(__file__).parents[3] / "inputs/traces").iterdir())
ONE_RUN = request(resource(), span(1))
OTHER_RUN = request(resource(), span(2, trace=2))
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("file", SDK_FILES, ids=lambda file: file.stem)
def test_reads_real_sdks_and_stores_no_other_attribute(history, file):
    result = history.import_paths(file)
    assert (result.rows, result.refused, result.notes) == (2, 0, ())
    assert history.select('function, version, node, pod, "start", "end" - "start", status_code') == [
        (
            *("shop/cart.GET_items_id", "1.4", "node-2", "cart-7c9b6d5d8f-q8z7w"),
            *(START + timedelta(milliseconds=12), timedelta(milliseconds=30), 1),
        ),
        (
            *("shop/checkout.POST_orders", "1.4", "node-1", "checkout-5d8f7c9b6d-x2k4p"),
            *(START, timedelta(milliseconds=80), 0),
        ),
    ]
    assert history.list_calls()[0] == ("shop/cart.GET_items_id", "shop/checkout.POST_orders")
    for table in ("spans", "traced_pods", "activations"):
        assert "customer" not in str(history.select("COLUMNS(*)::VARCHAR", table))
    again = history.import_paths(file)
    assert (again.rows, again.duplicates) == (0, 2)


def _compress_like_the_collector(text):
    frames = [zstd.compress(line.encode()) for line in text.splitlines()]
    return b"".join(len(frame).to_bytes(4) + frame for frame in frames)


def _format(text):
    return "".join(json.dumps(json.loads(line), indent=2) + "\n" for line in text.splitlines())


@pytest.mark.parametrize(
    "spell",
    [
        lambda text: gzip.compress(text.encode()),
        lambda text: text.replace("\n", "\r\n\r\n").encode("utf-8-sig"),
        lambda text: text.encode("utf-16"),
        lambda text: text.replace("\n", ""),
        lambda text: text.replace('"kind":2', '"kind":"SPAN_KIND_SERVER"').replace(
            '"1767603600000000000"', "1767603600000000000"
        ),
        lambda text: text.replace("scopeSpans", "instrumentationLibrarySpans"),
        _format,
        lambda text: zstd.compress(text.encode()),
        _compress_like_the_collector,
        lambda text: bytes(200_000) + text.encode(),
        lambda text: text.replace("\n", "\n\0\0\0"),
        lambda text: '{"resourceMetrics":[]}\n' + text + '{"resourceLogs":[]}\n',
        lambda text: _format(text.replace('"attributes":[]', '"attributes":[{"key":"activationId"}]')),
    ],
    ids=[
        *("gzip", "windows", "utf-16", "one line", "names and numbers", "old", "formatted", "zstd", "sized frames"),
        *("copytruncate", "zeros after a crash", "all signals", "a word of OpenWhisk"),
    ],
)
def test_reads_each_spelling(history, spell):
    assert history.add(spell(ONE_RUN + OTHER_RUN)).refused == 0
    assert history.select('function, "start"') == 2 * [("shop/cart.run", START)]


def test_reads_a_directory_next_to_a_table_and_reports_its_other_files(history, tmp_path):
    (tmp_path / "traces/old").mkdir(parents=True)
    (tmp_path / "traces/a.json").write_text(ONE_RUN)
    (tmp_path / "traces/old/b.json.gz").write_bytes(gzip.compress((ONE_RUN + OTHER_RUN).encode()))
    (tmp_path / "traces/.hidden").write_text("x")
    (tmp_path / "traces/empty.json").touch()
    (tmp_path / "traces/notes.txt").write_text("x")
    (tmp_path / "runs.csv").write_text(
        "activation_id,function,start,end,node\na,ns/f,1767603600000,1767603600100,n\n"
    )
    result = history.import_paths(tmp_path / "traces", tmp_path / "runs.csv")
    assert (result.rows, [Path(each.what).name for each in result.refusals]) == (3, ["notes.txt"])


def test_runs_are_servers_consumers_and_invocations_but_no_probes(history):
    history.add(
        request(
            resource(),
            span(1, name="GET", attributes={"http.request.method": "GET", "http.route": "/carts/{id}"}),
            span(2, name="GET /users/ann@example.com/orders/12?token=x"),
            span(3, kind=CONSUMER, name="process orders"),
            span(4, kind=INTERNAL, name="handler", attributes={"faas.invocation_id": "a"}),
            span(5, kind=INTERNAL, name="render"),
            span(6, kind=CLIENT, name="invoke", attributes={"faas.trigger": "http"}),
            span(7, name="GET", attributes={"url.path": "/", "user_agent.original": "kube-probe/1.34"}),
            span(8, name="GET", attributes={"http.target": "/_/health?full=1"}),
            span(9, name="grpc.health.v1.Health/Check"),
        )
        + request(resource(more={"faas.name": "other/resize"}), span(10, name="POST /"))
    )
    names = [
        "cart.GET_carts_id",
        "cart.GET_users_id_orders_id",
        "cart.handler",
        "cart.process_orders",
        "other_resize",
    ]
    assert history.select("function") == [(f"shop/{name}",) for name in names]


@pytest.mark.parametrize(
    ("name", "attributes"),
    [
        ("GET /patients/{id}/health", {"url.path": "/patients/ann/health", "http.route": "/patients/{id}/health"}),
        ("GET", {"url.path": "/campaigns/17/metrics"}),
        ("POST /kitchen/ready", {}),
        ("PUT", {"http.request.method": "PUT", "url.path": "/stream/live"}),
    ],
)
def test_a_request_that_only_ends_like_a_probe_is_a_run(history, name, attributes):
    assert history.add(request(resource(), span(1, name=name, attributes=attributes))).rows == 1


def test_sidecar_without_a_pod_name_joins_its_container(history):
    history.add(
        request(resource("queue-proxy", pod=None), span(1, 0, 60))
        + request(resource("hello", pod=None), span(2, 5, 55, parent=1))
        + request(resource("price", pod=None), span(3, 10, 20, parent=2))
    )
    assert history.list_calls() == [("shop/hello.run", None), ("shop/price.run", "shop/hello.run")]


@pytest.mark.parametrize(
    "text",
    [
        json.dumps([json.loads(ONE_RUN)], indent=2),
        request(resource(namespace=" shop "), span(1)),
        request(resource(), span(1, kind="2")),
    ],
    ids=["list", "padded value", "number as text"],
)
def test_resaved_request_gives_the_same_run(history, text):
    assert history.add(text).refusals == ()
    assert history.select("function") == [("shop/cart.run",)]


def test_reads_version_cold_start_and_failure(history):
    origin = resource(more={"faas.name": "resize", "faas.version": "7", "service.version": "1"})
    marks = [
        {"faas.coldstart": True},
        {"faas.coldstart": False, "http.response.status_code": 404, "k8s.namespace.name": "other"},
        {"http.status_code": 503},
        {"error.type": "TimeoutError"},
    ]
    history.add(request(origin, *(span(number, attributes=each) for number, each in enumerate(marks, 1))))
    rows = history.select("activation_id, function, version, init_ms > 0, status_code")
    assert {row[1:3] for row in rows} == {("shop/resize", "7")}
    assert [row[3:] for row in rows] == [(True, 0), (None, 0), (None, 1), (None, 1)]


@pytest.mark.parametrize(
    "sidecar",
    [
        resource("queue-proxy", pod="cart-6d5f8c7b9d-x2k4p"),
        resource("cart", more={"k8s.container.name": "queue-proxy"}),
        resource("cart.shop", pod="cart-6d5f8c7b9d-x2k4p", more={"component": "proxy"}),
    ],
    ids=["own service", "same service", "mesh"],
)
def test_request_through_a_sidecar_is_one_run_in_any_order_of_arrival(history, sidecar):
    parts = [
        request(resource("front"), span(1, 0, 100), span(2, 5, 95, parent=1, kind=CLIENT)),
        request(sidecar, span(3, 10, 90, parent=2, name="ingress"), span(4, 20, 80, parent=3, kind=CLIENT)),
        request(
            resource("cart"),
            span(5, 30, 70, parent=4),
            span(6, 31, 69, parent=5, kind=INTERNAL, attributes={"faas.coldstart": True}),
        ),
    ]
    cluster = history.cluster
    for order in list(permutations(range(3)))[:: 1 if "queue-proxy" in sidecar["service.name"] else 6]:
        history.cluster = f"{cluster} {order}"
        assert sum(history.add(parts[number]).rows for number in order) == 2
        assert history.list_calls() == [("shop/cart.run", "shop/front.run"), ("shop/front.run", None)]
        assert history.select('function, "end" - "start", init_ms > 0')[0][1:] == (timedelta(milliseconds=40), True)
        assert history.select("function, runs", "traced_pods") == [("shop/cart.run", 1), ("shop/front.run", 1)]


def test_sidecar_alone_is_named_after_its_workload(history):
    history.add(
        request(resource("queue-proxy", pod="resize-00002-deployment-6d5f8c7b9d-x2k4p"), span(1, name="POST"))
    )
    assert history.select("function, workload", "traced_pods") == [("shop/resize.POST", "shop/service/resize")]


def test_pod_that_calls_itself_or_sends_itself_a_message_has_several_runs(history):
    calls = [span(2, 1, 9, parent=1, kind=CLIENT), span(3, 2, 8, parent=2, name="called")]
    messages = [span(4, 10, 11, parent=1, kind=PRODUCER), span(5, 12, 99, parent=4, kind=CONSUMER, name="sent")]
    history.add(request(resource(), span(1), *calls, *messages))
    assert dict(history.list_calls()) == {
        "shop/cart.run": None,
        "shop/cart.called": "shop/cart.run",
        "shop/cart.sent": "shop/cart.run",
    }


def test_survives_cycles_of_parents(history):
    links = [span(1, parent=2, kind=CLIENT), span(2, parent=1, kind=CLIENT), span(3, parent=1), span(4, parent=4)]
    history.add(request(resource(), *links))
    assert history.list_calls() == 2 * [("shop/cart.run", None)]


def test_service_keeps_twenty_operations_and_their_names(history):
    letters = "abcdefghijklmnopqrstuvwxy"
    spans = [span(number, name=name) for number, name in enumerate(letters + letters[5:], 1)]
    history.add(request(resource(), *spans))
    history.add(request(resource(), *(span(number, trace=2, name=name) for number, name in enumerate("aaaay", 1))))
    expected = dict.fromkeys(letters[5:], 2) | {"y": 3, "other": 9}
    assert dict(history.select("function[11:], runs", "traced_pods")) == expected


def test_small_batches_give_the_same_runs(history, monkeypatch):
    monkeypatch.setattr(batches, "SPANS_PER_BATCH", 1)
    assert history.import_paths(SDK_FILES[1]).rows == 2
    assert history.list_calls()[0] == ("shop/cart.GET_items_id", "shop/checkout.POST_orders")


def test_node_comes_from_the_placement_of_the_pod_at_that_time(history):
    history.add(request(resource(pod="cart-0", node=None), span(1), span(2, 7_200_000, 7_200_050, trace=2)))
    moves = "cart-0,n1,2026-01-05T08:00:00Z,2026-01-05T10:00:00Z,w\ncart-0,n2,2026-01-05T10:00:05Z,,w\n"
    history.add(f"pod,node,start,end,workload\n{moves}", "placements")
    period = Period(START, START + timedelta(days=1))
    runs = history.store.read(lambda con: training_data.read_activations(con, history.cluster, period))
    assert runs.sort_by("start")["node"].to_pylist() == ["n1", "n2"]


def test_spans_expire_before_their_runs_and_a_repeated_import_adds_none(history):
    history.import_paths(SDK_FILES[1])
    history.store.write(lambda con: queries.apply_retention(con, START + timedelta(days=2), queries.Retention()))
    assert history.select("count(*)", "spans") == [(0,)]
    assert history.import_paths(SDK_FILES[1]).rows == 0


PROTOBUF = b"\n\xd2\x01\n\x1e\n\x1c\n\x0cservice.name\x12\x0c\n\nmy.service\x12\xaf\x01"


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ('{"resourceLogs":[{"scopeLogs":[{"logRecords":[{"traceId":"ab"}]}]}]}', "logs, not traces.*traces pipeline"),
        ('{"resourceMetrics":[]}', "metrics, not traces.*traces pipeline"),
        (PROTOBUF, "protobuf.*format to json"),
        (b"\0\0\0\xd5" + PROTOBUF, "protobuf.*format to json"),
        (zstd.compress(PROTOBUF), "protobuf.*format to json"),
        ('{"data":[{"traceID":"ab","spans":[{"operationName":"x"}]}]}', "Jaeger.*Collector"),
        ('[{"traceId":"ab","id":"cd","localEndpoint":{"serviceName":"x"}}]', "Zipkin.*Collector"),
        ('{\n "name": "x",\n "context": {\n "trace_id": "0xab"}}', "console exporter.*file exporter"),
        (gzip.compress(b"activation_id,function\n"), "decompressed"),
    ],
    ids=["logs", "metrics", "protobuf", "framed", "zstd", "jaeger", "zipkin", "console", "table"],
)
def test_names_another_format_and_imports_nothing(history, tmp_path, content, message):
    (tmp_path / "good").write_text(ONE_RUN)
    (tmp_path / "bad").write_bytes(content.encode() if isinstance(content, str) else content)
    with pytest.raises(BadInput, match=f"bad: .*{message}"):
        history.import_paths(tmp_path / "good", tmp_path / "bad")
    assert not history.select("function")


@pytest.mark.parametrize(
    ("content", "where", "message"),
    [
        (request(resource(), span(1), span(2, 50, 40)), "line 1", "ends before it starts.*clock"),
        (request(resource(), span(1), span(2, startTimeUnixNano="soon")), "line 1", "startTimeUnixNano"),
        (request(resource(), span(1), span(2, endTimeUnixNano=None)), "line 1", "endTimeUnixNano"),
        (request(resource(), span(1), span(2, endTimeUnixNano=str(2**64))), "line 1", "nanoseconds"),
        (request(resource(), span(1), span(2, spanId="")), "line 1", "invalid traceId or spanId"),
        (ONE_RUN + OTHER_RUN[:200], "line 2", "cut off.*copy it again"),
        (OTHER_RUN[:200] + ONE_RUN, "line 1", "cut off"),
        (OTHER_RUN[200:] + ONE_RUN, "line 1", "cut off"),
        (zstd.compress(ONE_RUN.encode()) + zstd.compress(OTHER_RUN.encode())[:40], "input", "file is cut off"),
        (ONE_RUN[:-2] + " " * 3000 + "}\n" + ONE_RUN, "line 1", "exceeds the limit.*send_batch_max_size"),
        (gzip.compress(ONE_RUN.encode()) + gzip.compress(OTHER_RUN.encode())[:40], "input", "file is cut off"),
        (gzip.compress(ONE_RUN.encode()) + b"garbage", "input", "file is damaged"),
    ],
    ids=["end", "type", "null", "range", "id", "last", "crash", "first", "cut zstd", "long", "cut gzip", "bad gzip"],
)
def test_skips_what_is_invalid_and_keeps_the_rest(history, monkeypatch, content, where, message):
    monkeypatch.setattr(files, "MAX_REQUEST_BYTES", 3000)
    result = history.add(content)
    [refusal] = result.refusals
    assert (result.rows, result.refused) == (1, 1)
    assert refusal.what.endswith(where)
    assert re.search(message, refusal.why)


@pytest.mark.parametrize("filler", [b"\0", b" " * 999 + b"\n"], ids=["one line", "many lines"])
def test_stops_a_gzip_that_expands_without_end(history, filler):
    result = history.add(gzip.compress(ONE_RUN.encode()) + 300 * gzip.compress(filler * ((1 << 20) // len(filler))))
    assert result.rows == 1
    assert "more than 250 times its size" in result.refusals[0].why


def test_says_what_spans_lack(history):
    assert "k8s_attributes" in history.add(request({"service.name": "cart"}, span(1))).notes[0]
    assert history.select("function, node") == [("cart.run", None)]
    assert "no run" in history.add(request(resource(), span(2, kind=CLIENT))).notes[0]
