"""The decorator that compiles JIT kernels with Numba."""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import ParamSpec, TypeVar, cast

from numba import njit

_P = ParamSpec("_P")
_R = TypeVar("_R")


def _copy_precompiled_kernels() -> None:
    """Fill Numba's cache with the kernels from the container image. Numba would ignore a read-only cache."""
    source = os.environ.get("COLOCATION_PRECOMPILED_KERNELS")
    cache = os.environ.get("NUMBA_CACHE_DIR")
    if not source or not cache or Path(cache).exists():
        return
    # The rename is atomic. If it fails, another process was faster, or the kernels are compiled as usual.
    with contextlib.suppress(OSError), tempfile.TemporaryDirectory(dir=Path(cache).parent) as staging:
        shutil.copytree(source, Path(staging, "kernels")).rename(cache)


def jit(function: Callable[_P, _R]) -> Callable[_P, _R]:
    """Compile a function on first use.

    The compiled function releases the GIL, and division by zero behaves as in NumPy. Numba caches the result next to
    the module or in the user's cache directory. If neither is writable, each process compiles the function again.

    Every kernel delays the first run after an installation. Use one only where NumPy or SciPy would be several times
    slower, write it as scalar loops, and always call it with the same argument types.
    """
    _copy_precompiled_kernels()
    try:
        return cast(Callable[_P, _R], njit(function, cache=True, nogil=True, error_model="numpy"))
    except RuntimeError:  # Numba found no writable cache directory.
        return cast(Callable[_P, _R], njit(function, nogil=True, error_model="numpy"))
