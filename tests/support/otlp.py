"""A fake OpenTelemetry collector that receives OTLP over HTTP on a loopback port."""

import gzip
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)
from opentelemetry.proto.common.v1.common_pb2 import AnyValue, KeyValue


@dataclass(frozen=True)
class ReceivedSpan:
    """One span, with hexadecimal IDs and the resource attributes of its process."""

    name: str
    trace: str
    parent: str
    start_ns: int
    end_ns: int
    failed: bool
    attributes: Mapping[str, object]
    resource: Mapping[str, object]


@dataclass
class Receiver:
    """The requests and spans received so far. Responds with 503 while `unavailable` is set."""

    url: str = ""
    unavailable: bool = False
    spans: list[ReceivedSpan] = field(default_factory=list)
    headers: list[Mapping[str, str]] = field(default_factory=list)
    bodies: list[bytes] = field(default_factory=list)

    def receive(self, path: str, headers: Mapping[str, str], body: bytes) -> int:
        """Decode one request and return the response status."""
        if self.unavailable:
            return 503
        if path != "/v1/traces" or headers["content-type"] != "application/x-protobuf":
            return 404
        plain = gzip.decompress(body) if headers.get("content-encoding") == "gzip" else body
        self.headers.append(headers)
        self.bodies.append(plain)
        for resource_spans in ExportTraceServiceRequest.FromString(plain).resource_spans:
            resource = _mapping(resource_spans.resource.attributes)
            self.spans += [
                ReceivedSpan(
                    item.name,
                    item.trace_id.hex(),
                    item.parent_span_id.hex(),
                    item.start_time_unix_nano,
                    item.end_time_unix_nano,
                    item.status.code == 2,
                    _mapping(item.attributes),
                    resource,
                )
                for scope in resource_spans.scope_spans
                for item in scope.spans
            ]
        return 200


def _mapping(pairs: "Iterator[KeyValue] | object") -> dict[str, object]:
    return {item.key: _value(item.value) for item in pairs}  # type: ignore[attr-defined]


def _value(value: AnyValue) -> object:
    return getattr(value, value.WhichOneof("value") or "string_value")


@contextmanager
def run_otlp_receiver() -> Iterator[Receiver]:
    """Receive traces for the duration of the context."""
    receiver = Receiver()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            status = receiver.receive(self.path, {k.lower(): v for k, v in self.headers.items()}, body)
            response = ExportTraceServiceResponse().SerializeToString()
            self.send_response(status)
            self.send_header("Content-Type", "application/x-protobuf")
            self.send_header("Content-Length", str(len(response)))
            self.end_headers()
            self.wfile.write(response)

        def log_message(self, format: str, *args: object) -> None:
            """Suppress the access log."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = Thread(target=server.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        receiver.url = f"http://127.0.0.1:{server.server_address[1]}"
        try:
            yield receiver
        finally:
            server.shutdown()
            thread.join()
