"""Graceful shutdown: signal handlers, a shutdown deadline, and an event that is safe to set from a handler."""

import contextlib
import faulthandler
import os
import queue
import signal
import sys
import threading
from collections.abc import Callable

#: Kubernetes kills a container 30 s after SIGTERM.
SHUTDOWN_TIMEOUT_S = 25.0


def install_shutdown_handlers(stop: Callable[[], None], timeout: float = SHUTDOWN_TIMEOUT_S) -> None:
    """Call `stop` on SIGTERM, SIGINT and SIGHUP. This must be called from the main thread.

    If the process is still running `timeout` seconds after the first signal, it prints the stack of every thread and
    exits with code 1. The timeout has no effect if standard error is closed.
    """
    deadline_set = False

    def handle_signal(*_: object) -> None:
        nonlocal deadline_set
        stop()
        if not deadline_set:  # Further signals do not extend the deadline.
            deadline_set = True
            with contextlib.suppress(RuntimeError, OSError, ValueError):
                faulthandler.dump_traceback_later(timeout, exit=True)

    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, handle_signal)


def run_and_exit_cleanly(work: Callable[[], int]) -> int:
    """Run `work` and return its exit code, or exit immediately with that code if it left threads running.

    A thread that is inside DuckDB or Arrow during interpreter shutdown aborts the process, which would turn a clean
    exit into a crash.
    """
    before = set(threading.enumerate())
    code = work()
    if set(threading.enumerate()) - before:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)
    return code


class ShutdownEvent:
    """An event that a signal handler can set safely.

    `threading.Event` can deadlock: its `set` needs a lock that the interrupted main thread may hold inside `wait`.
    This class uses only `queue.SimpleQueue.put`, which is reentrant.
    """

    def __init__(self) -> None:
        self._set = False
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()

    def set(self) -> None:
        """Set the event. This may be called repeatedly and from any thread or signal handler."""
        self._set = True
        self._wake.put(None)

    def is_set(self) -> bool:
        """Return whether the event is set."""
        return self._set

    def wait(self, seconds: float) -> bool:
        """Wait until the event is set or the time is up, and return whether it is set. Supports one waiter."""
        if not self._set:
            with contextlib.suppress(queue.Empty):
                self._wake.get(timeout=seconds)
        return self._set
