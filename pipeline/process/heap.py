"""Settings of the memory management. They affect the whole process, so only entry points apply them."""

import atexit
import ctypes
import gc
import platform

#: The first collection waits for this many new objects. The imports of a short command create fewer.
_FIRST_THRESHOLD = 250_000
_THRESHOLD = 50_000


def limit_heap_growth() -> None:
    """Make glibc return freed arrays to the system. By default, the heap of each past thread keeps up to 64 MiB."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).mallopt(-3, 16 << 20)  # M_MMAP_THRESHOLD
        ctypes.CDLL(None).mallopt(-1, 32 << 20)  # M_TRIM_THRESHOLD


def collect_garbage_rarely() -> None:
    """Keep the cycle collector from scanning the many objects of the imported libraries again and again."""
    gc.set_threshold(_FIRST_THRESHOLD, 20, 20)
    if _lower_threshold not in gc.callbacks:
        gc.callbacks.append(_lower_threshold)
    atexit.register(gc.freeze)  # The interpreter would scan them several times more as it exits.


def _lower_threshold(phase: str, info: dict[str, int]) -> None:
    gc.set_threshold(_THRESHOLD)
