"""Compilation of the hot loops by numba: cached on disk where that is possible, and never a reason to fail."""

from collections.abc import Callable
from typing import Literal, ParamSpec, TypeVar, cast

import numpy as np
from numba import njit
from numba.extending import register_jitable

_P = ParamSpec("_P")
_R = TypeVar("_R")


#: Sums may be taken in any order, so that several terms are added at once; nothing else is allowed, NaN least of all.
_ANY_ORDER = {"reassoc", "contract", "nsz"}


def jit(function: Callable[_P, _R]) -> Callable[_P, _R]:
    """Compile *function* on first use, without the interpreter's lock, so that nodes can run on several threads.

    The machine code is kept beside the module or in the user's cache; where neither can be written (a read-only
    container) each process compiles for itself.
    """
    return _compiled(function, False, "python")


def fused(function: Callable[_P, _R]) -> Callable[_P, _R]:
    """Compile *function* as `compiled` does, and let a product be added without being rounded first. Sums keep their
    order. A division by zero is numpy's, and raises nothing."""
    return _compiled(function, {"contract"}, "numpy")


def summed(function: Callable[_P, _R]) -> Callable[_P, _R]:
    """Compile *function* as `fused` does, and let its sums be taken in any order: the same on one machine, and
    next to the same on all."""
    return _compiled(function, _ANY_ORDER, "numpy")


def span(first: int, last: int) -> range:
    """Return the places from *first* up to *last*, neither negative, for a compiled loop.

    Of a place that has a sign numba asks at each use whether it counts from the end, and such a loop takes one number
    at a time. These have none.
    """
    return range(np.uint64(first), np.uint64(last))


cast(Callable[[object], object], register_jitable)(span)


def _compiled(
    function: Callable[_P, _R], fastmath: bool | set[str], errors: Literal["python", "numpy"]
) -> Callable[_P, _R]:
    try:
        return cast(Callable[_P, _R], njit(function, cache=True, nogil=True, fastmath=fastmath, error_model=errors))
    except RuntimeError:  # numba's "cannot cache function: no locator available"
        return cast(Callable[_P, _R], njit(function, nogil=True, fastmath=fastmath, error_model=errors))
