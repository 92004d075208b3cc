"""Compare each service with its usual latency, and give away the delay that incidents and fits have left.

A slow rollout comes first, then the causes that do not depend on a node, each up to its estimate. The rest of a large
slowdown is *unexplained*. This stage also counts each victim's traffic, to which its impact refers, and gives failed
requests to the cause that delayed the service most at the time. It fits nothing, so it runs after each collection.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from numpy.lib.stride_tricks import sliding_window_view

from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import to_floats, to_frame, to_micros
from featurestore.loss.attribution import join_rows
from featurestore.loss.rollouts import measure_revision
from featurestore.numeric.minutes import (
    MINUTES_PER_HOUR,
    MinuteIndex,
    MinuteShares,
    encode_minutes,
    spread_evenly,
    to_minute,
)
from featurestore.records.causes import Cause
from featurestore.records.finding_parts import SlowRevision
from featurestore.records.hourly_loss import HOURLY_LOSS, SERVICES, SUBJECT, Remainder, floor_hour
from featurestore.records.impact import IMPACT, Spell
from featurestore.verdict_rules import select_shared_causes
from featurestore.windows.panel.panel import is_plausible_latency
from pipeline.schemas import MAX_RATIO

#: The usual latency is the median of the means of such blocks over a day, so that an incident does not raise it.
_BLOCK_MINUTES: Final = 10
_BLOCKS_PER_HOUR: Final = MINUTES_PER_HOUR // _BLOCK_MINUTES
_BLOCKS_PER_DAY: Final = 24 * _BLOCKS_PER_HOUR
#: The known causes are estimates, so they explain at most this share of a block's latency.
_MAX_EXPLAINED: Final = 0.9
#: A smaller slowdown of one minute cannot be told from noise.
_MIN_SLOWDOWN: Final = 0.1
#: Requests fail more than usual if their share has doubled and has risen by this much, with this many more failures.
_MIN_FAILURE_RISE: Final = 0.01
_MIN_FAILURES: Final = 5
_ESTIMATES: Final = {Remainder.OWN_LOAD_FIT: Cause.OWN_LOAD, Remainder.BACKEND_FIT: Cause.SHARED_BACKEND}
_KEY: Final = [*SUBJECT, "resource", "origin"]


def measure_services(
    windows: pa.Table,
    loss: pa.Table,
    since: datetime,
    revisions: Sequence[SlowRevision] = (),
    pairs: pd.DataFrame | None = None,
) -> pa.Table:
    """Return the rows of `HOURLY_LOSS` with the source `SERVICES`, from the hour of a time on.

    Args:
        windows: Rows of `pipeline.schemas.WINDOWS`. The day before `since` supplies the usual latency.
        loss: The rows of the other sources in the time of the windows.
        since: The time.
        revisions: The slow revisions.
        pairs: Rows of `WINDOW_ESTIMATES`, which name the workload that is related to each shared cause.
    """
    if not len(windows):
        return HOURLY_LOSS.empty_table()
    related = {} if pairs is None else dict(select_shared_causes(pairs)[["victim", "aggressor"]].to_numpy())
    windows = windows.combine_chunks()  # Otherwise each take() would do this.
    clock = _Clock(windows)
    loss = loss.filter((pc.field("source") != SERVICES) & (pc.field("hour") >= floor_hour(clock.start)))
    loss = loss.combine_chunks()
    windows_of = _group_rows(windows, "workload")
    loss_of = _group_rows(loss, "victim")
    serving = windows["workload"].filter(pc.greater(windows["requests"], 0)).unique().to_pylist()
    is_harm = pc.field("cause").isin([cause.value for cause in Cause]) & pc.field("last_seen").is_valid()
    harmed = loss.filter(is_harm)["victim"].unique().to_pylist()
    parts: list[dict[str, Any]] = []
    for name in sorted(windows_of.keys() & {*serving, *harmed}):
        workload = _Workload(name, clock, windows.take(windows_of[name]), loss.take(loss_of[name]))
        is_related_busy = None
        if related.get(name) in windows_of:
            is_related_busy = _flag_busy(clock, windows.take(windows_of[related[name]]))
        parts += workload.describe([each for each in revisions if each.workload == name], is_related_busy)
    rows = join_rows(map(pd.DataFrame, parts), SERVICES)
    return rows.filter(pc.field("hour") >= floor_hour(since))


def _group_rows(table: pa.Table, column: str) -> defaultdict[str, Ints]:
    groups = to_frame(table.select([column])).groupby(column).indices
    return defaultdict(lambda: np.zeros(0, np.int64), {str(name): np.asarray(rows) for name, rows in groups.items()})


class _Clock:
    """The minutes of all hours that some windows touch."""

    def __init__(self, windows: pa.Table) -> None:
        self.start: datetime = pc.min(windows["time"]).as_py()
        self.first = to_minute(floor_hour(self.start))
        end_s = to_micros(windows["time"]) / 1e6 + np.nan_to_num(to_floats(windows["seconds"]))
        n_hours = max(int(np.ceil(end_s.max() / 3600)) - self.first // MINUTES_PER_HOUR, 1)
        self.count = n_hours * MINUTES_PER_HOUR
        self.hours = 60.0 * self.first + 3600.0 * np.arange(n_hours)

    def spread(self, start_s: Floats, seconds: Floats) -> MinuteShares:
        lengths = np.fmax(np.round(seconds / 60), 1).astype(np.int64)
        return spread_evenly((start_s // 60).astype(np.int64), lengths)

    def spread_windows(self, windows: pa.Table) -> MinuteShares:
        return self.spread(to_micros(windows["time"]) / 1e6, to_floats(windows["seconds"]))

    def sum(self, shares: MinuteShares, values: Floats) -> Floats:
        return shares.sum_by_minute(np.where(np.isfinite(values), values, 0.0), self.first, self.count)


def _flag_busy(clock: _Clock, windows: pa.Table) -> Mask:
    """Flag the minutes in which a workload's CPU usage was nearer to its peak than to its idle level."""
    cores = clock.sum(clock.spread_windows(windows), to_floats(windows["cpu_cores"]) * to_floats(windows["seconds"]))
    idle = np.quantile(cores, 0.1)
    peak = np.quantile(cores[cores >= cores.mean()], 0.75)
    return np.asarray(cores > (idle + peak) / 2)


def _by_hour(values: Floats) -> Floats:
    return values.reshape(-1, MINUTES_PER_HOUR)


def _sum_hours(values: Floats) -> Floats:
    return np.asarray(_by_hour(values).sum(axis=1))


def _find_usual(total: Floats, requests: Floats) -> Floats:
    """Return the median of total / requests in the day up to each minute's hour, or in the first day."""
    block_totals, block_requests = (each.reshape(-1, _BLOCK_MINUTES).sum(axis=1) for each in (total, requests))
    means = pd.Series(block_totals / np.where(block_requests > 0, block_requests, np.nan))
    medians = means.rolling(_BLOCKS_PER_DAY, min_periods=1).median().to_numpy(copy=True)
    end_of_first_day = min(int(np.argmax(block_requests > 0)) + _BLOCKS_PER_DAY, len(medians)) - 1
    medians[:end_of_first_day] = medians[end_of_first_day]
    by_hour = np.nan_to_num(medians[_BLOCKS_PER_HOUR - 1 :: _BLOCKS_PER_HOUR])
    return np.asarray(np.repeat(by_hour, MINUTES_PER_HOUR))


class _Workload:
    """One workload's requests and known loss. Arrays have one value for each minute of the clock."""

    def __init__(self, name: str, clock: _Clock, windows: pa.Table, loss: pa.Table) -> None:
        self._name = name
        self._clock = clock
        self._windows = windows
        self._loss = loss
        self._window_shares = clock.spread_windows(windows)
        self._loss_shares = MinuteIndex(loss).spread()
        requests = to_floats(windows["requests"])
        latency_s = to_floats(windows["latency_sum_s"])
        has_latency = is_plausible_latency(requests, latency_s)
        self._requests = self._sum_windows(np.where(has_latency, requests, 0.0))
        self._latency_s = self._sum_windows(np.where(has_latency, latency_s, 0.0))
        self._is_known_cause = ~self._flag_rows("cause", Cause.UNEXPLAINED)

    def describe(self, revisions: Sequence[SlowRevision], is_related_busy: Mask | None) -> Iterator[dict[str, Any]]:
        """Yield the columns of `HOURLY_LOSS` for the traffic and for each cause. Times are in epoch seconds."""
        explained_s = self._sum_loss("request_s", self._is_known_cause)
        delays = {Cause.ROLLOUT: self._measure_rollouts(revisions, explained_s)}
        explained_s += delays[Cause.ROLLOUT]
        undisturbed_s = np.maximum(self._latency_s - explained_s, (1 - _MAX_EXPLAINED) * self._latency_s)
        usual_s = self._requests * _find_usual(undisturbed_s, self._requests)
        yield self._describe_traffic(usual_s)
        if not self._requests.any():
            return

        left_s = np.maximum(self._latency_s - usual_s - explained_s, 0.0)
        limits = {} if is_related_busy is None else {Cause.SHARED_CAUSE: left_s * is_related_busy}
        for estimate, cause in _ESTIMATES.items():
            limits[cause] = self._sum_loss("slowdown_weight", self._flag_rows("cause", estimate))
        for cause, limit_s in limits.items():
            delay_s = np.minimum(left_s, limit_s)
            delays[cause] = np.where(delay_s >= _MIN_SLOWDOWN * usual_s, delay_s, 0.0)
            left_s = left_s - delays[cause]
        delays[Cause.UNEXPLAINED] = left_s * self._flag_unexplained(left_s, usual_s)

        failures = self._count_added_failures()
        for names, errors in self._attribute_failures(failures, delays, usual_s):
            yield self._to_rows(names, errors, {"errors": _sum_hours(errors)})
        for cause, delay_s in delays.items():
            if delay_s.any():
                yield self._describe_delay(cause, delay_s, usual_s)

    def _sum_windows(self, values: Floats) -> Floats:
        return self._clock.sum(self._window_shares, values)

    def _sum_loss(self, column: str, is_selected: Mask) -> Floats:
        return self._clock.sum(self._loss_shares, np.where(is_selected, to_floats(self._loss[column]), 0.0))

    def _flag_rows(self, column: str, value: str) -> Mask:
        return np.asarray(pc.is_in(self._loss[column], pa.array([str(value)])).to_numpy(), bool)

    def _measure_rollouts(self, revisions: Sequence[SlowRevision], explained_s: Floats) -> Floats:
        """Return the delay of the slow revisions, as far as the other causes leave it."""
        delay_s = np.zeros(self._clock.count)
        for revision in revisions:
            rows = measure_revision(self._windows, revision)
            shares = self._clock.spread(rows["start_s"].to_numpy(), rows["seconds"].to_numpy())
            excess_s, limit_s = (self._clock.sum(shares, rows[name].to_numpy()) for name in ("excess_s", "limit_s"))
            delay_s += np.clip(excess_s - explained_s - delay_s, 0.0, limit_s)
        is_clear = _sum_hours(delay_s) >= _MIN_SLOWDOWN * _sum_hours((self._latency_s - delay_s) * (delay_s > 0))
        return delay_s * np.repeat(is_clear, MINUTES_PER_HOUR)

    def _flag_unexplained(self, left_s: Floats, usual_s: Floats) -> Mask:
        """Flag the large slowdowns in which most of the delay is left."""
        is_flagged = np.zeros(self._clock.count, bool)
        excess_s = self._latency_s - usual_s
        is_mostly_left = left_s > excess_s / 2
        for spell in IMPACT.large_harm:
            is_flagged |= self._flag_spells(spell, usual_s, is_mostly_left)
        return is_flagged & (left_s >= _MIN_SLOWDOWN * usual_s)

    def _flag_spells(self, spell: Spell, usual_s: Floats, is_counted: Mask) -> Mask:
        """Flag the spans of a spell's length that reach its factor as a whole, and in most of their minutes."""
        is_slow = is_counted & (self._latency_s >= spell.factor * usual_s) & (self._requests > 0)
        if not is_slow.any():
            return is_slow

        def sum_spans(values: Floats | Mask) -> Floats:
            return np.asarray(sliding_window_view(values, spell.minutes).sum(axis=1))

        is_spell = 2 * sum_spans(is_slow) > sum_spans(self._requests > 0)
        is_spell &= sum_spans(self._latency_s) >= spell.factor * sum_spans(usual_s)
        is_spell &= sum_spans(self._requests) >= IMPACT.min_requests
        is_spell &= 2 * sum_spans(self._requests > 0) > spell.minutes
        return np.asarray(np.convolve(is_spell, np.ones(spell.minutes)) > 0)

    def _count_added_failures(self) -> Floats:
        """Return the failed requests above the usual ones, in the minutes in which no incident has counted any."""
        if "failed_requests" not in self._windows.column_names:
            return np.zeros(self._clock.count)
        failed = self._sum_windows(np.fmax(to_floats(self._windows["failed_requests"]), 0.0))
        if not failed.any():
            return failed
        attempts = self._requests + failed
        usual = attempts * _find_usual(failed, attempts)
        added = failed - usual
        is_clear = added >= np.maximum(np.maximum(usual, _MIN_FAILURE_RISE * attempts), _MIN_FAILURES)
        return np.asarray(added * is_clear * (self._sum_loss("errors", self._is_known_cause) == 0))

    def _attribute_failures(
        self, failures: Floats, delays: Mapping[Cause, Floats], usual_s: Floats
    ) -> Iterator[tuple[dict[str, str], Floats]]:
        """Give each minute's failures to its largest cause, if that caused most of a clear slowdown."""
        if not failures.any():
            return
        names = [{"cause": cause.value} for cause in delays]
        amounts = list(delays.values())
        rows = to_frame(self._loss.select([*_KEY, "request_s"]))
        for key, own in rows[self._is_known_cause & (rows["request_s"] > 0)].groupby(_KEY):
            names.append(dict(zip(_KEY, map(str, key), strict=True)))
            amounts.append(self._sum_loss("request_s", rows.index.isin(own.index)))
        largest_s = np.max(amounts, axis=0)
        is_explained = (largest_s > (self._latency_s - usual_s) / 2) & (largest_s > IMPACT.own_cause * usual_s)
        owner = np.where(is_explained & (failures > 0), np.argmax(amounts, axis=0), -1)
        for number in np.unique(owner[owner >= 0]):
            yield names[number], failures * (owner == number)

    def _describe_traffic(self, usual_s: Floats) -> dict[str, Any]:
        windows = self._windows
        seconds = to_floats(windows["seconds"])
        pod_s = self._sum_windows(seconds)
        waiting = sum(np.nan_to_num(to_floats(windows[name])) for name in ("cpu_pressure", "io_pressure"))
        wait_s = _sum_hours(self._sum_windows(seconds * np.clip(waiting, 0.0, MAX_RATIO)))
        usual_wait_s = np.maximum(wait_s - _sum_hours(self._sum_loss("wait_s", self._is_known_cause)), 0.0)
        cpu_s = _sum_hours(self._sum_windows(seconds * to_floats(windows["cpu_cores"])))
        has_requests = np.repeat(_sum_hours(self._requests) > 0, MINUTES_PER_HOUR)
        columns = {
            "requests": _sum_hours(self._requests),
            "latency_s": _sum_hours(self._latency_s),
            "usual_latency_s": _sum_hours(usual_s),
            "pod_s": _sum_hours(pod_s),
            "running_s": cpu_s + usual_wait_s,
        }
        rows = self._to_rows(
            {"cause": Remainder.TRAFFIC.value}, np.where(has_requests, self._requests, pod_s), columns
        )
        return rows | {"last_seen": np.nan}

    def _describe_delay(self, cause: Cause, delay_s: Floats, usual_s: Floats) -> dict[str, Any]:
        is_affected = delay_s > 0
        columns = {
            "request_s": _sum_hours(delay_s),
            "affected_requests": _sum_hours(self._requests * is_affected),
            "affected_latency_s": _sum_hours((usual_s + delay_s) * is_affected),
            "usual_latency_s": _sum_hours(usual_s * is_affected),
        }
        return self._to_rows({"cause": cause.value}, delay_s, columns)

    def _to_rows(self, names: Mapping[str, str], amounts: Floats, columns: Mapping[str, Floats]) -> dict[str, Any]:
        """Return the columns for the hours that have any of the `amounts`."""
        by_hour = _by_hour(amounts)
        is_used = by_hour.any(axis=1)
        minutes_after = np.argmax(by_hour[:, ::-1] > 0, axis=1)
        hourly = {
            **columns,
            "hour": self._clock.hours,
            "last_seen": self._clock.hours + 3600 - 60 * minutes_after,
            "minutes": encode_minutes(by_hour),
        }
        return {"victim": self._name, **names, **{name: values[is_used] for name, values in hourly.items()}}
