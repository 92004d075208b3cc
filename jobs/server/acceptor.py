"""How a serving process takes connections from the socket that it shares with the others.

How many connections each serving process has, in a small file that all of them read.
"""

import asyncio
import os
import select
import socket
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from struct import Struct
from time import monotonic
from typing import Final

import structlog
import uvicorn

#: What a process tells: its count, and when, by the clock that all processes of a machine share.
_RECORD: Final = Struct("Qd")
#: Seconds after which a process that told nothing more is taken for stopped or gone; it tells ten times a second.
_STALE_AFTER_S: Final = 0.3
#: Among many connections a few more or less do not matter, and nobody waits for them.
_IMBALANCE_TOLERANCE: Final = 1.25


class ConnectionCounts:
    """The count of the process in *slot* among so many *processes* that share *directory*.

    A process that is alone, or cannot use the file, never has more than its share.
    """

    def __init__(
        self, directory: Path | None, slot: int, processes: int, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._path = directory / "connections" if directory is not None and processes > 1 else None
        self._slot, self._size, self._clock = slot, processes * _RECORD.size, clock

    def publish(self, count: int) -> None:
        """Let the others know that this process is there, and has *count* connections."""
        if self._path is None:
            return
        with suppress(OSError):
            file = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                os.pwrite(file, _RECORD.pack(count, self._clock()), self._slot * _RECORD.size)
            finally:
                os.close(file)

    def exceeds_share(self, count: int) -> bool:
        """Return whether another process that is there has clearly fewer connections than *count*."""
        if self._path is None or not count:
            return False
        try:
            told = self._path.read_bytes().ljust(self._size, b"\0")[: self._size]
        except OSError:
            return False
        now = self._clock()
        return any(
            slot != self._slot and abs(now - at) < _STALE_AFTER_S and count > _IMBALANCE_TOLERANCE * other
            for slot, (other, at) in enumerate(_RECORD.iter_unpack(told))
        )


_log = structlog.get_logger(__name__)

#: Seconds for which new connections are left to a process that has fewer: it may be too busy for them.
MAX_ACCEPT_DELAY_S: Final = 0.05
#: Seconds after which the socket is looked at again meanwhile, and after the system had no means for a connection.
_POLL_INTERVAL_S, _ERROR_BACKOFF_S = 0.001, 1.0


class BalancingServer(uvicorn.Server):
    """A server that leaves a new connection to whichever process on its socket has the fewest.

    The system wakes the same process first each time, and an API server keeps its connections: that one would
    answer nearly all requests.
    """

    def __init__(
        self, config: uvicorn.Config, connections: ConnectionCounts, max_delay: float = MAX_ACCEPT_DELAY_S
    ) -> None:
        super().__init__(config)
        self._connections, self._max_delay = connections, max_delay
        self._accept_tasks: list[asyncio.Task[None]] = []
        self._handshakes: dict[asyncio.Task[None], asyncio.Protocol] = {}

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Begin to take connections from *sockets*, which listen already."""
        self._connections.publish(0)
        await super().startup([])
        self._accept_tasks = [asyncio.create_task(self._accept_loop(each)) for each in sockets or ()]

    async def on_tick(self, counter: int) -> bool:
        """Tell the others of this process; return whether to end, as is due where no connection is taken any more."""
        self._connections.publish(self._connection_count())
        return await super().on_tick(counter) or any(task.done() for task in self._accept_tasks)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Take no more connections, and answer what was asked."""
        for task in self._accept_tasks:
            task.cancel()
        ended = await asyncio.gather(*self._accept_tasks, return_exceptions=True)
        await super().shutdown(sockets)
        for error in ended:
            if isinstance(error, Exception):
                raise error

    def _connection_count(self) -> int:
        there: Collection[object] = self.server_state.connections
        return len(there) + sum(protocol not in there for protocol in self._handshakes.values())

    async def _accept_loop(self, listening: socket.socket) -> None:
        listening.setblocking(False)
        waiting = select.poll()
        waiting.register(listening, select.POLLIN)
        while True:
            await _wait_readable(listening)
            until = monotonic() + self._max_delay
            while waiting.poll(0):
                if monotonic() < until and self._connections.exceeds_share(self._connection_count()):
                    await asyncio.sleep(_POLL_INTERVAL_S)
                else:
                    await self._accept_one(listening)

    async def _accept_one(self, listening: socket.socket) -> None:
        """Take one connection, unless another process was quicker, and let requests be answered before the next."""
        try:
            taken, _ = listening.accept()
        except (BlockingIOError, ConnectionError):
            await asyncio.sleep(0)
        except OSError as error:
            _log.warning("no connection can be taken", error=error.strerror)
            await asyncio.sleep(_ERROR_BACKOFF_S)
        else:
            make: Callable[..., asyncio.Protocol] = self.config.http_protocol_class
            protocol = make(config=self.config, server_state=self.server_state, app_state=self.lifespan.state)
            task = asyncio.create_task(self._handshake(taken, protocol))
            self._handshakes[task] = protocol
            task.add_done_callback(self._handshakes.pop)
            self._connections.publish(self._connection_count())
            await asyncio.sleep(0)

    async def _handshake(self, taken: socket.socket, protocol: asyncio.Protocol) -> None:
        """Hand a connection to its *protocol*, after its handshake where there is TLS; one that fails is closed."""
        with suppress(OSError):
            await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, taken, ssl=self.config.ssl)


async def _wait_readable(listening: socket.socket) -> None:
    loop, there = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listening, there.set)
    try:
        await there.wait()
    finally:
        loop.remove_reader(listening)
