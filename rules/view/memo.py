"""Memoisation of results that are derived from an immutable object."""

from collections.abc import Callable, Hashable
from typing import Any, Final, TypeVar, cast

T = TypeVar("T")

#: Enough for two results for each of 10,000 functions. When the memo is full, a new result replaces the newest one.
_MAX_SIZE: Final = 24_000


class Memo:
    """A bounded cache that belongs to one immutable object.

    A key must contain everything else that the result depends on. A result must not refer back to the owner: the
    owners hold cluster state that is excluded from garbage collection, so a reference cycle would never be freed.
    """

    __slots__ = ("_results",)

    def __init__(self) -> None:
        self._results: dict[Hashable, Any] = {}

    def get_or_compute(self, key: Hashable, compute: Callable[[], T]) -> T:
        """Return the cached result for a key, computing it on first use."""
        result = self._results.get(key)
        if result is None:
            if len(self._results) >= _MAX_SIZE:
                self._results.popitem()
            result = self._results[key] = compute()
        return cast(T, result)
