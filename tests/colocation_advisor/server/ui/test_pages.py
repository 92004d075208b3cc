"""The content of the web UI's pages, without a browser."""

import re
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from unittest.mock import Mock

import httpx
import msgspec
import pytest

from colocation_advisor.server.ui import overview
from diagnosis.problems import published
from diagnosis.problems.published import encode_plan, rank_model
from featurestore.records.actions import Action, ActionKind
from featurestore.records.causes import Cause
from featurestore.records.finding_parts import FindingState
from featurestore.records.findings import Findings, NoisyNeighbour, Subject, Unexplained
from featurestore.snapshot import empty_snapshot
from pipeline.monitoring.inventory import Inventory
from testbed.fakes.snapshots import table
from tests.support.service import FakeBackend, serve_app
from tests.support.services.sample_findings import CART, ENCODE, UNTIL, WEB, build_snapshot, hour_row, loss_row

pytestmark = pytest.mark.slow

SNAPSHOT = build_snapshot()
BACKEND = FakeBackend(SNAPSHOT)


@pytest.fixture(scope="module")
def client() -> Iterator[httpx.Client]:
    with serve_app(BACKEND.app()) as url, httpx.Client(base_url=f"{url}/v1/pages") as client:
        yield client


def read_text(client: httpx.Client, path: str) -> str:
    return " ".join(re.sub(r"<[^>]*>", " ", client.get(path).raise_for_status().text).split())


def add_loss(monkeypatch: pytest.MonkeyPatch, *rows: dict) -> None:
    loss = table("hourly_loss", [*SNAPSHOT["hourly_loss"].to_pylist(), *rows])
    monkeypatch.setattr(BACKEND, "snapshot", replace(SNAPSHOT, tables={**SNAPSHOT.tables, "hourly_loss": loss}))


def test_pages_rate_the_usual_period_once_for_each_snapshot(
    client: httpx.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    rate = Mock(wraps=published.add_harm)
    monkeypatch.setattr(published, "add_harm", rate)
    for n_snapshots in (1, 2):
        monkeypatch.setattr(BACKEND, "snapshot", replace(SNAPSHOT))
        assert read_text(client, "overview") == read_text(client, "overview")
        assert rate.call_count == n_snapshots


def test_total_is_the_request_time_of_the_last_day(client: httpx.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    add_loss(monkeypatch, loss_row(WEB, ENCODE, 3150, hours_ago=25))
    text = read_text(client, "overview")
    assert "by cause: 2.1 h batch/encode 2.1 h batch/backup 90 s" in text  # 7,560 s and 90 s
    assert "Waiting summed over all pods, by cause: 24 h ops/logs 24 h" in text
    assert "20 → 26 ms for 34 % of requests" in text


def test_account_includes_crowding_but_no_unexplained_time(
    client: httpx.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With the 7,560 s and 90 s of their neighbours, the two lose 10,200 s and 3,600 s.
    parts = [(WEB, "crowding", 2640.0), (WEB, "unexplained", 600.0), (CART, "crowding", 3510.0)]
    add_loss(monkeypatch, *(hour_row(victim, "", cause=cause, request_s=lost_s) for victim, cause, lost_s in parts))
    text = read_text(client, "overview")
    assert "by cause: 3.8 h batch/encode 2.1 h batch/backup 90 s crowding 1.7 h" in text
    assert "by victim: 3.8 h shop/web 2.8 h shop/cart 60 min" in text
    assert "by cause: 2.8 h batch/encode 2.1 h crowding 44 min" in read_text(client, f"workload?name={WEB}")


def test_pages_say_what_cannot_be_seen(client: httpx.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    inventory = Inventory(blind_spots={"conntrack": ["container_sockets"]}, missing=["container_sockets"])
    findings = msgspec.structs.replace(rank_model(SNAPSHOT, "c1"), inventory=inventory)
    publish(monkeypatch, findings)
    assert "Cannot fully see conntrack. Missing: container_sockets." in read_text(client, "overview")


def test_pages_of_a_finding_from_pressure_show_the_waiting(client: httpx.Client) -> None:
    assert "Waiting caused, over all pods 24 h" in read_text(client, "workload?name=ops/logs")
    assert "Delay from named neighbours 24 h waiting" in read_text(client, "workload?name=shop/cache")


def test_a_finding_that_is_back_is_news(client: httpx.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    calm = [hour_row(WEB, ENCODE, hours, last_seen=None) for hours in range(2, 240)]
    add_loss(monkeypatch, loss_row(WEB, ENCODE, 5, hours_ago=240), *calm)
    assert re.findall(r"shop/(\w+) [^.]*\. Back again", read_text(client, "overview")) == ["web"]


@pytest.mark.parametrize(
    ("query", "victims"),
    [
        ("sort=-Severity", ["cache", "cart", "web"]),
        ("sort=Problem", ["cart", "web", "cache"]),
        ("sort=nothing&offset=1&utm_source=mail", ["cart", "cache"]),
        ("search=BATCH/enc", ["web"]),
    ],
)
def test_list_is_sorted_and_filtered(
    client: httpx.Client, monkeypatch: pytest.MonkeyPatch, query: str, victims: list[str]
) -> None:
    monkeypatch.setattr(overview, "TOP_PROBLEMS", 1)
    text = read_text(client, f"overview?table=All+problems&{query}").partition("All problems")[2]
    assert re.findall(r"slowed down shop/(\w+)", text) == victims


def publish(monkeypatch: pytest.MonkeyPatch, findings: Findings) -> None:
    plans = table("plans", [{"cluster": "c1", "document": encode_plan(findings)}])
    monkeypatch.setattr(BACKEND, "snapshot", replace(SNAPSHOT, tables={**SNAPSHOT.tables, "plans": plans}))


def test_a_problem_that_was_withdrawn_long_ago_says_so(client: httpx.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    since = UNTIL - timedelta(days=20)
    pair = NoisyNeighbour(victim=CART, aggressor=WEB, state=FindingState.WITHDRAWN, since=since, needs_action=False)
    publish(monkeypatch, Findings(findings=[pair]))
    overview = client.get("overview").text
    assert pair.problem_id in overview and "is-withdrawn" not in overview
    assert "is no longer supported" in read_text(client, f"problem?name={pair.id}")


def test_a_consequence_opens_the_problem_that_it_has_joined(
    client: httpx.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = rank_model(SNAPSHOT, "c1").findings[0]
    joined = Unexplained(victim=CART, slowdown=0.5, part_of=pair.problem_id, is_consequence=True)
    publish(monkeypatch, Findings(findings=[pair], other_causes=[joined]))
    text = read_text(client, f"problem?name={joined.problem_subject.id}")
    victims, consequences = text.partition("Victims")[2].split("Possible consequences")
    assert "shop/web batch/encode" in victims and "shop/cart" not in victims
    assert "shop/cart an unknown reason" in consequences


def test_problems_that_share_a_fix_show_it_once(client: httpx.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    pairs = rank_model(SNAPSHOT, "c1").findings
    ids = [pair.id for pair in pairs]
    action = Action(rank=1, kind=ActionKind.ADD_NODES, title="Add a node.", reason="", victims=[], finding_ids=ids)
    publish(monkeypatch, Findings(findings=pairs, plan=[action]))
    text = read_text(client, "overview")
    assert (text.count("Add a node."), text.count("The same as for batch/encode above")) == (1, 2)


@pytest.mark.parametrize(
    ("path", "status", "message"),
    [
        ("workload?name=shop/gone", 404, "may have been deleted"),
        ("node?name=gone", 404, "may have been removed"),
        ("workload", 400, "name: parameter is required"),
        ("overview?cluster=c9", 400, "available clusters: c1"),
        ("nothing", 404, "no page"),
    ],
)
def test_bad_request_says_why(client: httpx.Client, path: str, status: int, message: str) -> None:
    response = client.get(path)
    assert response.status_code == status
    assert message in response.json()["detail"]


@pytest.mark.parametrize(("victim", "ranks"), [(WEB, [1]), (CART, [])])
def test_action_is_shown_with_its_victim(
    client: httpx.Client, monkeypatch: pytest.MonkeyPatch, victim: str, ranks: list[int]
) -> None:
    subject = rank_model(SNAPSHOT, "c1").findings[0].subject if ranks else Subject(Cause.CPU_LIMIT, victim)
    action = Action(
        rank=1, kind=ActionKind.RAISE_LIMIT, title="Fix it.", reason="", victims=[victim], finding_ids=[subject.id]
    )
    findings = msgspec.structs.replace(rank_model(SNAPSHOT, "c1"), plan=[action])
    publish(monkeypatch, findings)
    for page in ("overview", f"problem?name={subject.id}", f"workload?name={victim}"):
        assert "Fix it." in read_text(client, page), page


def test_empty_store_is_explained(client: httpx.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BACKEND, "snapshot", empty_snapshot(UNTIL))
    for page, text in {
        "overview": "The results are not ready yet",
        "workloads": "after the first training",
        "nodes": "No node has been collected",
        "placement": "No decision of the webhook was found",
        "requirements": "No hardware intent",
        "health": "Nothing has been collected",
    }.items():
        assert text in read_text(client, page)


@pytest.mark.parametrize(
    ("victim", "example"),
    [("shop/rollout/web", "Rollout metadata: {name: web"), ("shop/cluster/db", "Deployment metadata: {name: cart")],
)
def test_example_manifest_has_the_kind_of_a_victim(
    client: httpx.Client, monkeypatch: pytest.MonkeyPatch, victim: str, example: str
) -> None:
    snapshot = build_snapshot(web=victim)
    nodes = table("nodes", [{"cluster": snapshot.clusters[0], "node": "n1"}])
    monkeypatch.setattr(BACKEND, "snapshot", replace(snapshot, tables={**snapshot.tables, "nodes": nodes}))
    assert f"kind: {example}" in read_text(client, "placement")


def test_a_cluster_without_known_nodes_offers_no_check_of_a_manifest(client: httpx.Client) -> None:
    assert "no manifest can be checked here" in read_text(client, "placement")


def test_a_bad_range_names_its_field_and_keeps_the_menu(client: httpx.Client, monkeypatch) -> None:
    monkeypatch.setattr(BACKEND, "snapshot", replace(SNAPSHOT, clusters=(*SNAPSHOT.clusters, "other")))
    response = client.get("overview", params={"cluster": SNAPSHOT.clusters[0], "since": "1h", "until": "2h"})
    assert response.status_code == 400
    assert "To: the range must end after its start" in response.text
    assert 'id="cluster"' in response.text


def test_a_total_says_what_it_leaves_out(client: httpx.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    add_loss(monkeypatch, loss_row(WEB, "", 120) | {"cause": "dependency", "origin": "a", "path": "db.example"})
    assert "It leaves out 2 min of waiting for callees" in read_text(client, "overview")


@pytest.mark.parametrize(
    ("zone", "time"), [("Asia/Tokyo", "21:00 JST"), ("../etc", "12:00 UTC"), ("Asia", "12:00 UTC")]
)
def test_times_are_in_the_browsers_zone(client: httpx.Client, zone: str, time: str) -> None:
    assert f"last seen 2026-03-01 {time}" in client.get("overview", headers={"Time-Zone": zone}).text


def test_the_timeline_has_a_lane_for_each_problem_and_round_local_times(client: httpx.Client) -> None:
    page = client.get("overview", headers={"Time-Zone": "Asia/Kolkata"}).text
    lanes = page.partition('class="lanes"')[2].partition("</section>")[0]
    assert re.findall(r"→ (\S+)</a>", lanes) == ["shop/web", "shop/cart", "shop/cache", "shop/cart"]
    # The day up to 12:00 UTC ends at 17:30 there.
    assert re.findall(r'class="time"[^>]*>([^<]+)', lanes) == ["Feb 28 18:00", "Mar 1", "06:00", "12:00"]


def test_a_range_from_grafana_without_data_says_so(client: httpx.Client) -> None:
    text = read_text(client, "overview?since=now-6h&until=now")
    assert "There is no data in this range." in text
    assert re.search(r"\((6|6\.\d|7) h\)", text), "the range starts at a full hour"
