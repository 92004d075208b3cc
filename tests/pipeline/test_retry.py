"""Tests of the retry policies."""

import time

import pytest

from pipeline.errors import PermanentError, TemporaryError
from pipeline.retry import retry_request, retry_while_locked


class Flaky:
    """A callable that raises each of the errors once and then returns "ok"."""

    def __init__(self, *errors: Exception) -> None:
        self.errors = list(errors)

    def __call__(self) -> str:
        if self.errors:
            raise self.errors.pop(0)
        return "ok"


def temporary(reason: str, delay: float = 0.0) -> TemporaryError:
    return TemporaryError("test", reason, reason, delay)


def test_request_delay_doubles_and_honors_retry_after() -> None:
    delays: list[float] = []
    call = Flaky(temporary("timeout"), temporary("timeout"), temporary("status_429", delay=20.0))
    assert retry_request(4, initial_s=1.0, sleep=delays.append)(call) == "ok"
    for delay, minimum in zip(delays, (1.0, 2.0, 20.0), strict=True):
        assert minimum <= delay <= 1.25 * minimum


@pytest.mark.parametrize(
    "error", [temporary("connection"), temporary("status_429", delay=31.0), PermanentError("test", "tls", "tls")]
)
def test_request_is_not_retried_when_waiting_cannot_help(error: Exception) -> None:
    with pytest.raises(type(error)):
        retry_request(4, initial_s=0.0)(Flaky(error))


def test_lock_is_polled_until_it_is_free() -> None:
    assert retry_while_locked(time.monotonic() + 600)(Flaky(temporary("locked"), temporary("locked"))) == "ok"


def test_lock_is_tried_once_after_the_deadline() -> None:
    assert retry_while_locked(time.monotonic() - 1)(Flaky()) == "ok"
    with pytest.raises(TemporaryError, match="locked"):
        retry_while_locked(time.monotonic() - 1)(Flaky(temporary("locked")))
