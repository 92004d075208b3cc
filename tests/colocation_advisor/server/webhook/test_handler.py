"""The webhook handler on a real server: its responses, and that it fails open."""

import base64
import json
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import jsonpatch
import pytest
from msgspec.structs import replace

from colocation_advisor.server.webhook.admission_review import AdmissionRequest
from colocation_advisor.server.webhook.handler import AdmissionResult
from pipeline.errors import BadInput
from testbed.fakes.admission_reviews import encode_json, review
from tests.support.logs import capture_logs
from tests.support.service import FakeBackend, make_decision, serve_app


@pytest.fixture(scope="module")
def served() -> Iterator[tuple[FakeBackend, httpx.Client]]:
    fakes = FakeBackend()
    with serve_app(fakes.app()) as url, httpx.Client(base_url=url) as client:
        yield fakes, client


@pytest.fixture
def fakes(served: tuple[FakeBackend, httpx.Client]) -> FakeBackend:
    served[0].reset()
    return served[0]


@pytest.fixture
def client(served: tuple[FakeBackend, httpx.Client]) -> httpx.Client:
    return served[1]


def test_real_review_gets_its_uid_and_a_valid_patch(client: httpx.Client, fakes: FakeBackend, real: Path) -> None:
    body = (real / "admission_v1_pod_named.json").read_bytes()
    reply = client.post("/mutate", content=body)
    assert reply.status_code == 200
    assert reply.headers["content-type"] == "application/json"
    document = reply.json()
    assert document["apiVersion"] == "admission.k8s.io/v1"
    assert document["kind"] == "AdmissionReview"
    response = document["response"]
    assert response["uid"] == "1299d386-525b-4032-98ae-1949f69f9cfc"
    assert response["allowed"] is True
    assert response["patchType"] == "JSONPatch"
    pod = json.loads(body)["request"]["object"]
    patched = jsonpatch.apply_patch(pod, json.loads(base64.b64decode(response["patch"])))
    assert patched["metadata"]["labels"] == {"env": "test", "decided": "yes"}
    assert [result.decision.decision for result in fakes.recorded] == ["1299d386-525b-4032-98ae-1949f69f9cfc"]
    assert fakes.requests[0].namespace == "default"


def test_patch_type_is_omitted_without_a_patch(client: httpx.Client, fakes: FakeBackend) -> None:
    fakes.decide_with = lambda request: make_decision(request, patch=b"", outcome="unchanged")
    response = client.post("/mutate", content=encode_json(review())).json()["response"]
    assert response == {"uid": "u-1", "allowed": True}


@pytest.mark.parametrize("error", [RuntimeError("lost"), KeyError("node"), MemoryError(), RecursionError()])
def test_error_in_the_rules_admits_the_pod_unchanged_and_is_counted(
    client: httpx.Client, fakes: FakeBackend, error: Exception
) -> None:
    def fail(_request: AdmissionRequest) -> AdmissionResult:
        raise error

    fakes.decide_with = fail
    reply = client.post("/mutate", content=encode_json(review()))
    assert reply.json()["response"] == {"uid": "u-1", "allowed": True}
    assert sum(fakes.counters.errors.values()) == 1
    assert not fakes.recorded


def test_error_while_recording_admits_the_pod(client: httpx.Client, fakes: FakeBackend) -> None:
    fakes.recorded = None  # type: ignore[assignment]
    assert client.post("/mutate", content=encode_json(review())).json()["response"]["allowed"] is True
    assert dict(fakes.counters.errors) == {"attribute_error": 1}


def test_decision_is_counted_as_dropped_if_the_queue_is_full(client: httpx.Client, fakes: FakeBackend) -> None:
    fakes.has_capacity = False
    assert "patch" in client.post("/mutate", content=encode_json(review())).json()["response"]
    assert fakes.counters.dropped == 1


def test_reinvocation_is_recorded_but_not_counted_as_a_pod(client: httpx.Client, fakes: FakeBackend) -> None:
    client.post("/mutate", content=encode_json(review()))
    fakes.decide_with = lambda request: replace(make_decision(request), is_reinvocation=True)
    client.post("/mutate", content=encode_json(review()))
    assert (len(fakes.recorded), fakes.counters.decisions.total()) == (2, 1)


def test_dry_run_is_patched_but_neither_recorded_nor_counted(client: httpx.Client, fakes: FakeBackend) -> None:
    response = client.post("/mutate", content=encode_json(review(dryRun=True))).json()["response"]
    assert "patch" in response
    assert fakes.dry_runs == [True]
    assert not fakes.recorded
    assert not fakes.counters.decisions


@pytest.mark.parametrize(
    "changes",
    [
        {"operation": "UPDATE"},
        {"operation": "DELETE", "object": None},
        {"kind": {"group": "apps", "version": "v1", "kind": "Deployment"}},
        {"kind": {"group": "example.org", "version": "v1", "kind": "Pod"}},
        {"subResource": "binding"},
    ],
)
def test_other_requests_are_allowed_without_evaluation(
    client: httpx.Client, fakes: FakeBackend, changes: dict[str, object]
) -> None:
    response = client.post("/mutate", content=encode_json(review(**changes))).json()["response"]
    assert response == {"uid": "u-1", "allowed": True}
    assert not fakes.requests


def test_review_with_a_malformed_field_is_allowed(client: httpx.Client, fakes: FakeBackend) -> None:
    response = client.post("/mutate", content=encode_json(review(namespace=7))).json()["response"]
    assert response == {"uid": "u-1", "allowed": True}
    assert dict(fakes.counters.errors) == {"malformed_review": 1}


def test_longest_uid_is_accepted_and_overlong_namespace_is_not_evaluated(
    client: httpx.Client, fakes: FakeBackend
) -> None:
    longest = "u" * 128
    response = client.post("/mutate", content=encode_json(review(uid=longest))).json()["response"]
    assert (response["uid"], [result.decision.decision for result in fakes.recorded]) == (longest, [longest])
    response = client.post("/mutate", content=encode_json(review(namespace="n" * 254))).json()["response"]
    assert response == {"uid": "u-1", "allowed": True}
    assert (len(fakes.recorded), dict(fakes.counters.errors)) == (1, {"malformed_review": 1})


def test_long_error_is_truncated_in_the_log(client: httpx.Client, fakes: FakeBackend) -> None:
    def fail(request: AdmissionRequest) -> AdmissionResult:
        raise BadInput("x" * 1_000_000)

    fakes.decide_with = fail
    with capture_logs() as logs:
        assert client.post("/mutate", content=encode_json(review())).json()["response"]["allowed"]
    [line] = [entry for entry in logs if entry.get("cause") == "bad_input"]
    assert len(line["error"]) == 1000
    assert line["error"].startswith("BadInput: xxx")


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        (b"", "empty"),
        (b"not json", "not_json"),
        (b"[]", "not_a_review"),
        (b"{}", "not_a_review"),
        (b"<html></html>", "not_json"),
        (b"\xff\xfe", "not_utf8"),
        (encode_json(review(uid="?")).replace(b"?", b"\xff\xfe"), "not_utf8"),
        (b"[" * 100_000, "not_a_review"),
        (
            encode_json({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": {"kind": "Pod"}}),
            "not_a_review",
        ),
        (encode_json({**review(), "apiVersion": "admission.k8s.io/v1beta1"}), "not_a_review"),
        (encode_json({**review(), "kind": "Pod"}), "not_a_review"),
        (encode_json(review(uid="")), "not_a_review"),
        (encode_json(review(uid="u" * 129)), "not_a_review"),
        (encode_json(review(uid="u" * 129, namespace=7)), "not_a_review"),
    ],
)
def test_invalid_body_gets_a_problem_document_and_is_counted(
    client: httpx.Client, fakes: FakeBackend, body: bytes, cause: str
) -> None:
    reply = client.post("/mutate", content=body)
    assert reply.status_code == 400
    assert reply.headers["content-type"] == "application/problem+json"
    problem = reply.json()
    assert problem["status"] == 400
    assert problem["title"] == "Bad Request"
    assert "AdmissionReview" in problem["detail"]
    assert not fakes.requests
    assert (dict(fakes.counters.rejections), dict(fakes.counters.errors)) == ({cause: 1}, {})
    assert f'colocation_webhook_rejected_total{{cause="{cause}"}} 1.0' in client.get("/metrics").text


def test_oversized_body_is_rejected(client: httpx.Client, fakes: FakeBackend) -> None:
    reply = client.post("/mutate", content=b" " * (8 * 1024 * 1024 + 1))
    assert (reply.status_code, reply.json()["status"]) == (413, 413)
    assert fakes.counters.rejections == {"too_large": 1}


def test_only_post_is_accepted(client: httpx.Client, fakes: FakeBackend) -> None:
    reply = client.get("/mutate")
    assert reply.status_code == 405
    assert reply.headers["allow"] == "POST"
    assert fakes.counters.rejections == {"method": 1}
    assert reply.headers["content-type"] == "application/problem+json"


def test_latency_is_recorded_once_per_review(client: httpx.Client, fakes: FakeBackend) -> None:
    for _ in range(3):
        client.post("/mutate", content=encode_json(review()))
    assert fakes.counters.latency_count == 3
    assert fakes.counters.decisions == {("prefer", "patched", "none"): 3}


def test_requests_queued_for_too_long_are_admitted_unchanged_and_counted(fakes: FakeBackend, served: object) -> None:
    """Eight requests arrive while the worker is busy. The first takes 0.6 s, so the others are shed."""
    busy, sent = threading.Event(), threading.Event()

    def decide_slowly(request: AdmissionRequest) -> AdmissionResult:
        if request.uid == "before":
            busy.set()
            sent.wait(60)
        else:
            time.sleep(0.6)
        return make_decision(request)

    fakes.decide_with = decide_slowly
    with serve_app(fakes.app()) as url, ExitStack() as stack:
        first, *others = (stack.enter_context(closing(HTTPConnection(urlsplit(url).netloc))) for _ in range(9))
        for connection in (first, *others):  # The server accepts new connections in batches, so open them first.
            connection.request("GET", "/healthz")
            connection.getresponse().read()
        first.request("POST", "/mutate", encode_json(review(uid="before")))
        assert busy.wait(60)
        for connection in others:
            connection.request("POST", "/mutate", encode_json(review()))
        sent.set()
        responses = [json.load(connection.getresponse())["response"] for connection in others]
    assert all(response["allowed"] for response in responses)
    unchanged = [response for response in responses if "patch" not in response]
    assert len(unchanged) in (7, 8)  # On a busy machine, the first one may be shed too.
    assert fakes.counters.errors == {"overload": len(unchanged)}
    assert len(fakes.recorded) == 9 - len(unchanged)
