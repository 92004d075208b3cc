"""The history that a scan reads from a real Prometheus, directly or through the Kubernetes API, and its cache."""

import json
import re
import stat
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from colocation_advisor.cli import main
from colocation_advisor.doctor import check_runner
from colocation_advisor.scanner.cache import Cache
from colocation_advisor.scanner.history import ScanHistory, open_history
from colocation_advisor.scanner.options import ScanSettings
from featurestore.store.engine.database import Store
from jobs import config
from jobs.history import collect
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.collectors.workloads import read_objects
from pipeline.errors import BadInput
from pipeline.objects.workloads import Workload
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http
from testbed.programs.certificate import make_certificate
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.service_metrics import END, LENGTH_S, START, WEB, write_history

pytestmark = [pytest.mark.slow, needs_prometheus]

PROXY = "/api/v1/namespaces/monitoring/services/stack-prometheus:9090/proxy"
HASHED = {"app": "web", "pod-template-hash": "5d8f7c9b6"}


def _object(namespace: str, name: str, spec: dict[str, Any], **metadata: object) -> dict[str, Any]:
    return {"metadata": {"namespace": namespace, "name": name, **metadata}, "spec": spec}


def _owned_by(kind: str, name: str) -> list[dict[str, object]]:
    return [{"kind": kind, "name": name, "controller": True}]


@dataclass
class Cluster:
    """A server that lists Kubernetes objects and forwards queries to Prometheus, also under the service proxy."""

    prometheus: str
    url: str = ""
    requests: list[ReceivedRequest] = field(default_factory=list)
    forbidden: set[str] = field(default_factory=set)
    proxy_status: int = 403
    objects: dict[str, list[dict[str, Any]]] = field(
        default_factory=lambda: {
            "services": [
                _object("monitoring", name, {"ports": [{"name": "reloader", "port": 8080}, {"port": 9090}]})
                for name in ("prometheus-node-exporter", "broken-prometheus", "stack-prometheus")
            ],
            "deployments": [_object("shop", "web", {"selector": {"matchLabels": {"app": "web"}}})],
            "replicasets": [
                _object(
                    "shop",
                    "web-5d8f7c9b6",
                    {"selector": {"matchLabels": HASHED}},
                    ownerReferences=_owned_by("Deployment", "web"),
                )
            ],
            "pods": [
                _object("shop", "gap", {"nodeName": "n2"}, uid="1", ownerReferences=_owned_by("Cluster", "postgres"))
            ],
        }
    )

    def reply(self, request: ReceivedRequest) -> Reply:
        self.requests.append(request)
        path = request.path.removeprefix(PROXY)
        if path.startswith(("/api/v1/query", "/api/v1/label/", "/api/v1/series")):
            with urllib.request.urlopen(f"{self.prometheus}{path}?{urlencode(request.query)}") as response:
                return Reply(response.read())
        plural = path.rpartition("/")[2]
        if "/proxy" in path:
            return Reply("{}", self.proxy_status)
        if plural in self.forbidden:
            return Reply("{}", 403)
        return Reply(json.dumps({"items": self.objects.get(plural, [])}))

    def queries(self) -> list[dict[str, str]]:
        sent = [dict(request.query) for request in self.requests if "query" in request.query]
        # Every scan counts the series of its whole period, to notice holes that have been filled.
        return [query for query in sent if not query.get("query", "").startswith("count({__name__")]


def read_history(options: ScanSettings) -> ScanHistory:
    with open_history(options, lambda done, total: None) as history:
        return history


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    history = tmp_path_factory.mktemp("scan") / "history.txt"
    write_history(history)
    with start_prometheus(history) as url:
        yield url


@pytest.fixture
def cluster(prometheus: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    running = Cluster(prometheus)
    with ExitStack() as stack:
        running.url = stack.enter_context(serve_http(running.reply))
        kubeconfig = {
            "current-context": "c",
            "clusters": [{"name": "c", "cluster": {"server": running.url}}],
            "users": [{"name": "c", "user": {"token": "kube-secret"}}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}],
        }
        (tmp_path / "kubeconfig").write_text(json.dumps(kubeconfig))
        monkeypatch.setenv("KUBECONFIG", str(tmp_path / "kubeconfig"))
        yield running


@pytest.fixture
def options(cluster: Cluster, tmp_path: Path) -> ScanSettings:
    return ScanSettings(cluster.url, days=LENGTH_S / 86_400, until=END, cache_directory=tmp_path / "cache")


def _rows(store: Store, query: str) -> list[tuple[Any, ...]]:
    return store.read(lambda con: con.execute(query).fetchall())


def _windows(store: Store) -> list[tuple[Any, ...]]:
    columns = 'pod, epoch("time"), seconds, workload, node, round(cpu_cores, 3), round(requests, 2)'
    return _rows(store, f"SELECT {columns} FROM windows ORDER BY 1, 2")


def test_finds_prometheus_and_reads_owners_through_the_api_server(cluster: Cluster, options: ScanSettings) -> None:
    history = read_history(replace(options, url=None))
    assert (history.source, history.since, history.until) == ("monitoring/stack-prometheus", START, END)
    assert {request.headers["authorization"] for request in cluster.requests} == {"Bearer kube-secret"}
    sources = dict(_rows(history.store, "SELECT workload, latency_source FROM workloads"))
    assert sources["shop/deployment/web"] == "http_server_request_duration_seconds"
    assert sources["shop/cluster/postgres"] == sources["batch/scaledjob/encoder"] == ""
    assert history.read_state().selectors["shop/deployment/web"] == '{"matchLabels":{"app":"web"}}'


@pytest.mark.parametrize("has_url", [False, True])
def test_doctor_finds_prometheus_as_a_scan_does(
    cluster: Cluster, has_url: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("colocation_advisor.cli.commands.learn.utc_now", lambda: END)
    assert main(["doctor", "-o", "json", *["--prometheus", cluster.url] * has_url]) == 0
    findings = {finding["check"]: finding for finding in json.loads(capsys.readouterr().out)}
    assert findings["reach"]["said"] == (cluster.url if has_url else "monitoring/stack-prometheus")
    assert "prober_probe_total" in findings["inventory"]["fix"]
    assert "colocate scan" in findings["verdict"]["fix"]


def test_a_tenants_service_does_not_become_the_data_source(cluster: Cluster, options: ScanSettings) -> None:
    services = cluster.objects["services"]
    services.append(_object("aaa", "prometheus", {"ports": [{"port": 9090}]}))
    history = read_history(replace(options, url=None))
    assert history.source == "monitoring/stack-prometheus"
    assert "aaa/prometheus" in history.notes[-1]
    services[:-1] = [_object("platform", "prometheus", {"ports": [{"port": 9090}]})]
    with pytest.raises(BadInput, match="--monitoring-namespace"):
        read_history(replace(options, url=None))
    del services[0]
    with pytest.raises(BadInput, match=r"aaa/prometheus.*--monitoring-namespace aaa"):
        read_history(replace(options, url=None))
    assert not any("/aaa/" in request.path for request in cluster.requests)
    services.append(_object("vm", "vmsingle-stack", {"ports": [{"port": 8428}]}))
    with pytest.raises(BadInput, match="vm/vmsingle-stack: permission"):  # The fake proxies only one Service.
        read_history(replace(options, url=None))


def test_reaches_openshifts_querier_through_its_route(
    cluster: Cluster, options: ScanSettings, tmp_path: Path
) -> None:
    certificate = make_certificate(tmp_path)
    with serve_http(cluster.reply, certificate) as route:
        cluster.objects["services"] = [_object("openshift-monitoring", "thanos-querier", {"ports": [{"port": 9091}]})]
        cluster.objects["routes"] = [_object("openshift-monitoring", "thanos-querier", {"host": route[8:]})]
        assert read_history(replace(options, url=None, ca_file=certificate[0], days=0.005)).windows
    assert {request.headers["authorization"] for request in cluster.requests} == {"Bearer kube-secret"}


def test_generated_jobs_get_one_selector(cluster: Cluster) -> None:
    cluster.objects["jobs"] = [
        _object("ci", f"build-{run}", {"template": {"metadata": {"labels": {"app": "build", "branch": branch}}}})
        for run, branch in (("x7k2p", "main"), ("9dnjj", "fix"))
    ]
    selectors = read_objects(KubernetesClient().list).selectors
    assert selectors[Workload("ci", "Job", "build")] == '{"matchLabels":{"app":"build"}}'


def test_says_which_permission_is_missing(cluster: Cluster, options: ScanSettings) -> None:
    cluster.forbidden = {"jobs", "services"}
    assert any("list jobs" in note for note in read_history(options).notes)
    with pytest.raises(BadInput, match="--prometheus URL"):
        read_history(replace(options, url=None))


@pytest.mark.parametrize(("status", "problem"), [(404, "has no pods"), (503, "has no ready pods")])
def test_says_that_a_service_has_no_pods(cluster: Cluster, options: ScanSettings, status: int, problem: str) -> None:
    del cluster.objects["services"][-1]
    cluster.proxy_status = status
    with pytest.raises(BadInput, match=f"monitoring/broken-prometheus: .*{problem}"):
        read_history(replace(options, url=None))


@pytest.mark.extended
@pytest.mark.parametrize("wrong_guess", [False, True])
def test_a_kubeconfig_replaces_cached_guesses(
    cluster: Cluster, options: ScanSettings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, wrong_guess: bool
) -> None:
    if not wrong_guess:
        cluster.objects["pods"] = []
    with monkeypatch.context() as patch:
        patch.setenv("KUBECONFIG", str(tmp_path / "absent"))
        [guessed] = [note for note in read_history(options).notes if "guessed" in note]
    cluster.requests.clear()
    second = read_history(options)
    assert bool(cluster.queries()) == wrong_guess
    uncached = read_history(replace(options, cache_directory=tmp_path / "other"))
    assert guessed not in second.notes
    assert second.notes == uncached.notes
    assert _windows(second.store) == _windows(uncached.store)


def test_ignores_a_kubeconfig_of_another_cluster(cluster: Cluster, options: ScanSettings) -> None:
    cluster.objects["pods"] = [_object("shop", "stranger", {"nodeName": "elsewhere"})]
    history = read_history(options)
    with pytest.raises(BadInput, match="other pods and nodes"):
        history.read_state()
    assert any("other pods and nodes" in note for note in history.notes)


@pytest.mark.extended
def test_a_second_scan_reads_only_what_is_new(
    cluster: Cluster, options: ScanSettings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    window_queries = []
    fill = Cache.fill

    def count_and_fill(*arguments: Any) -> None:
        window_queries.append(len(cluster.queries()))
        fill(*arguments)
        window_queries.append(len(cluster.queries()))

    monkeypatch.setattr(Cache, "fill", count_and_fill)
    twenty_minutes = replace(options, days=1200 / 86_400)
    read_history(replace(twenty_minutes, until=END - timedelta(minutes=5)))
    cluster.requests.clear()
    extended = read_history(twenty_minutes)
    queries = cluster.queries()
    ages_s = [END.timestamp() - float(query.get("start") or query["time"]) for query in queries]
    is_survey = [
        query["query"].startswith("count(count by (namespace, pod)") and "unless" not in query["query"]
        for query in queries
    ]
    assert sum(is_survey) == 1
    assert max(ages_s[slice(*window_queries[-2:])]) <= 300
    # The search for incidents repeats ten minutes, and compares them with the two hours before.
    assert max(ages_s) <= 300 + 600 + 7200
    assert _windows(extended.store) == _windows(
        read_history(replace(twenty_minutes, cache_directory=tmp_path / "other")).store
    )
    cluster.requests.clear()
    assert read_history(twenty_minutes).notes == extended.notes
    assert not cluster.queries()
    assert read_history(options).since == START


@pytest.mark.extended
def test_shorter_scans_leave_the_cached_week_alone(cluster: Cluster, options: ScanSettings) -> None:
    week = replace(options, days=7)
    windows = read_history(week).windows
    read_history(replace(options, days=300 / 86_400))
    cluster.requests.clear()
    assert read_history(week).windows == windows
    assert not cluster.queries()


def test_a_cron_job_does_not_select_the_deployment_that_has_its_labels(cluster: Cluster) -> None:
    template = {"template": {"metadata": {"labels": {"release": "shop"}}}}
    cluster.objects["deployments"].append(_object("shop", "api", template))
    cluster.objects["cronjobs"] = [
        _object(namespace, "backup", {"jobTemplate": {"spec": template}}) for namespace in ("shop", "other")
    ]
    selectors = read_objects(KubernetesClient().list).selectors
    shared, alone = (json.loads(selectors[Workload(name, "CronJob", "backup")] or "") for name in ("shop", "other"))
    assert alone == {"matchLabels": {"release": "shop"}}
    assert shared == {**alone, "matchExpressions": [{"key": "job-name", "operator": "Exists"}]}


def test_the_cache_is_private_and_holds_no_credentials(
    cluster: Cluster, options: ScanSettings, tmp_path: Path
) -> None:
    (tmp_path / "token").write_text("prometheus-secret\n")
    read_history(replace(options, token_file=tmp_path / "token", tenant="tenant-secret"))
    sent = {
        (request.headers["authorization"], request.headers["x-scope-orgid"])
        for request in cluster.requests
        if "query" in request.query
    }
    assert sent == {("Bearer prometheus-secret", "tenant-secret")}
    for path in (tmp_path / "cache", *(tmp_path / "cache").rglob("*")):
        assert stat.S_IMODE(path.stat().st_mode) & 0o077 == 0
        assert path.is_dir() or b"-secret" not in path.read_bytes()


def test_a_short_history_in_a_long_period_gets_short_windows(options: ScanSettings) -> None:
    history = read_history(replace(options, days=7, until=END + timedelta(days=2), namespaces=["absent"]))
    assert history.window_s == 15
    assert _rows(history.store, "SELECT count(DISTINCT split_part(pod, '/', 1)) FROM windows") == [(3,)]
    assert any("of the 7 d " in note for note in history.notes)
    assert any("namespace absent" in note for note in history.notes)


def test_a_period_without_data_is_explained(options: ScanSettings) -> None:
    history = read_history(replace(options, until=START - timedelta(days=1)))
    assert history.windows == 0
    assert "/metrics/cadvisor" in history.notes[0]


def test_mistakes_in_the_users_queries_are_named(options: ScanSettings) -> None:
    notes = read_history(replace(options, latency_metrics=["mail_send_milliseconds", "typo_seconds"])).notes
    assert [note for note in notes if "no histogram" in note and "typo_seconds" in note] == [notes[-1]]
    assert not any("mail_send" in note for note in notes)


def _settings(cluster: Cluster, tmp_path: Path, extra: str = "") -> config.Settings:
    paths = f'path = "{tmp_path / "path"}"\n'
    (tmp_path / "colocate.toml").write_text(
        f'[store]\n{paths}[schedule]\nbackfill = "15m"\n[[clusters]]\nname = "c"\n[clusters.kubernetes]\n'
        f'[clusters.prometheus]\nurl = "{cluster.url}"\n{extra}'
    )
    return config.load_settings(tmp_path / "colocate.toml")


@pytest.mark.extended
def test_scheduled_collection_continues_without_gaps_or_overlaps(cluster: Cluster, tmp_path: Path) -> None:
    for minutes, extra in ((15, ""), (20, ""), (25, "window_seconds = 60"), (30, "window_seconds = 60")):
        settings, now = _settings(cluster, tmp_path, extra), START + timedelta(minutes=minutes, seconds=45)
        outcomes = collect.run(settings, now=lambda now=now: now, only=["workloads", "windows"])  # type: ignore[misc]
        assert [outcome.outcome for outcome in outcomes] == ["ok", "ok"]
    web = [row for row in _windows(Store(settings.store.path)) if row[0] == WEB]
    expected = [*((at, 15) for at in range(0, 1200, 15)), *((at, 60) for at in range(1200, 1800, 60))]
    assert [(row[1] - START.timestamp(), row[2]) for row in web] == expected
    assert {row[3] for row in web} == {"shop/deployment/web"}


@pytest.mark.parametrize(
    ("match", "latency", "pressure", "can_learn"),
    [
        ("", "ok", "ok", True),
        ('pod="web-5d8f7c9b6-q4z9m"', "ok", "warning", True),  # its pressure is always zero
        ('node="n1",http_route=""', "warning", "ok", True),
        ('node="n2",id!=""', "warning", "warning", False),
    ],
)
def test_doctor_says_what_can_be_learned(
    cluster: Cluster, tmp_path: Path, match: str, latency: str, pressure: str, can_learn: bool
) -> None:
    findings = list(check_runner.run_checks(_settings(cluster, tmp_path, f"match = '{match}'"), END))
    verdicts = {finding.check: finding.verdict for finding in findings}
    assert (verdicts["latency"], verdicts["cpu pressure"]) == (latency, pressure)
    assert (findings[-1].check, findings[-1].verdict != "failed") == ("verdict", can_learn)
    assert findings[-1].fix


@pytest.mark.extended
@pytest.mark.parametrize("name", ["kube-state-metrics", "node-exporter"])
def test_exporters_in_default_are_ignored_until_they_are_trusted(
    cluster: Cluster, options: ScanSettings, tmp_path: Path, name: str
) -> None:
    history = tmp_path / "history.txt"
    write_history(history)
    target = f'job="{name}",instance="10.0.0.1:9100",namespace="default",pod="exporter",node="n1"'
    metrics = ["node_memory_MemTotal_bytes", "node_memory_MemAvailable_bytes", "node_cpu_seconds_total"]
    if name == "kube-state-metrics":
        metrics = ["kube_pod_container_status_restarts_total"]
        history.write_text(re.sub(r"(?m)^kube_.*\n", "", history.read_text()))
    exporter = "".join(
        f"{metric}{{{target}}} 1 {START.timestamp() + offset}\n"
        for metric in ("up", *metrics)
        for offset in range(0, LENGTH_S, 15)
    )
    history.write_text(exporter + history.read_text())

    def collect_windows(extra: str) -> collect.CollectionResult:
        [result] = collect.run(_settings(cluster, tmp_path, extra), now=lambda: END, only=["windows"])
        return result

    with start_prometheus(history) as cluster.prometheus:
        if name == "node-exporter":
            assert read_history(options).inventory.awaiting_trust == [name]
        else:
            with pytest.raises(BadInput, match="--monitoring-namespace default"):
                read_history(options)
        assert read_history(replace(options, monitoring_namespaces=("default",))).windows
        untrusted = collect_windows("")
        assert untrusted.outcome != "ok" and "prometheus.monitoring_namespaces" in untrusted.message
        assert collect_windows('monitoring_namespaces = ["default"]').outcome == "ok"
