"""Send spans by OTLP/HTTP, and collect them from the spool."""

import errno
import gzip
import os
import re
import signal
import sys
from datetime import UTC, datetime

import httpx
import pytest

from colocation_advisor.doctor.trace_checks import check_traces
from colocation_advisor.server import trace_receiver
from colocation_advisor.server.trace_receiver import TraceReceiver
from featurestore.store.engine.database import Store
from featurestore.store.writes import traces
from jobs.config import Settings, load_settings
from jobs.history import collect
from pipeline.errors import BadInput
from pipeline.importers.traces import spool
from testbed.programs import ports
from testbed.programs.processes import child_processes, is_alive
from testbed.programs.waiting import wait_until
from tests.support.functions.traces import request, resource, span
from tests.support.pages.serving import run_supervisor, write_config
from tests.support.service import serve_app

pytestmark = pytest.mark.slow
HEADERS = {"Authorization": "Bearer first", "Content-Type": "application/json"}
GZIP = {"Content-Encoding": "gzip"}
SPANS = request(resource(), span(1), span(2, name="GET /healthz")).encode()


def configure(directory, tokens=("first", "second")):
    clusters = []
    for name, token in zip("ab", tokens, strict=True):
        (directory / name).write_text(token + "\n")
        clusters.append({"name": name, "traces": {"token_file": directory / name, "max_spool_mib": 1}})
    return Settings.model_validate({"store": {"path": directory / "history.duckdb"}, "clusters": clusters})


@pytest.fixture
def settings(tmp_path):
    return configure(tmp_path)


@pytest.fixture
def client(settings):
    with serve_app(TraceReceiver(settings)) as url, httpx.Client(base_url=url, headers=HEADERS) as client:
        yield client


def collect_runs(settings):
    collect.run(settings, now=lambda: datetime.now(UTC), only=["traces"])
    query = "SELECT cluster, count(*) FROM activations GROUP BY ALL"
    return dict(Store(settings.store.path).read(lambda con: con.execute(query).fetchall()))


def describe_traces(settings):
    return " ".join(each.said for each in check_traces(settings.store, settings.clusters[0], datetime.now(UTC)))


def test_stores_each_run_once_for_the_cluster_of_its_token(settings, client):
    assert "no runs" in describe_traces(settings)
    responses = [
        client.post("/v1/traces", content=SPANS),
        client.post("/v1/traces", content=gzip.compress(SPANS), headers=GZIP),
        client.post("/v1/traces", content=SPANS, headers={"Authorization": "Bearer second"}),
        client.post("/v1/traces", content=b"{ }", headers={"Content-Type": "application/json; charset=utf-8"}),
    ]
    assert [(each.status_code, each.json()) for each in responses] == 4 * [(200, {})]
    assert re.search(r"shop/cart.run \(1 run\).*health probes.*'GET /healthz' of cart", describe_traces(settings))
    assert collect_runs(settings) == {"a": 1, "b": 1}
    assert not list(settings.store.get_trace_spool("a").iterdir())
    assert "shop/cart.run (1 run)" in describe_traces(settings)


def test_invalid_span_is_a_partial_success(settings, client):
    response = client.post("/v1/traces", content=request(resource(), span(1), span(2, 9, 1), span(3, traceId=7)))
    assert (response.status_code, response.json()["partialSuccess"]["rejectedSpans"]) == (200, "2")
    assert collect_runs(settings) == {"a": 1}


def test_rejects_bad_requests_with_their_cause_and_spools_nothing(settings, client):
    endless = 65 * gzip.compress(bytes(1 << 20))
    cases = [
        ("/v1/traces", SPANS, {"Authorization": "Bearer wrong"}, 401, "token_file"),
        ("/v1/traces", SPANS[:-20], {}, 400, "cut off"),
        ("/v1/traces", gzip.compress(SPANS)[:-20], GZIP, 400, "cut off"),
        ("/v1/traces", SPANS, GZIP, 400, "not gzip"),
        ("/v1/traces", endless, GZIP, 413, "64 MiB"),
        ("/v1/traces", bytes(trace_receiver.MAX_BODY_BYTES + 1), {}, 413, "send_batch_max_size"),
        ("/v1/traces", SPANS, {"Content-Encoding": "snappy"}, 415, "compression"),
        ("/v1/traces", SPANS, {"Content-Type": "text/plain"}, 415, "Content-Type"),
        ("/v1/traces", b'{"resourceLogs":[]}', {}, 400, "only traces"),
        ("/v1/traces", b'{"resourceSpans":7}', {}, 400, "resourceSpans"),
        ("/v1/traces", b'{"data":[{"traceID":"ab"}]}', {}, 400, "Jaeger"),
        ("/v1/metrics", b'{"resourceMetrics":[]}', {}, 404, "only traces"),
        ("/v1/traces/v1/traces", SPANS, {}, 404, "POST /v1/traces"),
    ]
    for path, body, headers, status, cause in cases:
        response = client.post(path, content=body, headers=headers)
        assert (response.status_code, "Retry-After" in response.headers) == (status, False)
        assert cause in response.json()["message"]
    assert client.get("/v1/traces").status_code == 405
    assert not spool.list_spooled(settings.store.get_trace_spool("a"))


def test_protobuf_gets_the_setting_in_protobuf(client):
    response = client.post("/v1/traces", content=b"\n\0", headers={"Content-Type": "application/x-protobuf"})
    assert (response.status_code, response.headers["Content-Type"]) == (415, "application/x-protobuf")
    low, high, *message = response.content.removeprefix(b"\x08\x03\x12")
    assert len(message) == low - 128 + 128 * high
    assert b"encoding: json" in bytes(message)


def test_full_spool_makes_senders_wait_until_it_is_collected(settings, client, monkeypatch):
    monkeypatch.setattr(spool, "_RECOUNT_INTERVAL_S", 0)
    padding = {"padding": os.urandom(1 << 20).hex()}
    assert client.post("/v1/traces", content=request(resource(), span(5, attributes=padding))).status_code == 200
    response = client.post("/v1/traces", content=SPANS)
    assert (response.status_code, response.headers["Retry-After"]) == (503, "5")
    assert "spool is full" in describe_traces(settings)
    assert collect_runs(settings) == {"a": 1}
    assert client.post("/v1/traces", content=SPANS).status_code == 200


def test_full_disk_is_not_acknowledged_and_a_failed_collection_loses_nothing(settings, client, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    client.post("/v1/traces", content=SPANS)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        response = client.post("/v1/traces", content=request(resource(), span(7)))
    assert (response.status_code, "Retry-After" in response.headers) == (503, True)
    assert "No space left" in response.json()["message"]
    with monkeypatch.context() as patch:
        patch.setattr(traces, "merge_spans", fail)
        assert collect_runs(settings) == {}
    assert collect_runs(settings) == {"a": 1}


def test_two_clusters_cannot_share_a_token(tmp_path):
    with pytest.raises(BadInput, match="same token"):
        TraceReceiver(configure(tmp_path, ("same", "same")))


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_server_restarts_its_receiver_and_the_token_opens_nothing_else(tmp_path):
    (tmp_path / "token").write_text("first")
    port = ports.free_port()
    cluster = f'[[clusters]]\nname = "a"\ntraces.token_file = "{tmp_path / "token"}"\n'
    config = write_config(tmp_path, {"token": "main", "host": "127.0.0.1", "traces_port": port}, rest=cluster)
    with run_supervisor(config, "--no-schedule") as served, httpx.Client(headers=HEADERS, timeout=60) as client:
        served.wait()
        url = f"http://127.0.0.1:{port}/v1/traces"
        assert httpx.post(url, content=SPANS, headers=HEADERS, timeout=60).status_code == 200
        [receiver] = [pid for pid, name in child_processes(served.process.pid).items() if "trace_receiver" in name]
        os.kill(receiver, signal.SIGKILL)
        wait_until(lambda: not is_alive(receiver))
        assert client.post(url, content=request(resource(), span(7))).status_code == 200
        assert client.get(f"{served.url}/v1/workloads").status_code == 401
    assert collect_runs(load_settings(config)) == {"a": 2}
