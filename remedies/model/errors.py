"""Keep one invalid object, or one of our bugs, from stopping the whole plan."""

import logging
from types import TracebackType
from typing import Self

from pipeline.errors import BadInput

_log = logging.getLogger(__name__)


class PlanSignal(Exception):
    """An expected outcome of planning, which passes an `ErrorBoundary`."""


class ErrorBoundary:
    """A context manager that ends its block at an error, and describes the error as a clause in `reason`.

    Whatever parses a field that the API server does not bound raises `BadInput`. Any other error is our bug.
    The reason has no text of the error, because that can name another team's objects.
    """

    def __init__(self) -> None:
        self.reason = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> bool:
        if not isinstance(error, Exception) or isinstance(error, PlanSignal):
            return False
        if isinstance(error, BadInput):
            self.reason = "a pod template, an update strategy or a disruption budget has an invalid value"
        else:
            report_bug(error)
            self.reason = f"the advisor has a bug ({type(error).__name__}); please report it with the log"
        return True


def report_bug(error: Exception) -> None:
    """Log an error with its traceback. The tests replace this function with one that fails."""
    _log.error("a part of the plan was skipped because of a bug in the advisor; please report it", exc_info=error)
