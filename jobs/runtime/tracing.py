"""Optional OpenTelemetry tracing of requests, collection, training and snapshot reloads.

Tracing needs the extra ``otel``, and its SDK is imported only if ``trace.endpoint`` is set. Spans contain
names, counts and outcomes, never request or response bodies. A background thread exports them, and drops them if
the collector is unavailable.
"""

import ssl
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING, Final

from jobs.config import TraceSettings
from pipeline.errors import BadInput

if TYPE_CHECKING:
    import httpx
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.trace import Span, Tracer

AttributeValue = str | bool | int | float
#: Adds attributes to the current span.
SetAttributes = Callable[[Mapping[str, AttributeValue]], None]

_TRACES_PATH: Final = "/v1/traces"
_provider: "TracerProvider | None" = None


def check_settings(settings: TraceSettings) -> None:
    """Raise `BadInput` if tracing is enabled but its libraries or its CA file are missing."""
    if settings.endpoint is None:
        return
    try:
        import opentelemetry.exporter.otlp.proto.http.trace_exporter
        import opentelemetry.sdk.trace  # noqa: F401
    except ImportError:
        raise BadInput("trace.endpoint: requires the extra otel (in a checkout: pip install -e '.[otel]')") from None
    if settings.ca_file is not None and not settings.ca_file.is_file():
        raise BadInput(f"trace.ca_file: {settings.ca_file}: no such file")


def traces_url(endpoint: str) -> str:
    """Return the URL to which spans are posted."""
    return endpoint.rstrip("/") + _TRACES_PATH


def create_client(settings: TraceSettings) -> "httpx.Client":
    """Create an HTTP client with the exporter's headers and TLS settings, or raise `BadInput`."""
    import httpx

    check_settings(settings)
    try:
        verify = True if settings.ca_file is None else ssl.create_default_context(cafile=settings.ca_file)
    except OSError:
        raise BadInput(f"trace.ca_file: {settings.ca_file}: the file contains no certificates") from None
    return httpx.Client(headers=_headers(settings), verify=verify, timeout=settings.timeout.total_seconds())


def probe_request(url: str) -> "Callable[[httpx.Client], AbstractContextManager[httpx.Response]]":
    """Return a function that posts an empty batch of spans, to check that the trace receiver is reachable."""
    headers = {"Content-Type": "application/x-protobuf"}
    return lambda client: client.stream("POST", url, content=b"", headers=headers)


def _headers(settings: TraceSettings) -> dict[str, str]:
    return {name: value.get_secret_value() for name, value in settings.headers.items()}


def start(settings: TraceSettings, part: str) -> None:
    """Start tracing this process, if the settings enable it.

    Args:
        settings: The trace settings.
        part: Value of the resource attribute ``colocation.part``, such as ``serve`` or ``learn``.

    Raises:
        BadInput: If tracing is enabled but cannot work.
    """
    global _provider
    check_settings(settings)
    if settings.endpoint is None or _provider is not None:
        return
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor
    from opentelemetry.sdk.trace.sampling import ParentBasedTraceIdRatio

    exporter = OTLPSpanExporter(
        endpoint=traces_url(settings.endpoint),
        headers=_headers(settings),
        certificate_file=None if settings.ca_file is None else str(settings.ca_file),
        timeout=settings.timeout.total_seconds(),
    )
    attributes = {"service.name": "colocation-advisor", "service.version": _version(), "colocation.part": part}
    _provider = TracerProvider(
        sampler=ParentBasedTraceIdRatio(settings.ratio), resource=Resource.create(attributes), shutdown_on_exit=False
    )
    _provider.add_span_processor(BatchSpanProcessor(exporter))


def close() -> None:
    """Export the remaining spans, waiting at most ``trace.timeout``, and stop tracing."""
    global _provider
    provider, _provider = _provider, None
    if provider is not None:
        provider.shutdown()


@contextmanager
def session(settings: TraceSettings, part: str) -> Iterator[None]:
    """Enable tracing for the duration of the context, and export all spans at its end."""
    start(settings, part)
    try:
        yield
    finally:
        close()


def get_tracer() -> "Tracer | None":
    """Return the tracer, or None if tracing is disabled."""
    return None if _provider is None else _provider.get_tracer("colocation-advisor", _version())


@contextmanager
def span(name: str, attributes: Mapping[str, AttributeValue]) -> Iterator[SetAttributes]:
    """Trace the enclosed code. An exception is recorded by its class name only."""
    tracer = get_tracer()
    if tracer is None:
        yield lambda extra: None
        return
    with tracer.start_as_current_span(
        name, attributes=attributes, record_exception=False, set_status_on_exception=False
    ) as current:
        try:
            yield lambda extra: current.set_attributes(dict(extra))
        except BaseException as error:
            mark_failed(current, type(error).__name__)
            raise


def record_finished_span(name: str, seconds: float, attributes: Mapping[str, AttributeValue]) -> None:
    """Record a span for an operation that has just finished."""
    if (tracer := get_tracer()) is not None:
        now = time.time_ns()
        tracer.start_span(name, start_time=now - int(seconds * 1e9), attributes=attributes).end(now)


def mark_failed(failed_span: "Span", error_type: str) -> None:
    """Set a span's status to error."""
    from opentelemetry.trace import StatusCode

    failed_span.set_attribute("error.type", error_type)
    failed_span.set_status(StatusCode.ERROR)


def _version() -> str:
    try:
        return version("colocation-advisor")
    except PackageNotFoundError:
        return "unknown"
