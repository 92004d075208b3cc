"""Tests for the routes of the sources, the findings, the evidence and single decisions."""

import json
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import httpx
import msgspec
import pytest

from colocation_advisor.server.api.sources import build_sources_report
from featurestore.snapshot import Snapshot
from jobs.runtime import status_files
from pipeline.errors import BadInput, TemporaryError
from testbed.fakes.admission_reviews import encode_json, review
from testbed.fakes.snapshots import snapshot
from tests.support.service import AT, FakeBackend, make_decision, serve_app
from tests.support.services import sample_findings

HEALTH = [
    {"cluster": "c1", "source": "usage", "last_success": AT, "last_attempt": AT, "outcome": "ok", "reason": None,
     "rows": 5, "refused": 1, "watermark": AT - timedelta(minutes=5), "rows_total": 50, "errors_total": 0},
    {"cluster": "c1", "source": "nodes", "last_success": AT - timedelta(hours=1), "last_attempt": AT,
     "outcome": "failed", "reason": "timeout", "rows": 0, "refused": 0, "watermark": None, "rows_total": 7,
     "errors_total": 2},
]  # fmt: skip
SNAPSHOT = snapshot(
    AT,
    {"health": HEALTH},
    clusters=("c1", "c2"),
)


@pytest.fixture(scope="module")
def client() -> Iterator[httpx.Client]:
    with (
        serve_app(FakeBackend(SNAPSHOT).app(configured=("c0",))) as url,
        httpx.Client(base_url=url) as client,
    ):
        yield client


def _json(client: httpx.Client, path: str) -> dict[str, Any]:
    response = client.get(path)
    assert response.status_code == 200, response.text
    body: dict[str, Any] = response.json()
    return body


def test_sources_report_snapshot_and_data_age(client: httpx.Client) -> None:
    before = datetime.now(UTC)
    body = _json(client, "/v1/sources")
    assert (body["snapshot"], body["clusters"], body["models"]) == ("v1", ["c1", "c2"], {"c1": "m1"})
    assert body["created"] == "2026-03-01T12:00:00Z"
    assert body["age_s"] == pytest.approx((before - AT).total_seconds(), abs=60)
    assert (body["stale"], body["stale_after_s"]) == (True, 3600.0)
    nodes, usage = body["items"]
    assert (nodes["source"], nodes["outcome"], nodes["reason"], nodes["errors_total"]) == (
        "nodes", "failed", "timeout", 2
    )  # fmt: skip
    assert nodes["staleness_s"] == pytest.approx(body["age_s"] + 3600, abs=60)  # This source has no watermark.
    assert (usage["watermark"], usage["refused"]) == ("2026-03-01T11:55:00Z", 1)
    assert usage["staleness_s"] == pytest.approx(body["age_s"] + 300, abs=60)


@pytest.mark.slow
def test_staleness_follows_the_setting() -> None:
    with serve_app(FakeBackend(SNAPSHOT).app(stale_after=timedelta(days=36500))) as url:
        assert httpx.get(f"{url}/v1/sources").json()["stale"] is False


def test_source_is_stale_only_after_its_own_interval() -> None:
    """Nodes were listed an hour before the snapshot, and usage ends five minutes before it."""
    health = status_files.latest_health(SNAPSHOT, None)
    intervals = {"nodes": timedelta(days=1), "usage": timedelta(minutes=5)}
    for later, expected in ((timedelta(minutes=59), [False, False]), (timedelta(minutes=61), [False, True]),
                            (timedelta(hours=25), [True, True])):  # fmt: skip
        report = build_sources_report(SNAPSHOT, health, timedelta(hours=1), AT + later, intervals)
        assert [source.stale for source in report.items] == expected


@pytest.mark.slow
def test_findings_are_served_with_the_status_of_the_webhook() -> None:
    with serve_app(FakeBackend(sample_findings.build_snapshot()).app()) as url, httpx.Client(base_url=url) as client:
        body = _json(client, "/v1/findings")
        assert (body["cluster"], body["stale"], body["assessed"]) == ("c1", True, 3)
        assert [finding["slowdown"] for finding in body["findings"]] == [0.3, 0.8, 0.9]
        assert [status["acts"] for status in body["webhook"].values()] == [False] * 4
        assert client.get("/v1/findings?cluster=other").status_code == 400


@pytest.mark.slow
def test_newer_supervisor_status_overrides_snapshot(tmp_path: Path) -> None:
    later = AT.timestamp() + 60
    health = status_files.SourceHealth("c1", "nodes", later, later, "ok", "", 0, None, 8, 2)
    status_files.write_status(
        status_files.SupervisorStatus(written=later, health=[health]), tmp_path / status_files.STATUS_FILE
    )
    with serve_app(FakeBackend(SNAPSHOT, tmp_path).app()) as url:
        nodes, usage = httpx.get(f"{url}/v1/sources").json()["items"]
    assert (nodes["outcome"], nodes["last_success"], nodes["rows_total"]) == ("ok", "2026-03-01T12:01:00Z", 8)
    assert usage["outcome"] == "ok"


@pytest.mark.slow
def test_a_source_without_rows_is_not_ok_and_pages_name_one_that_is_down(tmp_path: Path) -> None:
    later = AT.timestamp() + 60
    health = [
        status_files.SourceHealth("c1", source, later, later, outcome, "", 0, None, 0, 0)
        for source, outcome in (("activations", "ok"), ("regions", "failed"), ("workflows", "ok"))
    ]
    status_files.write_status(
        status_files.SupervisorStatus(later, health=health), tmp_path / status_files.STATUS_FILE
    )
    with serve_app(FakeBackend(SNAPSHOT, tmp_path).app()) as url:
        sources = {each["source"]: each for each in httpx.get(f"{url}/v1/sources").json()["items"]}
        page = httpx.get(f"{url}/v1/pages/requirements?cluster=c1").text
    assert (sources["activations"]["outcome"], sources["activations"]["reason"]) == ("partial", "empty")
    assert sources["workflows"]["outcome"] == "ok"
    assert "regions failed, so this page may show old states" in page


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("/v1/findings", "cluster: parameter is required; choose one of c1, c2"),
        *(
            (path, "cluster 'c9': neither configured nor imported; available clusters: c0, c1, c2")
            for path in ("/v1/evidence?victim=a&aggressor=b&cluster=c9",)
        ),
        ("/v1/sources?cluster=c1", "cluster: unknown parameter; this route takes no parameters"),
        ("/v1/evidence?victim=a", "aggressor: parameter is required"),
    ],
)
def test_invalid_parameter_is_400(client: httpx.Client, path: str, message: str) -> None:
    response = client.get(path)
    assert (response.status_code, response.headers["content-type"]) == (400, "application/problem+json")
    assert response.json()["detail"].startswith(message)


def test_empty_snapshot_gives_empty_responses() -> None:
    with serve_app(FakeBackend().app()) as url, httpx.Client(base_url=url) as client:
        assert _json(client, "/v1/sources")["items"] == []


def test_evidence_returns_explanation_or_problem() -> None:
    calls: list[tuple[Any, ...]] = []

    def explain(
        current: Snapshot, victim: str, aggressor: str, cluster: str | None, node_type: str | None
    ) -> Sequence[Mapping[str, Any]]:
        calls.append((current.version, victim, aggressor, cluster, node_type))
        if victim == "nobody":
            raise BadInput("function 'nobody': no such function")
        if victim == "busy":
            raise TemporaryError("store", "busy", "colocation.duckdb: in use by another process")
        return [{"victim": victim, "meaning": "an explanation"}]

    with (
        serve_app(FakeBackend(SNAPSHOT).app(explain=explain)) as url,
        httpx.Client(base_url=url) as client,
    ):
        parameters = {"victim": "a/<b>", "aggressor": "c", "cluster": "c1", "node_type": "t"}
        body = client.get("/v1/evidence", params=parameters).json()
        assert body == {"snapshot": "v1", "total": 1, "items": [{"victim": "a/<b>", "meaning": "an explanation"}]}
        unknown = client.get("/v1/evidence?victim=nobody&aggressor=c")
        assert (unknown.status_code, unknown.json()["detail"]) == (400, "function 'nobody': no such function")
        busy = client.get("/v1/evidence?victim=busy&aggressor=c")
        assert (busy.status_code, busy.headers["content-type"]) == (503, "application/problem+json")
        assert busy.json()["detail"] == "colocation.duckdb: in use by another process"
    assert calls[0] == ("v1", "a/<b>", "c", "c1", "t")


def test_decision_comes_from_memory_or_store() -> None:
    backend = FakeBackend()
    row = {"decision": "old", "at": AT, "document": msgspec.Raw(b'{"reasons":[]}')}
    backend.decide_with = lambda request: make_decision(request, mode="require")
    with (
        serve_app(backend.app(stored=lambda name: row if name == "old" else None)) as url,
        httpx.Client(base_url=url) as client,
    ):
        client.post("/mutate", content=encode_json(review(uid="new")))
        body = _json(client, "/v1/decisions/new")
        assert (body["decision"], body["mode"], body["namespace"]) == ("new", "require", "team")
        assert body["document"] == {"why": "a test"}
        assert client.get("/v1/decisions/old").text == json.dumps(
            {"decision": "old", "at": "2026-03-01T12:00:00Z", "document": {"reasons": []}}, separators=(",", ":")
        )
        missing = client.get("/v1/decisions/none")
        assert (missing.status_code, missing.json()["detail"]) == (404, "decision 'none' not found")


def test_stored_outcome_is_added_to_recent_decision() -> None:
    backend = FakeBackend()
    rows: dict[str, Any] = {}

    def stored(name: str) -> Any:
        if isinstance(rows.get(name), Exception):
            raise rows[name]
        return rows.get(name)

    with serve_app(backend.app(stored=stored)) as url, httpx.Client(base_url=url) as client:
        client.post("/mutate", content=encode_json(review(uid="new")))
        assert _json(client, "/v1/decisions/new")["node"] is None
        rows["new"] = {"decision": "new", "node": "n1", "compliant": True, "document": msgspec.Raw(b"{}")}
        body = _json(client, "/v1/decisions/new")
        assert (body["node"], body["compliant"]) == ("n1", True)
        rows["new"] = BadInput("store.duckdb: not a DuckDB database")
        assert _json(client, "/v1/decisions/new")["decision"] == "new", "a recent decision does not need the store"
        rows["other"] = rows["new"] = TemporaryError("store", "busy", "in use by another process")
        assert _json(client, "/v1/decisions/new")["decision"] == "new"
        assert client.get("/v1/decisions/other").status_code == 503
