"""Tests for request IDs in responses and logs."""

import json
from collections.abc import Iterator

import httpx
import pytest
import structlog
from structlog.contextvars import merge_contextvars
from structlog.testing import LogCapture

from colocation_advisor.server.auth import Token
from testbed.fakes.admission_reviews import encode_json, review
from tests.support.logs import capture_logs
from tests.support.service import FakeBackend, serve_app


def broken(*_: object) -> object:
    raise RuntimeError("simulated bug")


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    backend = FakeBackend()
    backend.decide_with = broken  # type: ignore[assignment]
    with serve_app(backend.app(Token("secret-token", None), recommend=broken)) as base_url:
        yield base_url


AUTHORIZATION = {"Authorization": "Bearer secret-token"}


@pytest.mark.parametrize("request_id", ["a", "0af7651916cd43dd8448eb211c80319c", "req-1:2/3+4=5_6.7", "x" * 128])
def test_valid_id_is_echoed(url: str, request_id: str) -> None:
    response = httpx.get(f"{url}/v1/nodes", headers={**AUTHORIZATION, "X-Request-Id": request_id})
    assert response.headers.get_list("x-request-id") == [request_id]


@pytest.mark.parametrize("request_id", ["", "a b", "x" * 129, "<script>", "-a", 'a"b', "a;b"])
def test_invalid_id_is_replaced(url: str, request_id: str) -> None:
    first, second = (
        httpx.get(f"{url}/v1/nodes", headers={**AUTHORIZATION, "X-Request-Id": request_id}) for _ in range(2)
    )
    assert first.headers["x-request-id"] != second.headers["x-request-id"]
    assert len(first.headers["x-request-id"]) == 32


@pytest.mark.parametrize(("path", "status"), [("/v1/nodes", 401), ("/nowhere", 401), ("/healthz", 200)])
def test_every_response_has_an_id(url: str, path: str, status: int) -> None:
    response = httpx.get(url + path)
    assert (response.status_code, len(response.headers["x-request-id"])) == (status, 32)


def test_internal_error_is_logged_with_request_id(url: str) -> None:
    capture = LogCapture()
    structlog.configure(processors=[merge_contextvars, capture])
    try:
        pod = {"kind": "Pod", "spec": {"containers": []}}
        response = httpx.post(
            f"{url}/v1/recommendations", content=json.dumps(pod), headers={**AUTHORIZATION, "X-Request-Id": "mine"}
        )
    finally:
        structlog.reset_defaults()
    assert (response.status_code, response.headers["x-request-id"]) == (500, "mine")
    [line] = [entry for entry in capture.entries if entry["event"] == "request failed"]
    assert line["request_id"] == "mine"


def test_the_webhook_logs_the_uid_of_the_review(url: str) -> None:
    admission_review = review()
    with capture_logs() as lines:
        response = httpx.post(f"{url}/mutate", content=encode_json(admission_review), headers=AUTHORIZATION)
    assert response.json()["response"]["allowed"] is True
    [line] = [entry for entry in lines if entry["event"] == "pod admitted unchanged after an error"]
    assert line["request_id"] == admission_review["request"]["uid"]
