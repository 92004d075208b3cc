"""Requests that are no HTTP, that never end, or that announce too much: refused at once, in problem documents."""

import contextlib
import json
import re
import socket
import time
from collections.abc import Iterator
from dataclasses import replace
from urllib.parse import urlsplit

import httpx
import pytest

from jobs.runtime import http_limits
from jobs.runtime.http_limits import MAX_BODY_BYTES
from tests.support.service import FakeBackend, encode_json, review, serve_parts

HEAD = b"POST /mutate HTTP/1.1\r\nHost: x\r\n"


@pytest.fixture
def fakes(monkeypatch: pytest.MonkeyPatch) -> FakeBackend:
    monkeypatch.setattr(http_limits, "_LINGER_S", 0.1)
    return FakeBackend()


@pytest.fixture
def port(fakes: FakeBackend) -> Iterator[int]:
    with serve_parts(fakes.parts()) as url:
        yield urlsplit(url).port or 0


def _connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=20)


def _all(sock: socket.socket) -> bytes:
    """What comes up to the end of the connection."""
    found = b""
    while piece := sock.recv(65536):
        found += piece
    return found


def _one(sock: socket.socket) -> tuple[int, bytes]:
    """The status and the body of one answer."""
    found = b""
    while True:
        head, between, body = found.partition(b"\r\n\r\n")
        if between and len(body) >= int(re.findall(rb"(?i)content-length: (\d+)", head)[0]):
            return int(head.split()[1]), body
        found += sock.recv(65536)


def _problem(answer: bytes) -> tuple[int, str]:
    """The status and the detail of the only answer in *answer*."""
    head, _, body = answer.partition(b"\r\n\r\n")
    assert b"content-type: application/problem+json" in head.lower()
    problem = json.loads(body)
    assert head.startswith(f"HTTP/1.1 {problem['status']} ".encode())
    return problem["status"], problem["detail"]


@pytest.mark.parametrize(
    "sent",
    [b"no HTTP\r\n\r\n", b"GET / HTTP/9.9\r\n\r\n", b"\x16\x03\x01\x00", b"GET \xc3\xa9 HTTP/1.1\r\n\r\n"],
)
def test_what_is_no_http_is_refused_in_a_problem_document(port: int, sent: bytes) -> None:
    with _connect(port) as sock:
        sock.sendall(sent)
        assert _problem(_all(sock)) == (400, "not HTTP/1.1")


@pytest.mark.parametrize("piece", [b"X-Header: " + b"x" * 1000 + b"\r\n", b"x" * 1000])
def test_a_head_without_end_is_refused(port: int, piece: bytes) -> None:
    sent = 0
    with _connect(port) as sock:
        sock.sendall(HEAD + b"X-Long: ")
        sock.settimeout(0.002)
        answer = b""
        while not answer and sent < 100 * http_limits.MAX_HEADER_BYTES:
            sock.sendall(piece)
            sent += len(piece)
            try:
                answer = sock.recv(65536)
            except TimeoutError:
                continue
        assert _problem(answer) == (431, f"the head of a request may have {http_limits.MAX_HEADER_BYTES} bytes")
        assert sent < 10 * http_limits.MAX_HEADER_BYTES


def test_headers_behind_a_body_in_parts_have_an_end_too(port: int) -> None:
    with _connect(port) as sock:
        sock.sendall(HEAD + b"Transfer-Encoding: chunked\r\n\r\n1\r\n{\r\n0\r\n")
        sock.sendall(b"X: x\r\n" * 1100)
        assert _problem(_all(sock)) == (431, "a request may have 1000 headers")


def test_a_request_that_is_refused_already_is_not_read_for_ever(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_limits, "MAX_REQUEST_BYTES", 1 << 20)
    with _connect(port) as sock:
        sock.sendall(HEAD + f"Content-Length: {MAX_BODY_BYTES + 1}\r\n\r\n".encode())
        assert _one(sock)[0] == 413
        for _ in range(32):
            sock.sendall(b" " * (1 << 16))
        assert _all(sock) == b"", "it has its answer"


def test_a_request_that_is_refused_already_gets_no_second_answer_when_its_time_is_over(
    fakes: FakeBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_limits, "REQUEST_TIMEOUT_S", 0.3)
    with serve_parts(fakes.parts()) as url, _connect(urlsplit(url).port or 0) as sock:
        sock.sendall(HEAD + f"Content-Length: {MAX_BODY_BYTES + 1}\r\n\r\n".encode())
        assert _one(sock)[0] == 413
        assert _all(sock) == b""


@pytest.mark.parametrize("pieces", [1, 2, 300])
@pytest.mark.parametrize("more", [0, 1, 100_000])
def test_a_head_has_exactly_so_many_bytes(port: int, pieces: int, more: int) -> None:
    head = b"GET /healthz HTTP/1.1\r\nHost: x\r\nX: "
    head += b"x" * (http_limits.MAX_HEADER_BYTES - len(head) - 4 + more) + b"\r\n\r\n"
    assert len(head) == http_limits.MAX_HEADER_BYTES + more
    with _connect(port) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        step = -(-len(head) // pieces)
        with contextlib.suppress(ConnectionError):  # refused before all of it was sent
            for first in range(0, len(head), step):
                sock.sendall(head[first : first + step])
        if more:
            assert _problem(_all(sock)) == (
                431,
                f"the head of a request may have {http_limits.MAX_HEADER_BYTES} bytes",
            )
        else:
            assert _one(sock) == (200, b"ok\n")


@pytest.mark.parametrize("count", [1000, 1001])
def test_a_request_has_so_many_headers(port: int, count: int) -> None:
    with _connect(port) as sock:
        sock.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n" + b"X: x\r\n" * (count - 1) + b"\r\n")
        if count > 1000:
            assert _problem(_all(sock)) == (431, "a request may have 1000 headers")
        else:
            assert _one(sock) == (200, b"ok\n")


@pytest.mark.parametrize("parts", [1, 2000])
def test_a_review_is_answered_however_it_comes(port: int, fakes: FakeBackend, parts: int) -> None:
    body = encode_json(review()) + b" " * 300_000
    step = -(-len(body) // parts)
    with _connect(port) as sock:
        for _ in range(2):
            sock.sendall(HEAD + b"X: " + b"x" * 60_000 + b"\r\nTransfer-Encoding: chunked\r\n\r\n")
            for first in range(0, len(body), step):
                piece = body[first : first + step]
                sock.sendall(f"{len(piece):x}\r\n".encode() + piece + b"\r\n")
            sock.sendall(b"0\r\n\r\n")
            assert _one(sock)[0] == 200
    assert len(fakes.requests) == 2


@pytest.mark.parametrize("begun", [b"", HEAD, HEAD + b"Content-Length: 10\r\n\r\n{"])
def test_a_request_that_does_not_arrive_in_time_is_refused(
    fakes: FakeBackend, begun: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_limits, "REQUEST_TIMEOUT_S", 0.3)
    with serve_parts(fakes.parts()) as url, _connect(urlsplit(url).port or 0) as sock:
        sock.sendall(begun)
        assert _problem(_all(sock)) == (408, "the request did not arrive within 0 s")


def test_a_connection_at_rest_has_its_time(fakes: FakeBackend, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_limits, "REQUEST_TIMEOUT_S", 0.05)
    with serve_parts(fakes.parts()) as url, _connect(urlsplit(url).port or 0) as sock:
        for _ in range(3):
            sock.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
            assert _one(sock) == (200, b"ok\n")
            time.sleep(0.2)


def test_an_answer_has_its_time(fakes: FakeBackend, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_limits, "REQUEST_TIMEOUT_S", 0.05)
    parts = replace(fakes.parts(), recommend=lambda request: time.sleep(0.3))
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": []}}
    with serve_parts(parts) as url:
        assert httpx.post(f"{url}/v1/recommendations", json=pod).status_code == 200


@pytest.mark.parametrize("path", ["/mutate", "/v1/recommendations"])
def test_a_body_that_is_announced_too_long_is_refused_before_it_comes(
    port: int, fakes: FakeBackend, path: str
) -> None:
    with _connect(port) as sock:
        sock.sendall(f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {MAX_BODY_BYTES + 1}\r\n\r\n".encode())
        status, body = _one(sock)
        assert (status, json.loads(body)["detail"]) == (413, f"the body is longer than {MAX_BODY_BYTES} bytes")
    assert fakes.counters.rejections == ({"too_large": 1} if path == "/mutate" else {})


def test_a_body_of_the_limit_is_waited_for(port: int, fakes: FakeBackend) -> None:
    body = encode_json(review())
    with _connect(port) as sock:
        sock.sendall(HEAD + f"Content-Length: {MAX_BODY_BYTES}\r\n\r\n".encode())
        sock.sendall(body + b" " * (MAX_BODY_BYTES - len(body)))
        assert _one(sock)[0] == 200
    assert len(fakes.requests) == 1
