"""Quantiles within groups: each group's order statistics are selected, not sorted for."""

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Floats
from featurestore.numeric.jit import jit, span


def grouped_quantiles(group: npt.NDArray[np.integer], value: Floats, groups: int, levels: Sequence[float]) -> Floats:
    """Return the quantiles of *value* (n,) within each group code: (groups, levels), NaN for an empty group.

    Of a negative group nothing is told. Linear between order statistics (Hyndman and Fan's type 7), which are found
    by Hoare's selection (Commun. ACM 4 (1961) 321); O(n).
    """
    held = np.empty(len(value))  # numpy asks for large pages, compiled code does not
    return _selected(group, np.asarray(value, np.float64), groups, np.array(levels, np.float64), held)


@jit
def _selected(group: npt.NDArray[np.integer], value: Floats, groups: int, levels: Floats, held: Floats) -> Floats:
    first = np.zeros(groups + 1, np.int64)
    for code in group:
        if code >= 0:
            first[code + 1] += 1
    for number in range(groups):
        first[number + 1] += first[number]
    at = first.copy()
    for i in range(len(value)):
        if group[i] >= 0:
            held[at[group[i]]] = value[i]
            at[group[i]] += 1
    found = np.full((groups, len(levels)), np.nan)
    for number in range(groups):
        own = held[first[number] : first[number + 1]]
        if len(own):
            for column in range(len(levels)):
                found[number, column] = quantile(own, levels[column])
    return found


@jit
def quantile(value: Floats, level: float) -> float:
    """Return a quantile of *value* (n,), n > 0, as `quantiles` does; the values are moved about."""
    position = level * (len(value) - 1)
    low = int(position)
    share, below = position - low, _select(value, low)
    if share == 0.0:
        return below
    above: float = value[low + 1]
    for at in span(low + 2, len(value)):
        above = min(above, value[at])
    return below if above == below else (1 - share) * below + share * above


@jit
def _select(value: Floats, place: int) -> float:
    """Return what would stand at *place* were *value* in order; what is less comes to stand before it, what is more
    behind it."""
    low, high, drawn = 0, len(value), 1
    while high - low > 1:
        drawn = drawn * 48_271 % 2_147_483_647  # Lehmer's numbers: no order that times come in is a slow one
        pivot = value[low + drawn % (high - low)]
        less = _parted(value, low, high, pivot)
        if place < less:
            high = less
        elif less > low:
            low = less
        else:  # the least, of which there may be many
            low = _parted(value, low, high, np.nextafter(pivot, np.inf))
            if place < low or low == less:  # or infinite, or no number
                return float(pivot)
    return float(value[place])


@jit
def _parted(value: Floats, low: int, high: int, pivot: float) -> int:
    """Put first what is less than *pivot* of ``value[low:high]``, and return where that ends.

    Each value is moved, less or not: a branch would be foreseen wrongly every other time.
    """
    for at in span(low, high):
        own = value[at]
        value[at] = value[np.uint64(low)]
        value[np.uint64(low)] = own
        low += own < pivot
    return low
