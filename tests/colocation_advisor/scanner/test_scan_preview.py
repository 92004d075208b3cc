"""A long scan shows its newest day first, and can be interrupted."""

import json

import numpy as np
import pytest

from colocation_advisor.cli import main
from colocation_advisor.scanner import cache
from pipeline.collectors.windows.counters import to_datetime
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from testbed.sketches.incident_nodes import START, format_samples

pytestmark = [pytest.mark.slow, needs_prometheus]

DAY_S = 86_400
STEP_S = 120


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory):
    """Three days, on which the bursts of a hog slow down one of two replicas by 50 %.

    The last 12 hours also have a preferred latency metric with other values, which must not be mixed in.
    """
    times = np.arange(START, START + 3 * DAY_S, STEP_S)
    rng = np.random.default_rng(1)
    is_busy = np.repeat(rng.random(len(times) // 10) < 1 / 3, 10)
    requests = np.full(len(times), 20.0)
    rates = [("container_cpu_usage_seconds_total", "hog", 0, 3.0 * is_busy)]
    for node, slowdown in enumerate((0.5, 0.0)):
        latency_s = 0.04 * (1 + slowdown * is_busy) * rng.lognormal(0, 0.05, len(times))
        rates.append(("container_cpu_usage_seconds_total", "web", node, requests / 100))
        rates.append(("http_request_duration_seconds_count", "web", node, requests))
        rates.append(("http_request_duration_seconds_sum", "web", node, requests * latency_s))
    series = []
    for metric, name, node, rate in rates:
        labels = {"namespace": "shop", "pod": f"{name}-{node}", "container": "app", "node": f"n{node}"}
        series.append((metric, labels, times + STEP_S, STEP_S * np.cumsum(rate)))
        if metric.startswith("http_"):
            counter = STEP_S * np.cumsum(rate[-360:]) * (2 if metric.endswith("_sum") else 1)
            series.append((metric.replace("http_", "http_server_"), labels, times[-360:] + STEP_S, counter))
    history = tmp_path_factory.mktemp("preview") / "history"
    history.write_text("\n".join([*format_samples(series), "# EOF", ""]))
    with start_prometheus(history) as url:
        yield url


@pytest.fixture
def scan(prometheus, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "absent"))
    monkeypatch.setattr(cache, "_LONG_POD_DAYS", 0)
    monkeypatch.setattr("colocation_advisor.scanner.analysis._MAX_POD_DAYS", 0)
    period = ["--days", "3", "--until", to_datetime(START + 3 * DAY_S).isoformat()]

    def run(directory, *options):
        command = ["scan", "--prometheus", prometheus, "--cache-dir", str(tmp_path / directory), "-o", "json"]
        return main([*command, *period, *options]), *capsys.readouterr()

    return run


@pytest.mark.extended
def test_only_a_terminal_gets_the_preview_and_the_result_is_the_same(scan, monkeypatch):
    code, expected, messages = scan("piped")
    assert code == 0 and "Preliminary" not in messages
    monkeypatch.setattr("rich.console.Console.is_terminal", True)
    _, result, messages = scan("terminal")
    assert json.loads(result) == json.loads(expected)
    assert "hog" in messages.partition("Preliminary problems")[2]


@pytest.mark.extended
def test_an_interrupted_scan_can_report_on_its_days_or_continue(scan, monkeypatch):
    code, _, messages = scan("cache", "--cached")
    assert code == 2 and "--cached: nothing" in messages

    days = []
    collect = cache.collect_windows

    def interrupt_second_day(source, grid, *arguments):
        for part in collect(source, grid, *arguments):
            days.append((part.grid.start - START) // DAY_S)
            yield part
            if days == [0, 2, 1]:
                raise KeyboardInterrupt

    monkeypatch.setattr(cache, "collect_windows", interrupt_second_day)
    code, result, messages = scan("cache")
    assert (code, result) == (130, "") and "--cached" in messages

    newest = json.loads(scan("cache", "--cached")[1])
    assert newest["since"].startswith(f"{to_datetime(START + 2 * DAY_S):%Y-%m-%dT%H:%M}")
    assert [finding["aggressor"] for finding in newest["findings"]] == ["shop/statefulset/hog"]
    assert days == [0, 2, 1]

    resumed = json.loads(scan("cache")[1])
    assert days == [0, 2, 1, 1, 0]
    monkeypatch.setattr(cache, "_LONG_POD_DAYS", np.inf)
    assert resumed["findings"] == json.loads(scan("in time order")[1])["findings"]
