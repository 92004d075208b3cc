"""Tests of the retry policies."""

import time

import pytest

from pipeline import retry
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


def temporary(reason: str, delay: float | None = None) -> TemporaryError:
    return TemporaryError("test", reason, reason, delay)


def test_request_delay_doubles_and_honors_retry_after(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry, "INITIAL_BACKOFF_S", 1.0)
    delays: list[float] = []
    call = Flaky(temporary("timeout"), temporary("status_500"), temporary("status_429", delay=20.0))
    assert retry_request(30.0, sleep=delays.append)(call) == "ok"
    for delay, minimum in zip(delays, (1.0, 2.0, 20.0), strict=True):
        assert minimum <= delay <= 1.25 * minimum


def test_retry_after_is_honored_until_the_timeout_is_used_up() -> None:
    delays: list[float] = []
    with pytest.raises(TemporaryError):
        retry_request(59.0, attempts=1, sleep=delays.append)(Flaky(*[temporary("status_503", 20.0)] * 9))
    assert len(delays) == 2


@pytest.mark.parametrize(
    "error", [temporary("connection"), temporary("status_429", delay=31.0), PermanentError("test", "tls", "tls")]
)
def test_request_is_not_retried_when_waiting_cannot_help(error: Exception) -> None:
    with pytest.raises(type(error)):
        retry_request(30.0)(Flaky(error))


def test_lock_is_polled_until_it_is_free() -> None:
    assert retry_while_locked(time.monotonic() + 600)(Flaky(temporary("locked"), temporary("locked"))) == "ok"


def test_lock_is_tried_once_after_the_deadline() -> None:
    assert retry_while_locked(time.monotonic() - 1)(Flaky()) == "ok"
    with pytest.raises(TemporaryError, match="locked"):
        retry_while_locked(time.monotonic() - 1)(Flaky(temporary("locked")))
