"""A setting of the memory allocator. It affects the whole process, so only entry points apply it."""

import ctypes
import platform


def limit_heap_growth() -> None:
    """Make glibc return freed arrays to the system. By default, the heap of each past thread keeps up to 64 MiB."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).mallopt(-3, 4 << 20)  # M_MMAP_THRESHOLD
        ctypes.CDLL(None).mallopt(-1, 8 << 20)  # M_TRIM_THRESHOLD
