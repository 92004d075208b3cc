"""The recordings of functions are complete and consistent, and match a real Prometheus server."""

import gzip
import json
from collections import Counter
from datetime import datetime
from itertools import permutations
from pathlib import Path
from typing import Any

import duckdb
import pytest

from colocation_advisor.demo import recording as demo_recording
from colocation_advisor.demo import replay_environment
from jobs import config
from jobs.history import collect
from pipeline.errors import BadInput
from testbed.locations import NINE_FUNCTIONS
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tools.recorder import prometheus_responses


@pytest.fixture(scope="module")
def recording() -> demo_recording.Recording:
    return demo_recording.load_recording(directory=NINE_FUNCTIONS)


def test_is_small_and_describes_its_origin(recording: demo_recording.Recording) -> None:
    assert sum(path.stat().st_size for path in demo_recording.DIRECTORY.iterdir()) < 3_000_000
    assert recording.manifest["machine"]["cores"] >= 2
    assert "shifted by a constant" in recording.manifest["how"]
    begun, ended = (datetime.fromisoformat(text) for text in recording.manifest["recorded"])
    assert begun < ended


def test_manifest_counts_match_the_data(recording: demo_recording.Recording) -> None:
    sessions = recording.manifest["sessions"]
    kinds = Counter(key.split("-")[0] for key, *_ in sessions)
    assert kinds == {"alone": 18, "pair": 72, "three": 12}
    assert len(recording.activations) == recording.manifest["activations"]
    assert len({record["activationId"] for record in recording.activations}) == len(recording.activations)
    assert len(recording.nodes) == recording.manifest["nodes"] == 5
    assert len(recording.pods) == 18 + 2 * 72 + 3 * 12
    assert {f"{r['namespace']}/{r['name']}" for r in recording.activations} == set(recording.manifest["functions"])


def test_every_ordered_pair_was_measured_often_enough(recording: demo_recording.Recording) -> None:
    names = sorted(recording.manifest["functions"])
    measured = {(row["victim"], row["aggressor"]): row for row in recording.measured}
    assert set(measured) == set(permutations(names, 2))
    for row in measured.values():
        assert row["alone"] >= 25, row
        assert row["together"] >= 25, row
        assert row["low"] < row["slowdown"] < row["high"]


def test_each_activation_ran_inside_one_pod_of_its_function(recording: demo_recording.Recording) -> None:
    lifetimes: dict[str, list[tuple[int, int]]] = {}
    end = int(recording.end.timestamp() * 1000)
    for pod in recording.pods:
        labels, status = pod["metadata"]["labels"], pod["status"]
        state = status["containerStatuses"][0]["state"]
        finished = _ms(state["terminated"]["finishedAt"]) if "terminated" in state else end
        function = f"{labels['openwhisk/namespace']}/{labels['openwhisk/action']}"
        lifetimes.setdefault(function, []).append((_ms(status["startTime"]), finished))
    for record in recording.activations:
        function = f"{record['namespace']}/{record['name']}"
        enclosing = [
            lifetime
            for lifetime in lifetimes[function]
            if lifetime[0] <= record["start"] and record["end"] <= lifetime[1]
        ]
        assert len(enclosing) == 1, record


@pytest.mark.extended
def test_collection_stores_exactly_the_recorded_data(recording: demo_recording.Recording, tmp_path: Path) -> None:
    now = replay_environment.collection_time(recording)
    with replay_environment.replay(recording, tmp_path) as settings:
        loaded = config.load_settings(settings)
        outcomes = collect.run(loaded, now=lambda: now)
        again = collect.run(loaded, now=lambda: now)
    # The recording has no drives, so drive usage is skipped.
    assert {(outcome.source, outcome.outcome, outcome.message) for outcome in outcomes} == {
        (source, "ok", "")
        for source in (
            "nodes",
            "workflows",
            "placements",
            "workloads",
            "disks",
            "regions",
            "usage",
            "activations",
            "windows",
        )
    } | {("usage", "ok", "skipped: no drives have been collected for this cluster")}
    assert {outcome.outcome for outcome in again} == {"ok"}
    assert sum(outcome.rows for outcome in again) == 0
    with duckdb.connect(str(tmp_path / "colocation.duckdb"), read_only=True) as con:
        stored = con.execute(
            'SELECT activation_id, function, epoch_ms("start"), epoch_ms("end"), duration_ms FROM activations'
        ).fetchall()
        counts = [con.execute(f"SELECT count(*) FROM {table}").fetchone() for table in ("placements", "node_specs")]
    assert sorted(stored) == sorted(
        (r["activationId"], f"{r['namespace']}/{r['name']}", r["start"], r["end"], r["duration"])
        for r in recording.activations
    )
    assert counts == [(len(recording.pods),), (5,)]


@pytest.mark.extended
@needs_prometheus
@pytest.mark.prometheus
@pytest.mark.parametrize("directory", [NINE_FUNCTIONS, demo_recording.DIRECTORY], ids=["nine", "demo"])
def test_recorded_responses_match_real_prometheus(directory: Path, tmp_path: Path) -> None:
    recording = demo_recording.load_recording(directory=directory)
    history = tmp_path / "history.openmetrics"
    history.write_bytes(gzip.decompress((directory / "history.openmetrics.gz").read_bytes()))
    with start_prometheus(history) as url:
        now = prometheus_responses.record_responses(recording, url)
    assert set(now) == set(recording.prometheus_responses)
    for request, body in now.items():
        assert _values(body) == pytest.approx(_values(recording.prometheus_responses[request]), rel=1e-6), request[0]


def test_swap_rejects_unknown_function() -> None:
    with pytest.raises(BadInput, match="--swap: 'media/none' is not one of "):
        demo_recording.load_recording(("media/none", "shop/poll"))


@pytest.mark.slow
def test_swap_exchanges_names_everywhere(recording: demo_recording.Recording) -> None:
    swapped = demo_recording.load_recording(("media/transcode", "shop/poll"), NINE_FUNCTIONS)
    other = {"media/transcode": "shop/poll", "shop/poll": "media/transcode"}
    for before, after in zip(recording.activations, swapped.activations, strict=True):
        name = f"{before['namespace']}/{before['name']}"
        assert f"{after['namespace']}/{after['name']}" == other.get(name, name)
        assert [a["value"] for a in after["annotations"] if a["key"] == "path"] == [other.get(name, name)]
        assert (before["start"], before["end"]) == (after["start"], after["end"])
    pods = {pod["metadata"]["name"] for pod in swapped.pods}
    queried_pods = {name for body in swapped.prometheus_responses.values() for name in _pods(body)}
    assert queried_pods <= pods
    assert len(queried_pods) == len(
        {name for body in recording.prometheus_responses.values() for name in _pods(body)}
    )
    assert demo_recording.load_recording(("shop/poll", "media/transcode"), NINE_FUNCTIONS) == swapped


def _ms(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp() * 1000)


def _pods(body: str) -> set[str]:
    return {s["metric"]["pod"] for s in _series(body) if "pod" in s["metric"]}


def _values(body: str) -> dict[Any, float]:
    return {
        (*sorted(series["metric"].items()), at): float(value)
        for series in _series(body)
        for at, value in series.get("values") or [series["value"]]
    }


def _series(body: str) -> list[Any]:
    """Return the result of a query. Each entry in a list of names or series becomes a series with one sample."""
    data = json.loads(body)["data"]
    if isinstance(data, list):
        label_sets = [{"__name__": entry} if isinstance(entry, str) else entry for entry in data]
        return [{"metric": labels, "value": [0, "1"]} for labels in label_sets]
    return list(data["result"])
