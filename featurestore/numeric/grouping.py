"""Vectorised operations on arrays of group codes: group-by, as-of join and range expansion."""

from typing import Literal

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Ids, Ints

_AnyInts = npt.NDArray[np.integer]


def group_by_code(code: Ids) -> tuple[Ids, Ints]:
    """Sort row indices by a non-negative integer key, so that the rows of each key form one slice.

    Returns:
        ``(order, offsets)``, where ``order[offsets[c]:offsets[c + 1]]`` are the rows with code ``c``, ascending.
    """
    offsets = np.concatenate([[0], np.cumsum(np.bincount(code))])
    # NumPy uses a radix sort for 16-bit keys, which is several times faster than its merge sort.
    keys = code.astype(np.uint16) if len(offsets) <= 1 << 16 else code
    return np.argsort(keys, kind="stable").astype(np.int32), offsets


def expand_ranges(first: _AnyInts, lengths: _AnyInts) -> Ints:
    """Concatenate the ranges ``first[i]:first[i] + lengths[i]`` into one array."""
    indices: Ints = np.repeat(first - (np.cumsum(lengths) - lengths), lengths)
    indices += np.arange(len(indices))
    return indices


class SortedCodes:
    """An index of non-negative codes, for queries about ranges ``first[i]:stop[i]`` of their rows."""

    #: A binary search costs about as much as counting this many rows.
    _ROWS_PER_SEARCH = 10

    def __init__(self, code: Ids) -> None:
        self._code = code
        self._order, offsets = group_by_code(code)
        self._n_codes = len(offsets) - 1
        self._keys = code[self._order].astype(np.int64) * len(code) + self._order

    def find(self, code: Ids, first: Ints, stop: Ints) -> Ids:
        """Return the rows of each range that have its code."""
        low, high = np.searchsorted(self._keys, code.astype(np.int64) * len(self._code) + np.array([first, stop]))
        return self._order[expand_ranges(low, high - low)]

    def count(self, first: Ints, stop: Ints) -> Ints:
        """Count each code in all ranges together."""
        if (stop - first).sum() <= self._ROWS_PER_SEARCH * len(first) * self._n_codes:
            return np.bincount(self._code[expand_ranges(first, stop - first)], minlength=self._n_codes)
        base = np.arange(self._n_codes)[:, None] * len(self._code)
        return np.sum(np.searchsorted(self._keys, base + stop) - np.searchsorted(self._keys, base + first), axis=1)


def search_in_groups(
    group: _AnyInts, time: Ints, query_group: _AnyInts, query_time: Ints, side: Literal["left", "right"]
) -> Ints:
    """Run `numpy.searchsorted` on (group, time) pairs.

    Args:
        group: Group of each row, ascending, shape (n_rows,).
        time: Time of each row, ascending within a group.
        query_group: Group of each query, shape (n_queries,).
        query_time: Time of each query.
        side: Whether a query is inserted before ("left") or after ("right") rows that equal it.

    Returns:
        The insertion position of each query.
    """
    # Replacing times by their ranks lets one 64-bit key hold both the group and the time.
    times, rank = np.unique(time, return_inverse=True)
    width = len(times) + 1
    query_keys = query_group.astype(np.int64) * width + np.searchsorted(times, query_time, side=side)
    return np.searchsorted(group.astype(np.int64) * width + rank, query_keys)


def join_as_of(group: _AnyInts, time: Ints, query_group: _AnyInts, query_time: Ints) -> Ints:
    """Find the latest row of each query's group whose time is not after the query's time.

    Args:
        group: Group of each row, in any order, shape (n_rows,). Negative groups never match.
        time: Time of each row.
        query_group: Group of each query, shape (n_queries,).
        query_time: Time of each query.

    Returns:
        A row index per query. A query that precedes all rows of its group gets the group's earliest row, and a query
        whose group has no rows gets -1.
    """
    order = np.lexsort((time, group))
    position = search_in_groups(group[order], time[order], query_group, query_time, "right")
    # Index -1 and index n_rows both select the padding.
    rows = np.append(order, -1)
    groups = np.append(group[order], -1)
    position -= groups[position - 1] == query_group
    return np.where((groups[position] == query_group) & (query_group >= 0), rows[position], -1)
