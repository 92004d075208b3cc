"""Periodic background tasks, and change detection for the files that they poll."""

import os
import sys
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import structlog

_log = structlog.get_logger(__name__)


#: Lowers the priority of background threads, so that request handling is scheduled first. Linux has a nice value per
#: thread.
_NICE_INCREMENT: Final = 5


class PeriodicTask:
    """Calls `work` repeatedly in a low-priority thread, with a delay of `seconds` between runs.

    Errors are logged under the thread's `name` and do not stop the task. With `run_on_close`, closing the task calls
    `work` once more.
    """

    def __init__(self, name: str, seconds: float, work: Callable[[], object], *, run_on_close: bool = False) -> None:
        self._name = name
        self._seconds = seconds
        self._work = work
        self._run_on_close = run_on_close
        self._wake = threading.Event()
        self._closing = False
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Start the thread. The first run begins immediately."""
        self._thread.start()

    def wake(self) -> None:
        """Start the next run without waiting for the interval."""
        self._wake.set()

    def close(self, timeout: float = 5.0) -> None:
        """Stop after the current run, waiting at most `timeout` seconds."""
        self._closing = True
        self._wake.set()
        if self._thread.ident is not None:
            self._thread.join(timeout)

    def _run(self) -> None:
        if sys.platform == "linux":
            os.nice(_NICE_INCREMENT)
        while not self._closing:
            self._run_once()
            self._wake.wait(self._seconds)
            self._wake.clear()
        if self._run_on_close:
            self._run_once()

    def _run_once(self) -> None:
        try:
            self._work()
        except Exception as error:
            _log.error("background work failed", work=self._name, error=f"{type(error).__name__}: {error}")


FileSignature = tuple[tuple[int, int, int] | None, ...]


def file_signature(paths: Iterable[Path | None]) -> FileSignature:
    """Return the inode, modification time and size of each file, or None for a missing file.

    The result changes when a file is replaced or rewritten. Symbolic links are followed, because Kubernetes updates a
    mounted secret by swapping a link.
    """
    signature: list[tuple[int, int, int] | None] = []
    for path in paths:
        try:
            stat = os.stat(path) if path is not None else None  # noqa: PTH116
        except OSError:
            stat = None
        signature.append((stat.st_ino, stat.st_mtime_ns, stat.st_size) if stat else None)
    return tuple(signature)
