"""Tests for the writer's replication endpoints and for write requests sent to a replica."""

import base64
import hashlib
from collections.abc import Iterator
from pathlib import Path

import httpx
import msgspec
import pytest

from colocation_advisor.server.auth import Token
from featurestore.store.engine import control_store as store_control
from featurestore.store.engine.control_store import ControlStore
from featurestore.store.engine.database import Store
from featurestore.store.writes import decision_spool
from interference.registry import snapshot_file
from jobs.config import StoreSettings
from testbed.fakes.admission_reviews import encode_json, review
from testbed.fakes.snapshots import snapshot
from tests.featurestore.store.test_decision_spool import decision
from tests.support.service import AT, FakeBackend, serve_app


@pytest.fixture
def store(tmp_path: Path) -> StoreSettings:
    return StoreSettings(path=tmp_path / "store.duckdb")


@pytest.fixture
def writer(store: StoreSettings) -> Iterator[httpx.Client]:
    with serve_app(FakeBackend().app(store=store)) as url, httpx.Client(base_url=url) as client:
        yield client


def test_snapshot_download_is_conditional(writer: httpx.Client, store: StoreSettings) -> None:
    assert writer.get("/v1/replication/snapshot").status_code == 404
    for version in ("first", "second"):
        snapshot_file.write_snapshot(snapshot(AT, {}, version=version), store.snapshot)
        content = store.snapshot.read_bytes()
        response = writer.get("/v1/replication/snapshot")
        assert response.content == content
        digest = hashlib.sha256(content)
        assert response.headers["etag"] == f'"{digest.hexdigest()}"'
        assert response.headers["repr-digest"] == f"sha-256=:{base64.b64encode(digest.digest()).decode()}:"
        conditional = {"If-None-Match": f'"other", W/"{digest.hexdigest()}"'}
        again = writer.get("/v1/replication/snapshot", headers=conditional)
        assert (again.status_code, again.content) == (304, b"")
        assert writer.get("/v1/replication/snapshot", headers={"If-None-Match": '"other"'}).status_code == 200


def test_control_store_download_is_conditional(writer: httpx.Client, store: StoreSettings, tmp_path: Path) -> None:
    control, other = ControlStore(store.control), ControlStore(tmp_path / "other.sqlite")
    empty = writer.get("/v1/replication/control")
    control.write(lambda con: store_control.add_item(con, "", "projects", "projects/p1", {}, AT))
    response = writer.get("/v1/replication/control", headers={"If-None-Match": empty.headers["etag"]})
    store_control.restore_control_store(other, response.content)
    assert [item.path for item in other.read(lambda con: store_control.list_descendants(con, ""))] == ["projects/p1"]
    conditional = {"If-None-Match": response.headers["etag"]}
    assert writer.get("/v1/replication/control", headers=conditional).status_code == 304


def test_forwarded_decisions_are_spooled_once(writer: httpx.Client, store: StoreSettings) -> None:
    lines = b"".join(msgspec.json.encode(decision(number)) + b"\n" for number in range(3))
    for _ in range(2):
        response = writer.post("/v1/replication/decisions", content=lines + b"no decision\n")
        assert response.json() == {"accepted": 3, "refused": 1}
    assert decision_spool.flush_spool(Store(store.spool.parent / "db"), store.spool).rows == 3


def test_unwritable_spool_is_503(writer: httpx.Client, store: StoreSettings) -> None:
    store.spool.write_text("a file")
    line = msgspec.json.encode(decision(1))
    assert writer.post("/v1/replication/decisions", content=line).status_code == 503


@pytest.mark.slow
@pytest.mark.parametrize(("method", "name"), [("GET", "snapshot"), ("GET", "control"), ("POST", "decisions")])
@pytest.mark.parametrize("token", [Token(None, None), Token("everything", None)], ids=["open", "guarded"])
def test_replica_token_opens_only_replication_routes(
    store: StoreSettings, method: str, name: str, token: Token
) -> None:
    route = f"/v1/replication/{name}"
    app = FakeBackend().app(store=store, token=token, replica_token=Token("replica", None))
    with serve_app(app) as url, httpx.Client(base_url=url) as client:

        def status_of(path: str, bearer: str | None) -> int:
            headers = {"Authorization": f"Bearer {bearer}"} if bearer else {}
            return client.request(method, path, headers=headers).status_code

        assert status_of(route, None) == status_of(route, "wrong") == 401
        assert status_of(route, "replica") in (200, 404)
        assert status_of(route, "everything") == (401 if not token.is_configured else status_of(route, "replica"))
        if token.is_configured:
            assert client.get("/v1/nodes", headers={"Authorization": "Bearer replica"}).status_code == 401


def test_replica_serves_reads_and_rejects_writes(store: StoreSettings) -> None:
    app = FakeBackend().app(store=store, writer="https://writer:443")
    with serve_app(app) as url, httpx.Client(base_url=url) as client:
        for method, path in (
            ("POST", "/v2/projects"),
            ("PUT", "/v2/projects/p1"),
            ("DELETE", "/v2/projects/p1"),
            ("POST", "/v1/host-constraints"),
            ("DELETE", "/v1/host-constraints/ex"),
            ("POST", "/v1/replication/decisions"),
        ):
            response = client.request(method, path, content=b"{}" if method != "DELETE" else None)
            assert response.status_code == 421, path
            assert (
                response.json()["detail"]
                == "this server is a read-only replica; send the request to the writer at https://writer:443"
            )
        assert client.post("/mutate", content=encode_json(review())).json()["response"]["allowed"] is True
        assert client.post("/v1/recommendations", json={"kind": "Pod", "spec": {}}).status_code == 200
        assert client.get("/v1/nodes").status_code == 200
    assert not store.control.exists()
