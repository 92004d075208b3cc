"""Configure logging to standard error, as JSON lines or, on a terminal, as plain text."""

import io
import logging
import sys
from collections.abc import Sequence
from typing import Final, TextIO

import structlog
from structlog.typing import EventDict, ExcInfo, Processor

from jobs.runtime.json_conversion import escape_unprintable

LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}

#: The messages of these libraries can quote URLs, headers and tokens. The clients report their failures instead.
_SILENCED_LIBRARIES: Final = ("urllib3", "requests_oauthlib", "oauthlib", "google.auth", "prometheus_api_client")


def configure(level: int = logging.INFO) -> None:
    """Configure structlog and the standard library's logging. Libraries log only warnings and errors."""
    common: Sequence[Processor] = (
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    )
    renderers = _renderers()
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(level),
        # Look up sys.stderr for every entry, because it may have been replaced and closed since this call.
        logger_factory=lambda *_: structlog.WriteLogger(sys.stderr),
        processors=[*common, *renderers],
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *renderers],
            foreign_pre_chain=list(common),
        )
    )
    root = logging.getLogger()
    root.handlers = [handler]
    root.setLevel(max(level, logging.WARNING))
    for name in _SILENCED_LIBRARIES:
        logging.getLogger(name).setLevel(logging.CRITICAL + 1)


def configure_for_library() -> None:
    """Pass warnings to the standard library's logging, unless the application has configured structlog."""
    if not structlog.is_configured():
        structlog.configure(
            wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING),
            logger_factory=structlog.stdlib.LoggerFactory(),
            processors=list(_renderers()),  # structlog changes this list in place.
        )


def _renderers() -> Sequence[Processor]:
    """Return the processors for console text or JSON. Tracebacks omit local variables, which may contain secrets."""
    if sys.stderr.isatty():
        return (
            _escape_control_characters,
            structlog.dev.ConsoleRenderer(colors=False, exception_formatter=_write_traceback),
        )
    return (structlog.processors.format_exc_info, structlog.processors.JSONRenderer())


def _escape_control_characters(_logger: object, _method: str, event: EventDict) -> EventDict:
    """Escape control characters, so that names from a cluster cannot control the terminal."""
    return {
        key: escape_unprintable(value) if isinstance(value, str) and key != "exception" else value
        for key, value in event.items()
    }


def _write_traceback(out: TextIO, error: ExcInfo) -> None:
    buffer = io.StringIO()
    structlog.dev.plain_traceback(buffer, error)
    out.write("\n".join(map(escape_unprintable, buffer.getvalue().split("\n"))))
