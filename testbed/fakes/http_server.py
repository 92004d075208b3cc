"""A local HTTP server whose responses, including faulty ones, are defined by the test."""

import ssl
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from urllib.parse import parse_qsl, urlsplit


@dataclass(frozen=True)
class ReceivedRequest:
    """A request's path, query parameters, headers and body. Header names are in lower case."""

    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    body: bytes = b""


@dataclass(frozen=True)
class Reply:
    """A response.

    `pause` delays it by some seconds, `cut` truncates the body after that many bytes, and `trickle` is a delay in
    seconds before each byte.
    """

    body: str | bytes = ""
    status: int = 200
    headers: Mapping[str, str] = field(default_factory=dict)
    pause: float = 0.0
    cut: int | None = None
    trickle: float = 0.0


@contextmanager
def serve_http(
    reply: Callable[[ReceivedRequest], Reply], certificate: tuple[Path, Path] | None = None
) -> Iterator[str]:
    """Serve on a free loopback port and yield the URL. A certificate and a key file enable TLS."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_GET(self, content: bytes = b"") -> None:
            parts = urlsplit(self.path)
            headers = {name.lower(): value for name, value in self.headers.items()}
            response = reply(
                ReceivedRequest(parts.path, dict(parse_qsl(parts.query, keep_blank_values=True)), headers, content)
            )
            body = response.body.encode() if isinstance(response.body, str) else response.body
            time.sleep(response.pause)
            try:
                self.send_response(response.status)
                for name, value in response.headers.items():
                    self.send_header(name, value)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                sent = body if response.cut is None else body[: response.cut]
                for piece in (sent,) if not response.trickle else (sent[n : n + 1] for n in range(len(sent))):
                    time.sleep(response.trickle)
                    self.wfile.write(piece)
            except OSError:  # The client disconnected, which some tests intend.
                self.close_connection = True
            if response.cut is not None:
                self.close_connection = True

        def do_POST(self) -> None:
            self.do_GET(self.rfile.read(int(self.headers["Content-Length"])))

        def log_message(self, *_: object) -> None:
            pass

    class Server(ThreadingHTTPServer):
        daemon_threads = True

        def handle_error(self, *_: object) -> None:
            pass

    server = Server(("127.0.0.1", 0), Handler)
    if certificate is not None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*certificate)
        server.socket = context.wrap_socket(server.socket, server_side=True)
    thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True)
    thread.start()
    try:
        yield f"{'https' if certificate else 'http'}://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
