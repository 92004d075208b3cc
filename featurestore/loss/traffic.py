"""Spread windows over minutes, and find the usual values. Arrays have one value for each minute of a `Clock`."""

from collections import defaultdict
from datetime import datetime, timedelta
from functools import cached_property
from typing import Final

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import to_floats, to_frame, to_micros
from featurestore.numeric.minutes import MINUTES_PER_HOUR, MinuteShares, spread_evenly, to_minute
from featurestore.records.hourly_loss import floor_hour
from featurestore.records.impact import IMPACT
from featurestore.windows.panel.panel import is_plausible_latency
from pipeline.schemas import MAX_RATIO

#: A smaller slowdown of one minute cannot be distinguished from noise.
MIN_SLOWDOWN: Final = 0.1
#: The usual value is the median of the means of blocks over a day, so that an incident does not raise it. A history
#: gets the longest of these blocks, in minutes, of which it has enough.
_BLOCK_LENGTHS: Final = (10, 5, 2, 1)
_MIN_BLOCKS: Final = 12
_MINUTES_PER_DAY: Final = 24 * MINUTES_PER_HOUR
#: One of two replicas is not most of them, even if it gets a few more requests.
_MOST: Final = 0.6
#: Without pressure metrics, a pod may be waiting if its node is this busy.
_FULL_NODE: Final = 0.9


def group_rows(table: pa.Table, column: str) -> defaultdict[str, Ints]:
    """Return the positions of the rows with each value of a column. Any other value has none."""
    groups = to_frame(table.select([column])).groupby(column).indices
    return defaultdict(lambda: np.zeros(0, np.int64), {str(name): np.asarray(rows) for name, rows in groups.items()})


class Clock:
    """The minutes of all hours that some windows touch.

    Attributes:
        start: The start of the first window.
        first: The first minute since the epoch.
        count: The number of minutes.
        hours: The start of each hour in epoch seconds.
        window_minutes: The length of the longest window.
    """

    def __init__(self, windows: pa.Table) -> None:
        self.start: datetime = pc.min(windows["time"]).as_py()
        self.first = to_minute(floor_hour(self.start))
        seconds = np.nan_to_num(to_floats(windows["seconds"]))
        end_s = to_micros(windows["time"]) / 1e6 + seconds
        n_hours = max(int(np.ceil(end_s.max() / 3600)) - self.first // MINUTES_PER_HOUR, 1)
        self.count = n_hours * MINUTES_PER_HOUR
        self.hours = 60.0 * self.first + 3600.0 * np.arange(n_hours)
        self.window_minutes = max(round(seconds.max() / 60), 1)

    def spread(self, start_s: Floats, seconds: Floats) -> MinuteShares:
        """Divide each of some periods equally among its minutes."""
        lengths = np.fmax(np.round(seconds / 60), 1).astype(np.int64)
        return spread_evenly((start_s // 60).astype(np.int64), lengths)

    def spread_windows(self, windows: pa.Table) -> MinuteShares:
        """Apply `spread` to rows with the columns ``time`` and ``seconds``."""
        return self.spread(to_micros(windows["time"]) / 1e6, to_floats(windows["seconds"]))

    def sum(self, shares: MinuteShares, values: Floats) -> Floats:
        """Sum the finite values of some rows by minute."""
        return shares.sum_by_minute(np.where(np.isfinite(values), values, 0.0), self.first, self.count)

    def list_periods(self, is_selected: Mask) -> Floats:
        """Return the start and the end of each run of minutes in epoch seconds, shape (2, n)."""
        edges = np.flatnonzero(np.diff(is_selected, prepend=False, append=False))
        return np.asarray(60.0 * (self.first + edges.reshape(-1, 2).T))


def by_hour(values: Floats) -> Floats:
    """Return a view of shape (n_hours, 60)."""
    return values.reshape(-1, MINUTES_PER_HOUR)


def sum_hours(values: Floats) -> Floats:
    """Return the sum of each hour."""
    return np.asarray(by_hour(values).sum(axis=1))


def find_usual(total: Floats, count: Floats) -> Floats:
    """Return the usual total / count in the day up to each minute's hour, or in the first day."""
    span = np.ptp(np.flatnonzero(count)) + 1 if count.any() else 0
    length = next((each for each in _BLOCK_LENGTHS if span >= _MIN_BLOCKS * each), 1)
    quantile = IMPACT.choose_quantile(timedelta(minutes=int(span)))
    blocks_per_hour = MINUTES_PER_HOUR // length
    blocks_per_day = _MINUTES_PER_DAY // length
    block_totals, block_counts = (each.reshape(-1, length).sum(axis=1) for each in (total, count))
    means = pd.Series(block_totals / np.where(block_counts > 0, block_counts, np.nan))
    usual = means.rolling(blocks_per_day, min_periods=1).quantile(quantile).to_numpy(copy=True)
    end_of_first_day = min(int(np.argmax(block_counts > 0)) + blocks_per_day, len(usual)) - 1
    usual[:end_of_first_day] = usual[end_of_first_day]
    hourly = np.nan_to_num(usual[blocks_per_hour - 1 :: blocks_per_hour])
    return np.asarray(np.repeat(hourly, MINUTES_PER_HOUR))


class Traffic:
    """The measurements of one workload by minute.

    Attributes:
        clock: The minutes.
        windows: Its rows of `pipeline.schemas.WINDOWS`.
        requests: The requests that have a latency.
        latency_s: Their total latency.
    """

    def __init__(self, clock: Clock, windows: pa.Table) -> None:
        self.clock = clock
        self.windows = windows
        self._shares = clock.spread_windows(windows)
        requests = self.read("requests")
        latency_s = self.read("latency_sum_s")
        has_latency = is_plausible_latency(requests, latency_s)
        self.requests = self.sum(np.where(has_latency, requests, 0.0))
        self.latency_s = self.sum(np.where(has_latency, latency_s, 0.0))

    def read(self, column: str) -> Floats:
        """Return a column of the windows. A missing one is NaN."""
        if column not in self.windows.column_names:
            return np.full(len(self.windows), np.nan)
        return to_floats(self.windows[column])

    def sum(self, values: Floats) -> Floats:
        """Sum one value of each window by minute."""
        return self.clock.sum(self._shares, values)

    @cached_property
    def pod_s(self) -> Floats:
        """The time for which its pods ran."""
        return self.sum(self.read("seconds"))

    def scale_waiting(self, request_s: Floats, share: Floats | float = 1.0) -> Floats:
        """Return how many of some requests a second of waiting can delay, given their total time and their share.

        By Little's law, that is their time over that of the pods. At least one of all requests has to wait.
        """
        return np.asarray(np.maximum(request_s / np.where(self.pod_s > 0, self.pod_s, np.inf), share))

    def flag_most_slow(self, usual_s: Floats) -> Mask:
        """Flag the minutes in which the replicas with most of the requests were slow, given their usual time."""
        minute = (to_micros(self.windows["time"]) // 60_000_000 - self.clock.first).clip(0, self.clock.count - 1)
        requests = self.read("requests")
        expected_s = requests * (usual_s / np.where(self.requests > 0, self.requests, np.inf))[minute]
        is_slow = self.read("latency_sum_s") > (1 + MIN_SLOWDOWN) * expected_s
        return self.sum(requests * is_slow) > _MOST * self.requests

    @cached_property
    def added_wait_s(self) -> Floats:
        """The most time that its pods can have waited for a CPU, beyond the usual waiting."""
        pressure = self.read("cpu_pressure")
        is_full = np.isnan(pressure) & (self.read("node_busy_ratio") >= _FULL_NODE)
        share = np.fmax(np.fmax(pressure, self.read("throttled_ratio")), is_full)
        wait_s = self.sum(self.read("seconds") * np.clip(share, 0.0, MAX_RATIO))
        return np.asarray(np.maximum(wait_s - self.pod_s * find_usual(wait_s, self.pod_s), 0.0))
