"""HTTP/1.1 connections that bound what comes before an application is asked, and refuse in problem documents.

A connection to the service: who showed a certificate, when a request began, and an end to how long it may come.

Reading a request's body, bounded.

Serves the operator's applications, and lets no client hold a connection by being slow.
"""

import asyncio
import socket
import threading
import time
from http import HTTPStatus
from time import perf_counter
from typing import Any, Final

import msgspec
import uvicorn
from starlette.types import Receive, Scope
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol

from pipeline.errors import BadInput

#: Bytes of a request's head, and headers of one: more than any API server sends.
MAX_HEADER_BYTES: Final = 64 * 1024
_MAX_HEADER_COUNT: Final = 1000
_LARGE: Final = f"the head of a request may have {MAX_HEADER_BYTES} bytes"
_MANY: Final = f"a request may have {_MAX_HEADER_COUNT} headers"
#: Bytes of a whole request; applications bound their bodies themselves, and read what they refused no longer.
MAX_REQUEST_BYTES: Final = 16 * 1024 * 1024
#: Seconds for which a client that was refused may still send, so that it reads the refusal and no reset.
_LINGER_S: Final = 2.0


class BoundedProtocol(HttpToolsProtocol):
    """One connection, whose requests have bounds; what came with the first piece of one is not counted.

    Of a request that comes in one piece of less than a head may have, as reviews do, headers are counted alone. What
    is overridden calls what it overrides by its name, since each of them is called for each request.
    """

    #: When the request that is on its way began (`time.perf_counter`).
    coming: float | None = None
    _counted: list[tuple[bytes, bytes]] | None = None
    _taken = 0
    _long = False
    _refused = False
    _closing: asyncio.TimerHandle | None = None

    def data_received(self, data: bytes) -> None:
        """Read what came, and look at a request that is not there yet."""
        if self._refused:
            return
        self._long = len(data) > MAX_HEADER_BYTES or self.coming is not None
        HttpToolsProtocol.data_received(self, data)
        if self.coming is not None:
            self.unfinished(len(data))

    def on_message_begin(self) -> None:
        """Note that a request begins."""
        HttpToolsProtocol.on_message_begin(self)
        self.coming = perf_counter()

    def on_headers_complete(self) -> None:
        """Refuse a head that is beyond the bounds, and hand on any other."""
        if len(self.headers) > _MAX_HEADER_COUNT:
            self.refuse(431, _MANY)
        elif self._long and self._headed() > MAX_HEADER_BYTES:
            self.refuse(431, _LARGE)
        else:
            HttpToolsProtocol.on_headers_complete(self)
            return
        raise BadInput("a head that is refused")  # ends the parsing of what came

    def _headed(self) -> int:
        """Return the bytes of the head that is there."""
        first = len(self.parser.get_method()) + len(self.url) + len("  HTTP/1.1\r\n\r\n")
        return first + sum(len(name) + len(value) + len(": \r\n") for name, value in self.headers)

    def on_message_complete(self) -> None:
        """Note that nothing more of the request is to come."""
        self.coming = None
        HttpToolsProtocol.on_message_complete(self)

    def unfinished(self, size: int) -> None:
        """Look at a request of which *size* more bytes came, and refuse one without end."""
        if self._counted is not self.headers:
            self._counted, self._taken = self.headers, 0
        else:
            self._taken += size
        if self.headed:
            if self._taken > MAX_REQUEST_BYTES:
                self.refuse(413, f"a request may have {MAX_REQUEST_BYTES} bytes")
        elif self._taken > MAX_HEADER_BYTES:
            self.refuse(431, _LARGE)
        if self.headers is not None and len(self.headers) > _MAX_HEADER_COUNT:  # others may come behind a body
            self.refuse(431, _MANY)

    @property
    def headed(self) -> bool:
        """Whether the head of the request that is on its way is there."""
        return self.scope is not None and "method" in self.scope

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop waiting for who was refused."""
        if self._closing is not None:
            self._closing.cancel()
        super().connection_lost(exc)

    def send_400_response(self, msg: str) -> None:
        """Refuse what is no HTTP; *msg* is the server's own word."""
        self.refuse(400, "not HTTP/1.1")

    def refuse(self, status: int, detail: str) -> None:
        """Answer a problem document of *status* unless one has begun, or is given; listen no more, and close."""
        if self._refused or self.transport.is_closing():
            return
        self._refused = True
        self._closing = self.loop.call_later(_LINGER_S, self.transport.close)
        cycle = self.cycle
        if cycle is not None and cycle.response_complete and cycle.scope is self.scope and self.coming is not None:
            self.flow.resume_reading()  # it has its answer, and its sender does not stop
            return
        if cycle is not None and not cycle.response_complete:
            begun = cycle.response_started
            cycle.disconnected = True
            cycle.message_event.set()
            if begun:
                self.transport.close()
                return
        body = msgspec.json.encode(
            {"title": HTTPStatus(status).phrase, "status": status, "detail": detail, "type": "about:blank"}
        )
        head = f"content-type: application/problem+json\r\ncontent-length: {len(body)}\r\nconnection: close\r\n\r\n"
        self.transport.write(STATUS_LINE[status] + head.encode() + body)
        self.flow.resume_reading()


#: The API server limits its own requests to 3 MiB.
MAX_BODY_BYTES = 8 * 1024 * 1024
#: In ``scope["state"]`` where the headers announce more than `LIMIT`.
OVERSIZED_BODY_KEY: Final = "declared"


class BodyTooLarge(ValueError):
    """The body is longer than `LIMIT`."""


async def read_body(scope: Scope, receive: Receive, limit: int = MAX_BODY_BYTES) -> bytes:
    """Read the whole body; raises `TooLarge`, before it comes where that was announced.

    A client that went away leaves an empty body.
    """
    if OVERSIZED_BODY_KEY in scope.get("state", ()):
        raise BodyTooLarge(f"the body is longer than {limit} bytes")
    message = await receive()
    if message["type"] != "http.request":
        return b""
    body: bytes = message.get("body", b"")
    if not message.get("more_body"):
        if len(body) > limit:
            raise BodyTooLarge(f"the body is longer than {limit} bytes")
        return body
    parts = [body]
    size = len(body)
    while message.get("more_body"):
        message = await receive()
        if message["type"] != "http.request":
            return b""
        parts.append(message.get("body", b""))
        size += len(parts[-1])
        if size > limit:
            raise BodyTooLarge(f"the body is longer than {limit} bytes")
    return b"".join(parts)


#: Seconds from the first byte of a request, or from the connection, to the last of its body: an API server waits for
#: an answer no longer than that (https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/#timeouts).
REQUEST_TIMEOUT_S: Final = 30.0


class ServerProtocol(BoundedProtocol):
    """HTTP/1.1 that tells the application (``scope["state"]``) whether the client showed a verified certificate, when
    a request arrived (`time.perf_counter`), and that more was announced than any body may have.

    A request that has not arrived within `ARRIVAL` is answered 408. One timer a connection looks for such, since one
    a request would cost each review.
    """

    _told: list[tuple[bytes, bytes]] | None = None
    _looking: asyncio.TimerHandle | None = None

    def connection_made(self, transport: Any) -> None:
        """Note the verified certificate of the client, if any."""
        super().connection_made(transport)
        tls = transport.get_extra_info("ssl_object")
        self.app_state = {**self.app_state, "client_certificate": bool(tls is not None and tls.getpeercert())}
        self.coming = perf_counter()
        self._looking = self.loop.call_later(REQUEST_TIMEOUT_S, self._look)

    def connection_lost(self, exc: Exception | None) -> None:
        """Look no more."""
        if self._looking is not None:
            self._looking.cancel()
        super().connection_lost(exc)

    def on_message_begin(self) -> None:
        """Note when the request arrived: under load it waits for its turn."""
        HttpToolsProtocol.on_message_begin(self)
        self.coming = self.scope["state"]["arrived"] = perf_counter()

    def unfinished(self, size: int) -> None:
        """Tell of a body that was announced and is too long, before the application asks for it."""
        super().unfinished(size)
        if self._told is not self.headers and self.headed:
            self._told = self.headers
            for name, value in self.headers:
                if name == b"content-length" and int(value) > MAX_BODY_BYTES:
                    self.scope["state"][OVERSIZED_BODY_KEY] = int(value)

    def _look(self) -> None:
        waited = 0.0
        if self.coming is not None and not self.flow.read_paused:
            waited = perf_counter() - self.coming
            if waited >= REQUEST_TIMEOUT_S:
                self.refuse(408, f"the request did not arrive within {REQUEST_TIMEOUT_S:.0f} s")
                return
        self._looking = self.loop.call_later(REQUEST_TIMEOUT_S - waited, self._look)


#: Seconds from the first byte of a request, or from the connection, until all of its answer is taken.
OPERATOR_TIMEOUT_S = 10.0


class OperatorProtocol(BoundedProtocol):
    """One connection, which is broken off where a request takes longer than `PATIENCE`: head, body or answer.

    Between two requests a connection may rest for as long as the server keeps it alive.
    """

    _limit: asyncio.TimerHandle | None = None
    #: Whether a request is under way, or the first one is expected.
    _asked = True

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Give the first request its time."""
        super().connection_made(transport)
        self._begin()

    def data_received(self, data: bytes) -> None:
        """Give a request its time from its first byte."""
        if not self._asked:
            self._asked = True
            self._begin()
        super().data_received(data)

    def on_response_complete(self) -> None:
        """Stop counting, unless the next request is there already or the answer is not taken yet."""
        super().on_response_complete()
        self._asked = not self.cycle.response_complete
        if self._asked or self.transport.get_write_buffer_size():
            self._begin()
        else:
            self._end()

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop counting."""
        self._end()
        super().connection_lost(exc)

    def _begin(self) -> None:
        self._end()
        self._limit = self.loop.call_later(OPERATOR_TIMEOUT_S, self._over)

    def _end(self) -> None:
        if self._limit is not None:
            self._limit.cancel()
            self._limit = None

    def _over(self) -> None:
        if self._asked or self.transport.get_write_buffer_size():
            self.transport.abort()


class ServerThread:
    """Serves several applications, each on its port, in one thread; port 0 lets the system choose."""

    def __init__(self, *served: tuple[object, int], host: str) -> None:
        self._sockets: list[socket.socket] = []
        try:
            for _, port in served:
                self._sockets.append(_listen(host, port))
        except BadInput:
            self._close_sockets()
            raise
        self._servers = [
            uvicorn.Server(
                uvicorn.Config(
                    app,  # type: ignore[arg-type]
                    ws="none",
                    lifespan="off",
                    interface="asgi3",
                    http=OperatorProtocol,
                    log_config=None,
                    access_log=False,
                    proxy_headers=False,
                    server_header=False,
                    timeout_graceful_shutdown=2,
                    timeout_keep_alive=75,
                )
            )
            for app, _ in served
        ]
        self._thread = threading.Thread(target=self._run, name="web", daemon=True)

    @property
    def ports(self) -> tuple[int, int]:
        first, second = (each.getsockname()[1] for each in self._sockets)
        return first, second

    def __enter__(self) -> "ServerThread":
        self._thread.start()
        while self._thread.is_alive() and not all(server.started for server in self._servers):
            time.sleep(0.005)
        return self

    def __exit__(self, *_: object) -> None:
        for server in self._servers:
            server.should_exit = True
        self._thread.join(10.0)
        self._close_sockets()

    def _run(self) -> None:
        async def serve() -> None:
            pairs = zip(self._servers, self._sockets, strict=True)
            await asyncio.gather(*(server.serve(sockets=[sock]) for server, sock in pairs))

        asyncio.run(serve())

    def _close_sockets(self) -> None:
        for sock in self._sockets:
            sock.close()


def _listen(host: str, port: int) -> socket.socket:
    try:
        if not host and socket.has_dualstack_ipv6():
            return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=1024)
        return socket.create_server(
            (host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET, backlog=1024
        )
    except OSError as error:
        raise BadInput(f"port {port}: cannot listen on {host or '*'}:{port}: {error.strerror or error}") from None
