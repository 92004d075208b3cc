"""Serving processes share one socket: a new connection goes to who has the fewest, and none waits for ever."""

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
from starlette.responses import PlainTextResponse

from jobs.config import ServeSettings
from jobs.runtime.http_limits import ServerProtocol
from jobs.runtime.listener import bind_socket
from jobs.server.acceptor import MAX_ACCEPT_DELAY_S, BalancingServer, ConnectionCounts
from tests.support.service import wait_until

#: So patient that no busy machine makes a server take what is another's.
_EVER = 60.0
#: Where ``struct tcp_info`` of Linux has, of a listening socket, how many connections may wait (``tcpi_sacked``).
_MOST = 28
_SYSTEM = Path("/proc/sys/net/core/somaxconn")


@pytest.fixture
def listening() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        yield sock


def _connections(directory: Path | None, slot: int, processes: int, now: float = 100.0) -> ConnectionCounts:
    """Counts under a clock that stands still, so that no busy machine makes a process seem gone."""
    return ConnectionCounts(directory, slot, processes, lambda: now)


def _server(name: str, connections: ConnectionCounts, patience: float) -> BalancingServer:
    """A server that answers its *name*."""
    app = PlainTextResponse(name)
    config = uvicorn.Config(app, http=ServerProtocol, ws="none", lifespan="off", interface="asgi3", log_config=None,
                            timeout_keep_alive=60)  # fmt: skip
    return BalancingServer(config, connections, patience)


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


def _connected(sock: socket.socket, stack: ExitStack) -> HTTPConnection:
    connection = HTTPConnection(*sock.getsockname(), timeout=30)
    connection.connect()
    stack.callback(connection.close)
    return connection


def _who(connection: HTTPConnection) -> str:
    connection.request("GET", "/")
    return connection.getresponse().read().decode()


@pytest.mark.parametrize("at_once", [True, False])
def test_connections_that_stay_are_shared(listening: socket.socket, tmp_path: Path, at_once: bool) -> None:
    with ExitStack() as stack:
        for slot, name in enumerate("abc"):
            stack.enter_context(_serving(listening.dup(), _server(name, _connections(tmp_path, slot, 3), _EVER)))
        opened = (_connected(listening, stack) for _ in range(9))
        had = Counter(map(_who, list(opened) if at_once else opened))
    assert had == {"a": 3, "b": 3, "c": 3}


def test_who_lost_its_connections_gets_the_next(listening: socket.socket, tmp_path: Path) -> None:
    with ExitStack() as stack:
        for slot, name in enumerate("ab"):
            stack.enter_context(_serving(listening.dup(), _server(name, _connections(tmp_path, slot, 2), _EVER)))
        opened = [_connected(listening, stack) for _ in range(6)]
        for connection in [each for each in opened if _who(each) == "b"]:
            connection.close()
        wait_until(lambda: _connections(tmp_path, 0, 2).exceeds_share(1))
        assert [_who(_connected(listening, stack)) for _ in range(3)] == ["b"] * 3


def test_what_a_busy_process_leaves_is_taken(listening: socket.socket, tmp_path: Path) -> None:
    _connections(tmp_path, 1, 2).publish(0)
    with (
        _serving(listening.dup(), _server("a", _connections(tmp_path, 0, 2), MAX_ACCEPT_DELAY_S)),
        ExitStack() as stack,
    ):
        assert [_who(_connected(listening, stack)) for _ in range(4)] == ["a"] * 4


def test_the_others_share_without_a_process_that_is_gone(listening: socket.socket, tmp_path: Path) -> None:
    _connections(tmp_path, 2, 4, now=99.0).publish(0)  # and the fourth never came
    with ExitStack() as stack:
        for slot, name in enumerate("ab"):
            stack.enter_context(_serving(listening.dup(), _server(name, _connections(tmp_path, slot, 4), _EVER)))
        assert Counter(_who(_connected(listening, stack)) for _ in range(6)) == {"a": 3, "b": 3}


class _Failing(socket.socket):
    """A listening socket whose first `accept` raises."""

    error: Exception | None = None

    def accept(self) -> tuple[socket.socket, Any]:
        error, self.error = self.error, None
        if error is not None:
            raise error
        return super().accept()


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ECONNABORTED])
def test_connections_are_taken_again_after_the_system_refused_one(listening: socket.socket, number: int) -> None:
    failing = _Failing(fileno=listening.dup().detach())
    failing.error = OSError(number, "refused")
    with _serving(failing, _server("a", _connections(None, 0, 1), MAX_ACCEPT_DELAY_S)), ExitStack() as stack:
        assert _who(_connected(listening, stack)) == "a"
    assert failing.error is None


def test_a_server_that_takes_no_more_connections_ends(listening: socket.socket) -> None:
    failing = _Failing(fileno=listening.dup().detach())
    failing.error = RuntimeError("a fault")
    with socket.create_connection(listening.getsockname()), pytest.raises(RuntimeError, match="a fault"):
        _server("a", _connections(None, 0, 1), MAX_ACCEPT_DELAY_S).run([failing])


@pytest.mark.parametrize(
    ("own", "others", "beyond"),
    [(0, [0, 0], False), (1, [1, 0], True), (2, [2, 5], False), (10, [8, 9], False), (11, [8, 20], True)],
)
def test_a_share_is_a_quarter_more_than_the_fewest(tmp_path: Path, own: int, others: list[int], beyond: bool) -> None:
    for slot, count in zip((0, 2), others, strict=True):
        _connections(tmp_path, slot, 3).publish(count)
    assert _connections(tmp_path, 1, 3).exceeds_share(own) is beyond


def test_who_cannot_tell_its_count_takes_all(tmp_path: Path) -> None:
    connections = _connections(tmp_path / "gone", 0, 2)
    connections.publish(5)
    assert not connections.exceeds_share(5)


@pytest.mark.skipif(not _SYSTEM.exists(), reason="Linux tells how long a socket's queue is")
def test_the_queue_of_the_socket_keeps_its_length() -> None:
    server = _server("a", _connections(None, 0, 1), MAX_ACCEPT_DELAY_S)
    with bind_socket(ServeSettings(port=0)) as sock, _serving(sock.dup(), server):
        told = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 104)
    assert struct.unpack_from("I", told, _MOST)[0] == min(2048, int(_SYSTEM.read_text()))
