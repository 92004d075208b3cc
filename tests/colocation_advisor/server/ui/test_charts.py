"""The data that the charts and the links of a namespace's pages hold."""

import html
import json
import re
from collections.abc import Iterator
from datetime import timedelta

import httpx
import pytest

from diagnosis.problems.published import read_incidents
from diagnosis.team_access.namespaces import make_alias
from featurestore.records.causes import Cause
from featurestore.records.findings import Subject
from featurestore.snapshot import Snapshot
from featurestore.store.engine.database import Store
from testbed.fakes.plan_clusters import WEB
from tests.support.service import FakeBackend, serve_app
from tests.support.services import team_cluster
from tests.support.services.sample_findings import CART, UNTIL, build_snapshot

KILLED_AT = (UNTIL - timedelta(hours=20)).timestamp()


@pytest.fixture(scope="module")
def snapshot() -> Snapshot:
    return team_cluster.build_snapshot()


@pytest.fixture(scope="module")
def client(snapshot: Snapshot, tmp_path_factory: pytest.TempPathFactory) -> Iterator[httpx.Client]:
    app = FakeBackend(snapshot).app(store=team_cluster.write_store(tmp_path_factory.mktemp("charts")))
    with serve_app(app) as url, httpx.Client(base_url=f"{url}/v1/pages", timeout=60) as client:
        yield client


def read_charts(client: httpx.Client, path: str) -> list[dict]:
    page = client.get(path).raise_for_status().text
    return [json.loads(html.unescape(data)) for data in re.findall('data-chart="(.*?)"', page)]


def test_a_timeline_has_each_replica_in_milliseconds_and_only_the_incidents_of_its_range(client) -> None:
    _, latency, usage = read_charts(client, f"workload?name={WEB}")
    assert (latency["unit"], usage["unit"]) == ("ms", "cores")
    peaks = [max(filter(None, line["values"])) for line in latency["lines"]]
    assert peaks == pytest.approx([30, 40, 20], rel=0.01)
    assert [mark["at"] for mark in latency["marks"]] == [KILLED_AT]


def test_an_incident_has_the_usage_the_capacity_and_the_kill(client, snapshot) -> None:
    usage, *_ = read_charts(client, f"problem?name={read_incidents(snapshot, 'c1')[-1].id}")
    last_bytes = {line["label"].split()[-1]: line["values"][-1] * 2**30 for line in usage["lines"]}
    assert last_bytes == pytest.approx({"(victim)": 0, "(culprit)": 4e9, "capacity": 8e9}, rel=0.001)
    assert {mark["at"] for mark in usage["marks"]} == {KILLED_AT}


def test_the_trend_leaves_hours_without_data_empty(client) -> None:
    trend, *_ = read_charts(client, "overview?since=2026-02-28&until=2026-03-02")
    values = trend["lines"][0]["values"]
    assert trend["unit"] == "min"
    assert values == [13.83, *27 * [None], 13.83, 13.83]  # 600, 60, 150 and 20 s


def test_an_operator_sees_the_name_behind_an_alias(client, snapshot) -> None:
    page = client.get("workload", params={"name": make_alias(snapshot, team_cluster.HOG)}).text
    assert "secret-a/secret-hog</h1>" in page


def test_a_cpu_limit_is_drawn_with_its_throttling(tmp_path) -> None:
    store = team_cluster.write_store(tmp_path)
    change = "UPDATE windows SET workload = ?, throttled_ratio = if(node = 'n1', 0.5, 0.1) WHERE workload = ?"
    Store(store.path).write(lambda con: con.execute(change, [CART, WEB]))
    app = FakeBackend(build_snapshot()).app(store=store)
    with serve_app(app) as url, httpx.Client(base_url=f"{url}/v1/pages", timeout=60) as client:
        _, throttling = read_charts(client, f"problem?name={Subject(Cause.CPU_LIMIT, CART).id}")
    assert (throttling["unit"], set(throttling["lines"][0]["values"])) == ("%", {30})
