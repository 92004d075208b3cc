"""Say when within its hour a row of `featurestore.records.hourly_loss` was lost.

The column ``minutes`` has 60 bytes. Each is the weight of one minute, and the largest is 255. Times are counted in
minutes since the epoch.
"""

from datetime import datetime
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import to_floats, to_mask, to_micros

MINUTES_PER_HOUR: Final = 60
_MAX_WEIGHT: Final = 255
_MICROS_PER_MINUTE: Final = 60_000_000


class MinuteShares(NamedTuple):
    """The `share` of a `row` that falls into a `minute`, shape (n,). The shares of each row add up to 1."""

    row: Ints
    minute: Ints
    share: Floats

    def flag_typical(self) -> Mask:
        """Flag the entries that have at least half the share of their row's average minute."""
        return np.asarray(2 * self.share * np.bincount(self.row)[self.row] >= 1)

    def sum_by_minute(self, values: Floats, first: int, count: int) -> Floats:
        """Spread one value of each row over `count` minutes from the `first` on. Only finite values count."""
        position = self.minute - first
        amounts = values[self.row] * self.share
        is_counted = (position >= 0) & (position < count) & np.isfinite(amounts)
        return np.bincount(position[is_counted], amounts[is_counted], count).astype(np.float64)


def to_minute(at: datetime) -> int:
    """Return the minute that contains a time."""
    return int(at.timestamp() // 60)


def encode_minutes(amounts: Floats) -> npt.NDArray[np.object_]:
    """Return ``minutes`` for amounts of shape (n_hours, 60). An hour without a positive amount gets None."""
    positive = np.fmax(amounts, 0.0)
    largest = positive.max(axis=1, initial=0.0)
    weights = np.round(_MAX_WEIGHT * (positive / np.where(largest > 0, largest, 1.0)[:, None])).astype(np.uint8)
    encoded = np.full(len(weights), None, object)
    for hour in np.flatnonzero(largest > 0):
        encoded[hour] = weights[hour].tobytes()
    return encoded


class MinuteIndex:
    """The minutes of some rows. Arrays have one entry for each row.

    Attributes:
        start: Its first minute.
        length: The number of minutes that it covers.
        is_exact: Whether it has ``minutes``. Otherwise it is spread evenly, up to its ``last_seen``.
    """

    def __init__(self, loss: pa.Table) -> None:
        self.start = to_micros(loss["hour"]) // _MICROS_PER_MINUTE
        self.length = (MINUTES_PER_HOUR * np.nan_to_num(to_floats(loss["hours"]), nan=1.0)).astype(np.int64)
        self.is_exact = to_mask(loss["minutes"].is_valid())
        encoded = b"".join(loss["minutes"].drop_null().to_pylist())
        self._weights = np.frombuffer(encoded, np.uint8).reshape(-1, MINUTES_PER_HOUR)
        self._position = np.cumsum(self.is_exact) - 1
        until_last_harm = -(-to_micros(loss["last_seen"]) // _MICROS_PER_MINUTE) - self.start
        self._counts = until_last_harm.clip(1, self.length)
        self._counts[self.is_exact] = np.count_nonzero(self._weights, axis=1)

    def count_minutes(self, rows: Ints) -> Ints:
        """Return the number of minutes among which each of some rows is divided."""
        return self._counts[rows]

    def spread(self, rows: Ints | None = None) -> MinuteShares:
        """Divide some rows, or all of them, among their minutes."""
        if rows is None:
            rows = np.arange(len(self.start))
        exact = rows[self.is_exact[rows]]
        weights = self._weights[self._position[exact]]
        position, offset = np.nonzero(weights)
        share = weights[position, offset] / weights.sum(axis=1)[position]
        others = rows[~self.is_exact[rows]]
        even = spread_evenly(self.start[others], self._counts[others])
        return MinuteShares(
            np.concatenate([exact[position], others[even.row]]),
            np.concatenate([self.start[exact[position]] + offset, even.minute]),
            np.concatenate([share, even.share]),
        )


def spread_evenly(start: Ints, lengths: Ints) -> MinuteShares:
    """Divide each row equally among a number of minutes from its `start` on."""
    row = np.repeat(np.arange(len(start)), lengths)
    offset = np.arange(len(row)) - (np.cumsum(lengths) - lengths)[row]
    return MinuteShares(row, start[row] + offset, 1.0 / lengths[row])


def flag_lasting(minutes: Ints, length: int) -> Mask:
    """Flag those of some sorted, distinct minutes that are part of at least `length` minutes in a row."""
    run = np.cumsum(np.diff(minutes, prepend=minutes[:1]) > 1)
    return np.asarray(np.bincount(run)[run] >= length)
