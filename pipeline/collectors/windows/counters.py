"""Rates of Prometheus counters in fixed windows, without the lag of ``rate()``.

cAdvisor samples each container every 10 to 20 s at times of its own, and each application is scraped at yet another
time. ``rate(x[40s])`` describes a period that ends at the last sample, so it lags by an amount that differs between
series. A burst of usage and the latency that it causes would then fall into different windows.

Short windows are therefore computed from raw samples, which are interpolated linearly at the window boundaries. If a
window holds several samples, the server computes ``rate()`` over a range that is centred on the window and one
sampling interval longer. That rate runs between the samples nearest to the boundaries, and needs a smaller response.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from pipeline.errors import SourceError
from pipeline.monitoring.promql import Counter, join_labels
from pipeline.records import Series
from pipeline.source_interfaces import MetricsSource

Floats = npt.NDArray[np.float64]

#: Sorted label names and values.
LabelKey = tuple[tuple[str, str], ...]

#: One value per window for each set of labels. NaN means missing.
WindowValues = dict[LabelKey, Floats]

#: Windows shorter than this are always computed from raw samples.
MIN_SERVER_WINDOW_S: Final = 60

#: With a scrape interval of 15 s, cAdvisor's samples of an idle container can be 45 s apart.
_MIN_GAP_S: Final = 60

#: A series that begins this much later than the others of its exporter did not exist before.
LATE_S: Final = 75
#: A late counter is new if its first value is at most a multiple of its rise in its first samples, which allows for a
#: busy start, or only a few events, such as the probes that can fail between two scrapes.
_FIRST_SAMPLES: Final = 4
_START_UP_FACTOR: Final = 4
_FEW_EVENTS: Final = 5

#: A counter that falls to no less than this share of its value was not reset. Two replicas of Prometheus that scrape
#: at almost the same time can record their samples in the wrong order.
_REORDERED_SHARE: Final = 0.9

#: How often in a row a period is halved after a timeout before the server counts as unavailable.
_MAX_TIMEOUTS: Final = 2

#: Prometheus evaluates 20 queries at a time by default, so this leaves room for dashboards and rules.
_CONCURRENT_QUERIES: Final = 3


def to_datetime(epoch_s: float) -> datetime:
    """Convert epoch seconds to a time in UTC."""
    return datetime.fromtimestamp(epoch_s, UTC)


@dataclass(frozen=True, slots=True)
class Grid:
    """Consecutive windows from `start` to `end`, in epoch seconds. Both are multiples of the length, `seconds`."""

    start: int
    end: int
    seconds: int

    @classmethod
    def within(cls, since: float, until: float, seconds: int) -> Grid:
        """Return the whole windows between two times in epoch seconds. There may be none."""
        start = math.ceil(since / seconds) * seconds
        return cls(start, max(start, math.floor(until / seconds) * seconds), seconds)

    def __len__(self) -> int:
        return (self.end - self.start) // self.seconds

    def split(self, max_seconds: float) -> Iterator[Grid]:
        """Split into consecutive grids that are at most `max_seconds` long, but have at least one window."""
        length = max(1, int(max_seconds // self.seconds)) * self.seconds
        for start in range(self.start, self.end, length):
            yield Grid(start, min(start + length, self.end), self.seconds)


def read_in_parts[Result](parts: Sequence[Grid], read: Callable[[Grid], Result]) -> Iterator[Result]:
    """Read consecutive periods, and halve one that is too large or too slow for the server.

    The client splits range queries itself, but it cannot split a request for raw samples.
    """
    pending = list(reversed(parts))
    timeouts = 0
    while pending:
        part = pending.pop()
        try:
            result = read(part)
        except SourceError as error:
            timeouts += error.reason in ("timeout", "status_504")
            is_slow = error.reason in ("timeout", "status_504") and timeouts <= _MAX_TIMEOUTS
            if not (error.reason == "too_large" or is_slow) or len(part) <= 1:
                raise
            pending += list(part.split((len(part) + 1) // 2 * part.seconds))[::-1]
            continue
        timeouts = 0
        yield result


def read_concurrently[Item, Result](read: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
    """Read a few items at a time, because Prometheus evaluates each query on a single core."""

    def read_item(item: Item) -> Result:
        with np.errstate(over="ignore", invalid="ignore"):  # a pod can expose any number
            return read(item)

    with ThreadPoolExecutor(_CONCURRENT_QUERIES) as threads:
        return list(threads.map(read_item, items))


class Aggregation(NamedTuple):
    """A PromQL aggregation, such as ``sum by (namespace, pod)``."""

    operator: Literal["sum", "max"]
    labels: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class WindowReader:
    """Reads one value per window and series.

    Attributes:
        source: The Prometheus server.
        grid: The windows.
        interval_s: Typical time between two samples of a series.
        counts_from_start: Whether the counters are zero when their container starts. See `add_origin`.
        aggregates_locally: Whether to fetch each series and aggregate here. If the groups are small, Prometheus
            takes longer to aggregate the series than to send them.
    """

    source: MetricsSource
    grid: Grid
    interval_s: int
    counts_from_start: bool = False
    aggregates_locally: bool = False

    def read_rates(
        self,
        counters: Sequence[Counter],
        aggregations: Sequence[Aggregation],
        combine: Literal["add", "divide"] = "add",
        *,
        precise: bool = False,
    ) -> WindowValues:
        """Return the increase per second of counters in each window.

        Args:
            counters: One counter, or two whose aggregated rates are combined.
            aggregations: Applied in order to the rates of each counter.
            combine: How two counters are combined. Zero divided by zero is zero.
            precise: See `uses_raw_samples`.

        Raises:
            SourceError: If a query fails.
        """
        is_raw = uses_raw_samples(self.grid.seconds, self.interval_s, precise=precise)
        if not (is_raw or self.aggregates_locally):
            first, *others = (_aggregate_promql(self._rate_promql(counter), aggregations) for counter in counters)
            for other in others:
                first += f" + {other}" if combine == "add" else f" / clamp_min({other}, 1e-9)"
            return self._query_windows(first)
        read = self._interpolate if is_raw else self._query_rates
        rates, *other_rates = (_aggregate(read(counter), aggregations) for counter in counters)
        for second in other_rates:
            rates = {
                key: values + second[key] if combine == "add" else values / np.maximum(second[key], 1e-9)
                for key, values in rates.items()
                if key in second
            }
        return rates

    def read_peaks(self, selector: str, aggregations: Sequence[Aggregation]) -> WindowValues:
        """Return the highest value of a gauge in each window. Raises `SourceError` if the query fails."""
        promql = f"max_over_time({selector}{self._range()})"
        if self.aggregates_locally:
            return _aggregate(self._query_windows(promql).items(), aggregations)
        return self._query_windows(_aggregate_promql(promql, aggregations))

    def read_expression(self, promql: str, match: str) -> WindowValues:
        """Evaluate a user's query at the end of each window. ``$step`` covers at least four samples."""
        step = max(self.grid.seconds, 4 * self.interval_s)
        matchers = match.strip(", ")
        promql = promql.replace("$step", f"{step}s").replace("$match", f"{matchers}," if matchers else "")
        return self._query_windows(promql, steps_ahead=1)

    def _range(self, *, subquery: bool = False) -> str:
        """Return a range that is centred on the window that starts `_steps_ahead` steps before the evaluation."""
        seconds = self.grid.seconds
        padding = self.interval_s + 1
        # The steps of a subquery see samples that are half an interval old on average.
        overhang = padding if subquery else padding // 2
        resolution = f":{self.interval_s}s" if subquery else ""
        return f"[{seconds + padding}s{resolution}] offset {(self._steps_ahead - 1) * seconds - overhang}s"

    @property
    def _steps_ahead(self) -> int:
        # Evaluating at a later step avoids a negative offset, which some servers reject.
        return 2 + (self.interval_s + 1) // self.grid.seconds

    def _rate_promql(self, counter: Counter) -> str:
        if not counter.is_selector:
            return f"rate(({counter.promql}){self._range(subquery=True)})"
        rate = f"rate({counter.promql}{self._range()})"
        return f"{counter.function}({rate})" if counter.function else rate

    def _query_rates(self, counter: Counter) -> Iterator[tuple[LabelKey, Floats]]:
        yield from self._query_windows(self._rate_promql(counter)).items()

    def _query_windows(self, promql: str, steps_ahead: int | None = None) -> WindowValues:
        grid = self.grid
        first = grid.start + (steps_ahead or self._steps_ahead) * grid.seconds
        last = first + (len(grid) - 1) * grid.seconds
        result: WindowValues = {}
        for series in self.source(promql, to_datetime(first), to_datetime(last), timedelta(seconds=grid.seconds)):
            index = np.rint((series.times - first) / grid.seconds).astype(np.intp)
            valid = (index >= 0) & (index < len(grid)) & np.isfinite(series.values) & (series.values >= 0)
            values = np.full(len(grid), np.nan)
            values[index[valid]] = series.values[valid]
            result[tuple(sorted(series.labels.items()))] = values
        return result

    def _interpolate(self, counter: Counter) -> Iterator[tuple[LabelKey, Floats]]:
        max_gap = find_max_gap(self.interval_s)
        span = self.grid.end - self.grid.start + 2 * max_gap
        if counter.is_selector and not counter.function:
            promql = f"{counter.promql}[{span}s]"
            lag = 0.0
        else:
            promql = f"{counter.function}({counter.promql})[{span}s:{self.interval_s}s]"
            lag = self.interval_s / 2
        for series in self.source.instant(promql, to_datetime(self.grid.end + max_gap)):
            shifted = Series(series.labels, series.times - lag, series.values)
            if self.counts_from_start:
                shifted = add_origin(shifted, self.grid, scraped_since=None)
            yield tuple(sorted(series.labels.items())), interpolate_rates(shifted, self.grid, max_gap)


def find_max_gap(interval_s: int) -> int:
    """Return the longest time between two samples, in seconds, that still counts as observed."""
    return max(_MIN_GAP_S, 3 * interval_s)


def add_origin(series: Series, grid: Grid, *, scraped_since: float | None) -> Series:
    """Let a new counter start from zero, so that its first work is not lost.

    A counter counts as new if it appears within the grid and at least doubles by its second sample.

    Args:
        series: Its raw samples.
        grid: The period that is read.
        scraped_since: The first sample of its exporter. Many counters are absent until their first event, so one that
            starts well after this is new too, unless its first value is too large to be that recent. The windows
            pass None, because one of their responses mixes all exporters, and can cover only a few minutes.
    """
    times = series.times
    values = series.values
    if scraped_since is not None and len(times) and times[0] > scraped_since + LATE_S:
        next_increase = values[:_FIRST_SAMPLES][-1] - values[0]
        is_short_lived = len(times) < _FIRST_SAMPLES and times[-1] < grid.end - LATE_S
        if is_short_lived or values[0] <= max(_START_UP_FACTOR * next_increase, _FEW_EVENTS):
            return Series(series.labels, np.r_[times[0] - grid.seconds, times], np.r_[0.0, values])
    if len(times) < 2 or times[0] <= grid.start or not times[0] % grid.seconds or values[1] < 2 * values[0]:
        return series
    return Series(series.labels, np.r_[times[0] - times[0] % grid.seconds, times], np.r_[0.0, values])


def uses_raw_samples(window_s: int, interval_s: int, *, precise: bool = False) -> bool:
    """Return whether windows of this length are too short for the server's ``rate()``.

    At one minute, that rate is noticeably noisier for cAdvisor's irregular samples. Set `precise` for a counter that
    is worth the larger response.
    """
    return window_s < max(MIN_SERVER_WINDOW_S, 2 * interval_s) or (precise and window_s == MIN_SERVER_WINDOW_S)


def interpolate_rates(series: Series, grid: Grid, max_gap_s: float) -> Floats:
    """Compute a counter's increase per second in each window, assuming a constant rate between two samples.

    Args:
        series: Raw samples of the counter. After a reset, it is assumed to have started from zero.
        grid: The windows.
        max_gap_s: The time between two samples that are further apart counts as unobserved.

    Returns:
        The rate in the observed part of each window, shape (n_windows,). It is NaN if less than half was observed.
    """
    finite = np.isfinite(series.values)
    times = series.times[finite]
    values = series.values[finite]
    reordered = np.flatnonzero((values[1:] < values[:-1]) & (values[1:] >= _REORDERED_SHARE * values[:-1])) + 1
    if reordered.size:
        times = np.delete(times, reordered)
        values = np.delete(values, reordered)
    if len(times) < 2:
        return np.full(len(grid), np.nan)
    durations = times[1:] - times[:-1]
    increases = values[1:] - values[:-1]
    increases = np.where(values[1:] < _REORDERED_SHARE * values[:-1], values[1:], increases)
    increases = np.maximum(increases, 0.0)
    observed = durations <= max_gap_s
    boundaries = np.arange(grid.start, grid.end + 1, grid.seconds)

    def per_window(amounts: Floats) -> Floats:
        totals: Floats = np.interp(boundaries, times, np.concatenate([[0.0], np.cumsum(amounts * observed)]))
        return totals[1:] - totals[:-1]

    seconds = per_window(durations)
    rates = per_window(increases) / np.where(seconds >= grid.seconds / 2, seconds, np.nan)
    # The rounding error of the sums depends on where the query started. Without it, reading twice gives equal rows.
    return np.asarray(rates.astype(np.float32), np.float64)


def add_observed(first: Floats, second: Floats) -> Floats:
    """Add two arrays of window values. A window is missing (NaN) only if it is missing in both."""
    return np.where(np.isnan(first), second, first + np.nan_to_num(second))


def _aggregate_promql(promql: str, aggregations: Sequence[Aggregation]) -> str:
    for operator, labels in aggregations:
        promql = f"{operator} by ({join_labels(labels)}) ({promql})"
    return promql


def _aggregate(series: Iterable[tuple[LabelKey, Floats]], aggregations: Sequence[Aggregation]) -> WindowValues:
    """Aggregate as PromQL does: a window is missing only if it is missing in all series of a group."""
    for operator, labels in aggregations:
        groups: WindowValues = {}
        for key, values in series:
            group = tuple(label for label in key if label[0] in labels)
            if (total := groups.get(group)) is None:
                groups[group] = values
            elif operator == "max":
                groups[group] = np.fmax(total, values)
            else:
                groups[group] = add_observed(total, values)
        series = groups.items()
    return dict(series)
