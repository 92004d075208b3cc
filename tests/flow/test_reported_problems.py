"""Replay problems that users of similar tools have reported, through the command line."""

import time
from pathlib import Path

import duckdb
import pytest
import yaml

from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.openmetrics import MetricHistory, linear_counter
from tests.support.services.reported_problems import Replay, replay_scenario

pytestmark = pytest.mark.slow


@pytest.fixture
def replay(own_inputs: Path, tmp_path: Path):
    def run(name: str) -> Replay:
        scenario = yaml.safe_load((own_inputs / "reported" / name).read_text())
        if "series" not in scenario:
            return replay_scenario(scenario, tmp_path)
        now = int(time.time())
        history = MetricHistory(now - 4 * 3600, now + 600)
        for labels in scenario["series"]:
            if "pods" not in scenario:  # A window needs a node, which a real scrape always identifies.
                labels["node"] = "n1"
            metric = labels.pop("__name__")
            value = labels.pop("value")
            history.add(metric, linear_counter(value if metric.endswith("_total") else 0, start=value), **labels)
        with start_prometheus(history.write(tmp_path / "history.txt")) as url:
            return replay_scenario(scenario, tmp_path, url)

    return run


def read_cores(directory: Path, pod: str) -> list[float]:
    """Return a pod's CPU usage in each step of five minutes that its windows cover completely."""
    query = """
        SELECT avg(cpu_cores) FROM (
            SELECT *, epoch("time") AS start, floor((start - min(start) OVER ()) / 300) AS step FROM windows
            WHERE pod = 'openwhisk/' || ? AND cpu_cores IS NOT NULL
        ) GROUP BY step HAVING sum(seconds) = 300
    """
    with duckdb.connect(directory / "colocation.duckdb", read_only=True) as con:
        return [cores for (cores,) in con.execute(query, [pod]).fetchall()]


@needs_prometheus
def test_partial_response_is_reported_and_collected_again(replay, tmp_path):
    result = replay("partial-answer.yaml")
    assert result.exit_codes == [3, 0], result.stderr
    assert "a store did not answer" in result.stderr
    assert len(read_cores(tmp_path, "far")) in (12, 13)  # One more step may end between the two collections.


@needs_prometheus
def test_range_that_is_too_large_is_split(replay, tmp_path):
    result = replay("range-too-large.yaml")
    assert result.exit_codes == [0, 0], result.stderr
    assert len(read_cores(tmp_path, "busy")) in (36, 37)


@needs_prometheus
def test_pod_without_container_series_gets_the_usage_of_its_cgroup(replay, tmp_path):
    replay("cadvisor-without-container.yaml")
    for pod in ("bare", "labelled"):
        assert read_cores(tmp_path, pod) == pytest.approx([0.5] * 12, abs=0.005)


def test_failed_credential_plugin_sends_no_request_and_leaks_nothing(replay):
    result = replay("exec-plugin-fails.yaml")
    assert result.stderr.count("credential plugin") == 2
    assert "s3cr3t" not in result.stderr
    assert result.refused_paths == []


@pytest.mark.parametrize("name", ["api-429.yaml", "service-links.yaml"])
def test_collection_succeeds(replay, name):
    assert replay(name).exit_codes == [0]
