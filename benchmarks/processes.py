"""Child processes for benchmarks, and their memory use."""

import multiprocessing
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")


def run_in_subprocess(function: Callable[..., T], *args: object) -> T:
    """Call a function in a new process and return its result. The function may start processes itself."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *args).result()


@contextmanager
def enter_in_subprocess(factory: Callable[..., AbstractContextManager[T]], *args: object) -> Iterator[T]:
    """Enter the context manager ``factory(*args)`` in a new process and yield its value.

    Fake servers run this way, so that they do not compete with the measured code for the GIL.
    """
    context = multiprocessing.get_context("spawn")
    parent_end, child_end = context.Pipe()
    process = context.Process(target=_enter_and_wait, args=(child_end, factory, *args), daemon=True)
    process.start()
    child_end.close()
    try:
        yield parent_end.recv()
    finally:
        parent_end.close()
        process.join(30)


def _enter_and_wait(pipe: Connection, factory: Callable[..., AbstractContextManager[object]], *args: object) -> None:
    with factory(*args) as value, suppress(EOFError):
        pipe.send(value)
        pipe.recv()


def read_memory_mib(field: str, pid: int | str = "self") -> float:
    """Return a memory field of ``/proc/PID/status``, such as ``VmRSS``, in MiB."""
    [kib] = re.findall(rf"{field}:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text(encoding="utf-8"))
    return int(kib) / 1024


def wait_for_peak_memory_mib(process: subprocess.Popen[bytes]) -> float:
    """Wait for a process to succeed, and return the peak resident memory of it and its children together, in MiB."""
    peak = 0.0
    while process.poll() is None:
        with suppress(OSError, ValueError):  # One of the processes has just ended.
            lists = Path(f"/proc/{process.pid}/task").glob("*/children")
            children = [int(pid) for path in lists for pid in path.read_text(encoding="utf-8").split()]
            peak = max(peak, sum(read_memory_mib("VmRSS", pid) for pid in (process.pid, *children)))
        time.sleep(0.1)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    return peak


def peak_memory_mib() -> float:
    """Return the peak resident memory of this process in MiB."""
    # getrusage() would include the peak of the parent process.
    return read_memory_mib("VmHWM")
