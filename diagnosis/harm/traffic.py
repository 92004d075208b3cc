"""Measure each workload's harm once, without its cause. Arrays have one value for each minute of a `Clock`."""

from collections import defaultdict
from datetime import datetime
from functools import cached_property
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from diagnosis.harm.usual_level import UsualLevel, flag_bursts, flag_rises
from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import (
    factorize,
    factorize_rows,
    to_codes,
    to_floats,
    to_ints,
    to_mask,
    to_micros,
    unique_strings,
)
from featurestore.numeric.latency import is_plausible_latency
from featurestore.numeric.minutes import MINUTES_PER_HOUR, MinuteShares, spread_evenly, to_minute
from featurestore.records.hourly_loss import floor_hour
from featurestore.records.impact import IMPACT
from pipeline.records import Period
from pipeline.schemas import MAX_RATIO

#: A smaller slowdown of one minute cannot be distinguished from noise.
MIN_SLOWDOWN: Final = 0.1
#: A queue multiplies a delay, so a measured cause can explain this multiple of its own size.
QUEUEING: Final = 2.0
#: Fewer added failures in a minute or an hour may be chance. The bound grows with the root of the usual number.
_MIN_FAILURES: Final = 5


def group_rows(table: pa.Table, column: str) -> defaultdict[str, Ints]:
    """Return the positions of the rows with each value of a column. Any other value has none."""
    names = unique_strings(table[column])
    codes = to_codes(table[column], names)
    order = np.argsort(codes, kind="stable")
    _, *groups = np.split(order, np.searchsorted(codes[order], np.arange(len(names))))  # The first has the nulls.
    return defaultdict(lambda: np.zeros(0, np.int64), zip(names.to_pylist(), groups, strict=True))


def _read_column(windows: pa.Table, column: str) -> Floats:
    position = windows.schema.get_field_index(column)
    return to_floats(windows[position]) if position >= 0 else np.full(len(windows), np.nan)


def sort_by_workload(windows: pa.Table) -> pa.Table:
    """Make the windows of each workload consecutive, in their order. Sorting them again copies nothing."""
    workload = to_codes(windows["workload"], unique_strings(windows["workload"]))
    if (np.diff(workload) >= 0).all():
        return windows.combine_chunks()
    order = pa.array(np.argsort(workload, kind="stable"))
    columns = [each if each.null_count == len(each) else each.take(order) for each in windows.columns]
    return pa.table(columns, schema=windows.schema).combine_chunks()


def add_runs(windows: pa.Table, sums: pa.Table) -> pa.Table:
    """Append the result of `featurestore.store.reads.run_sums.sum_activations` to some windows."""
    names = sums["workload"].cast(windows.field("workload").type)  # The windows may be dictionary-encoded.
    sums = sums.drop_columns("workload").append_column("workload", names)
    return pa.concat_tables([windows, sums], promote_options="permissive").unify_dictionaries()


def share_of(part: Floats, whole: Floats) -> Floats:
    """Divide, with 0 wherever the whole is not positive."""
    return np.asarray(part / np.where(whole > 0, whole, np.inf))


def by_hour(values: Floats) -> Floats:
    """Return a view of shape (n_hours, 60)."""
    return values.reshape(-1, MINUTES_PER_HOUR)


def sum_hours(values: Floats) -> Floats:
    """Return the sum of each hour."""
    return np.asarray(by_hour(values).sum(axis=1))


def sum_nearby_hour(values: Floats) -> Floats:
    """Return the sum of the 60 minutes around each minute."""
    return np.convolve(values, np.ones(MINUTES_PER_HOUR), "same")


def sum_runs(values: Floats | Mask, is_member: Mask) -> Floats:
    """Return the sum over the run of consecutive members that contains each minute, and 0 for the other minutes."""
    run = np.cumsum(np.diff(is_member, prepend=False) & is_member) * is_member
    return np.asarray(np.bincount(run, values)[run] * is_member, np.float64)


def spread_over_runs(values: Floats, weights: Floats, is_member: Mask) -> Floats:
    """Divide the sum of each run of consecutive members among its minutes, in proportion to some weights."""
    return weights * share_of(sum_runs(values, is_member), sum_runs(weights, is_member))


class Clock:
    """The minutes of all hours that some windows touch.

    Attributes:
        start: The start of the first window.
        first: The first minute since the epoch.
        count: The number of minutes.
        hours: The start of each hour in epoch seconds.
        window_minutes: The length of the longest window.
        covered_s: The seconds of each minute that have windows. A range or the end of the data can cut a minute.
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
        is_short = seconds < 60
        ends_s, first_rows = np.unique(end_s[is_short], return_index=True)
        lengths_s = seconds[is_short][first_rows]
        of_short_windows = self.sum(self.spread(ends_s - lengths_s, lengths_s), lengths_s)
        self.covered_s: Floats = np.where(of_short_windows > 0, np.minimum(of_short_windows, 60.0), 60.0)

    def spread(self, start_s: Floats, seconds: Floats) -> MinuteShares:
        """Divide each of some periods equally among its minutes."""
        lengths = np.fmax(np.round(seconds / 60), 1).astype(np.int64)
        return spread_evenly((start_s // 60).astype(np.int64), lengths)

    def spread_windows(self, windows: pa.Table) -> MinuteShares:
        """Apply `spread` to rows with the columns ``time`` and ``seconds``."""
        return self.spread(to_micros(windows["time"]) / 1e6, to_floats(windows["seconds"]))

    def sum(self, shares: MinuteShares, values: Floats) -> Floats:
        """Sum the finite values of some rows by minute."""
        return shares.sum_by_minute(values, self.first, self.count)

    def flag_calm(self, start_s: Floats, seconds: Floats, total: Floats, weight: Floats) -> Mask:
        """Flag those of some windows in which a measurement, `total` over `weight`, was at its `UsualLevel`."""
        shares = self.spread(start_s, seconds)
        level = UsualLevel(self.sum(shares, total), self.sum(shares, weight))
        return np.asarray(level.is_calm[(start_s // 60).astype(np.int64) - self.first])

    def select(self, period: Period) -> Mask:
        """Flag the minutes that a period touches."""
        minutes = self.first + np.arange(self.count)
        return np.asarray((minutes >= to_minute(period.since)) & (60 * minutes < period.until.timestamp()))

    def extend(self, values: Floats) -> Floats:
        """Return the largest value within one window of each minute. Windows blur the start and the end of harm."""
        padded = np.pad(values, self.window_minutes, "edge")
        return np.asarray(np.max([padded[i : i + self.count] for i in range(2 * self.window_minutes + 1)], axis=0))

    def list_periods(self, is_selected: Mask) -> Floats:
        """Return the start and the end of each run of minutes in epoch seconds, shape (2, n)."""
        edges = np.flatnonzero(np.diff(is_selected, prepend=False, append=False))
        return np.asarray(60.0 * (self.first + edges.reshape(-1, 2).T))


class Gauge(NamedTuple):
    """A measurement that is a `total` over a `weight`, such as CPU time over requests, and its `usual` value."""

    total: Floats
    weight: Floats
    usual: Floats

    @property
    def value(self) -> Floats:
        """The measurement, or its usual value where it is missing."""
        return np.where(self.weight > 0, share_of(self.total, self.weight), self.usual)

    @property
    def log_rise(self) -> Floats:
        """The logarithm of the value over the usual one, or 0 if it did not rise."""
        return np.asarray(np.log(np.maximum(share_of(self.value, self.usual), 1.0)))

    def compare(self, minutes: Mask) -> tuple[float, float] | None:
        """Return the usual and the actual mean of some minutes, or None if they have no measurement."""
        weight = float(self.weight[minutes].sum())
        if weight <= 0:
            return None
        return float((self.usual * self.weight)[minutes].sum()) / weight, float(self.total[minutes].sum()) / weight


class Traffic:
    """The measurements of one workload by minute.

    Attributes:
        clock: The minutes.
        windows: Its rows of `Measurements.windows`.

    Args:
        clock: The minutes.
        windows: Its rows.
        of_callers: The number and the total time of the calls to it. They count if it has no latency of its own.
        recorded: The usual latency that the record of loss has for each minute, or 0 where it has none.
    """

    def __init__(
        self,
        clock: Clock,
        windows: pa.Table,
        of_callers: tuple[Floats, Floats] | None = None,
        recorded: Floats | None = None,
    ) -> None:
        self._recorded = recorded
        self.clock = clock
        self.windows = windows
        self._of_callers = of_callers

    def read(self, column: str) -> Floats:
        """Return a column of the windows. A missing one is NaN."""
        return _read_column(self.windows, column)

    def sum(self, values: Floats) -> Floats:
        """Sum one value of each window by minute."""
        return self.clock.sum(self._shares, values)

    def look_up(self, values: Floats) -> Floats:
        """Return the value of the minute in which each window starts."""
        minute = self.starts // 60_000_000 - self.clock.first
        return np.asarray(values[minute.clip(0, self.clock.count - 1)])

    def compare(self, total: Floats, weight: Floats) -> Gauge:
        """Add the usual value to a measurement."""
        return Gauge(total, weight, self.usual_level.find(total, weight))

    @cached_property
    def starts(self) -> Ints:
        """The start of each window in epoch microseconds."""
        return to_micros(self.windows["time"])

    @cached_property
    def steps(self) -> tuple[Ints, Ints]:
        """The distinct `starts` in order, and each window's position among them."""
        return factorize(self.starts)

    @cached_property
    def places(self) -> Ints:
        """The ``place`` of each window."""
        return to_ints(self.windows["place"], -1)

    @cached_property
    def _shares(self) -> MinuteShares:
        return self.clock.spread(self.starts / 1e6, self.read("seconds"))

    @cached_property
    def row_requests(self) -> Floats:
        """The requests of each window that have a latency."""
        requests = self.read("requests")
        return np.where(is_plausible_latency(requests, self.read("latency_sum_s")), requests, 0.0)

    @property
    def has_own_latency(self) -> bool:
        """Whether its pods have measured any latency."""
        return bool(self.row_requests.any())

    @cached_property
    def has_runs(self) -> bool:
        """Whether it has rows of `featurestore.store.reads.run_sums.sum_activations`."""
        return bool(np.isfinite(self.read("runs")).any())

    @cached_property
    def has_pod_latency(self) -> bool:
        """Whether its latency is known for each pod, and not only from the sums of its runs or from its callers."""
        return bool(self.row_requests[to_mask(self.windows["pod"].is_valid())].any())

    @property
    def has_one_task(self) -> bool:
        """Whether all its CPU time is that of one function or service."""
        return not (self.read("is_mixed") > 0).any()

    def scale_runs(self, column: str) -> Floats:
        """Scale a sum over the stored runs to all its requests. It is 0 without runs."""
        if not (self.has_runs and self.has_own_latency):
            return np.zeros(self.clock.count)
        return self.requests * share_of(self.sum(self.read(column)), self.sum(self.read("runs")))

    @cached_property
    def queue(self) -> Gauge:
        """The seconds that a request waited to start. `latency_s` excludes them."""
        queue_s = self.scale_runs("queue_s")
        level = UsualLevel(self.latency_s + queue_s, self.requests) if queue_s.any() else self.usual_level
        return Gauge(queue_s, self.requests, level.find(queue_s, self.requests))

    @cached_property
    def cold_starts(self) -> Gauge:
        """The seconds that cold starts added to a request. `latency_s` excludes them."""
        return self.compare(self.scale_runs("init_s") + self.scale_runs("cold_excess_s"), self.requests)

    @cached_property
    def whole(self) -> Gauge:
        """The seconds of a request with its wait and its cold start."""
        usual_s = share_of(self.usual_s, self.requests) + self.queue.usual + self.cold_starts.usual
        return Gauge(self.latency_s + self.queue.total + self.cold_starts.total, self.requests, usual_s)

    @cached_property
    def requests(self) -> Floats:
        """The requests that have a latency."""
        if self._of_callers and not self.has_own_latency:
            return self._of_callers[0]
        return self.sum(self.row_requests)

    @cached_property
    def latency_s(self) -> Floats:
        """Their total latency."""
        if self._of_callers and not self.has_own_latency:
            return self._of_callers[1]
        latency_s = self.sum(np.where(self.row_requests > 0, self.read("latency_sum_s"), 0.0))
        return np.maximum(latency_s - self.scale_runs("cold_excess_s"), 0.0)

    @cached_property
    def usual_level(self) -> UsualLevel:
        """Its usual state. Without a latency, harm shows as time spent waiting."""
        if self.requests.any():
            return UsualLevel(self.latency_s, self.requests, self._flag_replica_bursts)
        return UsualLevel(self.cpu_s + self.wait_s, self.cpu_s if self.cpu_s.any() else self.pod_s)

    def _flag_replica_bursts(self) -> Mask:
        """Flag the minutes in which the latency of any one pod had a burst."""
        pod = to_codes(self.windows["pod"], unique_strings(self.windows["pod"])).astype(np.int64)
        order = np.lexsort((self.starts, pod))
        hour = pod * len(self.clock.hours) + (self.starts // 60_000_000 - self.clock.first) // MINUTES_PER_HOUR
        is_burst = np.zeros(len(order))
        _, is_burst[order] = flag_bursts(self.read("latency_sum_s")[order], self.row_requests[order], hour[order])
        return self.sum(is_burst) > 0

    @cached_property
    def usual_s(self) -> Floats:
        """The time that its requests usually take."""
        level_s = self.usual_level.find(self.latency_s, self.requests)
        if self._recorded is not None:
            level_s = np.where(self._recorded > 0, self._recorded, level_s)
        return self.requests * level_s

    @cached_property
    def delay_s(self) -> Floats:
        """The time that they took beyond that."""
        return np.maximum(self.latency_s - self.usual_s, 0.0)

    @cached_property
    def has_risen(self) -> Mask:
        """The minutes in which that delay was more than noise."""
        return flag_rises(self.latency_s, self.usual_s, MIN_SLOWDOWN, self.clock.window_minutes)

    @cached_property
    def pod_s(self) -> Floats:
        """The time for which its pods ran. The sums of a function's runs have no pod, and count only without any."""
        has_pod = to_mask(self.windows["pod"].is_valid())
        return self.sum(self.read("seconds") * (has_pod | ~has_pod.any()))

    @cached_property
    def cpu_s(self) -> Floats:
        """Their CPU time."""
        return self.sum(self.read("seconds") * self.read("cpu_cores"))

    @cached_property
    def wait_s(self) -> Floats:
        """The time for which they waited for a CPU or for I/O."""
        waiting = np.nan_to_num(self.read("cpu_pressure")) + np.nan_to_num(self.read("io_pressure"))
        return self.sum(self.read("seconds") * np.clip(waiting, 0.0, MAX_RATIO))

    @cached_property
    def usual_wait_s(self) -> Floats:
        """The time for which they usually wait."""
        return self.pod_s * self.usual_level.find(self.wait_s, self.pod_s)

    @cached_property
    def attempts(self) -> Floats:
        """Its requests, including the failed ones."""
        return self.requests + self.sum(np.fmax(self.read("failed_requests"), 0.0))

    @cached_property
    def added_failures(self) -> Floats:
        """The failed requests above the usual ones, where a minute or the hour around it clearly has more."""
        attempts = self.attempts
        failed = attempts - self.requests
        if not failed.any():
            return failed
        # With little traffic, most minutes have no failure. So a few are no harm, and the level is that of hours.
        level = UsualLevel(failed + 0.5 * (attempts > 0), attempts)
        usual = attempts * level.find(*(sum_nearby_hour(each * level.is_calm) for each in (failed, attempts)))

        def flag_clear(added: Floats, usual: Floats, attempts: Floats) -> Mask:
            notable = np.maximum(IMPACT.own_cause * usual, IMPACT.failure_share * attempts)
            return np.asarray(added >= np.maximum(notable, _MIN_FAILURES * np.sqrt(1 + usual)))

        sums = (failed - usual, usual, attempts)
        is_clear = flag_clear(*sums) | flag_clear(*map(sum_nearby_hour, sums))
        return np.asarray(np.maximum(failed - usual, 0.0) * is_clear)

    def scale_waiting(self, request_s: Floats, share: Floats | float = 1.0) -> Floats:
        """Return how many of some requests a second of waiting can delay, given their total time and their share.

        By Little's law, that is their time over that of the pods. At least one of all requests has to wait.
        If only callers measure the workload, nearly all of that time can have been spent in the pod that waited.
        """
        pod_s = self.pod_s if self.has_own_latency else np.minimum(self.pod_s, 60.0)
        return np.asarray(np.maximum(share_of(request_s, pod_s), share))


class Measurements:
    """The windows of a cluster, by workload.

    Attributes:
        windows: Rows of `pipeline.schemas.WINDOWS`, sorted by workload. Each also has a `place`, which numbers the
            combinations of time and node, and `node_usage_cores`, the CPU usage there. Rows without a workload count
            towards that usage.
        places: The column `place`.

    Args:
        windows: The windows.
        traffic: Rows of `Remainder.TRAFFIC`, whose usual latency counts instead of one that the windows would give.
    """

    def __init__(self, windows: pa.Table, traffic: pa.Table | None = None) -> None:
        self._traffic = traffic
        windows = sort_by_workload(windows)
        node = to_codes(windows["node"], unique_strings(windows["node"]))
        _, place = factorize_rows(to_micros(windows["time"]), node)
        of_pods = np.bincount(place, np.nan_to_num(_read_column(windows, "cpu_cores")))[place]
        usage = np.fmax(of_pods, _read_column(windows, "node_busy_ratio") * _read_column(windows, "node_cpu_cores"))
        self.windows = windows.append_column("place", pa.array(place))
        self.windows = self.windows.append_column("node_usage_cores", pa.array(usage))
        self.places = place
        names = unique_strings(windows["workload"])
        bounds = np.searchsorted(to_codes(windows["workload"], names), np.arange(len(names) + 1)).tolist()
        self._rows_of = dict(zip(names.to_pylist(), pairwise(bounds), strict=True))
        self.workloads = frozenset(self._rows_of)

    @cached_property
    def clock(self) -> Clock:
        """Their minutes. There must be a window."""
        return Clock(self.windows)

    def read_traffic(self, workload: str, of_callers: tuple[Floats, Floats] | None = None) -> Traffic:
        """Return the `Traffic` of a workload, which may have no windows."""
        first, stop = self._rows_of.get(workload, (0, 0))
        return Traffic(self.clock, self.windows[first:stop], of_callers, self._read_usual(workload))

    def _read_usual(self, workload: str) -> Floats | None:
        if self._traffic is None:
            return None
        rows = self._traffic.filter(pc.field("victim") == workload)
        shares = self.clock.spread(
            to_micros(rows["hour"]) / 1e6, 3600 * np.nan_to_num(to_floats(rows["hours"]), nan=1)
        )
        return share_of(*(self.clock.sum(shares, to_floats(rows[name])) for name in ("usual_latency_s", "requests")))

    def sum_by_place(self, column: str) -> Floats:
        """Return the sum of a column over all pods of each place."""
        values = np.nan_to_num(_read_column(self.windows, column))
        return np.bincount(self.places, values).astype(np.float64)

    def measure_nearby(self, workload: str, column: str, victim: Traffic) -> Floats:
        """Return a workload's usage on the nodes of a victim, summed over its pods and their time."""
        traffic = self.read_traffic(workload)
        is_nearby = np.isin(traffic.places, victim.places)
        return traffic.sum(traffic.read(column) * traffic.read("seconds") * is_nearby)
