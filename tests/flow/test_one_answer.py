"""The same windows and cluster give the same verdicts, sizes and plan, wherever the user asks."""

import json
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pandas as pd
import pytest
from typer.testing import CliRunner

from benchmarks.histories.product import connect
from colocation_advisor import analyze, scan
from colocation_advisor.cli.main import create_app
from colocation_advisor.demo import service_scan
from colocation_advisor.scanner.options import ScanSettings
from interference.registry.snapshot_file import load_snapshot
from jobs.config import load_settings
from jobs.history.incident_search import IncidentSearch, search_windows
from pipeline.collectors.windows.counters import to_datetime
from pipeline.records import Period
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from testbed.sketches.cluster import HOG, HOUR, MINUTE, WEB, SketchedCluster, to_time
from tests.support.service import FakeBackend, serve_app
from tests.support.services.openmetrics import MetricHistory
from tests.support.services.small_cluster import CPU, HTTP, START

pytestmark = pytest.mark.slow

SECRET = "hunter2-in-a-manifest"


@pytest.fixture
def cluster() -> Iterator[ScanSettings]:
    recording = service_scan.load_service_recording()
    for item in recording.objects:
        pod = item["spec"].get("template", item)
        for container in pod["spec"].get("containers", []):
            container.update(env=[{"name": "PASSWORD", "value": SECRET}], args=[SECRET])
    with service_scan.serve_recording(recording) as options:
        yield options


def colocate(*arguments: object) -> str:
    result = CliRunner().invoke(create_app(), [str(argument) for argument in arguments], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def train(windows: pd.DataFrame, cluster: ScanSettings, home: Path) -> Path:
    """Import windows into a new installation, train it, and return its configuration file."""
    config = home / "colocate.toml"
    config.write_text(
        f'store.path = "{home}/history.duckdb"\n'
        f'[[clusters]]\nname = "c1"\nkubernetes.kubeconfig = "{cluster.kubeconfig}"\n'
    )
    windows.to_parquet(home / "windows.parquet")
    colocate("-c", config, "import", "windows", home / "windows.parquet", "--cluster", "c1")
    colocate("-c", config, "learn")
    return config


def select_answer(document: dict[str, Any]) -> dict[str, Any]:
    """Return the verdicts, sizes and plan. Numbers are rounded, because the order of a sum can differ."""
    answer = {key: document[key] for key in ("findings", "other_causes", "neighbours", "cpu_usage", "plan")}
    answer = json.loads(json.dumps(answer), parse_float=lambda text: float(f"{float(text):.5g}"))
    for finding in answer["findings"] + answer["other_causes"]:
        del finding["before"]  # Only a scan has it, for a later --baseline.
    return answer


@pytest.fixture
def incidents_from_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the scan the same input as an import. In the finer series of Prometheus, it finds more incidents."""

    def search(self: IncidentSearch, since: float, until: float) -> set[str]:
        search_windows(self.store, self.cluster, Period(to_datetime(since), to_datetime(until)))
        return set()

    monkeypatch.setattr(IncidentSearch, "run", search)


@pytest.mark.extended
@pytest.mark.usefixtures("incidents_from_windows")
def test_scan_findings_http_and_python_agree(cluster: ScanSettings, tmp_path: Path) -> None:
    options = {"days": cluster.days, "until": cluster.until, "kubeconfig": cluster.kubeconfig}
    flags = [f"--{name}={value}".replace(" ", "T") for name, value in options.items()]
    scanned = json.loads(
        colocate("scan", "--prometheus", cluster.url, "--cache-dir", cluster.cache_directory, *flags, "-o", "json")
    )
    expected = select_answer(scanned)
    action = next(each for each in expected["plan"] if each["changes"])
    assert action["changes"][0]["patch"]

    result = scan(cluster.url, cache_directory=cluster.cache_directory, **options)
    assert select_answer(result.to_dict()) == expected
    assert select_answer(analyze(result.windows, kubeconfig=cluster.kubeconfig).to_dict()) == expected

    config = train(result.windows, cluster, tmp_path)
    assert select_answer(json.loads(colocate("-c", config, "findings", "-o", "json"))) == expected

    snapshot = load_snapshot(load_settings(config).store.snapshot)
    with serve_app(FakeBackend(snapshot).app()) as url:
        # The reader of a response does not have the server's kubeconfig.
        context = r'--context \\"${CONTEXT:?set it to the context of this cluster}\\"'
        remote = json.loads(re.sub(r"--kubeconfig \S+ --context \S+", context, json.dumps(expected)))
        assert select_answer(httpx.get(f"{url}/v1/findings").json()) == remote
    assert SECRET not in str([table.to_pylist() for table in snapshot.tables.values()])

    pair = scanned["findings"][action["findings"][0] - 1]
    output = colocate("-c", config, "interference", pair["victim"], pair["aggressor"], "-o", "json")
    [explanation] = json.loads(output)
    assert explanation["verdict"] == "found"
    assert action["changes"] in [each["changes"] for each in explanation["plan"]]


@pytest.mark.extended
def test_scan_and_service_agree_on_why_a_service_was_slow(tmp_path: Path) -> None:
    sketch = SketchedCluster(6)
    for hour in range(1, 6):
        sketch.take_cpu([HOG], [WEB], slice(hour * HOUR + 10 * MINUTE, hour * HOUR + 25 * MINUTE))
    since = 5 * HOUR
    until = 5 * HOUR + 20 * MINUTE
    with connect(tmp_path, sketch.export()) as product:
        product.collect(6 * HOUR)
        product.learn(6 * HOUR)
        listed = product.read_findings()
        period = ("--since", to_time(since).isoformat(), "--until", to_time(until).isoformat())
        served = product.run("findings", "--workload", WEB, *period, "-o", "json").parse()
        scanned = product.scan(since, until, "--workload", WEB).parse()
        scanned_list = product.scan(0, until).parse()

    assert scanned["breakdown"]["summary"] == served["breakdown"]["summary"]
    lost_s = served["breakdown"]["lost_s"]
    assert scanned["breakdown"]["lost_s"] == pytest.approx(lost_s, abs=0.05 * sum(lost_s.values()))
    # The service keeps the fix that it chose before its first training, so each answer is compared with its own list.
    for answer, whole in ((served, listed), (scanned, scanned_list)):
        problem = answer["problems"][0]
        assert (problem["id"], problem["culprits"]) == (listed["problems"][0]["id"], [HOG])
        assert answer["plan"][problem["action"]]["title"] == whole["plan"][0]["title"]


@pytest.mark.extended
@needs_prometheus
def test_scan_and_training_agree_on_a_history_of_several_slices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "missing"))
    minutes = 4 * 1440
    history = MetricHistory(START, START + 60 * minutes, 60)
    rng = np.random.default_rng(0)
    busy = np.repeat(rng.random(minutes // 20) < 1 / 3, 20)

    def add_counter(metric: str, rates: object, **labels: str) -> None:
        totals = np.r_[0.0, np.cumsum(np.broadcast_to(rates, minutes)) * 60]
        history.add(metric, lambda at: totals[int(at) // 60], namespace="shop", **labels)

    add_counter(CPU, 3.0 * busy, pod="hog-0", container="app", node="n0")
    for number, slowdown in enumerate((0.5, 0.0)):
        latency = 0.04 * (1 + slowdown * busy) * rng.lognormal(0, 0.1, minutes)
        add_counter(CPU, 0.2, pod=f"web-{number}", container="app", node=f"n{number}")
        add_counter(f"{HTTP}_count", 20.0, pod=f"web-{number}")
        add_counter(f"{HTTP}_sum", 20 * latency, pod=f"web-{number}")
    with start_prometheus(history.write(tmp_path / "history")) as url:
        result = scan(
            url, days=4, until=datetime.fromtimestamp(history.until, UTC), cache_directory=tmp_path / "cache"
        )
    assert list(result.findings["aggressor"]) == ["shop/statefulset/hog"]
    assert select_answer(analyze(result.windows).to_dict()) == select_answer(result.to_dict())
