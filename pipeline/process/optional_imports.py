"""Keep libraries from importing large optional dependencies that a command does not need."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager


class _RejectingFinder:
    """An import hook. A None in `sys.modules` would not do, because Cython takes it for the module."""

    def __init__(self, name: str) -> None:
        self._name = name

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name == self._name:
            raise ModuleNotFoundError(name=name)


@contextmanager
def hide_module(name: str) -> Iterator[None]:
    """Make a module look uninstalled during the block, unless it is already loaded."""
    finder = _RejectingFinder(name)
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        sys.meta_path.remove(finder)


def defer_pandas() -> None:
    """Keep Arrow from importing pandas for its first array, which takes a quarter of a short command.

    Arrow then imports pandas in its first ``to_pandas``, and recognises no Series before that. Call this only if
    every DataFrame of the process comes from Arrow.
    """
    import pyarrow as pa

    with hide_module("pandas"):
        pa.array([])
