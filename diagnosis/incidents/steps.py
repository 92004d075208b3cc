"""Operations along the steps of a timeline, which are the last axis. They ignore NaN, and return it for no data."""

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Floats, Mask


def find_runs(mask: Mask, max_gap: int = 0) -> list[slice]:
    """Return the runs of true steps, joining those that are at most `max_gap` steps apart."""
    steps = np.flatnonzero(mask)
    runs = np.split(steps, np.flatnonzero(np.diff(steps) > max_gap + 1) + 1)
    return [slice(int(run[0]), int(run[-1]) + 1) for run in runs if len(run)]


def list_true(mask: npt.ArrayLike) -> list[int]:
    """Return the positions of the true elements."""
    return [int(position) for position in np.flatnonzero(mask)]


def widen(mask: Mask, before: int, after: int) -> Mask:
    """Also mark some steps before and after each true step."""
    wide = mask.copy()
    for shift in range(1, before + 1):
        wide[..., :-shift] |= mask[..., shift:]
    for shift in range(1, after + 1):
        wide[..., shift:] |= mask[..., :-shift]
    return wide


def extend_while(mask: Mask, condition: Mask) -> Mask:
    """Also mark the steps after each true step, for as long as a condition holds."""
    return np.asarray(fill_forward(np.where(condition & ~mask, np.nan, mask)) == 1)


def divide(numerator: npt.ArrayLike, denominator: npt.ArrayLike) -> Floats:
    """Divide, with NaN wherever the denominator is not positive."""
    positive = np.where(np.greater(denominator, 0), denominator, np.nan)
    return np.asarray(np.divide(numerator, positive))


def mean(values: Floats) -> Floats:
    """Return the mean."""
    return divide(np.nansum(values, axis=-1), np.isfinite(values).sum(axis=-1))


def highest(values: Floats) -> Floats:
    """Return the maximum."""
    return np.asarray(np.fmax.reduce(values, axis=-1, initial=np.nan))


def quantile(values: Floats, share: float) -> Floats:
    """Return a quantile, rounded down to an observed value."""
    if not values.shape[-1]:
        return highest(values)
    counts = np.isfinite(values).sum(axis=-1, keepdims=True)
    positions = (share * (counts - 1).clip(min=0)).astype(np.intp)
    return np.take_along_axis(np.sort(values), positions, axis=-1)[..., 0]


def trailing_max(values: Floats, n_steps: int) -> Floats:
    """Return the maximum of each step and the `n_steps` before it."""
    result = values.copy()
    covered = 0
    while covered < n_steps:
        shift = min(covered + 1, n_steps - covered)
        result[..., shift:] = np.fmax(result[..., shift:], result[..., :-shift])
        covered += shift
    return result


def fill_forward(values: Floats) -> Floats:
    """Replace each NaN with the last value before it."""
    positions = np.where(np.isfinite(values), np.arange(values.shape[-1]), 0)
    return np.take_along_axis(values, np.maximum.accumulate(positions, axis=-1), axis=-1)


def first_known(*arrays: Floats) -> Floats:
    """Return, for each element, the first of the arrays that is not NaN."""
    result = arrays[0]
    for array in arrays[1:]:
        result = np.where(np.isnan(result), array, result)
    return result


def sum_rows(values: Floats, keys: Sequence[str], groups: Sequence[str]) -> Floats:
    """Add up the rows that have the same key. NaN counts as 0, and the result has one row for each of `groups`."""
    totals = np.zeros((len(groups), *values.shape[1:]))
    for key, row in zip(keys, np.nan_to_num(values), strict=True):
        totals[groups.index(key)] += row
    return totals


def to_optional(value: float | Floats) -> float | None:
    """Convert a scalar for a record: four significant digits, or None if it is not finite."""
    return float(f"{float(value):.4g}") if np.isfinite(value) else None
