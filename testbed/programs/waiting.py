"""Wait for something that happens in another thread or process."""

import time
from collections.abc import Callable


def wait_until(condition: Callable[[], object], seconds: float = 30.0) -> None:
    """Poll until the condition is true, or raise `AssertionError` after the timeout.

    The pauses grow with the wait, so that polling does not take the CPU from what is awaited.
    """
    start = time.monotonic()
    while not condition():
        waited = time.monotonic() - start
        if waited > seconds:
            raise AssertionError(f"condition not met within {seconds} s")
        time.sleep(min(0.02 + waited / 10, 1.0))
