"""Child processes of the supervisor: in a process group of their own, tied to it, ended when they take too long.

Runs a module as a child that does not outlive its supervisor.

``python -m jobs.supervisor.processes PARENT NICENESS MODULE ARGUMENT...``

On Linux the kernel kills the child when the thread that started it ends (``PR_SET_PDEATHSIG``), also where the
supervisor was killed itself. It is set here and not between fork and exec, which is not safe in a process with
threads.

Keeps the serving processes: starts them, and starts one again, with growing pauses, when it ends by itself.
"""

import ctypes
import os
import runpy
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from threading import Event, Lock

import structlog

#: How long a child has between the request to end and being killed.
GRACE_PERIOD_S = 5.0

#: How much a job gives way (https://man7.org/linux/man-pages/man2/nice.2.html): some minutes' work waits for no pod.
_JOB_NICENESS = 10

Process = subprocess.Popen[bytes]


@dataclass(frozen=True, slots=True)
class ExitStatus:
    """How a child ended: its exit code (negative: the signal), or that it ran into its limit."""

    code: int
    seconds: float
    timed_out: bool


def start_child(
    module: str, arguments: Sequence[str], pass_fds: Sequence[int] = (), *, quiet: bool = False
) -> Process:
    """Start ``python -m MODULE ARGUMENT...``; call it from a thread that lives as long as the child may.

    The child reads nothing, and writes where the supervisor does; when *quiet*, on standard error alone, as lines of
    the log, and it gives way to those that answer where they share a core.
    """
    niceness = _JOB_NICENESS if quiet else 0
    logged = {"COLOCATE_LOGGED": "1"} if quiet else {}
    command = [sys.executable, "-m", "jobs.supervisor.processes", str(os.getpid()), str(niceness), module, *arguments]
    return subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL if quiet else None,
        start_new_session=True,
        pass_fds=tuple(pass_fds),
        env={**os.environ, **logged},
    )


def terminate_children(processes: Sequence[Process], grace: float | None = None) -> None:
    """Ask *processes* to end, wait, and kill with all their children what is left after *grace* (`GRACE`) seconds."""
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
    """Signal the whole group, which exists for as long as the child was not waited for."""
    if process.poll() is None:
        try:
            os.killpg(process.pid, number)
        except ProcessLookupError:
            return


class JobRunner:
    """Runs children one at a time a thread, each at most for its limit; `stop` ends all and refuses more."""

    def __init__(self) -> None:
        self._running: set[Process] = set()
        self._stopped = Event()
        self._lock = Lock()

    def run(self, module: str, arguments: Sequence[str], timeout: float) -> ExitStatus | None:
        """Run a child to its end; None where the runner is stopped, before or meanwhile."""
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
        """End every child that runs."""
        with self._lock:
            self._stopped.set()
            running = list(self._running)
        terminate_children(running)


_PR_SET_PDEATHSIG = 1


def exit_with_parent(parent: int) -> None:
    """Die with the process *parent*; ends at once where it is gone already."""
    if not sys.platform.startswith("linux"):
        return
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


def main() -> None:
    """Tie this process to its parent and become the module."""
    parent, niceness, module, *arguments = sys.argv[1:]
    exit_with_parent(int(parent))
    os.nice(int(niceness))
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


_log = structlog.get_logger(__name__)

#: Pause before a process is started again: doubled from the first to the last while it keeps ending young.
_MIN_BACKOFF_S, _MAX_BACKOFF_S = 0.25, 30.0

#: A process that lived this long in seconds starts again with the first pause.
_STABLE_UPTIME_S = 60.0

#: Exit code of a command that was given bad input; starting it again would not help.
EXIT_BAD_INPUT = 2


class WorkerSlot:
    """One serving process and its successors."""

    def __init__(self, start: Callable[[], Process]) -> None:
        self._start = start
        self._failures = 0
        self._started_at = time.monotonic()
        self._restart_at = 0.0
        self.process: Process | None = start()

    def poll(self, now: float) -> int | None:
        """Start the process again when it is due; returns the exit code where it has just ended."""
        if self.process is None:
            if now >= self._restart_at:
                self._started_at = now
                self.process = self._start()
            return None
        code = self.process.poll()
        if code is None:
            return None
        self.process = None
        self._failures = 0 if now - self._started_at >= _STABLE_UPTIME_S else self._failures + 1
        self._restart_at = now + min(_MAX_BACKOFF_S, _MIN_BACKOFF_S * 2.0 ** max(0, self._failures - 1))
        return code


class WorkerPool:
    """All serving processes of one supervisor."""

    def __init__(self, start: Callable[[int], Process], count: int, on_restart: Callable[[], None]) -> None:
        self._on_restart = on_restart
        self._slots = [WorkerSlot(partial(start, slot)) for slot in range(count)]

    def poll(self) -> int | None:
        """Replace what has ended; returns an exit code that makes going on pointless, else None."""
        for place in self._slots:
            code = place.poll(time.monotonic())
            if code == EXIT_BAD_INPUT:
                return code
            if code is not None:
                self._on_restart()
                _log.error("serving process ended", code=code)
        return None

    def stop(self, grace: float = 10.0) -> None:
        """End all of them: each answers what it has begun to."""
        terminate_children(self.processes(), grace)

    def processes(self) -> Sequence[Process]:
        """The processes that run now."""
        return [place.process for place in self._slots if place.process is not None]


if __name__ == "__main__":
    main()
