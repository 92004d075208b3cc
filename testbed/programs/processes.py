"""Inspect processes through /proc, and terminate those that a test started."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any


def is_alive(pid: int) -> bool:
    """Whether process `pid` runs; a zombie does not."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


def child_processes(pid: int) -> dict[int, str]:
    """The command lines of the children of `pid` that run, by process id."""
    commands = {}
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(OSError, ValueError):
            number = int(entry.name)
            state, parent = Path(f"/proc/{number}/stat").read_text().rpartition(")")[2].split()[:2]
            if int(parent) == pid and state != "Z":
                command = Path(f"/proc/{number}/cmdline").read_bytes().replace(b"\0", b" ").decode().strip()
                commands[number] = command
    return commands


def terminate_process(process: subprocess.Popen[Any], timeout: float = 60.0) -> None:
    """Send SIGTERM to a running process, and kill it if it has not exited after `timeout` seconds."""
    if process.poll() is None:
        process.terminate()
        try:
            process.wait(timeout)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


@contextlib.contextmanager
def terminating(process: subprocess.Popen[Any]) -> Iterator[None]:
    """Terminate the process when the block exits."""
    try:
        yield
    finally:
        terminate_process(process)
