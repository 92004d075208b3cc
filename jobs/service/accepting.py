"""How a serving process takes connections from the socket that it shares with the others."""

import asyncio
import select
import socket
from collections.abc import Callable, Collection
from contextlib import suppress
from time import monotonic
from typing import Final

import structlog
import uvicorn

from jobs.service.connections import Connections

_log = structlog.get_logger(__name__)

#: Seconds for which new connections are left to a process that has fewer: it may be too busy for them.
PATIENCE: Final = 0.05
#: Seconds after which the socket is looked at again meanwhile, and after the system had no means for a connection.
_AGAIN, _EXHAUSTED = 0.001, 1.0


class Server(uvicorn.Server):
    """A server that leaves a new connection to whichever process on its socket has the fewest.

    The system wakes the same process first each time, and an API server keeps its connections: that one would
    answer nearly all requests.
    """

    def __init__(self, config: uvicorn.Config, connections: Connections, patience: float = PATIENCE) -> None:
        super().__init__(config)
        self._connections, self._patience = connections, patience
        self._accepting: list[asyncio.Task[None]] = []
        self._arriving: dict[asyncio.Task[None], asyncio.Protocol] = {}

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Begin to take connections from *sockets*, which listen already."""
        self._connections.tell(0)
        await super().startup([])
        self._accepting = [asyncio.create_task(self._accept(each)) for each in sockets or ()]

    async def on_tick(self, counter: int) -> bool:
        """Tell the others of this process; return whether to end, as is due where no connection is taken any more."""
        self._connections.tell(self._count())
        return await super().on_tick(counter) or any(task.done() for task in self._accepting)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Take no more connections, and answer what was asked."""
        for task in self._accepting:
            task.cancel()
        ended = await asyncio.gather(*self._accepting, return_exceptions=True)
        await super().shutdown(sockets)
        for error in ended:
            if isinstance(error, Exception):
                raise error

    def _count(self) -> int:
        there: Collection[object] = self.server_state.connections
        return len(there) + sum(protocol not in there for protocol in self._arriving.values())

    async def _accept(self, listening: socket.socket) -> None:
        listening.setblocking(False)
        waiting = select.poll()
        waiting.register(listening, select.POLLIN)
        while True:
            await _readable(listening)
            until = monotonic() + self._patience
            while waiting.poll(0):
                if monotonic() < until and self._connections.beyond_share(self._count()):
                    await asyncio.sleep(_AGAIN)
                else:
                    await self._take(listening)

    async def _take(self, listening: socket.socket) -> None:
        """Take one connection, unless another process was quicker, and let requests be answered before the next."""
        try:
            taken, _ = listening.accept()
        except (BlockingIOError, ConnectionError):
            await asyncio.sleep(0)
        except OSError as error:
            _log.warning("no connection can be taken", error=error.strerror)
            await asyncio.sleep(_EXHAUSTED)
        else:
            make: Callable[..., asyncio.Protocol] = self.config.http_protocol_class
            protocol = make(config=self.config, server_state=self.server_state, app_state=self.lifespan.state)
            task = asyncio.create_task(self._arrive(taken, protocol))
            self._arriving[task] = protocol
            task.add_done_callback(self._arriving.pop)
            self._connections.tell(self._count())
            await asyncio.sleep(0)

    async def _arrive(self, taken: socket.socket, protocol: asyncio.Protocol) -> None:
        """Hand a connection to its *protocol*, after its handshake where there is TLS; one that fails is closed."""
        with suppress(OSError):
            await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, taken, ssl=self.config.ssl)


async def _readable(listening: socket.socket) -> None:
    loop, there = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listening, there.set)
    try:
        await there.wait()
    finally:
        loop.remove_reader(listening)
