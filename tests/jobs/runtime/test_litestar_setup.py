"""Tests for the path and method rules that `Api` adds to Litestar."""

from collections.abc import Iterator

import httpx
import pytest

from colocation_advisor.server.auth import Token
from tests.support.service import FakeBackend, serve_app


@pytest.fixture(scope="module")
def client() -> Iterator[httpx.Client]:
    with serve_app(FakeBackend().app(replica_token=Token("replica"))) as url, httpx.Client(base_url=url) as client:
        yield client


@pytest.mark.parametrize(
    "path", ["//v1/replication/control", "/v1//replication/control", "/v1/%2Freplication/control"]
)
def test_repeated_slashes_do_not_bypass_authentication(client: httpx.Client, path: str) -> None:
    assert client.get("/v1/replication/control").status_code == 401
    assert client.get(f"{client.base_url}{path}").status_code == 404


def test_trailing_slash_redirects_to_an_existing_route(client: httpx.Client) -> None:
    response = client.get("/v1/nodes/?limit=1")
    assert (response.status_code, response.headers["location"]) == (307, "/v1/nodes?limit=1")
    assert client.get("/v1/nothing/").status_code == 404


def test_head_is_served_and_options_is_not(client: httpx.Client) -> None:
    head = client.head("/healthz")
    assert (head.status_code, head.headers["content-length"], head.content) == (200, "3", b"")
    options = client.options("/healthz")
    assert (options.status_code, options.headers["allow"]) == (405, "GET, HEAD")


def test_litestar_schema_routes_are_not_served(client: httpx.Client) -> None:
    assert client.get("/schema/openapi.json").status_code == 404
