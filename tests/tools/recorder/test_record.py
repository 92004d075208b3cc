"""Record a few seconds of real work, and check the records against each other and against Prometheus.

The assertions hold on a busy machine too: they compare counters with each other and do not depend on elapsed time.
"""

import gzip
import json
from collections import defaultdict
from pathlib import Path
from typing import Any

import duckdb
import pytest

from colocation_advisor.demo import recording as demo_recording
from colocation_advisor.demo import replay_environment
from jobs import config
from jobs.history import collect
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tools.recorder import __main__, assemble, prometheus_responses
from tools.recorder.functions import FUNCTIONS

pytestmark = pytest.mark.slow

#: Maximum number of threads that each function runs at once.
THREADS = {"media/transcode": 5, "media/stream": 2, "shop/journal": 1}


@pytest.fixture(scope="module")
def recording(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Record three functions in shortened sessions, accepting any load from other programs."""
    out = tmp_path_factory.mktemp("recording")
    arguments = ["--out", str(out), "--functions", ",".join(THREADS), "--repeats", "1", "--scale", "0.15"]
    assert __main__.main([*arguments, "--foreign", "inf"]) == 0
    return out


@pytest.fixture(scope="module")
def records(recording: Path) -> list[dict[str, Any]]:
    lines = gzip.decompress((recording / "activations.ndjson.gz").read_bytes()).splitlines()
    return [json.loads(line) for line in lines]


def test_every_function_runs_alone_and_in_each_pair(recording: Path) -> None:
    sessions = [assemble.read_json(path) for path in sorted((recording / "sessions").glob("*"))]
    members = sorted(tuple(sorted(session["members"])) for session in sessions)
    names = sorted(THREADS)
    assert members == sorted([(n,) for n in names] + [(a, b) for a in names for b in names if a < b])


def test_cpu_time_is_bounded_by_threads_and_duration(records: list[dict[str, Any]]) -> None:
    assert len(records) >= 9  # At least the cold start of each container.
    for record in records:
        threads = THREADS[f"{record['namespace']}/{record['name']}"]
        used = record["response"]["result"]
        assert record["duration"] == record["end"] - record["start"] > 0
        # Start and end are truncated to milliseconds.
        assert 0 <= used["cpu_ms"] <= threads * (record["duration"] + 2)
        assert used["memory_bytes"] > 1 << 20


def test_network_and_disk_bytes_match_the_workload(records: list[dict[str, Any]], recording: Path) -> None:
    moved: dict[str, list[float]] = defaultdict(list)
    for record in records:
        result = record["response"]["result"]
        moved[record["name"]].append(result["sent_bytes"])
        moved[record["name"] + " writes"].append(result["written_bytes"])
    assert min(moved["stream"]) > 10_000_000
    assert max(moved["journal"]) == max(moved["transcode"]) == 0
    session = assemble.read_json(next((recording / "sessions").glob("pair-*journal*")))
    if session["disk"]:  # An in-memory file system has no disk.
        assert min(moved["journal writes"]) >= 1_000_000


def test_only_first_invocation_is_cold(records: list[dict[str, Any]]) -> None:
    cold = [r for r in records if any(a["key"] == "initTime" for a in r["annotations"])]
    assert len(cold) == 3 + 2 * 3  # Three sessions alone and three pair sessions.
    for record in cold:
        [init] = [a["value"] for a in record["annotations"] if a["key"] == "initTime"]
        assert 0 < init <= record["duration"]


def test_unknown_function_prints_one_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert __main__.main(["--out", str(tmp_path), "--functions", "media/none"]) == 2
    assert capsys.readouterr().err.count("\n") == 1


def test_finished_sessions_are_not_repeated(recording: Path) -> None:
    before = {path: path.read_bytes() for path in recording.glob("*.*")}
    arguments = ["--out", str(recording), "--functions", ",".join(THREADS), "--repeats", "1", "--minutes", "0"]
    assert __main__.main(arguments) == 0
    assert {path: path.read_bytes() for path in recording.glob("*.*")} == before


@pytest.mark.extended
@needs_prometheus
@pytest.mark.prometheus
def test_collected_cpu_time_matches_the_recording(recording: Path, tmp_path: Path) -> None:
    history = tmp_path / "history.openmetrics"
    history.write_bytes(gzip.decompress((recording / "history.openmetrics.gz").read_bytes()))
    live = demo_recording.load_recording(directory=recording, with_responses=False)
    with start_prometheus(history) as url:
        prometheus_responses.write_responses(
            recording / demo_recording.RESPONSES_FILE, prometheus_responses.record_responses(live, url)
        )
    replayed = demo_recording.load_recording(directory=recording)
    now = replay_environment.collection_time(replayed)
    with replay_environment.replay(replayed, tmp_path) as settings:
        outcomes = collect.run(config.load_settings(settings), now=lambda: now)
    assert [outcome.message for outcome in outcomes if outcome.outcome != "ok"] == []
    recorded_cpu: dict[str, float] = defaultdict(float)
    for record in replayed.activations:
        recorded_cpu[record["name"]] += record["response"]["result"]["cpu_ms"] / 1000
    with duckdb.connect(str(tmp_path / "colocation.duckdb"), read_only=True) as con:
        collected = con.execute("SELECT workload, sum(cpu_cores * seconds) FROM windows GROUP BY ALL").fetchall()
    # The counters also include CPU time between invocations.
    assert {name.split("/")[1]: cpu for name, cpu in collected} == pytest.approx(recorded_cpu, rel=0.15)
    assert {name for name, _ in collected} == set(THREADS) <= set(FUNCTIONS)


def test_disturbed_session_is_discarded(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["--out", str(tmp_path), "--functions", "shop/poll,shop/journal", "--repeats", "1", "--scale", "0.05"]
    assert __main__.main([*arguments, "--foreign=-1", "--minutes", "0.02"]) == 3
    assert "of the CPU; retrying" in capsys.readouterr().out
    assert list((tmp_path / "sessions").iterdir()) == []
