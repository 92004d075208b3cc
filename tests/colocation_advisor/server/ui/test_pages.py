"""The content of the web UI's pages, without a browser."""

import re
from collections.abc import Iterator
from dataclasses import replace

import httpx
import msgspec
import pytest

from featurestore.findings.published import encode_plan, rank_model
from featurestore.records.causes import Cause
from featurestore.records.finding_parts import Action, ActionKind
from featurestore.records.findings import Subject
from featurestore.snapshot import empty_snapshot
from pipeline.inventory import Inventory
from tests.support.sample_findings import CART, ENCODE, UNTIL, WEB, build_snapshot, hour_row, loss_row
from tests.support.service import FakeBackend, serve_app
from tests.support.snapshots import table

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


@pytest.mark.parametrize("page", ["overview", "findings"])
def test_pages_say_what_cannot_be_seen(client: httpx.Client, monkeypatch: pytest.MonkeyPatch, page: str) -> None:
    inventory = Inventory(blind_spots={"conntrack": ["container_sockets"]}, missing=["container_sockets"])
    findings = msgspec.structs.replace(rank_model(SNAPSHOT, "c1"), inventory=inventory)
    plans = table("plans", [{"cluster": "c1", "document": encode_plan(findings)}])
    monkeypatch.setattr(BACKEND, "snapshot", replace(SNAPSHOT, tables={**SNAPSHOT.tables, "plans": plans}))
    assert "Cannot fully see conntrack. Missing: container_sockets." in read_text(client, page)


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
        ("sort=-Harm", ["cache", "cart", "web"]),
        ("sort=-Total+delay", ["cache", "web", "cart"]),
        ("sort=Aggressor", ["cart", "web", "cache"]),
        ("sort=nothing&offset=1&utm_source=mail", ["cart", "cache"]),
        ("namespace=ops", ["cache"]),
        ("search=CronJob/enc", ["web"]),
    ],
)
def test_list_is_sorted_and_filtered(client: httpx.Client, query: str, victims: list[str]) -> None:
    text = read_text(client, f"findings?table=Noisy+neighbours&{query}")
    assert re.findall(r"shop/(\w+) (?:batch|ops)/", text) == victims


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
    tables = {
        **SNAPSHOT.tables,
        "plans": table("plans", [{"cluster": "c1", "document": encode_plan(findings)}]),
    }
    monkeypatch.setattr(BACKEND, "snapshot", replace(SNAPSHOT, tables=tables))
    for page in ("overview", "findings", f"workload?name={victim}"):
        assert "Fix it." in read_text(client, page), page


def test_empty_store_is_explained(client: httpx.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BACKEND, "snapshot", empty_snapshot(UNTIL))
    for page, text in {
        "overview": "Nothing has been learned yet",
        "findings": "no data on any workload",
        "workloads": "after the first training",
        "nodes": "No node has been collected",
        "placement": "No decision was found",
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
    monkeypatch.setattr(BACKEND, "snapshot", build_snapshot(web=victim))
    assert f"kind: {example}" in read_text(client, "placement")


@pytest.mark.parametrize(
    ("zone", "time"), [("Asia/Tokyo", "21:00 JST"), ("../etc", "12:00 UTC"), ("Asia", "12:00 UTC")]
)
def test_times_are_in_the_browsers_zone(client: httpx.Client, zone: str, time: str) -> None:
    assert f"last seen 2026-03-01 {time}" in client.get("overview", headers={"Time-Zone": zone}).text


def test_a_range_from_grafana_without_data_says_so(client: httpx.Client) -> None:
    text = read_text(client, "overview?since=now-6h&until=now")
    assert "There is no data in this range." in text
    assert re.search(r"\((6|6\.\d|7) h\)", text), "the range starts at a full hour"
