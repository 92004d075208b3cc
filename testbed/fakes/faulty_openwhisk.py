"""The demo's fake OpenWhisk, with faults and late records."""

import threading
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Literal, Self
from urllib.parse import parse_qsl, urlsplit

from colocation_advisor.demo.fake_openwhisk import MAX_LIMIT, ActivationsApi, Record

#: HTTP 500, an HTML page, a truncated body, no response, HTTP 403 and HTTP 429.
Fault = Literal["error", "html", "half", "hang", "forbidden", "busy"]


@dataclass(frozen=True, slots=True)
class LateRecords:
    """Activation records that the fake server hides until a number of requests have been answered."""

    records: Sequence[Record]
    requests: int = 0


class FakeOpenWhisk(ActivationsApi):
    """A context manager that serves the API at `url`, and lists the parameters of each request in `requests`.

    `faults` has one entry per request, in order. None means a normal response.
    """

    def __init__(
        self,
        records: Iterable[Record],
        keys: Mapping[str, str],
        *,
        late: Iterable[LateRecords] = (),
        faults: Iterable[Fault | None] = (),
        max_limit: int = MAX_LIMIT,
    ) -> None:
        super().__init__(records, keys, max_limit)
        self.requests: list[Mapping[str, str]] = []
        self.faults = iter(faults)
        self.closing = threading.Event()
        self._late = list(late)
        self._lock = threading.Lock()
        self._server = _Server(("127.0.0.1", 0), _handler(self))
        self.url = f"http://127.0.0.1:{self._server.server_port}"

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.closing.set()
        self._server.shutdown()
        self._server.server_close()

    def respond(self, path: str, parameters: Mapping[str, str], authorization: str) -> tuple[int, bytes]:
        with self._lock:
            for batch in self._late:
                if batch.requests == len(self.requests):
                    self.add(batch.records)
            self.requests.append(parameters)
            return super().respond(path, parameters, authorization)


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128


def _handler(server: FakeOpenWhisk) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True
        wbufsize = -1  # Send the headers and the body in one TCP segment.

        def do_GET(self) -> None:
            fault = next(server.faults, None)
            if fault == "hang":
                server.closing.wait(60)
            target = urlsplit(self.path)
            parameters = dict(parse_qsl(target.query, keep_blank_values=True))
            status, body = server.respond(target.path, parameters, self.headers.get("Authorization", ""))
            kind = "application/json"
            if fault in ("error", "forbidden", "busy"):
                status = {"error": 500, "forbidden": 403, "busy": 429}[fault]
                body = b'{"error":"There was an internal server error.","code":"0"}'
            elif fault == "html":
                kind = "text/html"
                body = b"<!DOCTYPE html><html><body>Please log in</body></html>"
            sent = body[: len(body) // 2] if fault == "half" else body
            self.close_connection = self.close_connection or fault in ("half", "hang")
            try:
                self.send_response(status)
                self.send_header("Content-Type", kind)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(sent)
                self.wfile.flush()
            except OSError:
                self.close_connection = True  # The client disconnected.

        def log_message(self, format: str, *args: object) -> None:
            """Suppress the access log."""

    return Handler
