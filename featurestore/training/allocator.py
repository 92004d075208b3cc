"""What learning leaves to the system of the memory that it needed: allocators keep what is freed."""

import contextlib
import ctypes
import gc
import os
from collections.abc import Iterator, Mapping
from functools import cache

import pyarrow as pa

from featurestore.store.database import Store

#: Numbers of glibc's ``mallopt``: how much a heap keeps that is free at its end, by how much more than is asked for
#: it grows, from which size on an allocation has pages of its own, and how many heaps exist.
_M_TRIM_THRESHOLD, _M_TOP_PAD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -2, -3, -8
#: Packed states are arrays of tens of megabytes: each goes back once freed. With 128 KiB fits take a tenth more.
_LARGE = 4 * 1024**2
#: Where a heap ends changes with every victim: with 128 KiB it goes back each time, and learning takes a twelfth
#: more.
_END = 64 * 1024**2
_LEAN = {_M_MMAP_THRESHOLD: _LARGE, _M_TRIM_THRESHOLD: _END, _M_TOP_PAD: 128 * 1024}
#: The most that glibc takes from a heap, and so much at its end that no thread's heap is made anew for each victim.
_ROOMY = {_M_MMAP_THRESHOLD: 32 * 1024**2, _M_TRIM_THRESHOLD: 8 * _END, _M_TOP_PAD: _END}
#: A fit of so many activations takes gigabytes, beside which what heaps keep is little.
_MANY = 2_000_000
#: During such a fit all objects are searched for cycles after so many searches of the young ones: each time all
#: threads wait for a tenth of a second.
_SELDOM = 1_000


@cache
def configure_allocator(activations: int) -> None:
    """Have what is large go back to the system once it is freed, and this process have a heap for each core.

    Left alone it has eight, with holes in them, and what is freed once makes larger allocations be kept: a fifth of
    what learning needs. Where very many *activations* may be fitted together the eight stay: they are a twentieth of
    that memory, and threads that share a heap seek longer in it. Nothing where the C library has no such settings.
    """
    _set(_LEAN if activations >= _MANY else {**_LEAN, _M_ARENA_MAX: os.cpu_count() or 1})


@contextlib.contextmanager
def roomy(store: Store, activations: int) -> Iterator[Store]:
    """Have heaps keep what is freed during a fit, where it is of very many *activations*: the arrays of one victim
    then take the place of those of the last, and no page of them is cleared by the system first.

    Yields the *store* for what is read and written meanwhile.
    """
    if activations < _MANY:
        yield store
        return
    _set(_ROOMY)
    young, older, oldest = gc.get_threshold()
    gc.set_threshold(young, older, _SELDOM)
    try:
        yield store.keeping()
    finally:
        gc.set_threshold(young, older, oldest)
        _set(_LEAN)


def _set(settings: Mapping[int, int]) -> None:
    with contextlib.suppress(AttributeError, OSError):
        library = ctypes.CDLL(None)
        for number, value in settings.items():
            library.mallopt(number, value)


def release_memory(*, cycles: bool = False) -> None:
    """Give memory that one step needed back to the system: the next one's would come on top.

    What refers to itself is sought too where *cycles* are asked for: that takes a tenth of a second and more, however
    little is found, of the half that a small increment takes.
    """
    if cycles:
        gc.collect()
    pa.default_memory_pool().release_unused()
    with contextlib.suppress(AttributeError, OSError):  # a C library that has none
        ctypes.CDLL(None).malloc_trim(0)
