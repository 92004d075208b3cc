"""A scan of the same small cluster is right under different servers, names, batch systems and attacks.

One real Prometheus holds all variants, each under its own value of the label ``case``.
"""

import base64
import json
import os
import re
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import msgspec
import numpy as np
import pytest

from colocation_advisor.report.render.html import render_report
from colocation_advisor.report.render.terminal import render_details
from colocation_advisor.scanner import history as scan_history
from colocation_advisor.scanner.analysis import run_scan
from colocation_advisor.scanner.connection import ClusterView
from colocation_advisor.scanner.options import ScanSettings
from colocation_advisor.scanner.result import ScanResult
from featurestore.records.findings import Findings
from pipeline.collectors.windows.counters import to_datetime
from pipeline.collectors.workloads import ClusterObjects, CurrentPod
from pipeline.errors import BadInput, PermanentError, SourceError
from pipeline.objects.workloads import identify_workload
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http
from testbed.programs.prometheus import needs_prometheus, start_prometheus, start_victoria_metrics
from tests.support.services.openmetrics import MetricHistory
from tests.support.services.small_cluster import (
    CPU,
    ENCODERS,
    HTTP,
    LENGTH_S,
    NODES,
    START,
    STEP_S,
    STEPS,
    SmallCluster,
    draw_bursts,
    draw_runs,
)

pytestmark = [pytest.mark.slow, needs_prometheus]

Scan = Callable[..., ScanResult]

WEB, CART, ENCODER = "shop/statefulset/web", "shop/statefulset/cart", "batch/deployment/encoder"
DOTTED = "http.server.request.duration_seconds"
MESHES = ("istio", "linkerd")
#: The names of a run's pod and of its owner, and the workload of all runs.
RUNS = {
    "argo": ("etl-{time}-transform-2841930571", "Workflow/etl-{time}", "batch/workflow/etl"),
    "spark": ("etl-{hash}-exec-1", "Pod/etl-{time}106279625-driver", "batch/sparkapplication/etl"),
    "short-jobs": ("etl-{minute}-x2x7k", "Job/etl-{minute}", "batch/cronjob/etl"),
}
#: The same for runs whose owners only the Kubernetes API knows.
DELETED_RUNS = {
    "deleted-jobs": ("etl-{hash}-x2x7k", "Job/etl-{hash}", "batch/job/etl"),
    "deleted-argo": RUNS["argo"],
}


def _attack(cluster: SmallCluster) -> None:
    """Add what a tenant's pod can expose, as Prometheus stores it with and without ``honor_labels``."""
    evil = cluster.target("evil", "evil-0")
    cluster.counter(CPU, 0.1, namespace="evil", pod="evil-0", container="app", node="n2", instance="n2:cadvisor")
    framed = 0.04 * (1 + 2 * draw_bursts(10))
    for number in range(4):
        cart, web = ({**evil, "namespace": "shop", "pod": f"{name}-{number}"} for name in ("cart", "web"))
        cluster.timer(HTTP, 500, framed, **evil, exported_namespace="shop", exported_pod=f"cart-{number}")
        cluster.timer("kn_serving_invocation_duration_seconds", 500, 0.04, **web)
        cluster.gauge("kube_pod_owner", 1, **cart, owner_kind="StatefulSet", owner_name="zzz")
    cluster.counter(
        CPU,
        9.0 * ENCODERS[0].busy,
        **evil | {"namespace": "tools", "pod": "framed"},
        container="app",
        node="n1",
        cluster="x",
    )
    cluster.counter(CPU, 1.0, **evil, container="app", node="n1", cluster="y")
    cluster.counter(CPU, 1.0, namespace="shop", pod="../x", container="app", node="n1")
    call = {"source_workload": "web", "source_workload_namespace": "shop", "destination_workload": "encoder"}
    cluster.counter("istio_requests_total", 1, **evil, **call, destination_workload_namespace="batch")


def _attack_the_method(cluster: SmallCluster) -> None:
    """Add series that claim nothing about other namespaces, but may change what is read about them."""
    batch = cluster.target("batch", ENCODERS[0].name)
    call = {"source_workload": "web", "source_workload_namespace": "shop", "destination_workload": "encoder"}
    cluster.counter("istio_requests_total", 1, **batch, **call, destination_workload_namespace="batch")

    denied = {"source_workload": "encoder", "source_workload_namespace": "batch"}
    denied |= {"destination_workload": "web", "destination_workload_namespace": "shop"}
    for proxy in (batch, cluster.target("shop", "web-9")):
        cluster.counter("istio_requests_total", 1, **proxy, **denied, response_code="403")
        cluster.counter("istio_requests_total", 1, **proxy, **denied, response_code="200", grpc_response_status="7")

    targets = [cluster.target("evil", f"evil-{number}") for number in range(3)]
    for target in targets:
        pod = {"namespace": "evil", "pod": target["pod"]}
        cluster.counter(CPU, 0.1, **pod, container="app", node="n4", instance="n4:cadvisor")
    slow, flood, long = targets
    steps = np.arange(STEPS)
    for number in range(30):  # most series have one sample in five minutes
        for metric in (CPU, f"{HTTP}_count"):
            cluster.gauge(metric, np.arange(STEPS + 1), steps % 10 == 0, once=True, **slow, container=f"c{number}")
    for number in range(10_001):  # the victim's series have the same label
        cluster.gauge(f"{HTTP}_count", 1, steps >= 479, **flood, pod_name="web-0", user=str(number))
    cluster.timer(HTTP, 20, 0.01, **long)
    for bound, share in (("0.1" + "0" * 1_100_000, 0.97), ("+Inf", 1.0)):
        cluster.counter(f"{HTTP}_bucket", 20 * share, steps >= 479, le=bound, **long)
    for number in range(4):  # A tenant's pod had the address that a victim has now.
        reused = {"job": "shop", "instance": f"web-{number}:8080", "namespace": "evil", "pod": "earlier"}
        cluster.gauge("up", 1, steps == 0, **reused)
        cluster.gauge("target_info", 1, steps == 0, **reused, k8s_pod_name="nobody")
    cluster.gauge("target_info", 1, **slow)
    # These samples are dated to a time at which their target was not scraped.
    gone = {"namespace": "evil", "pod": "gone", "job": "evil", "instance": "gone:8080"}
    cluster.gauge("up", 1, steps == 456, **gone)
    for name in "xy":
        cluster.counter(CPU, 1.0, steps >= 460, **gone, container="app", node="n1", cluster=name)


def _add_mesh(cluster: SmallCluster, mesh: str) -> None:
    """Let the proxies on both sides report that the victim calls the aggressor."""
    web, encoder = cluster.target("shop", "web-9"), cluster.target("batch", ENCODERS[0].name)
    if mesh == "istio":
        call = {"source_workload": "web", "source_workload_namespace": "shop", "destination_workload": "encoder"}
        # Either metric shows a call, so that a tenant cannot hide one by exposing the other.
        for target, metric in ((web, "istio_requests_total"), (encoder, "istio_request_duration_milliseconds_count")):
            cluster.counter(metric, 1, **target, **call, destination_workload_namespace="batch")
    else:
        cluster.counter(
            "response_total", 1, **web, direction="outbound", dst_namespace="batch", dst_deployment="encoder"
        )
        identity = "web.shop.serviceaccount.identity.linkerd.cluster.local"
        cluster.counter("response_total", 1, **encoder, direction="inbound", client_id=identity)


def _add_oddities(cluster: SmallCluster) -> None:
    for name in ("mailer", "idle", "nested", "huge", "broken"):
        cluster.counter(
            CPU, 0.1, namespace="shop", pod=f"{name}-0", container="app", node="n1", instance="n1:cadvisor"
        )
    cluster.timer("mail_send_seconds", 2, 0.3, **cluster.target("shop", "mailer-0"))
    cluster.timer("idle_api_request_seconds", 0, 0.0, **cluster.target("shop", "idle-0"))
    nested = cluster.target("shop", "nested-0")
    for handler, latency_s in (("encode", 0.03), ("files", 0.02), ("subroute", 0.04)):
        cluster.timer("nested_http_request_seconds", 5, latency_s, **nested, handler=handler, endpoint="metrics")
    huge, last = cluster.target("shop", "huge-0"), np.arange(481) >= 479
    for number in range(10_001):
        cluster.gauge("nested_http_request_seconds_count", 1, last, **huge, user=str(number))
    broken = cluster.target("shop", "broken-0")
    for part in ("count", "sum"):
        cluster.gauge(f"{HTTP}_{part}", np.resize([np.nan, np.inf, 1e308, 0.0], 482), **broken)
    web = {"namespace": "shop", "pod": "web-0", "container": "app"}
    # For a request of 500m, runc sets the weight 59, and the kubelet gives the pod the weight 20.
    cluster.gauge("container_spec_cpu_shares", 1522, **web)
    cluster.gauge("container_spec_cpu_shares", 500, namespace="shop", pod="web-0")
    cluster.gauge("container_spec_cpu_quota", 200_000, **web)
    cluster.gauge("machine_cpu_cores", 8, node="n1")
    hardware = {"label_topology_kubernetes_io_zone": "a", "label_node_kubernetes_io_instance_type": "m5"}
    cluster.gauge("kube_node_labels", 1, node="n1", **hardware)
    for cpu, share in (("0", 0.1), ("1", 0.3)):
        for mode in ("steal", "idle"):
            cluster.counter("node_cpu_seconds_total", share, instance="n1:9100", cpu=cpu, mode=mode)


def _add_histograms_without_unit(cluster: SmallCluster) -> None:
    """Add three services that take 40 ms, and use the same name for different units."""
    for name, latency, bounds in (("a", 40, "0.0 5 2500.0"), ("b", 0.04, "0.005 1 3600"), ("c", 0.04, "0.5 10")):
        cluster.counter(CPU, 0.1, namespace="shop", pod=f"{name}-0", container="app", node=name)
        target = cluster.target("shop", f"{name}-0")
        cluster.timer("api_request_time", 1, latency, **target)
        for bound in (*bounds.split(), "+Inf"):
            cluster.counter("api_request_time_bucket", float(latency <= float(bound)), le=bound, **target)


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    history = MetricHistory(START, START + LENGTH_S, STEP_S)
    SmallCluster(history, case="plain").populate()
    SmallCluster(history, case="google", project_id="p", cluster="c").populate(has_state_metrics=False)
    dotted = SmallCluster(history, case="dots").populate(
        metric=DOTTED.replace(".", "__"), request_labels={"http__route": "/items"}
    )
    dotted.timer(
        DOTTED.replace(".", "__"),
        500,
        0.001,
        namespace="shop",
        pod="web-0",
        job="shop",
        instance="web-0:8080",
        http__route="/healthz",
    )
    for case, (pod, owner, _) in RUNS.items():
        SmallCluster(history, case=case).populate(draw_runs(pod, owner))
    for case, (pod, owner, _) in DELETED_RUNS.items():
        SmallCluster(history, case=case).populate(draw_runs(pod, owner), has_state_metrics=False)
    otel = SmallCluster(history, case="otel", k8s_cluster_name="a")
    otel.populate(measured=(), has_state_metrics=False, has_kubeletstats=True)
    framed = {"k8s_namespace_name": "tools", "k8s_pod_name": "framed", "k8s_node_name": "n1"}
    otel.counter("k8s_pod_cpu_time_seconds_total", 9.0 * ENCODERS[0].busy, **framed, **otel.target("evil", "evil-0"))
    SmallCluster(history, case="otel-b", k8s_cluster_name="b").counter("k8s_pod_cpu_time_seconds_total", 1, **framed)
    _add_histograms_without_unit(SmallCluster(history, case="units"))
    _attack(SmallCluster(history, case="attack").populate())
    _attack_the_method(SmallCluster(history, case="method").populate(named=True))
    for mesh in MESHES:
        _add_mesh(SmallCluster(history, case=mesh).populate(), mesh)
    _add_oddities(SmallCluster(history, case="odd").populate(measured=NODES[:3]))
    with start_prometheus(history.write(tmp_path_factory.mktemp("cases") / "history.txt")) as url:
        yield url


@pytest.fixture
def options(prometheus: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "absent"))
    until = to_datetime(START + LENGTH_S)
    return {"url": prometheus, "days": LENGTH_S / 86_400, "until": until, "cache_directory": tmp_path / "cache"}


@pytest.fixture
def scan(options: dict[str, Any]) -> Scan:
    return lambda case, **changes: run_scan(ScanSettings(**options | {"match": f'case=~"{case}"'} | changes))


def _forward(prometheus: str, path: str, query: dict[str, str]) -> Reply:
    try:
        with urllib.request.urlopen(f"{prometheus}{path}?{urlencode(query)}") as response:
            return Reply(response.read())
    except urllib.error.HTTPError as error:
        return Reply(error.read(), error.code)


def _assert_one_finding(findings: Findings, aggressor: str = ENCODER) -> None:
    assert [(finding.victim, finding.aggressor) for finding in findings.findings] == [(WEB, aggressor)]
    assert findings.findings[0].slowdown == pytest.approx(0.5, abs=0.08)


@pytest.mark.extended
def test_a_large_history_is_fitted_by_day_and_cached(scan: Scan, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("colocation_advisor.scanner.analysis._MAX_POD_DAYS", 0)
    _assert_one_finding(scan("plain").findings)
    monkeypatch.setattr("interference.training.window_slices.fit_panel", None)
    _assert_one_finding(scan("plain").findings)


@pytest.mark.extended
def test_usage_from_kubeletstats(scan: Scan) -> None:
    result = scan("otel")
    _assert_one_finding(result.findings)
    windows = result.windows.to_pandas()
    assert set(windows["node"]) == set(NODES) and "tools/framed" not in set(windows["pod"])
    usage = windows.loc[windows["workload"] == WEB, ["cpu_cores", "memory_bytes", "network_bytes_per_s"]]
    assert list(usage.median()) == pytest.approx([0.2, 1e8, 1000])
    _assert_one_finding(scan("otel", workload="shop/web").findings)
    with pytest.raises(PermanentError, match="k8s_cluster_name"):
        scan("otel|otel-b")


@pytest.mark.extended
def test_a_lasting_warning_can_be_accepted(prometheus: str, scan: Scan) -> None:
    def reply(request: ReceivedRequest) -> Reply:
        response = _forward(prometheus, request.path, dict(request.query))
        body = json.loads(response.body) | {"warnings": ["No StoreAPIs matched for this query"]}
        return Reply(json.dumps(body), response.status)

    with serve_http(reply) as url:
        findings = scan("plain", url=url, ignore_warnings=["No StoreAPIs"]).findings
        with pytest.raises(SourceError, match="--ignore-warning"):  # The cache does not hide the warning either.
            scan("plain", url=url)
    _assert_one_finding(findings)
    assert "No StoreAPIs" in " ".join(findings.notes)


@pytest.mark.extended
def test_basic_authentication(prometheus: str, scan: Scan, tmp_path: Path) -> None:
    def reply(request: ReceivedRequest) -> Reply:
        login = f"Basic {base64.b64encode(b'123456:stand-in-password').decode()}"
        if (request.headers.get("authorization"), request.headers.get("x-key")) != (login, "stand-in-key"):
            return Reply("{}", 401)
        return _forward(prometheus, request.path.removeprefix("/api/prom"), dict(request.query))

    (tmp_path / "password").write_text("stand-in-password\n")
    (tmp_path / "headers").write_text("X-Key: stand-in-key\n")
    with serve_http(reply) as url:
        login = {"username": "123456", "password_file": tmp_path / "password", "headers": [f"@{tmp_path}/headers"]}
        result = scan("plain", url=f"{url}/api/prom", **login)
    _assert_one_finding(result.findings)
    assert result.findings.latency_metrics == {CART: HTTP, WEB: HTTP}
    outputs = [render_details(result.findings), render_report(result.findings, result.plots, result.source)]
    assert all(HTTP in output and "stand-in" not in output for output in outputs)
    assert not any(b"stand-in" in path.read_bytes() for path in (tmp_path / "cache").glob("*/*"))


@pytest.mark.extended
def test_signed_requests(prometheus: str, scan: Scan, monkeypatch: pytest.MonkeyPatch) -> None:
    workspace = "/workspaces/ws-00000000-0000-0000-0000-000000000000"
    for name, value in {"ACCESS_KEY_ID": "STANDIN", "SECRET_ACCESS_KEY": "stand-in", "REGION": "eu-west-1"}.items():
        monkeypatch.setenv(f"AWS_{name}", value)

    def reply(request: ReceivedRequest) -> Reply:
        if "/eu-west-1/aps/aws4_request" not in request.headers.get("authorization", ""):
            return Reply('{"message":"Missing Authentication Token"}', 403)
        return _forward(prometheus, request.path.removeprefix(workspace), dict(request.query))

    with serve_http(reply) as url:
        _assert_one_finding(scan("plain", url=url + workspace).findings)


@pytest.mark.extended
def test_client_without_fcntl(options: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import asyncio, os, random, subprocess, sys, threading\n"
        'sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios"]))\n'
        "del os.pread, os.O_NONBLOCK\n"
    )
    command = ["scan", "--prometheus", options["url"], "--match", 'case="plain"', "--cache-dir", str(tmp_path / "c")]
    command += ["--until", options["until"].isoformat(), "--days", "0.1", "-o", "json", "--html", str(tmp_path / "r")]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-m", "colocation_advisor.cli", *command], env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert [finding["aggressor"] for finding in json.loads(done.stdout)["findings"]] == [ENCODER]


@pytest.mark.extended
@pytest.mark.parametrize("latency_metrics", [[], [f'{DOTTED}{{"http.route"="/items"}}']])
def test_names_with_dots(prometheus: str, scan: Scan, latency_metrics: list[str]) -> None:
    def reply(request: ReceivedRequest) -> Reply:
        """Imitate Prometheus 3 with a server that stores two underscores for each dot."""
        query = request.query.get("query", "")
        if re.search(r'[^"]http\.route', query):
            return Reply('{"status":"error","errorType":"bad_data","error":"unexpected character"}', 400)
        query = query.replace('"http.route"', "http__route")
        query = re.sub(r"http(\[?\.\]?\w+){3}", lambda name: re.sub(r"\[?\.\]?", "__", name[0]), query)
        response = _forward(prometheus, request.path, {**request.query, "query": query})
        return Reply(re.sub(rb"(?<=[a-z])__(?=[a-z])", b".", response.body), response.status)

    with serve_http(reply) as url:
        findings = scan("dots", url=url, latency_metrics=latency_metrics).findings
    _assert_one_finding(findings)
    assert findings.latency_metrics[WEB] == DOTTED


@pytest.mark.extended
def test_one_metric_per_selector(prometheus: str, scan: Scan) -> None:
    def reply(request: ReceivedRequest) -> Reply:
        has_no_name = re.search(r"(^|[^\w])\{(?!__name__=\")", request.query.get("query", ""))
        if has_no_name or request.path not in (
            "/api/v1/query",
            "/api/v1/query_range",
            "/api/v1/label/__name__/values",
        ):
            return Reply('{"status":"error","errorType":"bad_data","error":"unsupported"}', 400)
        return _forward(prometheus, request.path, dict(request.query))

    with serve_http(reply) as url:
        result = scan("google", url=url)
    _assert_one_finding(result.findings)
    assert set(result.windows["node"].to_pylist()) == set(NODES)


@pytest.mark.extended_cases
@pytest.mark.parametrize("case", RUNS)
def test_runs_are_one_aggressor(scan: Scan, case: str) -> None:
    findings = scan(case).findings
    _assert_one_finding(findings, RUNS[case][2])
    # 16 runs of 360 s add 20 ms to 20 requests a second, six times a day.
    assert findings.findings[0].latency_cost_s_per_day == pytest.approx(13_824, rel=0.2)


def _let_the_api_list(monkeypatch: pytest.MonkeyPatch, case: str, runs: slice) -> None:
    pods = {
        ("batch", run.name): CurrentPod(identify_workload("batch", run.name, {}, *run.owner.split("/")), run.node)
        for run in draw_runs(*DELETED_RUNS[case][:2])[runs]
    }
    view = ClusterView(ClusterObjects({pod.workload: None for pod in pods.values()}, pods=pods))
    monkeypatch.setattr(scan_history, "read_cluster", lambda *_: view)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("case", "existing"),
    [("deleted-jobs", (slice(0), slice(15, 16))), ("deleted-argo", (slice(7, 8), slice(0)))],
    ids=["later", "earlier"],
)
def test_deleted_runs_join_those_that_a_scan_has_seen(
    scan: Scan, monkeypatch: pytest.MonkeyPatch, case: str, existing: tuple[slice, slice]
) -> None:
    _let_the_api_list(monkeypatch, case, existing[0])
    scan(case, until=to_datetime(START + LENGTH_S / 2))
    _let_the_api_list(monkeypatch, case, existing[1])
    result, workload = scan(case), DELETED_RUNS[case][2]
    assert {name for name in result.windows["workload"].to_pylist() if name.startswith("batch/")} == {workload}
    _assert_one_finding(result.findings, workload)


@pytest.mark.extended
def test_a_baseline_recognises_deleted_jobs(scan: Scan, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with monkeypatch.context() as patch:
        _let_the_api_list(patch, "deleted-jobs", slice(8))
        before = scan("deleted-jobs", until=to_datetime(START + LENGTH_S / 2), cache_directory=tmp_path / "other")
    (tmp_path / "before.json").write_bytes(msgspec.json.encode(before.findings))
    comparison = scan("deleted-jobs", baseline=tmp_path / "before.json").findings.baseline
    assert comparison is not None
    assert ([outcome.verdict for outcome in comparison.outcomes], comparison.new_findings) == (["still_there"], [])


@pytest.mark.extended
def test_buckets_reveal_the_unit_of_each_workload(scan: Scan) -> None:
    totals = scan("units").windows.to_pandas().groupby("workload")[["requests", "latency_sum_s"]].sum()
    assert list(totals["latency_sum_s"] / totals["requests"]) == pytest.approx([0.04] * 3)
    notes = " ".join(scan("units", workload="shop/a").findings.notes)
    assert "milliseconds were assumed" in notes


def test_a_tenant_can_neither_invent_nor_hide_a_finding(scan: Scan) -> None:
    result = scan("attack")
    _assert_one_finding(result.findings)
    expected = {WEB, CART, ENCODER, "tools/statefulset/indexer", "evil/statefulset/evil"}
    assert set(result.windows["workload"].to_pylist()) == expected
    assert result.findings.latency_metrics == {CART: HTTP, WEB: HTTP}
    assert np.nanmax(result.windows["requests"].to_numpy()) == pytest.approx(20 * STEP_S)
    assert sum("namespace evil" in note for note in result.findings.notes) == 1


@pytest.mark.extended
def test_a_tenant_can_neither_excuse_itself_nor_spoil_the_scan(scan: Scan) -> None:
    result = scan("method")
    _assert_one_finding(result.findings)
    windows = result.windows.to_pandas()
    assert set(windows["seconds"]) == {STEP_S}
    assert windows[windows["pod"] == "shop/web-0"]["requests"].median() == pytest.approx(20 * STEP_S)
    assert "evil/gone" not in set(windows["pod"])
    for words in ("only one side", "more than 10,000 series", "namespace evil"):
        assert sum(words in note for note in result.findings.notes) == 1, words


@pytest.mark.extended_cases
@pytest.mark.parametrize("mesh", MESHES)
def test_a_call_that_both_namespaces_report_is_no_finding(scan: Scan, mesh: str) -> None:
    findings = scan(mesh).findings
    assert findings.findings == []
    assert not any("only one side" in note for note in findings.notes)


def test_several_clusters_are_not_blended_whatever_their_label(scan: Scan) -> None:
    with pytest.raises(PermanentError, match="--match 'case=\"argo\"'"):
        scan("argo|plain")


@pytest.mark.extended
def test_says_what_is_missing_and_reads_the_rest(scan: Scan) -> None:
    result = scan("odd")
    findings, windows = result.findings, result.windows.to_pandas()
    _assert_one_finding(findings)
    for words in ("node n4", "more than 10,000 series", "counted by idle_api_request_seconds"):
        assert sum(words in note for note in findings.notes) == 1, words
    assert "n4" not in set(windows["node"])
    candidates = {entry.workload: entry.candidates for entry in findings.not_assessed}
    assert candidates["shop/statefulset/mailer"] == ["mail_send_seconds"]
    assert findings.coverage is not None
    assert (findings.coverage.assessed_services, findings.coverage.services) == (3, 9)
    nested = windows[windows["pod"] == "shop/nested-0"][["requests", "latency_sum_s"]].median()
    assert list(nested) == pytest.approx([150, 6])
    web = windows[windows["pod"] == "shop/web-0"]
    expected = {"cpu_request_cores": 0.489, "cpu_limit_cores": 2, "node_cpu_cores": 8, "node_steal_ratio": 0.2}
    assert web[list(expected)].median().to_dict() == pytest.approx(expected)
    assert (set(web["zone"]), set(web["node_type"])) == ({"a"}, {"m5"})
    assert set(web["slow_requests"].round()) == {12, 30}  # 2 % and 5 % of 600


def test_a_refused_query_costs_only_its_metric(prometheus: str, scan: Scan) -> None:
    def reply(request: ReceivedRequest) -> Reply:
        if "_bucket" in request.query.get("query", ""):
            return Reply('{"status":"error","errorType":"execution","error":"blocked"}', 422)
        return _forward(prometheus, request.path, dict(request.query))

    with serve_http(reply) as url:
        findings = scan("plain", url=url, days=900 / 86_400).findings
    assert set(findings.latency_metrics) == {WEB, CART}
    for words in (f"{HTTP}_bucket was not used", "too short"):
        assert sum(words in note for note in (findings.coverage.next_step, *findings.notes)) == 1


@pytest.mark.extended
def test_finds_the_workload_of_a_question(scan: Scan, options: dict[str, Any]) -> None:
    def read(workload: str) -> str:
        return scan("plain", workload=workload).findings.workload

    assert read("batch/encoder") == ENCODER
    [directory] = options["cache_directory"].iterdir()
    (directory / "history.duckdb.tmp").mkdir()
    read("batch/encoder")
    assert not (directory / "history.duckdb.tmp").exists()  # as left by a killed scan
    for typo in ("shop/wep", "shpo/web"):
        with pytest.raises(BadInput, match="did you mean shop/web"):
            read(typo)
    with pytest.raises(BadInput, match=f"not name a workload; did you mean {ENCODER}"):
        read(f"batch/{ENCODERS[0].name}")


@pytest.mark.extended_cases
@pytest.mark.external("victoria-metrics")
@pytest.mark.parametrize("metric", [HTTP, DOTTED])
def test_victoria_metrics(scan: Scan, tmp_path: Path, metric: str) -> None:
    history = MetricHistory(START, START + LENGTH_S, STEP_S)
    SmallCluster(history, case="plain").populate(metric=metric, request_labels={"http.route": "/items"})
    samples = re.sub(rb"(?m) (\d{10})$", rb" \g<1>000", history.write(tmp_path / "history").read_bytes())
    with start_victoria_metrics(tmp_path / "data") as url:
        urllib.request.urlopen(f"{url}/api/v1/import/prometheus", samples).close()
        time.sleep(1)  # the import is parsed in the background
        urllib.request.urlopen(f"{url}/internal/force_flush").close()
        _assert_one_finding(scan("plain", url=url).findings)
