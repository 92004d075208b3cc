"""Retry policies for blocking calls, built on tenacity."""

import random
import time
from collections.abc import Callable

from tenacity import RetryCallState, Retrying, retry_if_exception, stop_after_attempt, stop_before_delay

from pipeline.errors import TemporaryError

#: If a server asks for a longer delay than this, give up and leave the retry to the next collection.
MAX_RETRY_AFTER_S = 30.0


def retry_request(attempts: int, *, initial_s: float, sleep: Callable[[float], None] = time.sleep) -> Retrying:
    """Build a policy that retries a request after a `TemporaryError`, with exponential backoff and jitter.

    The delay is never shorter than the one that the server asked for. Connection failures are not retried, because
    an unreachable server rarely recovers within seconds.

    Args:
        attempts: Maximum number of attempts. The last error is raised after that.
        initial_s: Delay after the first attempt, which doubles with each further attempt.
        sleep: Function that waits for a number of seconds.
    """

    def is_retryable(error: BaseException) -> bool:
        return isinstance(error, TemporaryError) and error.reason != "connection" and error.delay <= MAX_RETRY_AFTER_S

    def delay(state: RetryCallState) -> float:
        error = state.outcome.exception() if state.outcome else None
        requested = error.delay if isinstance(error, TemporaryError) else 0.0
        return max(requested, initial_s * 2.0 ** (state.attempt_number - 1)) * random.uniform(1.0, 1.25)

    return Retrying(
        retry=retry_if_exception(is_retryable),
        stop=stop_after_attempt(attempts),
        wait=delay,
        sleep=sleep,
        reraise=True,
    )


def retry_while_locked(deadline: float) -> Retrying:
    """Build a policy that polls a locked file by retrying after a `TemporaryError` with the reason ``locked``.

    The delay starts at a few milliseconds, because most locks are short, and grows to at most 0.1 seconds.

    Args:
        deadline: Value of `time.monotonic` after which the last error is raised.
    """

    def delay(state: RetryCallState) -> float:
        longest = min(0.005 * 1.5 ** min(state.attempt_number - 1, 10), 0.1)
        return random.uniform(longest / 2, longest)

    return Retrying(
        retry=retry_if_exception(lambda error: isinstance(error, TemporaryError) and error.reason == "locked"),
        stop=stop_before_delay(deadline - time.monotonic()),
        wait=delay,
        reraise=True,
    )
