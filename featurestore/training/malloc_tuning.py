"""Make malloc return freed memory to the operating system, which lowers the peak memory use of training.

Both functions do nothing where the C library is not glibc.
"""

import contextlib
import ctypes
import gc
from functools import cache

import pyarrow as pa

from pipeline.cpu_limit import available_cpus

#: Parameter numbers of glibc's ``mallopt``.
_M_TRIM_THRESHOLD, _M_TOP_PAD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -2, -3, -8

_MIB = 1024**2
#: With a limit of this many activations per fit or more, the user has chosen speed over low memory use.
_LARGE_FIT = 2_000_000

_LOW_MEMORY_SETTINGS = {
    # Large arrays get their own mapping and are returned when freed. A lower threshold makes fits slower.
    _M_MMAP_THRESHOLD: 4 * _MIB,
    # Keep enough at the top of the heap that it does not shrink and grow again for every victim.
    _M_TRIM_THRESHOLD: 64 * _MIB,
    _M_TOP_PAD: 128 * 1024,
    _M_ARENA_MAX: available_cpus(),
}
# Each victim reuses the memory of the previous one, so that the kernel does not have to clear new pages.
_LARGE_FIT_SETTINGS = {_M_MMAP_THRESHOLD: 32 * _MIB, _M_TRIM_THRESHOLD: 512 * _MIB, _M_TOP_PAD: 64 * _MIB}


@cache
def configure_allocator(max_activations: int) -> None:
    """Tune glibc's allocator for low peak memory, or for speed if fits may be very large.

    By default, glibc uses eight arenas per core and raises its mmap threshold whenever a large block is freed. The
    resulting fragmentation accounts for about a fifth of the peak.
    """
    settings = _LOW_MEMORY_SETTINGS if max_activations < _LARGE_FIT else _LARGE_FIT_SETTINGS
    with contextlib.suppress(AttributeError, OSError):
        libc = ctypes.CDLL(None)
        for parameter, value in settings.items():
            libc.mallopt(parameter, value)


def release_memory(*, collect_cycles: bool = False) -> None:
    """Return freed memory to the operating system, so that the next step does not add to it.

    Collecting reference cycles is optional because it would take a noticeable part of a small increment's time.
    """
    if collect_cycles:
        gc.collect()
    pa.default_memory_pool().release_unused()
    with contextlib.suppress(AttributeError, OSError):
        ctypes.CDLL(None).malloc_trim(0)
