"""Tests for balancing connections among workers that share one socket."""

import errno
import socket
import struct
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
import uvicorn

from jobs.config import ServeSettings
from jobs.runtime.http_errors import raw_response
from jobs.runtime.http_limits import ServerProtocol
from jobs.runtime.listen_socket import bind_socket
from jobs.server.connection_balancing import MAX_ACCEPT_DELAY_S, BalancingServer, ConnectionCounts
from tests.support.service import wait_until

#: Long enough that a busy machine never makes a worker accept another worker's connection.
_LONG_DELAY_S = 60.0
#: Offset of ``tcpi_sacked`` in Linux's ``struct tcp_info``. For a listening socket it holds the backlog.
_BACKLOG_OFFSET = 28
_SOMAXCONN = Path("/proc/sys/net/core/somaxconn")


@pytest.fixture
def listening() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        yield sock


def _connections(directory: Path | None, slot: int, processes: int, now: float = 100.0) -> ConnectionCounts:
    """Create counts with a frozen clock, so that a busy machine cannot make a worker look dead."""
    return ConnectionCounts(directory, slot, processes, lambda: now)


def _server(name: str, connections: ConnectionCounts, max_delay: float) -> BalancingServer:
    """Create a server that responds with its name."""
    app = raw_response(200, name.encode(), {})
    config = uvicorn.Config(app, http=ServerProtocol, ws="none", lifespan="off", interface="asgi3", log_config=None,
                            timeout_keep_alive=60)  # fmt: skip
    return BalancingServer(config, connections, max_delay)


@contextmanager
def _serving(sock: socket.socket, server: BalancingServer) -> Iterator[BalancingServer]:
    thread = Thread(target=server.run, kwargs={"sockets": [sock]})
    thread.start()
    try:
        wait_until(lambda: server.started)
        yield server
    finally:
        server.should_exit = True
        thread.join(30)


def _connect(sock: socket.socket, stack: ExitStack) -> HTTPConnection:
    connection = HTTPConnection(*sock.getsockname(), timeout=30)
    connection.connect()
    stack.callback(connection.close)
    return connection


def _server_name(connection: HTTPConnection) -> str:
    connection.request("GET", "/")
    return connection.getresponse().read().decode()


@pytest.mark.parametrize("at_once", [True, False])
def test_persistent_connections_are_balanced(listening: socket.socket, tmp_path: Path, at_once: bool) -> None:
    with ExitStack() as stack:
        for slot, name in enumerate("abc"):
            stack.enter_context(
                _serving(listening.dup(), _server(name, _connections(tmp_path, slot, 3), _LONG_DELAY_S))
            )
        opened = (_connect(listening, stack) for _ in range(9))
        per_worker = Counter(map(_server_name, list(opened) if at_once else opened))
    assert per_worker == {"a": 3, "b": 3, "c": 3}


def test_worker_with_fewest_connections_accepts_next(listening: socket.socket, tmp_path: Path) -> None:
    with ExitStack() as stack:
        for slot, name in enumerate("ab"):
            stack.enter_context(
                _serving(listening.dup(), _server(name, _connections(tmp_path, slot, 2), _LONG_DELAY_S))
            )
        opened = [_connect(listening, stack) for _ in range(6)]
        for connection in [item for item in opened if _server_name(item) == "b"]:
            connection.close()
        wait_until(lambda: _connections(tmp_path, 0, 2).exceeds_share(1))
        assert [_server_name(_connect(listening, stack)) for _ in range(3)] == ["b"] * 3


def test_connections_are_accepted_when_idle_worker_does_not_react(listening: socket.socket, tmp_path: Path) -> None:
    _connections(tmp_path, 1, 2).publish(0)
    with (
        _serving(listening.dup(), _server("a", _connections(tmp_path, 0, 2), MAX_ACCEPT_DELAY_S)),
        ExitStack() as stack,
    ):
        assert [_server_name(_connect(listening, stack)) for _ in range(4)] == ["a"] * 4


def test_dead_workers_are_ignored(listening: socket.socket, tmp_path: Path) -> None:
    _connections(tmp_path, 2, 4, now=99.0).publish(0)  # The fourth worker never started.
    with ExitStack() as stack:
        for slot, name in enumerate("ab"):
            stack.enter_context(
                _serving(listening.dup(), _server(name, _connections(tmp_path, slot, 4), _LONG_DELAY_S))
            )
        assert Counter(_server_name(_connect(listening, stack)) for _ in range(6)) == {"a": 3, "b": 3}


class _FailingSocket(socket.socket):
    """A listening socket whose first `accept` raises."""

    error: Exception | None = None

    def accept(self) -> tuple[socket.socket, Any]:
        error, self.error = self.error, None
        if error is not None:
            raise error
        return super().accept()


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ECONNABORTED])
def test_accepting_resumes_after_os_error(listening: socket.socket, number: int) -> None:
    failing = _FailingSocket(fileno=listening.dup().detach())
    failing.error = OSError(number, "refused")
    with _serving(failing, _server("a", _connections(None, 0, 1), MAX_ACCEPT_DELAY_S)), ExitStack() as stack:
        assert _server_name(_connect(listening, stack)) == "a"
    assert failing.error is None


def test_server_exits_when_accept_loop_crashes(listening: socket.socket) -> None:
    failing = _FailingSocket(fileno=listening.dup().detach())
    failing.error = RuntimeError("a fault")
    with socket.create_connection(listening.getsockname()), pytest.raises(RuntimeError, match="a fault"):
        _server("a", _connections(None, 0, 1), MAX_ACCEPT_DELAY_S).run([failing])


@pytest.mark.parametrize(
    ("own", "others", "beyond"),
    [(0, [0, 0], False), (1, [1, 0], True), (2, [2, 5], False), (10, [8, 9], False), (11, [8, 20], True)],
)
def test_imbalance_of_a_quarter_is_tolerated(tmp_path: Path, own: int, others: list[int], beyond: bool) -> None:
    for slot, count in zip((0, 2), others, strict=True):
        _connections(tmp_path, slot, 3).publish(count)
    assert _connections(tmp_path, 1, 3).exceeds_share(own) is beyond


def test_worker_accepts_everything_without_the_count_file(tmp_path: Path) -> None:
    connections = _connections(tmp_path / "gone", 0, 2)
    connections.publish(5)
    assert not connections.exceeds_share(5)


@pytest.mark.skipif(not _SOMAXCONN.exists(), reason="reading the backlog needs Linux")
def test_server_keeps_socket_backlog() -> None:
    server = _server("a", _connections(None, 0, 1), MAX_ACCEPT_DELAY_S)
    with bind_socket(ServeSettings(port=0)) as sock, _serving(sock.dup(), server):
        tcp_info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 104)
    assert struct.unpack_from("I", tcp_info, _BACKLOG_OFFSET)[0] == min(2048, int(_SOMAXCONN.read_text()))
