"""Run a module in a child process that exits when the supervisor does.

Usage: ``python -m jobs.scheduler.launcher PARENT_PID NICENESS MODULE ARGUMENT...``

On Linux, ``PR_SET_PDEATHSIG`` makes the kernel kill the child even if the supervisor is killed. The child sets it
itself, because running code between fork and exec is unsafe in a process with threads.
"""

import ctypes
import os
import runpy
import signal
import sys

_PR_SET_PDEATHSIG = 1


def exit_with_parent(parent: int) -> None:
    """Have the kernel kill this process when its parent exits. Exit now if that has already happened."""
    if not sys.platform.startswith("linux"):
        return
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


def main() -> None:
    """Arrange for this process to exit with its parent, set its CPU priority, and run the requested module."""
    parent, niceness, module, *arguments = sys.argv[1:]
    exit_with_parent(int(parent))
    os.nice(int(niceness))
    _run_module(module, arguments)


def run_job(parent: int, module: str, arguments: list[str]) -> None:
    """Run a module in a process of `fork_server`, as the leader of a new process group."""
    os.setsid()
    exit_with_parent(parent)
    _run_module(module, arguments)


def _run_module(module: str, arguments: list[str]) -> None:
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
