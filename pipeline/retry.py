"""Retry policies for blocking calls, built on tenacity."""

import random
import time
from collections.abc import Callable

from tenacity import RetryCallState, Retrying, retry_if_exception, stop_before_delay

from pipeline.errors import TemporaryError

#: Maximum attempts per request, unless the server asks for a retry.
MAX_ATTEMPTS = 4
#: Delay after the first attempt, which doubles with each further attempt.
INITIAL_BACKOFF_S = 0.5

#: Failures that rarely end within seconds. They are left to the next collection.
_NOT_RETRIED = ("connection", "gone", "tls", "tls_expired", "tls_name")
#: The server did not process a request that it rejected in this way, so even a write can be repeated.
_THROTTLED = ("status_429", "status_503")


def retry_request(
    timeout_s: float, attempts: int = MAX_ATTEMPTS, sleep: Callable[[float], None] = time.sleep
) -> Retrying:
    """Build the policy with which all clients retry a request after a `TemporaryError`.

    After HTTP 429 or 503 with ``Retry-After``, the request is repeated when the server asks for it, for as long as
    the waits fit into the timeout. Other failures are retried with exponential backoff. A request that timed out is
    repeated only once. All delays have jitter.

    Args:
        timeout_s: Limit for the sum of the delays that the server asks for.
        attempts: Maximum number of attempts without ``Retry-After``. Use 1 for requests that are not idempotent.
        sleep: Function that waits for a number of seconds.
    """

    def last_error(state: RetryCallState) -> TemporaryError | None:
        error = state.outcome.exception() if state.outcome else None
        return error if isinstance(error, TemporaryError) else None

    def should_retry(state: RetryCallState) -> bool:
        error = last_error(state)
        if error is None or error.reason in _NOT_RETRIED:
            return False
        if error.delay is not None and state.idle_for + max(error.delay, INITIAL_BACKOFF_S) > timeout_s:
            return False
        if error.delay is not None and error.reason in _THROTTLED:
            return True
        return state.attempt_number < (min(attempts, 2) if error.reason == "timeout" else attempts)

    def delay(state: RetryCallState) -> float:
        error = last_error(state)
        backoff = INITIAL_BACKOFF_S * 2.0 ** min(state.attempt_number - 1, 3)
        return max(backoff, (error and error.delay) or 0.0) * random.uniform(1.0, 1.25)

    return Retrying(retry=should_retry, wait=delay, sleep=sleep, reraise=True)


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
