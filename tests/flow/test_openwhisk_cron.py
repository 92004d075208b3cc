"""Rare collections from OpenWhisk lose neither records nor the pods that lived in between."""

import csv
import json
import lzma
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from benchmarks.accuracy.inputs import read_recording
from colocation_advisor.demo.fake_openwhisk import ActivationsApi
from colocation_advisor.demo.fake_servers import serve_with_login
from colocation_advisor.demo.recording import Recording
from colocation_advisor.demo.replay_environment import replay
from colocation_advisor.demo.run import collect_and_learn
from featurestore.store.engine.database import Store
from jobs.config import Settings, load_settings
from jobs.history import collect
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.functions.activations import activation

pytestmark = pytest.mark.slow


@pytest.mark.extended_cases
@pytest.mark.parametrize("lag", ["query", "collection"])
def test_stale_lists_lose_no_record(lag, tmp_path):
    start = datetime(2026, 1, 5, tzinfo=UTC)
    clock = [start]
    pending = [activation(minute, int(start.timestamp() + 60 * minute) * 1000) for minute in range(240)]
    api = ActivationsApi([], {"guest": "a:b"})

    def update_index():
        while pending and pending[0]["end"] < 1000 * clock[0].timestamp():
            api.add([pending.pop(0)])

    def respond(*request):
        response = api.respond(*request)
        if lag == "query":
            update_index()
        return response

    with serve_with_login(respond) as url:
        cluster = {"name": "c", "openwhisk": {"url": url, "namespaces": [{"name": "guest", "key": "a:b"}]}}
        values = {"store": {"path": tmp_path / "s.duckdb"}, "schedule": {"backfill": "1h"}, "clusters": [cluster]}
        settings = Settings.model_validate(values)
        rows = 0
        for _ in range(5):
            clock[0] += timedelta(hours=1)
            rows += collect.run(settings, now=lambda: clock[0])[0].rows
            update_index()
    assert rows == 240


@pytest.mark.extended
def test_long_activations_are_collected_after_their_end(tmp_path):
    start = datetime(2026, 1, 5, tzinfo=UTC)
    api = ActivationsApi([], {"guest": "a:b"})
    with serve_with_login(api.respond) as url:
        cluster = {"name": "c", "openwhisk": {"url": url, "namespaces": [{"name": "guest", "key": "a:b"}]}}
        values = {"store": {"path": tmp_path / "s.duckdb"}, "schedule": {"backfill": "1h"}, "clusters": [cluster]}
        settings = Settings.model_validate(values)
        rows = []
        for minutes in range(0, 180, 20):
            if minutes in (60, 160):  # Both began with the first collection.
                began = int(start.timestamp()) * 1000
                api.add(
                    [activation(minutes, began) | {"end": began + 60_000 * minutes, "duration": 60_000 * minutes}]
                )
            now = start + timedelta(minutes=minutes)
            rows.append(collect.run(settings, now=lambda now=now: now)[0].rows)
    assert rows == [0, 0, 0, 1, 0, 0, 0, 0, 1]


@pytest.mark.extended
@needs_prometheus
@pytest.mark.prometheus
def test_pods_between_two_collections_come_from_prometheus(own_inputs, tmp_path):
    """The invoker restarts three times in this recording, so pod names repeat."""
    folder = own_inputs / "openwhisk"
    plan = json.loads((folder / "plan.json").read_text())
    since, until = (datetime.fromtimestamp(plan[key], UTC) for key in ("since", "until"))

    def read(name):
        return lzma.decompress((folder / f"{name}.xz").read_bytes()).decode().splitlines(keepends=True)

    def list_pods(at):
        events = [event for event in map(json.loads, read("pods.jsonl")) if event["at"] <= at.timestamp()]
        latest = {event["object"]["metadata"]["uid"]: event for event in events}
        return [event["object"] for event in latest.values() if event["type"] != "DELETED"]

    truth = {row["activation_id"]: row for row in csv.DictReader(read("truth.csv")) if row["node"]}
    last = Recording(
        manifest={"shown": [since.isoformat()], "functions": {row["function"] for row in truth.values()}},
        nodes=json.loads(read("nodes.json")[0])["items"],
        pods=list_pods(until),
        activations=[json.loads(line) for line in read("activations.jsonl")],
        prometheus_responses={},
        measured=[],
        end=until,
        invoker_log="".join(read("invoker.log")),
        new_pods={},
    )
    samples = read_recording(folder / "prometheus.jsonl.xz", 0, plan["until"])
    (tmp_path / "history").write_text("\n".join([*samples, "# EOF", ""]))
    with start_prometheus(tmp_path / "history") as url:
        with replay(replace(last, pods=list_pods(since)), tmp_path, prometheus=url) as path:
            collect.run(load_settings(path), now=lambda: since, only=["nodes", "placements"])
        with replay(last, tmp_path, prometheus=url) as path:
            collect_and_learn(last, load_settings(path))
    store = Store(tmp_path / "colocation.duckdb")
    nodes = store.read(lambda con: con.sql("SELECT activation_id, node FROM activation_usage").fetchall())
    is_right = [node == truth[name]["node"] for name, node in nodes if node and name in truth]
    assert all(is_right)
    assert len(is_right) >= 0.98 * 676
