"""Start jobs from a process that has already imported their modules, which takes longer than a routine collection.

Usage: ``python -m jobs.scheduler.fork_server SOCKET_DESCRIPTOR MODULE_TO_IMPORT...``

A request is a datagram with the command as JSON, and the descriptor of a socket for two replies: the job's process ID
and later its exit code. The server runs no job itself, so a job that hangs or crashes affects no other. Unlike the
standard library's fork server, it can be used from several threads, and it never outlives the supervisor.

Forking is safe because the server only imports. Arrow and DuckDB start their workers on first use, and jemalloc and
OpenBLAS have fork handlers. The limits of the thread pools come with the supervisor's environment.
"""

import gc
import importlib
import json
import multiprocessing
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess

from jobs.scheduler.launcher import run_job

_MAX_REQUEST_BYTES = 65_536


def serve(requests: socket.socket, modules: Sequence[str]) -> None:
    """Import the modules, and start a process for each request until this one is terminated."""
    for module in modules:
        importlib.import_module(module)
    gc.freeze()  # Otherwise each job's garbage collector would copy all shared pages.
    if sys.platform == "linux":
        context = multiprocessing.get_context("fork")
    else:  # The system libraries of macOS do not survive a fork.
        context = multiprocessing.get_context("spawn")
    running: dict[int, tuple[BaseProcess, socket.socket]] = {}
    while True:
        ready = wait([requests, *running])
        if requests in ready:
            command, [descriptor], *_ = socket.recv_fds(requests, _MAX_REQUEST_BYTES, 1)
            os.set_inheritable(descriptor, False)
            replies = socket.socket(fileno=descriptor)
            job: BaseProcess = context.Process(target=run_job, args=(os.getpid(), *json.loads(command)))
            job.start()
            running[job.sentinel] = job, replies
            _reply(replies, job.pid)
        for sentinel in running.keys() & ready:
            job, replies = running.pop(sentinel)
            job.join()
            _reply(replies, job.exitcode)
            replies.close()


def _reply(replies: socket.socket, number: int | None) -> None:
    assert number is not None
    with suppress(OSError):  # The supervisor no longer waits for this job.
        replies.sendall(number.to_bytes(4, signed=True))


if __name__ == "__main__":
    serve(socket.socket(fileno=int(sys.argv[1])), sys.argv[2:])
