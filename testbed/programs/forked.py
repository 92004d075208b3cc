"""Running of CLI commands in processes forked from a preloaded server.

Importing the application takes about two seconds. Forking avoids that cost in tests that need separate processes, for
example to kill one or to change its time zone.
"""

import multiprocessing
import os
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

CONTEXT = multiprocessing.get_context("forkserver")
#: Modules that the fork server imports. One server is shared by all tests of a pytest worker.
PRELOADED_MODULES = (
    "colocation_advisor.cli.main",
    "jobs.history.collect",
    "benchmarks.collection.crash_recovery",
    "testbed.fakes.region_operators",
)


def configure_preload() -> None:
    """Set the modules to preload. This has no effect once the fork server is running."""
    CONTEXT.set_forkserver_preload(list(PRELOADED_MODULES))


class ForkedCommand:
    """A running command with the working directory `home` and exactly the variables in `environment`."""

    def __init__(self, home: Path, arguments: Sequence[str], environment: Mapping[str, str]) -> None:
        configure_preload()
        self._files = tuple(home / f".{time.monotonic_ns()}.{name}" for name in ("out", "err"))
        self._process = CONTEXT.Process(target=_run, args=(home, arguments, dict(environment), *self._files))
        self._process.start()

    @property
    def returncode(self) -> int | None:
        """The exit code, negative after a signal, or None while the command is running."""
        return self._process.exitcode

    def communicate(self, timeout: float = 120.0) -> tuple[str, str]:
        """Wait for the command to exit, and return its standard output and standard error."""
        self._process.join(timeout)
        assert not self._process.is_alive(), f"still running after {timeout} s"
        out, err = (file.read_text() if file.exists() else "" for file in self._files)
        return out, err

    def kill(self) -> None:
        """Send SIGKILL to the command."""
        self._process.kill()


def _run(home: Path, arguments: Sequence[str], environment: Mapping[str, str], out: Path, err: Path) -> None:
    from colocation_advisor.cli.main import main

    os.chdir(home)
    os.environ.clear()
    os.environ.update(environment)
    time.tzset()
    for file, descriptor in ((out, 1), (err, 2)):
        with file.open("w") as opened:
            os.dup2(opened.fileno(), descriptor)
    sys.exit(main(arguments))
