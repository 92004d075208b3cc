"""Balance new connections among the workers that share one listening socket.

Linux tends to wake the same process for every connection, and the API server keeps its connections open. Without
balancing, one worker would handle nearly all requests.
"""

import asyncio
import os
import select
import socket
import time
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from struct import Struct
from time import monotonic
from typing import Final

import structlog
import uvicorn

#: One record per worker slot: the connection count and a `time.monotonic` timestamp.
_RECORD: Final = Struct("Qd")
#: A worker publishes ten times per second. One that is silent for this long is ignored.
_STALE_AFTER_S: Final = 0.3
#: A worker may have this many times the connections of the least loaded worker.
_IMBALANCE_TOLERANCE: Final = 1.25


class ConnectionCounts:
    """Shares each worker's connection count through a small file.

    Args:
        directory: The supervisor's shared directory, or None for a single worker.
        slot: Index of this worker.
        processes: Number of workers.
        clock: A clock that all processes on the machine share.
    """

    def __init__(
        self, directory: Path | None, slot: int, processes: int, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._path = directory / "connections" if directory is not None and processes > 1 else None
        self._slot, self._size, self._clock = slot, processes * _RECORD.size, clock

    def publish(self, count: int) -> None:
        """Publish this worker's connection count, which also shows that it is alive."""
        if self._path is None:
            return
        with suppress(OSError):
            file = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                os.pwrite(file, _RECORD.pack(count, self._clock()), self._slot * _RECORD.size)
            finally:
                os.close(file)

    def exceeds_share(self, count: int) -> bool:
        """Return whether this worker's `count` of open connections is clearly above that of another live worker."""
        if self._path is None or not count:
            return False
        try:
            records = self._path.read_bytes().ljust(self._size, b"\0")[: self._size]
        except OSError:
            return False
        now = self._clock()
        return any(
            slot != self._slot and abs(now - published_at) < _STALE_AFTER_S and count > _IMBALANCE_TOLERANCE * other
            for slot, (other, published_at) in enumerate(_RECORD.iter_unpack(records))
        )


_log = structlog.get_logger(__name__)

#: Maximum wait for a less loaded worker to accept a connection. That worker may be busy.
MAX_ACCEPT_DELAY_S: Final = 0.05
_POLL_INTERVAL_S, _ERROR_BACKOFF_S = 0.001, 1.0
#: Threads for blocking handlers. asyncio's default is so small that a few slow requests would block all others.
_HANDLER_THREADS: Final = 40


class BalancingServer(uvicorn.Server):
    """A uvicorn server that leaves each new connection to the worker with the fewest connections."""

    def __init__(
        self, config: uvicorn.Config, connections: ConnectionCounts, max_delay: float = MAX_ACCEPT_DELAY_S
    ) -> None:
        super().__init__(config)
        self._connections, self._max_delay = connections, max_delay
        self._accept_tasks: list[asyncio.Task[None]] = []
        self._handshakes: dict[asyncio.Task[None], asyncio.Protocol] = {}

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Start accepting connections on sockets that are already listening."""
        self._connections.publish(0)
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_HANDLER_THREADS, "handler"))
        await super().startup([])
        self._accept_tasks = [asyncio.create_task(self._accept_loop(sock)) for sock in sockets or ()]

    async def on_tick(self, counter: int) -> bool:
        """Publish the connection count. Returns True to exit, also if an accept loop has crashed."""
        self._connections.publish(self._connection_count())
        return await super().on_tick(counter) or any(task.done() for task in self._accept_tasks)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Stop accepting, finish running requests, and raise the error of a crashed accept loop."""
        for task in self._accept_tasks:
            task.cancel()
        results = await asyncio.gather(*self._accept_tasks, return_exceptions=True)
        await super().shutdown(sockets)
        for error in results:
            if isinstance(error, Exception):
                raise error

    def _connection_count(self) -> int:
        established: Collection[object] = self.server_state.connections
        return len(established) + sum(protocol not in established for protocol in self._handshakes.values())

    async def _accept_loop(self, listening: socket.socket) -> None:
        listening.setblocking(False)
        poller = select.poll()
        poller.register(listening, select.POLLIN)
        while True:
            await _wait_readable(listening)
            deadline = monotonic() + self._max_delay
            while poller.poll(0):
                if monotonic() < deadline and self._connections.exceeds_share(self._connection_count()):
                    await asyncio.sleep(_POLL_INTERVAL_S)
                else:
                    await self._accept_one(listening)

    async def _accept_one(self, listening: socket.socket) -> None:
        """Accept one connection unless another worker took it, then let the event loop run other tasks."""
        try:
            connection, _ = listening.accept()
        except (BlockingIOError, ConnectionError):
            await asyncio.sleep(0)
        except OSError as error:
            _log.warning("cannot accept a connection", error=error.strerror)
            await asyncio.sleep(_ERROR_BACKOFF_S)
        else:
            create_protocol: Callable[..., asyncio.Protocol] = self.config.http_protocol_class
            protocol = create_protocol(
                config=self.config, server_state=self.server_state, app_state=self.lifespan.state
            )
            task = asyncio.create_task(self._handshake(connection, protocol))
            self._handshakes[task] = protocol
            task.add_done_callback(self._handshakes.pop)
            self._connections.publish(self._connection_count())
            await asyncio.sleep(0)

    async def _handshake(self, connection: socket.socket, protocol: asyncio.Protocol) -> None:
        """Attach an accepted socket to its protocol. A failed TLS handshake closes it."""
        with suppress(OSError):
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: protocol, connection, ssl=self.config.ssl
            )


async def _wait_readable(listening: socket.socket) -> None:
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listening, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(listening)
