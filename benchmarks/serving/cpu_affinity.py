"""CPU pinning for the webhook benchmark: the server gets one core, and all other processes share the rest."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

#: Nothing is pinned on a machine with a single core.
SERVER_CORE = 1


def pin_to_server_core() -> None:
    """Restrict this process to the server's core."""
    if (os.cpu_count() or 1) > SERVER_CORE:
        os.sched_setaffinity(0, {SERVER_CORE})


@contextmanager
def avoid_server_core() -> Iterator[None]:
    """Keep this process, and the children that it starts within the context, off the server's core."""
    original = os.sched_getaffinity(0)
    if (cores := os.cpu_count() or 1) > SERVER_CORE:
        os.sched_setaffinity(0, set(range(cores)) - {SERVER_CORE})
    try:
        yield
    finally:
        os.sched_setaffinity(0, original)
