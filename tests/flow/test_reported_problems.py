"""Replay problems that users of similar tools have reported, through the command line."""

import re
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from tests.support.openmetrics import MetricHistory, linear_counter
from tests.support.prometheus import needs_prometheus, start_prometheus

#: The script predates two changes of settings and the table of windows. It reports steps of five minutes.
ADAPTATIONS = {
    "first_window": "backfill",
    'deadline = "60s"': "",
    'step["run"].split()': 'step["run"].replace("usage", "usage windows").split()',
    """select epoch("at"), value from usage where scope = ? and name = ? and metric = 'cpu_cores' order by 1""": """
        SELECT min(start), avg(cpu_cores) FROM (
            SELECT *, epoch("time") AS start, floor((start - min(start) OVER ()) / 300) AS step FROM windows
            WHERE ? = 'pod' AND pod = 'openwhisk/' || ? AND cpu_cores IS NOT NULL
        ) GROUP BY step HAVING sum(seconds) = 300 ORDER BY step
    """,
}

#: The script's own PromQL has no raw samples, which windows need. This applies its faults to a real Prometheus.
PROXY = r"""
import requests

def forward(self, parameters, fault):
    if fault.get("query", "\0") in (query := parameters.get("query", "")):
        lookback = max(map(int, re.findall(r"\[(\d+)s", query)), default=0)
        if float(parameters.get("end", 0)) - float(parameters.get("start", 0)) + lookback > fault["longer_than"]:
            return self.say(fault["status"], fault["body"])
    response = requests.get(sys.argv[3] + urllib.parse.urlsplit(self.path).path, parameters)
    body = response.json()
    if query and "without_pod" in fault:
        result = body["data"]["result"]
        result[:] = [series for series in result if series["metric"].get("pod") != fault["without_pod"]]
    self.say(response.status_code, body | fault.get("add", {}))

Handler.prometheus = forward
"""
USE_PROXY = {
    '"/query" in url.path': '"/query" in url.path or "/label/" in url.path',
    "\nserver = ": f"{PROXY}\nserver = ",
}


def run_script(scenario: Path, replacements: dict[str, str], *arguments: str) -> str:
    script = scenario.with_name("replay.py").read_text()
    for old, new in replacements.items():
        assert old in script
        script = script.replace(old, new)
    command = [sys.executable, "-c", script, Path(sys.executable).with_name("colocate"), scenario, *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture
def replay(external_inputs: Path) -> Callable[[str], str]:
    return lambda name: run_script(external_inputs / "cases" / "field" / name, ADAPTATIONS)


@pytest.fixture
def replay_with_prometheus(external_inputs: Path, tmp_path: Path) -> Callable[[str], str]:
    def run(name: str) -> str:
        scenario, now = external_inputs / "cases" / "field" / name, int(time.time())
        history = MetricHistory(now - 4 * 3600, now + 600)
        content = yaml.safe_load(scenario.read_text())
        for labels in content["series"]:
            if "pods" not in content:  # A window needs a node, which a real scrape always identifies.
                labels["node"] = "n1"
            metric, value = labels.pop("__name__"), labels.pop("value")
            history.add(metric, linear_counter(value if metric.endswith("_total") else 0, start=value), **labels)
        with start_prometheus(history.write(tmp_path / "history.txt")) as url:
            return run_script(scenario, ADAPTATIONS | USE_PROXY, url)

    return run


def exit_codes(output: str) -> list[int]:
    return [int(code) for code in re.findall(r": exit (\d+)$", output, re.MULTILINE)]


@needs_prometheus
def test_partial_response_is_reported_and_collected_again(replay_with_prometheus):
    output = replay_with_prometheus("partial-answer.yaml")
    assert exit_codes(output) == [3, 0], output
    assert "a store did not answer" in output
    assert re.search("pod far, 1[23] steps", output), output  # One more step may end between the two collections.


@needs_prometheus
def test_range_that_is_too_large_is_split(replay_with_prometheus):
    output = replay_with_prometheus("range-too-large.yaml")
    assert exit_codes(output) == [0, 0], output
    assert re.search("pod busy, 3[67] steps", output), output


@needs_prometheus
def test_pod_without_container_series_gets_the_usage_of_its_cgroup(replay_with_prometheus):
    output = replay_with_prometheus("cadvisor-without-container.yaml")
    lines = re.findall(r"pod (?:bare|labelled), 12 steps.*", output)
    assert [line.count(": 0.5") for line in lines] == [12, 12], output


def test_failed_credential_plugin_sends_no_request_and_leaks_nothing(replay):
    output = replay("exec-plugin-fails.yaml")
    assert output.count("credential plugin") == 2
    assert "s3cr3t" not in output and "API server:" not in output


@pytest.mark.parametrize("name", ["api-429.yaml", "service-links.yaml"])
def test_collection_succeeds(replay, name):
    assert exit_codes(replay(name)) == [0]
