"""``colocate scan`` against a real Prometheus, which holds one small cluster for each case."""

import csv
import io
import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import yaml

from colocation_advisor.cli import main
from pipeline.times import parse_time
from testbed.fakes import kube_server, plan_clusters
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http
from testbed.programs.ports import free_port
from testbed.programs.prometheus import needs_prometheus, start_prometheus

pytestmark = [pytest.mark.slow, needs_prometheus]

END = datetime(2026, 3, 2, 11, 55, tzinfo=UTC)
LENGTH_S, SCRAPE_S = 6480, 15
WEB, HOG, INNOCENT = "shop/deployment/web", "batch/deployment/hog", "batch/deployment/innocent"
DATABASE = "data/deployment/database"
#: The true slowdown of `WEB` while `HOG` is busy on its node.
SLOWDOWN = 0.6


class Case(NamedTuple):
    web_nodes: tuple[str, ...] = ("n1", "n2")
    database_node: str = "n2"
    latency: bool = True
    kube_state_metrics: bool = True


CASES = {
    "complete": Case(),
    "no-latency": Case(latency=False),
    "one-node": Case(web_nodes=("n1", "n1"), database_node="n1"),
    "one-replica": Case(web_nodes=("n1",)),
    "no-owners": Case(kube_state_metrics=False),
}


def write_history(path: Path) -> None:
    """Write all cases. On the node n1, `HOG` and `INNOCENT` are each busy a third of the time, independently."""
    rng = np.random.default_rng(5)
    times = END.timestamp() + np.arange(-LENGTH_S, 60, SCRAPE_S)
    busy = {name: np.repeat(rng.random(len(times)) < 1 / 3, 8)[: len(times)] for name in (HOG, INNOCENT)}
    lines = defaultdict(list)

    def add(metric: str, labels: str, values: Any) -> None:
        lines[metric] += (f"{metric}{{{labels}}} {value:.4f} {at}" for value, at in zip(values, times, strict=True))

    def add_pod(cluster: str, workload: str, suffix: str, node: str, cores: Any) -> str:
        namespace, _, name = workload.split("/")
        scope, replica_set = f'cluster="{cluster}",namespace="{namespace}"', f"{name}-5d8f7c9b6"
        pod = f'{scope},pod="{replica_set}-{suffix}"'
        usage = np.cumsum(SCRAPE_S * (cores + 0.01 * rng.random(len(times))))
        add("container_cpu_usage_seconds_total", f'{pod},node="{node}",container="app"', usage)
        if CASES[cluster].kube_state_metrics:
            ones = np.ones(len(times))
            add("kube_pod_info", f'{pod},node="{node}"', ones)
            add("kube_pod_owner", f'{pod},owner_kind="ReplicaSet",owner_name="{replica_set}"', ones)
            if suffix == "x2x7k":
                owner = f'replicaset="{replica_set}",owner_kind="Deployment",owner_name="{name}"'
                add("kube_replicaset_owner", f"{scope},{owner}", ones)
        return pod

    for cluster, case in CASES.items():
        for workload, is_busy in busy.items():
            add_pod(cluster, workload, "x2x7k", "n1", 1.0 * is_busy)
        add_pod(cluster, DATABASE, "x2x7k", case.database_node, 0.3)
        for suffix, node in zip(("x2x7k", "q4z9m"), case.web_nodes, strict=False):
            pod = add_pod(cluster, WEB, suffix, node, 0.2)
            requests = rng.poisson(300, len(times))
            latency = 0.02 * (1 + SLOWDOWN * busy[HOG] * (node == "n1")) * rng.lognormal(0, 0.03, len(times))
            if case.latency:
                add("http_server_request_duration_seconds_count", pod, np.cumsum(requests))
                add("http_server_request_duration_seconds_sum", pod, np.cumsum(requests * latency))
    path.write_text("".join(f"{line}\n" for group in lines.values() for line in group) + "# EOF\n")


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    history = tmp_path_factory.mktemp("history") / "metrics.txt"
    write_history(history)
    with start_prometheus(history) as url:
        yield url


class Result(NamedTuple):
    code: int
    out: str
    err: str


Scan = Callable[..., Result]


@pytest.fixture
def scan(
    prometheus: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Scan:
    """Run the command without a cluster, and with invalid settings that it must not read."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "missing"))
    monkeypatch.setenv("COLOCATE_LEARN__PERIOD", "invalid")
    (tmp_path / "colocate.toml").write_text("not TOML")

    def run(case: str, *options: str, url: str = prometheus, until: datetime = END) -> Result:
        period = ["--until", until.isoformat(), "--days", str(LENGTH_S / 86_400)]
        code = main(["scan", "--prometheus", url, "--match", f'cluster="{case}"', *period, *options])
        return Result(code, *capsys.readouterr())

    return run


def scan_json(scan: Scan, case: str, *options: str) -> Any:
    result = scan(case, "-o", "json", *options)
    assert (result.code, result.err) == (0, "")
    return json.loads(result.out)


def test_names_the_aggressor_and_clears_the_innocent_neighbour(scan: Scan, tmp_path: Path) -> None:
    report = scan_json(scan, "complete")
    [finding] = report["findings"]
    assert (finding["victim"], finding["aggressor"], report["plan"][0]["findings"]) == (WEB, HOG, [1])
    assert finding["slowdown"] == pytest.approx(SLOWDOWN, abs=0.08)
    # One of two replicas, for a third of the time; 20 requests per second lose 12 ms each.
    assert finding["affected_share"] == pytest.approx(1 / 6, abs=0.06)
    assert finding["latency_cost_s_per_day"] == pytest.approx(86_400 / 3 * 20 * 0.012, rel=0.3)
    assert [group["workloads"] for group in report["neighbours"] if group["verdict"] == "cleared"] == [[INNOCENT]]
    assert {entry["workload"]: entry["reason"] for entry in report["not_assessed"]} == dict.fromkeys(
        (HOG, INNOCENT, DATABASE), "no_latency_signal"
    )
    [row] = csv.DictReader(io.StringIO(scan("complete", "-o", "csv").out))
    assert set(row) - {*finding, *finding["harm"]} <= {"action", "related", "node", "detail", "kind"}
    for column in ("id", "victim", "aggressor", "state", "severity"):
        assert row[column] == finding[column]
    assert float(row["slowdown"]) == pytest.approx(finding["slowdown"])
    assert sorted(path.name for path in tmp_path.iterdir()) == ["cache", "colocate.toml"]
    assert [path for path in (tmp_path / "cache/colocate/scan").rglob("*") if path.stat().st_mode & 0o077] == []


@pytest.mark.extended
def test_explains_why_one_service_was_slow(scan: Scan) -> None:
    report = scan_json(scan, "complete", "--workload", "shop/web")
    breakdown = report["breakdown"]
    assert breakdown["usual_latency_s"] == pytest.approx(0.02, rel=0.05)
    assert (report["problems"][0]["culprits"], breakdown["suspects"]) == ([HOG], [])
    assert breakdown["lost_s"]["neighbours"] > 0.7 * sum(breakdown["lost_s"].values())
    result = scan("complete", "--workload", "shop/web", "--since", (END - timedelta(minutes=10)).isoformat())
    assert (result.code, result.out.startswith("From 2026-03-02 11:45 to 11:55 UTC")) == (0, True)
    assert "because of batch/hog" in scan("complete", "--workload", "shop/web", "-o", "markdown").out
    assert scan("complete", "--since", END.isoformat()).code == 2


@pytest.mark.extended
def test_a_question_after_a_scan_gives_the_same_answer_without_an_analysis(
    scan: Scan, monkeypatch: pytest.MonkeyPatch
) -> None:
    since = (END - timedelta(minutes=30)).isoformat()
    question = ("--workload", "shop/web", "--since", since)
    analysed = scan_json(scan, "complete", *question, "--cache-dir", "other")
    scan_json(scan, "complete")
    monkeypatch.setattr("colocation_advisor.scanner.analysis.run_scan", None)
    reused = scan_json(scan, "complete", *question, "--cache-dir", "cache/colocate/scan")
    assert (reused["breakdown"]["main_cause"], reused["problems"][0]["culprits"]) == ("neighbours", [HOG])
    assert reused["breakdown"]["summary"] == analysed["breakdown"]["summary"]
    assert (reused["plan"], reused["neighbours"]) == (analysed["plan"], analysed["neighbours"])
    result = scan("complete", *question, "--html", "answer.html")
    assert "always analyses again" in " ".join(result.out.split())
    assert "batch/hog" in Path("answer.html").read_text()


def test_writes_the_report_and_explains_missing_patches(scan: Scan, tmp_path: Path) -> None:
    result = scan("complete", "--html", "report.html", "--patches", "patches")
    assert result.code == 0
    assert "Step 1 has no patch" in result.err and "without the Kubernetes API" in result.out
    assert list((tmp_path / "patches").iterdir()) == []
    assert re.search("batch/hog slowed down shop/web: 2[01] → ", result.out)
    html = (tmp_path / "report.html").read_text()
    assert all(f'<path class="{line}" d="M' in html for line in ("together", "elsewhere", "usage"))


@pytest.mark.extended
def test_baseline_checks_earlier_findings_and_fails_only_on_new_ones(scan: Scan, tmp_path: Path) -> None:
    before = scan("complete", "-o", "json", "--fail-on-new", until=END - timedelta(minutes=40))
    assert before.code == 1
    (tmp_path / "before.json").write_text(before.out, encoding="utf-16")  # As Windows PowerShell writes it.
    result = scan("complete", "--baseline", "before.json", "--fail-on-new", "-o", "markdown")
    assert (result.code, "| not fixed | shop/web next to batch/hog |" in result.out) == (0, True)
    assert "seconds | 1 | shop/web |" in result.out
    (tmp_path / "other.json").write_text(json.dumps(json.loads(before.out) | {"nodes": ["elsewhere"]}))
    result = scan("complete", "--baseline", "other.json")
    assert (result.code, "cluster with other nodes" in result.err) == (2, True)


@pytest.mark.extended
def test_the_printed_annotation_accepts_a_finding(scan: Scan, tmp_path: Path) -> None:
    def run(annotations: dict[str, str]) -> Result:
        web = plan_clusters.workload(WEB, ["n1", "n2"])
        web[0]["spec"]["template"]["metadata"]["annotations"] = annotations
        objects = web + plan_clusters.workload(HOG, ["n1"]) + plan_clusters.build_nodes({"n1": "2", "n2": "2"})
        with kube_server.serving(plan_clusters.list_by_path(objects)) as api:
            return scan("complete", "--fail-on-new", "--kubeconfig", str(api.kubeconfig(tmp_path)))

    failed = run({"colocation.internal/accepted": "all=forever"})
    assert (failed.code, "'all=forever' accepts nothing" in failed.err) == (1, True)
    accepted = run(yaml.safe_load(failed.err.partition("annotate the victim: ")[2]))
    assert (accepted.code, "batch/hog" in accepted.out, "accepted" in accepted.out) == (0, True, True)


@pytest.mark.extended
def test_namespace_selects_victims_but_not_aggressors(scan: Scan) -> None:
    report = scan_json(scan, "complete", "--namespace", "shop")
    assert ([finding["aggressor"] for finding in report["findings"]], report["not_assessed"]) == ([HOG], [])
    result = scan("complete", "-o", "json", "--namespace", "batch")
    assert (result.code, json.loads(result.out)["findings"]) == (3, [])
    result = scan("complete", "-n", "shpo")
    assert (result.code, result.out, "did you mean shop?" in result.err) == (2, "", True)


def test_time_can_be_an_age() -> None:
    assert (datetime.now(UTC) - parse_time("--since", "1h30m")).total_seconds() == pytest.approx(5400, abs=60)


def test_short_history_without_findings_says_so_at_the_top(scan: Scan) -> None:
    _, blind_spots, scope, *_ = scan("complete", "--days", "0.002").out.split("\n\n")
    assert blind_spots.startswith("Cannot fully see")
    assert "history is too short" in " ".join(scope.split())


@pytest.mark.extended_cases
@pytest.mark.parametrize(
    ("case", "action", "note"),
    [("one-node", "dedicate_nodes", "one node"), ("one-replica", "separate", "metrics of calls"),
     ("no-owners", "dedicate_nodes", "kube-state-metrics")],
)  # fmt: skip
def test_incomplete_cluster_gives_the_finding_and_says_what_is_missing(
    scan: Scan, case: str, action: str, note: str
) -> None:
    report = scan_json(scan, case)
    [finding] = report["findings"]
    assert (finding["victim"], finding["aggressor"], report["plan"][0]["kind"]) == (WEB, HOG, action)
    assert finding["slowdown"] == pytest.approx(SLOWDOWN, abs=0.08)
    assert any(note in text for text in report["notes"])


@pytest.mark.extended
def test_without_latency_nothing_is_claimed(scan: Scan) -> None:
    result = scan("no-latency")
    assert result.code == 3
    assert result.out.startswith("No workload could be checked")
    assert "No latency metric" in result.out
    assert scan("no-latency", "--fail-on-new").code == 3


def test_period_without_data_says_so(scan: Scan, tmp_path: Path) -> None:
    result = scan("complete", "--html", "report.html", until=END - timedelta(days=30))
    assert result.code == 3
    assert "container_cpu_usage_seconds_total" in result.out
    assert "container_cpu_usage_seconds_total" in (tmp_path / "report.html").read_text()


@pytest.mark.parametrize(("status", "code"), [(None, 3), (401, 2)], ids=["unreachable", "wrong token"])
def test_unusable_server_gives_one_line_without_the_token(
    scan: Scan, tmp_path: Path, status: int | None, code: int
) -> None:
    (tmp_path / "token").write_text("s3cret\n")
    tokens = set()

    def reject(request: ReceivedRequest) -> Reply:
        tokens.add(request.headers["authorization"])
        return Reply("Unauthorized", status or 200)

    with serve_http(reject) if status else nullcontext(f"http://127.0.0.1:{free_port()}") as url:
        result = scan("complete", "--token-file", "token", "--html", "report.html", url=url)
    assert (result.code, result.out, len(result.err.splitlines())) == (code, "", 1)
    assert url in result.err and "s3cret" not in result.err
    assert tokens == ({"Bearer s3cret"} if status else set())
    assert not (tmp_path / "report.html").exists()


@pytest.mark.parametrize(
    "option",
    [("--html", "missing/report.html"), ("--html", "."), ("--patches", "colocate.toml/x"), ("--days", "nan"),
     ("--until", "yesterday"), ("--baseline", "colocate.toml"), ("--match", "cluster=prod")],
    ids=" ".join,
)  # fmt: skip
def test_invalid_option_is_rejected_before_anything_is_read(
    scan: Scan, tmp_path: Path, option: tuple[str, str]
) -> None:
    result = scan("complete", *option)
    assert (result.code, result.out) == (2, "")
    assert result.err.startswith(f"colocate: {option[0]}: ")
    assert not (tmp_path / "cache").exists()
