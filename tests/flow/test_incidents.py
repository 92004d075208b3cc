"""Incidents from a real Prometheus: in a scan, with bad series, and from scheduled collection to the metric."""

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from benchmarks.accuracy.inputs import run_command
from colocation_advisor import scan
from colocation_advisor.cli import main
from diagnosis.problems.published import read_findings
from interference.registry.snapshot_file import load_snapshot
from jobs.config import load_settings
from jobs.history import collect
from pipeline.node_timeline import PodSeries
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from testbed.sketches.incident_nodes import GIB, START, RawSeries, SketchedNode, export_series, format_samples
from tests.support.metrics import list_alert_labels

pytestmark = [pytest.mark.slow, pytest.mark.prometheus, needs_prometheus]
WEB = "shop/deployment/web"
LEAK = "data/deployment/leak"
KILL_STEP = 480
KILLED = START + 30 * KILL_STEP


def after_kill(seconds: float) -> datetime:
    return datetime.fromtimestamp(KILLED + seconds, UTC)


def build_series(name: str, *, has_leak: bool) -> list[RawSeries]:
    """Let a pod leak from 4 to 30.5 GiB in four hours, until the only other one is killed."""
    node = SketchedNode(name, KILL_STEP + 40)
    web = node.add(WEB)
    leak = node.add(LEAK, is_service=False)
    if has_leak:
        leak[PodSeries.RSS][: KILL_STEP + 1] = np.linspace(4, 30.5, KILL_STEP + 1) * GIB
        node.end(web, KILL_STEP)
    return list(export_series(node.build()))


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Serve a leak on n1, which is scraped twice. On n2, restarts start at 1, and a tenant forges the same leak."""
    series = build_series("n1", has_leak=True)
    series += [(name, labels | {"job": "again"}, times + 0.5, values) for name, labels, times, values in series]
    series += [
        (name, labels, times, values + ("restarts" in name))
        for name, labels, times, values in build_series("n2", has_leak=False)
    ]
    tenant = {"job": "tenant", "instance": "n2:666"}
    series += [
        (name, labels | tenant, *rest) for name, labels, *rest in build_series("n2", has_leak=True) if name != "up"
    ]
    times = series[0][2]
    series.append(("up", tenant | {"namespace": "evil", "pod": "forger"}, times, np.ones(len(times))))
    history = tmp_path_factory.mktemp("incidents") / "history"
    history.write_text("\n".join([*format_samples(series), "# EOF", ""]))
    with start_prometheus(history) as address:
        yield address


@pytest.fixture(autouse=True)
def without_cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "missing"))


@pytest.mark.extended
@pytest.mark.parametrize("options", [{}, {"workload": "shop/web"}])
def test_a_few_minutes_show_the_whole_leak_and_only_the_genuine_one(url: str, tmp_path: Path, options: dict) -> None:
    for end in (120, 900):  # The second scan uses the cache.
        result = scan(url, since=after_kill(-180), until=after_kill(end), cache_directory=tmp_path, **options)
        assert result.incidents[["node", "culprits", "victims"]].to_numpy().tolist() == [["n1", [LEAK], [WEB]]]
        document = result.to_dict()
        [culprit] = document["incidents"][0]["culprits"]
        assert (round(culprit["before"] / GIB), round(culprit["after"] / GIB, 1)) == (4, 30.5)
        assert [each["harm"]["kills"] for each in document["findings"]] == [1]


@pytest.mark.extended
def test_a_culprit_fails_the_scan_unless_the_baseline_has_it(
    url: str, tmp_path: Path, capsys: pytest.CaptureFixture
) -> None:
    command = ["scan", "--prometheus", url, "--cache-dir", str(tmp_path), "--fail-on-new", "-o", "json"]
    command += ["--since", after_kill(-600).isoformat(), "--until"]
    baseline = tmp_path / "before.json"
    for end, codes in ((-120, [0, 1]), (120, [1, 0])):
        capsys.readouterr()
        first = main([*command, after_kill(end).isoformat()])
        baseline.write_text(capsys.readouterr().out)
        assert [first, main([*command, after_kill(300).isoformat(), "--baseline", str(baseline)])] == codes


@pytest.mark.extended
def test_collection_publishes_a_kill_without_training_and_counts_it_once(url: str, tmp_path: Path) -> None:
    config = tmp_path / "colocate.toml"
    config.write_text(f'[store]\npath = "{tmp_path}/s.duckdb"\n[[clusters]]\nname = "c"\nprometheus.url = "{url}"\n')
    settings = load_settings(config)
    for seconds in (-210, 90, 390, 690, 990):
        [outcome] = collect.run(settings, now=lambda seconds=seconds: after_kill(seconds), only=["windows"])
        assert outcome.outcome == "ok"
        if seconds > 0:
            snapshot = load_snapshot(settings.store.snapshot)
            assert [(each["aggressor"], each["severity"]) for each in list_alert_labels(snapshot)] == [
                (LEAK, "critical")
            ]
            findings = read_findings(snapshot, "c")
            assert [each.harm.kills for each in findings.findings] == [1]
            assert "container_cpu_usage_seconds_total" not in findings.inventory.missing
            assert "machine_memory_bytes" in findings.inventory.missing
    rows = run_command(tmp_path, "sql", "SELECT node, culprits, worst_harm FROM incidents", "-o", "json")
    assert json.loads(rows) == [{"node": "n1", "culprits": [LEAK], "worst_harm": "oom_kill"}]


@pytest.mark.extended
def test_a_terminal_shows_the_incidents_before_the_fits_and_an_interruption_keeps_the_cache(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    period = ["--since", after_kill(-180).isoformat(), "--until", after_kill(120).isoformat()]
    command = ["scan", "--prometheus", url, "--cache-dir", str(tmp_path), "-o", "json", *period]
    with monkeypatch.context() as patch:
        patch.setenv("FORCE_COLOR", "1")
        patch.setenv("TERM", "xterm")
        patch.setattr("colocation_advisor.scanner.analysis.analyze_windows", Mock(side_effect=KeyboardInterrupt))
        assert main(command) == 130
    shown = capsys.readouterr()
    assert "n1 ran out of memory" in shown.err
    assert not shown.out

    monkeypatch.setattr("colocation_advisor.scanner.cache.IncidentSearch", None)
    assert main(command) == 0
    piped = capsys.readouterr()
    assert [incident["node"] for incident in json.loads(piped.out)["incidents"]] == ["n1"]
    assert "memory" not in piped.err
