"""The usual level of a workload's measurements. The record of loss stores it for each hour.

It is the median of the means of blocks of time over the last day, in which only the calm minutes count. A minute
that stands out from its hour is not calm, so bursts do not raise the level however often they recur. Nor is a block
of large harm, so a long slowdown does not become the usual state until it has lasted for a day. Only the workload's
own series are read.
"""

from collections.abc import Callable
from datetime import timedelta
from typing import Final

import numpy as np
import pandas as pd

from featurestore.array_types import Floats, Ints, Mask
from featurestore.numeric.minutes import MINUTES_PER_HOUR
from featurestore.records.hourly_loss import DAY
from featurestore.records.impact import IMPACT

#: Large harm is measured against a low quantile of this much time, which harm reaches once it has lasted for a day.
REACH: Final = DAY / (1 - IMPACT.usual_quantile)
#: A history gets the longest of these blocks, in minutes, of which it has enough.
_BLOCK_LENGTHS: Final = (10, 5, 2, 1)
_MIN_BLOCKS: Final = 12
#: A routine is read from this many days before and after.
_ROUTINE_DAYS: Final = 7
#: A rise is clear from this many standard deviations on. A burst is measured from the lower quartile of its hour,
#: where noise alone reaches that in one of a thousand minutes.
CLEAR_SDS: Final = 3.75
#: The lower quartile of the absolute difference between two standard normal values.
_QUARTILE_OF_STEPS: Final = 0.45


class UsualLevel:
    """The times at which a workload was in its usual state.

    Arrays have one value for each minute of some whole hours.

    Args:
        total: The measurement that shows harm, such as the time of all requests.
        count: What it is proportional to, such as the number of requests.
        confirm_bursts: Flags the minutes in which a single replica had a burst. Bursts that take turns among the
            replicas leave so few calm minutes that they look like noise in the sums.

    Attributes:
        is_calm: The minutes outside bursts and blocks of large harm.
        has_large_harm: The minutes of the blocks that were far above the usual level, counting their bursts.
    """

    def __init__(self, total: Floats, count: Floats, confirm_bursts: Callable[[], Mask] | None = None) -> None:
        span = int(np.ptp(np.flatnonzero(count))) + 1 if count.any() else 0
        self._length = next((each for each in _BLOCK_LENGTHS if span >= _MIN_BLOCKS * each), 1)
        self._quantile = IMPACT.choose_quantile(timedelta(minutes=span))
        self._first_block = int(np.argmax(count > 0)) // self._length
        is_high, is_burst = flag_bursts(total, count, np.arange(len(total)) // MINUTES_PER_HOUR)
        if confirm_bursts and (is_high & ~is_burst).any():
            is_burst |= is_high & confirm_bursts()
        means = self._average_blocks(total, count, ~is_burst)
        limit = IMPACT.large_factor * self._find_quantile(means, REACH, IMPACT.usual_quantile)
        self.is_calm: Mask = ~is_burst & ~np.repeat(means > limit, self._length)
        self.has_large_harm: Mask = np.repeat(self._average_blocks(total, count, True) > limit, self._length)

    def find(self, total: Floats, count: Floats) -> Floats:
        """Return the usual total / count of any measurement in each minute's hour, or 0 if it is unknown."""
        if not total.any():
            return np.zeros(len(total))
        levels = self._find_quantile(self._average_blocks(total, count, self.is_calm), DAY, self._quantile)
        last_known = np.maximum.accumulate(np.arange(len(levels)) * ~np.isnan(levels))
        usual = np.nan_to_num(levels[last_known])
        blocks_per_hour = MINUTES_PER_HOUR // self._length
        return np.repeat(usual[blocks_per_hour - 1 :: blocks_per_hour], MINUTES_PER_HOUR)

    def _average_blocks(self, total: Floats, count: Floats, is_counted: Mask | bool) -> Floats:
        totals, counts = ((each * is_counted).reshape(-1, self._length).sum(axis=1) for each in (total, count))
        return np.asarray(totals / np.where(counts > 0, counts, np.nan))

    def _find_quantile(self, means: Floats, reach: timedelta, quantile: float) -> Floats:
        """Return a quantile of the blocks up to each one. All blocks of the first day have that of the whole day."""
        block = timedelta(minutes=self._length)
        levels = pd.Series(means).rolling(reach // block, min_periods=1).quantile(quantile).to_numpy(copy=True)
        end_of_first_day = min(self._first_block + DAY // block, len(levels)) - 1
        levels[:end_of_first_day] = levels[end_of_first_day]
        return levels


def find_routine(delay_s: Floats, requests: Floats) -> Floats:
    """Return the delay that is usual for each minute's requests at that time of day, or 0 without another day.

    It is the median, over the other days, of the highest delay for each request within half an hour of that time.
    """
    if not delay_s.any():
        return delay_s
    lost_s, count = (np.convolve(each, np.ones(_BLOCK_LENGTHS[0]), "same") for each in (delay_s, requests))
    per_request_s = pd.Series(lost_s / np.where(count > 0, count, np.nan))
    highest = per_request_s.rolling(MINUTES_PER_HOUR + 1, min_periods=1, center=True).max()
    day = DAY // timedelta(minutes=1)
    shifts = [sign * days for days in range(day, min(len(highest), _ROUTINE_DAYS * day + 1), day) for sign in (1, -1)]
    others = pd.DataFrame({shift: highest.shift(shift) for shift in shifts}, highest.index, dtype=float)
    return np.asarray(requests * others.median(axis=1).fillna(0.0))


def flag_rises(total: Floats, usual: Floats, min_rise: float, window: int) -> Mask:
    """Flag the minutes of each run above the usual level whose mean rise is at least `min_rise`, and is no noise.

    Args:
        total: A measurement by minute.
        usual: Its usual value.
        min_rise: A share of the usual value.
        window: The minutes that one measurement covers.
    """
    known = np.flatnonzero((total > 0) & (usual > 0))
    rise = np.log(total[known] / usual[known])
    is_above = total[known] > (1 + min_rise / 2) * usual[known]
    run = np.cumsum(np.diff(is_above, prepend=False))
    lengths = np.maximum(np.bincount(run), 1)
    standard_error = _measure_noise(rise) / np.sqrt(np.maximum(lengths / window, 1.0))
    is_clear = np.bincount(run, rise) / lengths > CLEAR_SDS * standard_error
    is_large = np.bincount(run, total[known]) >= (1 + min_rise) * np.bincount(run, usual[known])
    is_flagged = np.zeros(len(total), bool)
    is_flagged[known] = is_above & (is_clear & is_large)[run]
    return is_flagged


def _measure_noise(values: Floats) -> float:
    """Return the standard deviation of consecutive values, which neither bursts nor a slow change can raise."""
    steps = np.abs(np.diff(values))
    steps = steps[steps > 1e-9]  # The minutes of one window have the same value.
    return float(np.quantile(steps, 0.25)) / _QUARTILE_OF_STEPS if len(steps) >= _MIN_BLOCKS else 0.0


def flag_bursts(total: Floats, count: Floats, hour: Ints) -> tuple[Mask, Mask]:
    """Flag the values that are far above the calm quarter of their hour, and those of them that noise cannot explain.

    A daily cycle is too slow for either.

    Args:
        total: A measurement, in time order within each hour.
        count: What it is proportional to.
        hour: The number of each value's hour. It must not fall, and differs between replicas.
    """
    is_known = (total > 0) & (count > 0)
    values = np.log(total[is_known] / count[is_known])
    hour = hour[is_known]
    first, stop = (np.searchsorted(hour, hour, side) for side in ("left", "right"))
    position = first + (IMPACT.usual_quantile * (stop - first)).astype(np.int64)
    rise = np.zeros(len(total))
    rise[is_known] = values - values[np.lexsort((values, hour))][position]
    is_high = rise > np.log1p(IMPACT.own_cause)
    return is_high, is_high & (rise > CLEAR_SDS * _measure_noise(values))
