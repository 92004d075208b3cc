"""Tests for malformed, oversized and slow HTTP requests."""

import contextlib
import json
import re
import socket
import time
from collections.abc import Iterator
from urllib.parse import urlsplit

import httpx
import pytest

from jobs.runtime import http_limits
from jobs.runtime.http_limits import MAX_BODY_BYTES, MAX_REVIEW_BYTES
from testbed.fakes.admission_reviews import encode_json, review
from tests.support.service import FakeBackend, serve_app

pytestmark = pytest.mark.slow

HEAD = b"POST /mutate HTTP/1.1\r\nHost: x\r\n"


@pytest.fixture
def backend(shared_server: tuple[FakeBackend, int], monkeypatch: pytest.MonkeyPatch) -> FakeBackend:
    monkeypatch.setattr(http_limits, "_LINGER_S", 0.1)
    shared_server[0].reset()
    return shared_server[0]


@pytest.fixture(scope="module")
def shared_server() -> Iterator[tuple[FakeBackend, int]]:
    backend = FakeBackend()
    with serve_app(backend.app()) as url:
        yield backend, urlsplit(url).port or 0


@pytest.fixture
def port(shared_server: tuple[FakeBackend, int], backend: FakeBackend) -> int:
    return shared_server[1]


def _connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=20)


def _read_until_closed(sock: socket.socket) -> bytes:
    received = b""
    while piece := sock.recv(65536):
        received += piece
    return received


def _read_response(sock: socket.socket) -> tuple[int, bytes]:
    """Read one response and return its status and body."""
    received = b""
    while True:
        head, between, body = received.partition(b"\r\n\r\n")
        if between and len(body) >= int(re.findall(rb"(?i)content-length: (\d+)", head)[0]):
            return int(head.split()[1]), body
        received += sock.recv(65536)


def _problem(response: bytes) -> tuple[int, str]:
    """Return the status and detail of a raw problem response."""
    head, _, body = response.partition(b"\r\n\r\n")
    assert b"content-type: application/problem+json" in head.lower()
    problem = json.loads(body)
    assert head.startswith(f"HTTP/1.1 {problem['status']} ".encode())
    return problem["status"], problem["detail"]


@pytest.mark.parametrize(
    "sent",
    [b"no HTTP\r\n\r\n", b"GET / HTTP/9.9\r\n\r\n", b"\x16\x03\x01\x00", b"GET \xc3\xa9 HTTP/1.1\r\n\r\n"],
)
def test_invalid_http_is_400(port: int, sent: bytes) -> None:
    with _connect(port) as sock:
        sock.sendall(sent)
        assert _problem(_read_until_closed(sock)) == (400, "invalid HTTP/1.1 request")


@pytest.mark.parametrize("piece", [b"X-Header: " + b"x" * 1000 + b"\r\n", b"x" * 1000])
def test_endless_headers_are_431(port: int, piece: bytes) -> None:
    sent = 0
    with _connect(port) as sock:
        sock.sendall(HEAD + b"X-Long: ")
        sock.settimeout(0.002)
        response = b""
        while not response and sent < 100 * http_limits.MAX_HEADER_BYTES:
            sock.sendall(piece)
            sent += len(piece)
            try:
                response = sock.recv(65536)
            except TimeoutError:
                continue
        assert _problem(response) == (431, f"request headers exceed {http_limits.MAX_HEADER_BYTES} bytes")
        assert sent < 10 * http_limits.MAX_HEADER_BYTES


def test_chunk_count_is_limited_per_request(port: int) -> None:
    head = HEAD + b"Content-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n"
    chunks = b"".join(b"1\r\n%c\r\n" % byte for byte in encode_json(review()).ljust(8192))
    with _connect(port) as sock:
        for _ in range(2):
            sock.sendall(head + chunks + b"0\r\n\r\n")
            assert _read_response(sock)[0] == 200
        sock.sendall(head + chunks + b"1\r\n \r\n0\r\n\r\n")
        assert _problem(_read_until_closed(sock))[0] == 413


def test_pipelined_requests_share_the_chunk_limit(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_limits, "_MAX_CHUNK_COUNT", 10)
    request = HEAD + b"Transfer-Encoding: chunked\r\n\r\n" + b"1\r\n \r\n" * 6 + b"0\r\n\r\n"
    with _connect(port) as sock:
        sock.sendall(request * 2)
        assert b"HTTP/1.1 413 " in _read_until_closed(sock)


def test_trailer_count_is_limited(port: int) -> None:
    with _connect(port) as sock:
        sock.sendall(HEAD + b"Transfer-Encoding: chunked\r\n\r\n1\r\n{\r\n0\r\n")
        sock.sendall(b"X: x\r\n" * 1100)
        assert _problem(_read_until_closed(sock)) == (431, "request has more than 100 headers")


def test_trailers_of_a_request_in_one_read_are_limited(port: int) -> None:
    with _connect(port) as sock:
        sock.sendall(HEAD + b"Transfer-Encoding: chunked\r\n\r\n0\r\n" + b"X: x\r\n" * 200 + b"\r\n")
        assert _problem(_read_until_closed(sock))[0] == 431


def test_rejected_request_is_not_read_forever(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_limits, "MAX_REQUEST_BYTES", 1 << 20)
    with _connect(port) as sock:
        sock.sendall(HEAD + f"Content-Length: {MAX_BODY_BYTES + 1}\r\n\r\n".encode())
        assert _read_response(sock)[0] == 413
        for _ in range(32):
            sock.sendall(b" " * (1 << 16))
        assert _read_until_closed(sock) == b"", "no second response is sent"


def test_rejected_request_gets_no_second_response_on_timeout(
    backend: FakeBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_limits.ServerProtocol, "timeout_s", 0.3)
    with serve_app(backend.app()) as url, _connect(urlsplit(url).port or 0) as sock:
        sock.sendall(HEAD + f"Content-Length: {MAX_BODY_BYTES + 1}\r\n\r\n".encode())
        assert _read_response(sock)[0] == 413
        assert _read_until_closed(sock) == b""


@pytest.mark.parametrize("pieces", [1, 2, 300])
@pytest.mark.parametrize("excess", [0, 1, 100_000])
def test_header_size_limit_is_exact(port: int, pieces: int, excess: int) -> None:
    head = b"GET /healthz HTTP/1.1\r\nHost: x\r\nX: "
    head += b"x" * (http_limits.MAX_HEADER_BYTES - len(head) - 4 + excess) + b"\r\n\r\n"
    assert len(head) == http_limits.MAX_HEADER_BYTES + excess
    with _connect(port) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        step = -(-len(head) // pieces)
        with contextlib.suppress(ConnectionError):  # The server may reject the request before it is complete.
            for first in range(0, len(head), step):
                sock.sendall(head[first : first + step])
        if excess:
            assert _problem(_read_until_closed(sock)) == (
                431,
                f"request headers exceed {http_limits.MAX_HEADER_BYTES} bytes",
            )
        else:
            assert _read_response(sock) == (200, b"ok\n")


@pytest.mark.parametrize("count", [100, 101])
def test_header_count_limit_is_exact(port: int, count: int) -> None:
    with _connect(port) as sock:
        sock.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n" + b"X: x\r\n" * (count - 1) + b"\r\n")
        if count > 100:
            assert _problem(_read_until_closed(sock)) == (431, "request has more than 100 headers")
        else:
            assert _read_response(sock) == (200, b"ok\n")


@pytest.mark.parametrize("parts", [1, 2000])
def test_chunked_review_is_accepted(port: int, backend: FakeBackend, parts: int) -> None:
    body = encode_json(review()) + b" " * 300_000
    step = -(-len(body) // parts)
    with _connect(port) as sock:
        for _ in range(2):
            sock.sendall(HEAD + b"X: " + b"x" * 60_000 + b"\r\nTransfer-Encoding: chunked\r\n\r\n")
            for first in range(0, len(body), step):
                piece = body[first : first + step]
                sock.sendall(f"{len(piece):x}\r\n".encode() + piece + b"\r\n")
            sock.sendall(b"0\r\n\r\n")
            assert _read_response(sock)[0] == 200
    assert len(backend.requests) == 2


@pytest.mark.parametrize("prefix", [b"", HEAD, HEAD + b"Content-Length: 10\r\n\r\n{"])
def test_slow_request_is_408(backend: FakeBackend, prefix: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_limits.ServerProtocol, "timeout_s", 0.3)
    with serve_app(backend.app()) as url, _connect(urlsplit(url).port or 0) as sock:
        sock.sendall(prefix)
        assert _problem(_read_until_closed(sock)) == (408, "request was not received within 0.3 s")


def test_timeout_does_not_apply_to_idle_connection(backend: FakeBackend, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_limits.ServerProtocol, "timeout_s", 0.05)
    with serve_app(backend.app()) as url, _connect(urlsplit(url).port or 0) as sock:
        for _ in range(3):
            sock.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
            assert _read_response(sock) == (200, b"ok\n")
            time.sleep(0.2)


def test_timeout_does_not_apply_to_slow_handler(backend: FakeBackend, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_limits.ServerProtocol, "timeout_s", 0.05)
    app = backend.app(recommend=lambda request: time.sleep(0.3))
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": []}}
    with serve_app(app) as url:
        assert httpx.post(f"{url}/v1/recommendations", json=pod).status_code == 200


@pytest.mark.parametrize("path", ["/mutate", "/v1/recommendations"])
def test_oversized_content_length_is_413_before_body_arrives(port: int, backend: FakeBackend, path: str) -> None:
    with _connect(port) as sock:
        sock.sendall(f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {MAX_BODY_BYTES + 1}\r\n\r\n".encode())
        status, body = _read_response(sock)
        limit = MAX_REVIEW_BYTES if path == "/mutate" else MAX_BODY_BYTES
        assert (status, json.loads(body)["detail"]) == (413, f"request body exceeds {limit} bytes")
    assert backend.counters.rejections == ({"too_large": 1} if path == "/mutate" else {})


@pytest.mark.parametrize(("excess", "status"), [(0, 200), (1, 413)])
def test_review_size_limit_is_exact(port: int, excess: int, status: int) -> None:
    with _connect(port) as sock:
        sock.sendall(HEAD + f"Content-Length: {MAX_REVIEW_BYTES + excess}\r\n\r\n".encode())
        sock.sendall(encode_json(review()).ljust(MAX_REVIEW_BYTES + excess))
        assert _read_response(sock)[0] == status


def _is_dropped(sock: socket.socket) -> bool:
    with contextlib.suppress(ConnectionError):
        return _read_until_closed(sock) == b""
    return True


@pytest.mark.parametrize(("limit", "value"), [("MAX_IN_FLIGHT_BYTES", 50_000), ("MAX_CONNECTIONS", 5)])
def test_half_sent_bodies_make_room_for_a_review(
    port: int, limit: str, value: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_limits, limit, value)
    with contextlib.ExitStack() as stack:
        stalled = []
        for _ in range(10):
            stalled.append(stack.enter_context(_connect(port)))
            stalled[-1].sendall(HEAD + b"Content-Length: 10000\r\n\r\n" + b" " * 9999)
        response = httpx.post(f"http://127.0.0.1:{port}/mutate", content=encode_json(review()).ljust(20_000))
        assert response.json()["response"]["allowed"]
        assert all(map(_is_dropped, stalled[:5]))


@pytest.mark.parametrize(("limit", "value"), [("MAX_IN_FLIGHT_BYTES", 50_000), ("MAX_CONNECTIONS", 5)])
def test_one_address_displaces_only_its_own_connections(
    limit: str, value: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_limits, limit, value)
    body = encode_json(review())
    with serve_app(FakeBackend().app()) as url, contextlib.ExitStack() as stack:
        address = ("127.0.0.1", urlsplit(url).port or 0)
        oldest = stack.enter_context(socket.create_connection(address, 20))
        oldest.sendall(HEAD + b"Content-Length: %d\r\n\r\n" % len(body) + body[:-1])
        flood = [stack.enter_context(socket.create_connection(address, 20, ("127.0.0.2", 0))) for _ in range(10)]
        for connection in flood:
            with contextlib.suppress(ConnectionError):
                connection.sendall(HEAD + b"Content-Length: 10000\r\n\r\n" + b" " * 9999)
        assert _is_dropped(flood[0])
        oldest.sendall(body[-1:])
        assert _read_response(oldest)[0] == 200


@pytest.mark.parametrize(
    ("url", "status"),
    [
        ("/healthz?x=".ljust(4096, "x"), 200),
        ("/healthz?x=".ljust(4097, "x"), 414),
        ("/healthz?" + "&".join(["x"] * 50), 200),
        ("/healthz?" + "&".join(["x"] * 51), 414),
    ],
    ids=["longest", "too long", "most parameters", "too many parameters"],
)
def test_url_limits_are_exact(port: int, url: str, status: int) -> None:
    assert httpx.get(f"http://127.0.0.1:{port}{url}").status_code == status


def test_endless_pipeline_is_dropped(port: int) -> None:
    with _connect(port) as sock:
        sock.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n" * 100)
        assert _is_dropped(sock)
