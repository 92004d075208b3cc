"""Tests for the spans of HTTP requests."""

from collections.abc import Iterator

import httpx
import pytest

from jobs.config import TraceSettings
from jobs.runtime import tracing
from jobs.server.auth import Token
from tests.support.otlp import ReceivedSpan, Receiver, run_otlp_receiver
from tests.support.service import FakeBackend, encode_json, review, serve_app, wait_until

AUTHORIZATION = {"Authorization": "Bearer secret-token"}


@pytest.fixture
def receiver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Receiver]:
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "20")  # Milliseconds. A span ends after its response is sent.
    with run_otlp_receiver() as running:
        yield running


@pytest.fixture
def backend() -> FakeBackend:
    return FakeBackend()


@pytest.fixture
def url(receiver: Receiver, backend: FakeBackend) -> Iterator[str]:
    tracing.start(TraceSettings(endpoint=receiver.url), "serve")
    try:
        with serve_app(backend.app(Token("secret-token", None))) as base_url:
            yield base_url
    finally:
        tracing.close()


def only_span(receiver: Receiver) -> ReceivedSpan:
    wait_until(lambda: receiver.spans)
    [span] = receiver.spans
    return span


def test_admission_span_has_review_uid(url: str, receiver: Receiver, backend: FakeBackend) -> None:
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": [{"env": "hidden"}]}}
    assert httpx.post(f"{url}/mutate", content=encode_json(review(pod)), headers=AUTHORIZATION).status_code == 200
    span = only_span(receiver)
    assert span.name == "POST /mutate"
    assert span.attributes == {
        "http.request.method": "POST",
        "url.path": "/mutate",
        "http.route": "/mutate",
        "http.response.status_code": 200,
        "request.id": "u-1",
        "k8s.namespace.name": "team",
        "k8s.pod.name": "p",
        "colocation.mode": "prefer",
        "colocation.outcome": "patched",
        "colocation.reason": "none",
        "colocation.function": "guest/hello",
        "colocation.dry_run": False,
    }
    sent = b"".join(receiver.bodies)
    assert b"secret-token" not in sent
    assert b"hidden" not in sent


def test_failed_admission_span_is_marked(url: str, receiver: Receiver, backend: FakeBackend) -> None:
    def broken(*_: object) -> object:
        raise RuntimeError("sensitive text")

    backend.decide_with = broken  # type: ignore[assignment]
    response = httpx.post(f"{url}/mutate", content=encode_json(review()), headers=AUTHORIZATION)
    assert response.json()["response"]["allowed"] is True
    span = only_span(receiver)
    assert (span.failed, span.attributes["error.type"], span.attributes["request.id"]) == (
        True,
        "RuntimeError",
        "u-1",
    )
    assert b"sensitive text" not in b"".join(receiver.bodies)


def test_api_span_has_request_id(url: str, receiver: Receiver) -> None:
    response = httpx.get(
        f"{url}/v1/nodes", headers={**AUTHORIZATION, "X-Request-Id": "mine"}, params={"cluster": "c1"}
    )
    span = only_span(receiver)
    assert (span.name, span.attributes["request.id"]) == ("GET /v1/nodes", response.headers["x-request-id"])
    assert span.attributes["request.id"] == "mine"
    assert span.attributes["http.response.status_code"] == 200


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("/v1/decisions/abc", "GET /v1/decisions/{decision}"),
        ("/projects/p1/composite-apps/ca1/v1/deployment-intent-groups/d1/hpa-intents", None),
        ("/nowhere/at/all", "GET"),
    ],
)
def test_span_name_is_route_template(path: str, name: str | None, url: str, receiver: Receiver) -> None:
    httpx.get(url + path, headers=AUTHORIZATION)
    span_name = only_span(receiver).name
    assert span_name == name if name is not None else span_name.startswith("GET /v2/projects/{")


def test_unauthorized_request_is_traced(url: str, receiver: Receiver) -> None:
    assert httpx.get(f"{url}/v1/nodes").status_code == 401
    span = only_span(receiver)
    assert (span.attributes["http.response.status_code"], span.failed) == (401, False)


def test_span_joins_callers_trace(url: str, receiver: Receiver) -> None:
    trace, parent = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
    httpx.get(f"{url}/v1/nodes", headers={**AUTHORIZATION, "traceparent": f"00-{trace}-{parent}-01"})
    span = only_span(receiver)
    assert (span.trace, span.parent) == (trace, parent)


@pytest.mark.parametrize("path", ["/healthz", "/readyz", "/metrics", "/", "/page/page.css"])
def test_probes_metrics_and_static_files_are_not_traced(path: str, url: str, receiver: Receiver) -> None:
    assert httpx.get(url + path, headers=AUTHORIZATION).status_code == 200
    httpx.get(f"{url}/v1/nodes", headers=AUTHORIZATION)
    assert only_span(receiver).name == "GET /v1/nodes"


def test_internal_error_span_is_marked(receiver: Receiver, backend: FakeBackend) -> None:
    def broken(*_: object) -> object:
        raise RuntimeError("sensitive text")

    with (
        tracing.session(TraceSettings(endpoint=receiver.url), "serve"),
        serve_app(backend.app(recommend=broken)) as url,
    ):
        response = httpx.post(f"{url}/v1/recommendations", json={"kind": "Pod", "spec": {"containers": []}})
    assert response.status_code == 500
    span = only_span(receiver)
    assert (span.failed, span.attributes["http.response.status_code"]) == (True, 500)
