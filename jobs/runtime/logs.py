"""Logging on standard error: one JSON object a line, or a line for people; the web server's own lines included."""

import io
import logging
import sys
from collections.abc import Sequence
from typing import Final, Literal, TextIO

import structlog
from structlog.typing import EventDict, ExcInfo, Processor

from jobs.runtime.json import escape_unprintable

LogFormat = Literal["json", "console"]

LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}


def configure(level: int = logging.INFO, log_format: LogFormat = "json") -> None:
    """Log from *level* on, in *form*; warnings and errors alone of libraries."""
    common: Sequence[Processor] = (
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    )
    last = _renderers(log_format)
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(level),
        # Asked for at each line: what standard error was when this ran may be closed by then.
        logger_factory=lambda *_: structlog.WriteLogger(sys.stderr),
        processors=[*common, *last],
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *last],
            foreign_pre_chain=list(common),
        )
    )
    root = logging.getLogger()
    root.handlers = [handler]
    root.setLevel(max(level, logging.WARNING))


def _renderers(form: LogFormat) -> Sequence[Processor]:
    """Return what makes a line of what is logged; an exception is told without the values of its frames."""
    if form == "console":
        return (
            _escape_control_characters,
            structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty(), exception_formatter=_write_traceback),
        )
    return (structlog.processors.format_exc_info, structlog.processors.JSONRenderer())


def _escape_control_characters(_logger: object, _method: str, event: EventDict) -> EventDict:
    """Let a terminal show what names of others hold, and not obey it; JSON has it escaped."""
    return {
        key: escape_unprintable(value) if isinstance(value, str) and key != "exception" else value
        for key, value in event.items()
    }


def _write_traceback(out: TextIO, error: ExcInfo) -> None:
    told = io.StringIO()
    structlog.dev.plain_traceback(told, error)
    out.write("\n".join(map(escape_unprintable, told.getvalue().split("\n"))))
