"""The content of the web UI's pages, without a browser."""

import re
from collections.abc import Iterator
from dataclasses import replace

import httpx
import msgspec
import pyarrow as pa
import pytest

from featurestore.finding_records import Action, ActionKind, Cause
from featurestore.findings.published import encode_plan, rank_model
from featurestore.findings.records import Resolution, Subject
from featurestore.snapshot import TABLES, empty_snapshot
from tests.support.sample_findings import CART, ENCODE, UNTIL, WEB, assessment, build_snapshot
from tests.support.service import FakeBackend, serve_app
from tests.support.snapshots import table

SNAPSHOT = build_snapshot()
BACKEND = FakeBackend(SNAPSHOT)


@pytest.fixture(scope="module")
def client() -> Iterator[httpx.Client]:
    with serve_app(BACKEND.app()) as url, httpx.Client(base_url=f"{url}/v1/pages") as client:
        yield client


def read_text(client: httpx.Client, path: str) -> str:
    return " ".join(re.sub(r"<[^>]*>", " ", client.get(path).raise_for_status().text).split())


def test_total_leaves_out_pressure_and_resolved_findings(
    client: httpx.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = read_text(client, "overview")
    assert "Lost to noisy neighbours 2.1 h/day" in text  # 7,560 s and 90 s
    assert "by cause: 2.1 h/day batch/encode 2.1 h/day batch/backup 90 s/day Request time" in text
    assert "Waiting by cause: 24 h/day ops/logs 24 h/day" in text
    subject = Subject(Cause.NEIGHBOUR, WEB, ENCODE)
    record = {**subject._asdict(), "id": subject.id, "cluster": "c1", "state": "resolved"}
    record.update(first_seen=UNTIL, last_seen=UNTIL, resolved_at=UNTIL, resolution=next(iter(Resolution)))
    tracked = pa.Table.from_pylist([record], TABLES["tracked_findings"])
    monkeypatch.setattr(
        BACKEND, "snapshot", replace(SNAPSHOT, tables={**SNAPSHOT.tables, "tracked_findings": tracked})
    )
    text = read_text(client, "overview")
    assert "Lost to noisy neighbours 90 s/day" in text
    assert "by cause: 2.1 h/day batch/backup 90 s/day resolved by now 2.1 h/day" in text
    assert "by victim: 2.1 h/day shop/cart 90 s/day resolved by now 2.1 h/day" in text
    assert "Resolved." in read_text(client, f"workload?name={WEB}")


def test_account_includes_crowding_and_unexplained_time(
    client: httpx.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [
        assessment(WEB, latency_crowding_s_per_day=2640.0, latency_unexplained_s_per_day=600.0),  # With 7,560 s: 3 h
        assessment(CART, latency_crowding_s_per_day=3510.0),  # With 90 s: 1 h
    ]
    tables = {**SNAPSHOT.tables, "workload_assessments": table("workload_assessments", rows)}
    monkeypatch.setattr(BACKEND, "snapshot", replace(SNAPSHOT, tables=tables))
    text = read_text(client, "overview")
    assert "4 h/day of request time (53 % noisy neighbours, 43 % crowding, 4 % unexplained). Crowding is" in text
    assert "by victim: 4 h/day shop/web 3 h/day shop/cart 60 min/day" in text
    text = read_text(client, f"workload?name={WEB}")
    assert "by cause: 3 h/day batch/encode 2.1 h/day crowding 44 min/day unexplained 10 min/day" in text


def test_pages_of_a_finding_from_pressure_show_the_waiting(client: httpx.Client) -> None:
    assert "Makes its neighbours wait 24 h/day" in read_text(client, "workload?name=ops/logs")
    assert "Lost to noisy neighbours 24 h/day waiting" in read_text(client, "workload?name=shop/cache")


def test_open_finding_of_an_earlier_fit_is_named(client: httpx.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    subject = Subject(Cause.NEIGHBOUR, WEB, "ci/job/build")
    record = {**subject._asdict(), "id": subject.id, "cluster": "c1", "state": "open"}
    record.update(first_seen=UNTIL, last_seen=UNTIL)
    tables = {**SNAPSHOT.tables, "tracked_findings": pa.Table.from_pylist([record], TABLES["tracked_findings"])}
    monkeypatch.setattr(BACKEND, "snapshot", replace(SNAPSHOT, tables=tables))
    assert "last fit: ci/build slowed down shop/web" in read_text(client, "workload?name=ci/job/build")


@pytest.mark.parametrize(
    ("query", "victims"),
    [
        ("sort=-Slowdown", ["cache", "cart", "web"]),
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
    action = Action(rank=1, kind=ActionKind.RAISE_LIMIT, title="Fix it.", reason="", victims=[victim], findings=ranks)
    findings = msgspec.structs.replace(rank_model(SNAPSHOT, "c1"), plan=[action])
    common = {"cluster": "c1", "state": "open", "first_seen": UNTIL, "last_seen": UNTIL}
    records = [{**each.subject._asdict(), "id": each.subject.id, **common} for each in findings.all_causes]
    tables = {
        **SNAPSHOT.tables,
        "plans": table("plans", [{"cluster": "c1", "document": encode_plan(findings)}]),
        "tracked_findings": table("tracked_findings", records),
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
