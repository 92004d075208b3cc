"""Start, supervise and stop child processes: scheduled jobs and the HTTP worker.

Each child runs in its own process group and exits when the supervisor does.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from threading import Event, Lock

import structlog

_log = structlog.get_logger(__name__)

#: Time between SIGTERM and SIGKILL.
GRACE_PERIOD_S = 5.0

#: Background jobs run at a lower CPU priority, so that they do not delay webhook requests.
_JOB_NICENESS = 10

#: The restart delay doubles within this range while a worker keeps crashing.
_MIN_BACKOFF_S = 0.25
_MAX_BACKOFF_S = 30.0

#: A worker that ran this long resets the restart delay.
_STABLE_UPTIME_S = 60.0

#: Exit code for invalid configuration. Restarting the worker would not help.
EXIT_BAD_INPUT = 2

Process = subprocess.Popen[bytes]


@dataclass(frozen=True, slots=True)
class ExitStatus:
    """Result of a child process. A negative `code` is the signal that killed it."""

    code: int
    seconds: float
    timed_out: bool


def start_child(
    module: str, arguments: Sequence[str], pass_fds: Sequence[int] = (), *, quiet: bool = False
) -> Process:
    """Start ``python -m MODULE ARGUMENT...`` as a child process that inherits the file descriptors `pass_fds`.

    On Linux the child is killed when the calling thread exits, so that thread must outlive it. `quiet` runs it as a
    background job: it discards standard output, writes only log lines, and has a lower CPU priority.
    """
    niceness = _JOB_NICENESS if quiet else 0
    logged = {"COLOCATE_LOGGED": "1"} if quiet else {}
    command = [
        sys.executable,
        "-P",  # Otherwise a file in the working directory, such as jobs.py, would be imported.
        "-m",
        "jobs.scheduler.launcher",
        str(os.getpid()),
        str(niceness),
        module,
        *arguments,
    ]
    return subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL if quiet else None,
        start_new_session=True,
        pass_fds=tuple(pass_fds),
        env={**os.environ, **logged},
    )


def terminate_children(processes: Sequence[Process], grace: float | None = None) -> None:
    """Send SIGTERM to the process groups, and SIGKILL to those still running after `grace` seconds."""
    for process in processes:
        _signal_group(process, signal.SIGTERM)
    until = time.monotonic() + (GRACE_PERIOD_S if grace is None else grace)
    for process in processes:
        try:
            process.wait(max(0.0, until - time.monotonic()))
        except subprocess.TimeoutExpired:
            _signal_group(process, signal.SIGKILL)
            process.wait()


def _signal_group(process: Process, number: signal.Signals) -> None:
    """Signal a child's process group, unless the child has already exited."""
    if process.poll() is None:
        try:
            os.killpg(process.pid, number)
        except ProcessLookupError:
            return


class JobRunner:
    """Runs child processes with a timeout. Several threads may share one runner."""

    def __init__(self) -> None:
        self._running: set[Process] = set()
        self._stopped = Event()
        self._lock = Lock()

    def run(self, module: str, arguments: Sequence[str], timeout: float) -> ExitStatus | None:
        """Run a module and wait for it to exit. Return None if the runner was stopped."""
        with self._lock:
            if self._stopped.is_set():
                return None
            began = time.monotonic()
            process = start_child(module, arguments, quiet=True)
            self._running.add(process)
        timed_out = False
        try:
            process.wait(timeout)
        except subprocess.TimeoutExpired:
            timed_out = True
            terminate_children([process])
        finally:
            with self._lock:
                self._running.discard(process)
        if self._stopped.is_set():
            return None
        return ExitStatus(process.returncode, time.monotonic() - began, timed_out)

    def stop(self) -> None:
        """Terminate all running children and prevent new ones from starting."""
        with self._lock:
            self._stopped.set()
            running = list(self._running)
        terminate_children(running)


class WorkerProcess:
    """Keeps the HTTP worker running, restarting it with exponential backoff."""

    def __init__(self, start: Callable[[], Process], on_restart: Callable[[], None]) -> None:
        self._start = start
        self._on_restart = on_restart
        self._failures = 0
        self._started_at = time.monotonic()
        self._restart_at = 0.0
        self._process: Process | None = start()

    def poll(self) -> int | None:
        """Restart the worker if it has exited. Return an exit code if the supervisor should stop, else None."""
        now = time.monotonic()
        if self._process is None:
            if now >= self._restart_at:
                self._process = self._start()
                self._started_at = now
            return None
        code = self._process.poll()
        if code is None or code == EXIT_BAD_INPUT:
            return code
        self._on_restart()
        _log.error("worker process exited", code=code)
        self._process = None
        self._failures = 0 if now - self._started_at >= _STABLE_UPTIME_S else self._failures + 1
        self._restart_at = now + min(_MAX_BACKOFF_S, _MIN_BACKOFF_S * 2.0 ** max(0, self._failures - 1))
        return None

    def stop(self, grace: float = 10.0) -> None:
        """Stop the worker, giving it `grace` seconds to finish its requests."""
        if self._process is not None:
            terminate_children([self._process], grace)
