"""Quantiles of plain and of grouped values."""

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Floats


def sample_quantiles(values: Floats, levels: npt.ArrayLike) -> Floats:
    """Compute `numpy.quantile` of a vector of finite values, ten times as fast for a few hundred of them."""
    return np.asarray(np.interp(np.multiply(levels, len(values) - 1), np.arange(len(values)), np.sort(values)))


def grouped_quantiles(group: npt.NDArray[np.integer], value: Floats, groups: int, levels: Sequence[float]) -> Floats:
    """Compute quantiles within each group, interpolating linearly as `numpy.quantile` does.

    Args:
        group: Group code of each value, shape (n,). Values with a negative code are ignored.
        value: Values, shape (n,).
        groups: Number of groups.
        levels: Quantile levels between 0 and 1.

    Returns:
        Quantiles, shape (groups, len(levels)). The row of an empty group is NaN.
    """
    # Bucket 0 collects the ignored values. NumPy sorts 8-bit and 16-bit integers in linear time.
    bucket = (np.maximum(group, -1) + 1).astype(np.min_scalar_type(groups))
    ordered = np.asarray(value, np.float64)[np.argsort(bucket, kind="stable")]
    offsets = np.cumsum(np.bincount(bucket, minlength=groups + 1))
    filled = np.flatnonzero(np.diff(offsets))
    starts = offsets[filled]
    stops = offsets[filled + 1]
    for start, stop in zip(starts.tolist(), stops.tolist(), strict=True):
        ordered[start:stop].sort()

    position = np.outer(stops - starts - 1, levels)
    fraction = position % 1
    below = ordered[starts[:, None] + np.floor(position).astype(np.int64)]
    above = ordered[starts[:, None] + np.ceil(position).astype(np.int64)]
    quantiles = np.full((groups, len(levels)), np.nan)
    with np.errstate(invalid="ignore"):  # Infinite values give 0 * inf in the branch that is not selected.
        quantiles[filled] = np.where(above == below, below, (1 - fraction) * below + fraction * above)
    return quantiles
