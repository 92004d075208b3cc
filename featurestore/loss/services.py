"""Compare each service with its usual latency, and give away the delay that incidents and fits have left.

The order is: delay inherited from a known cause, a slow rollout, callees that were slow for no known reason, and then
the causes that do not depend on a node, each up to its estimate. The rest of a large slowdown is *unexplained*. This
stage also counts each victim's traffic, to which its impact refers, and gives failed requests to the cause that
delayed the service most at the time. It fits nothing, so it runs after each collection.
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

from featurestore.array_types import Floats, Mask
from featurestore.arrow_conversion import to_floats, to_frame, to_mask, to_micros
from featurestore.loss.attribution import join_rows
from featurestore.loss.calls import (
    Call,
    Callee,
    Origin,
    count_calls,
    extend_by_window,
    follow_calls,
    index_calls,
    merge_paths,
    sort_callees_first,
)
from featurestore.loss.rollouts import measure_revision
from featurestore.loss.traffic import MIN_SLOWDOWN, Clock, Traffic, by_hour, find_usual, group_rows, sum_hours
from featurestore.numeric.minutes import MINUTES_PER_HOUR, MinuteIndex, encode_minutes
from featurestore.records.causes import Cause
from featurestore.records.finding_parts import SlowRevision
from featurestore.records.findings import Subject, identify_row, identify_slow_callee
from featurestore.records.hourly_loss import HOURLY_LOSS, SERVICES, SUBJECT, Remainder, floor_hour
from featurestore.records.impact import IMPACT, Spell
from featurestore.verdict_rules import select_shared_causes
from pipeline.node_timeline import SETTLED_S
from pipeline.schemas import MAX_RATIO

#: The known causes are estimates, so they explain at most this share of a block's latency.
_MAX_EXPLAINED: Final = 0.9
#: Inherited delay is stored for an hour if it is this share of the usual time of that hour's requests.
_MIN_INHERITED: Final = 0.005
#: Inherited delay raises the usual latency that it is measured against, so it is measured again without it.
_ROUNDS: Final = 2
#: Requests fail more than usual if their share has doubled and has risen by this much, with this many more failures.
_MIN_FAILURE_RISE: Final = 0.01
_MIN_FAILURES: Final = 5
_ESTIMATES: Final = {Remainder.OWN_LOAD_FIT: Cause.OWN_LOAD, Remainder.BACKEND_FIT: Cause.SHARED_BACKEND}
#: These causes say only that a workload was slow. For its callers, it is the origin of their delay.
_NO_KNOWN_REASON: Final = (Cause.SHARED_BACKEND, Cause.UNEXPLAINED)
_EXITS: Final = ("kills", "evictions", "restarts", "node_losses")
_KEY: Final = [*SUBJECT, "resource", "origin"]


def measure_services(
    windows: pa.Table,
    loss: pa.Table,
    since: datetime,
    revisions: Sequence[SlowRevision] = (),
    pairs: pd.DataFrame | None = None,
    calls: pa.Table | None = None,
) -> pa.Table:
    """Return the rows of `HOURLY_LOSS` with the source `SERVICES`, from the hour of a time on.

    Args:
        windows: Rows of `pipeline.schemas.WINDOWS`. The day before `since` supplies the usual latency.
        loss: The rows of the other sources in the time of the windows.
        since: The time.
        revisions: The slow revisions.
        pairs: Rows of `WINDOW_ESTIMATES`, which name the workload that is related to each shared cause.
        calls: Rows of `pipeline.schemas.CALLS` in the time of the windows.
    """
    if not len(windows):
        return HOURLY_LOSS.empty_table()
    related = {} if pairs is None else dict(select_shared_causes(pairs)[["victim", "aggressor"]].to_numpy())
    windows = windows.combine_chunks()  # Otherwise each take() would do this.
    clock = Clock(windows)
    loss = loss.filter((pc.field("source") != SERVICES) & (pc.field("hour") >= floor_hour(clock.start)))
    loss = loss.combine_chunks()
    windows_of = group_rows(windows, "workload")
    loss_of = group_rows(loss, "victim")
    calls_of = {} if calls is None else index_calls(calls)
    called = defaultdict[str, Floats](lambda: np.zeros(clock.count))
    for call, rows in (each for own in calls_of.values() for each in own.items() if each[0].callee in windows_of):
        # A forged call must not lower the share of the true callers.
        called[call.callee] += count_calls(clock, rows) * call.is_confirmed
    serving = windows["workload"].filter(pc.greater(windows["requests"], 0)).unique().to_pylist()
    is_harm = pc.field("cause").isin([cause.value for cause in Cause]) & pc.field("last_seen").is_valid()
    harmed = loss.filter(is_harm)["victim"].unique().to_pylist()
    measured = windows_of.keys() & {*serving, *harmed}

    def load(name: str) -> _Workload:
        return _Workload(name, Traffic(clock, windows.take(windows_of[name])), loss.take(loss_of[name]))

    # In a circle of calls, one caller comes before its callee, and sees only the causes on that callee's nodes.
    callees = {name: load(name).to_callee(count) for name, count in called.items()}
    parts: list[dict[str, Any]] = []
    for name in sort_callees_first(measured, calls_of):
        workload = load(name)
        is_related_busy = None
        if related.get(name) in windows_of:
            is_related_busy = _flag_busy(Traffic(clock, windows.take(windows_of[related[name]])))
        own_revisions = [each for each in revisions if each.workload == name]
        workload.divide_delay(own_revisions, is_related_busy, calls_of.get(name, {}), callees)
        parts += workload.describe()
        if name in called:
            callees[name] = workload.to_callee(called[name])
    rows = join_rows(map(pd.DataFrame, parts), SERVICES)
    return rows.filter(pc.field("hour") >= floor_hour(since))


def _flag_busy(traffic: Traffic) -> Mask:
    """Flag the minutes in which a workload's CPU usage was nearer to its peak than to its idle level."""
    cores = traffic.sum(traffic.read("cpu_cores") * traffic.read("seconds"))
    idle = np.quantile(cores, 0.1)
    peak = np.quantile(cores[cores >= cores.mean()], 0.75)
    return np.asarray(cores > (idle + peak) / 2)


def _limit_delays(delays: Mapping[Origin, Floats], limit_s: Floats) -> dict[Origin, Floats]:
    """Reduce some delays in proportion, so that their sum is at most a limit."""
    total_s = sum(delays.values(), np.zeros_like(limit_s))
    share = np.minimum(limit_s / np.where(total_s > 0, total_s, np.inf), 1.0)
    return {origin: delay_s * share for origin, delay_s in delays.items()}


class _Workload:
    """One workload's requests and loss. Arrays have one value for each minute of the clock."""

    def __init__(self, name: str, traffic: Traffic, loss: pa.Table) -> None:
        self._name = name
        self._traffic = traffic
        self._clock = traffic.clock
        self._requests = traffic.requests
        self._latency_s = traffic.latency_s
        self._loss = loss
        self._loss_shares = MinuteIndex(loss).spread()
        self._is_known_cause = ~self._flag_rows("cause", Cause.UNEXPLAINED)
        #: The delay that incidents and fits have given to known causes.
        self._claimed_s = self._sum_loss("request_s", self._is_known_cause)
        #: The same without the time in calls that were slow for another reason.
        self._of_others_s = self._claimed_s
        self._usual_s = np.zeros(self._clock.count)
        self._delays: dict[Cause, Floats] = {}
        self._inherited: dict[Origin, Floats] = {}
        #: The delay that began in this workload for no known reason, whatever its size.
        self._unknown_s = np.zeros(self._clock.count)

    def divide_delay(
        self,
        revisions: Sequence[SlowRevision],
        is_related_busy: Mask | None,
        calls: Mapping[Call, pa.Table],
        callees: Mapping[str, Callee],
    ) -> None:
        """Find the usual latency, and the part of each cause in the delay that the other sources have left."""
        self._delays[Cause.ROLLOUT] = self._measure_rollouts(revisions)
        untraced_s = np.zeros(self._clock.count)
        self._update_usual()
        if not self._requests.any():
            return
        for _ in range(_ROUNDS if calls else 0):
            untraced_s = self._inherit(revisions, calls, callees)
            self._update_usual()
        usual_s = self._usual_s
        explained_s = self._sum_explained()
        left_s = np.maximum(self._latency_s - usual_s - explained_s, 0.0)

        limits = {} if is_related_busy is None else {Cause.SHARED_CAUSE: left_s * is_related_busy}
        for estimate, cause in _ESTIMATES.items():
            limits[cause] = self._sum_loss("slowdown_weight", self._flag_rows("cause", estimate))
        # The fits know nothing of the calls, so they also claim what the inherited delay leaves as noise.
        is_open = left_s >= sum(self._inherited.values())
        for cause, limit_s in limits.items():
            delay_s = np.minimum(left_s, limit_s) * is_open
            self._delays[cause] = np.where(delay_s >= MIN_SLOWDOWN * usual_s, delay_s, 0.0)
            left_s = left_s - self._delays[cause]
            if cause not in _NO_KNOWN_REASON:
                explained_s = explained_s + self._delays[cause]
        self._delays[Cause.UNEXPLAINED] = left_s * self._flag_unexplained(left_s, usual_s)
        own_s = np.maximum(self._latency_s - usual_s - explained_s - untraced_s, 0.0)
        is_clear = (own_s >= MIN_SLOWDOWN * usual_s) & self._flag_further(own_s, explained_s + untraced_s)
        self._unknown_s = own_s * is_clear

    def _sum_explained(self) -> Floats:
        return sum(self._inherited.values(), self._of_others_s + self._delays[Cause.ROLLOUT])

    def _update_usual(self) -> None:
        undisturbed_s = self._latency_s - self._sum_explained()
        undisturbed_s = np.maximum(undisturbed_s, (1 - _MAX_EXPLAINED) * self._latency_s)
        self._usual_s = self._requests * find_usual(undisturbed_s, self._requests)

    def _inherit(
        self, revisions: Sequence[SlowRevision], calls: Mapping[Call, pa.Table], callees: Mapping[str, Callee]
    ) -> Floats:
        """Set the inherited delay and that of rollouts. Return the further time that was spent in slow calls."""
        excess_s = self._latency_s - self._usual_s
        left_s = np.maximum(excess_s - self._claimed_s, 0.0)
        offers, in_calls_s, independent_s = follow_calls(
            self._name, self._traffic, self._usual_s, left_s, calls, callees
        )
        outside_calls_s = np.where(independent_s > 0, np.maximum(excess_s - independent_s, 0.0), np.inf)
        self._of_others_s = np.minimum(self._claimed_s, outside_calls_s)
        left_s = np.maximum(excess_s - self._of_others_s, 0.0)
        self._inherited = _limit_delays({origin: each for origin, each in offers.items() if origin.is_known}, left_s)
        self._delays[Cause.ROLLOUT] = self._measure_rollouts(revisions)
        explained_s = self._sum_explained()
        left_s = np.maximum(excess_s - explained_s, 0.0)
        others = {origin: each for origin, each in offers.items() if not origin.is_known}
        others = _limit_delays(others, left_s * self._flag_further(left_s, explained_s))
        self._inherited = merge_paths(self._inherited | others)
        return np.asarray(np.maximum(in_calls_s - sum(self._inherited.values()), 0.0))

    def describe(self) -> Iterator[dict[str, Any]]:
        """Yield the columns of `HOURLY_LOSS` for the traffic and for each cause. Times are in epoch seconds."""
        yield self._describe_traffic()
        if not self._requests.any():
            return
        delays: list[tuple[dict[str, Any], Floats]] = [
            ({"cause": cause.value}, delay_s) for cause, delay_s in self._delays.items()
        ]
        for origin, delay_s in self._inherited.items():
            is_stored = sum_hours(delay_s) >= _MIN_INHERITED * sum_hours(self._usual_s)
            delays.append((self._name_origin(origin), delay_s * np.repeat(is_stored, MINUTES_PER_HOUR)))
        for names, errors in self._attribute_failures(self._count_added_failures(), delays):
            yield self._to_rows(names, errors, {"errors": sum_hours(errors)})
        for names, delay_s in delays:
            if delay_s.any():
                yield self._describe_delay(names, delay_s)

    def to_callee(self, calls: Floats) -> Callee:
        """Return the loss that its callers can inherit, as far as it is known, given the number of their calls."""
        delays = {origin._replace(uncounted=""): delay_s for origin, delay_s in self._inherited.items()}
        delays[Origin(identify_slow_callee(self._name).id, is_known=False)] = self._unknown_s
        for cause, delay_s in self._delays.items():
            if cause not in _NO_KNOWN_REASON:
                delays[Origin(Subject(cause, self._name).id)] = delay_s
        waits = {}
        share = self._of_others_s / np.where(self._claimed_s > 0, self._claimed_s, np.inf)
        for origin, is_selected in self._group_findings().items():
            delays[origin] = share * self._sum_loss("request_s", is_selected)
            waits[origin] = self._sum_loss("wait_s", is_selected) + self._estimate_downtime(is_selected)
        return Callee(self._traffic, calls, delays, waits)

    def _estimate_downtime(self, is_selected: Mask) -> Floats:
        """Count a pod as waiting all the time from its exit until its successor has settled."""
        has_exit = sum(np.nan_to_num(to_floats(self._loss[name])) for name in _EXITS) > 0
        exit_s = to_micros(self._loss["last_seen"])[is_selected & has_exit] / 1e6
        seconds = np.full(len(exit_s), float(SETTLED_S))
        return self._clock.sum(self._clock.spread(exit_s, seconds), seconds)

    def _group_findings(self) -> dict[Origin, Mask]:
        """Flag the rows of each finding that the other sources have measured."""
        is_harm = to_mask(pc.is_in(self._loss["cause"], pa.array([cause.value for cause in Cause])))
        is_harm &= self._is_known_cause & to_mask(self._loss["last_seen"].is_valid())
        rows = to_frame(self._loss.select([*_KEY, "request_s"]))
        groups: dict[Origin, Mask] = {}
        for key, own in rows[is_harm].groupby(_KEY):
            subject = identify_row(*map(str, key))
            is_counted = self._requests.any() or (rows["request_s"] > 0).any()
            origin = Origin(subject.id, uncounted="" if is_counted else subject.aggressor)
            groups[origin] = groups.get(origin, False) | rows.index.isin(own.index)
        return groups

    def _name_origin(self, origin: Origin) -> dict[str, Any]:
        return {
            "cause": Cause.DEPENDENCY.value,
            "aggressor": origin.uncounted if origin.is_confirmed else "",
            "origin": origin.id,
            "path": " ".join(call.callee for call in origin.calls),
            "address": origin.find_address(self._name),
            "is_confirmed": origin.is_confirmed,
        }

    def _flag_further(self, left_s: Floats, explained_s: Floats) -> Mask:
        """Flag the delay that is more than an imprecise known cause can leave.

        That is half of what it explains, or all of that just before it begins and after it ends.
        """
        return left_s > extend_by_window(self._clock, explained_s) - explained_s / 2

    def _sum_loss(self, column: str, is_selected: Mask) -> Floats:
        return self._clock.sum(self._loss_shares, np.where(is_selected, to_floats(self._loss[column]), 0.0))

    def _flag_rows(self, column: str, value: str) -> Mask:
        return np.asarray(pc.is_in(self._loss[column], pa.array([str(value)])).to_numpy(), bool)

    def _measure_rollouts(self, revisions: Sequence[SlowRevision]) -> Floats:
        """Return the delay of the slow revisions, as far as the other causes leave it."""
        explained_s = sum(self._inherited.values(), self._of_others_s)
        delay_s = np.zeros(self._clock.count)
        for revision in revisions:
            rows = measure_revision(self._traffic.windows, revision)
            shares = self._clock.spread(rows["start_s"].to_numpy(), rows["seconds"].to_numpy())
            excess_s, limit_s = (self._clock.sum(shares, rows[name].to_numpy()) for name in ("excess_s", "limit_s"))
            delay_s += np.clip(excess_s - explained_s - delay_s, 0.0, limit_s)
        is_clear = sum_hours(delay_s) >= MIN_SLOWDOWN * sum_hours((self._latency_s - delay_s) * (delay_s > 0))
        return delay_s * np.repeat(is_clear, MINUTES_PER_HOUR)

    def _flag_unexplained(self, left_s: Floats, usual_s: Floats) -> Mask:
        """Flag the large slowdowns in which most of the delay is left."""
        is_flagged = np.zeros(self._clock.count, bool)
        excess_s = self._latency_s - usual_s
        is_mostly_left = left_s > excess_s / 2
        for spell in IMPACT.large_harm:
            is_flagged |= self._flag_spells(spell, usual_s, is_mostly_left)
        return is_flagged & (left_s >= MIN_SLOWDOWN * usual_s)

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
        failed = self._traffic.sum(np.fmax(self._traffic.read("failed_requests"), 0.0))
        if not failed.any():
            return failed
        attempts = self._requests + failed
        usual = attempts * find_usual(failed, attempts)
        added = failed - usual
        is_clear = added >= np.maximum(np.maximum(usual, _MIN_FAILURE_RISE * attempts), _MIN_FAILURES)
        return np.asarray(added * is_clear * (self._sum_loss("errors", self._is_known_cause) == 0))

    def _attribute_failures(
        self, failures: Floats, delays: Sequence[tuple[dict[str, Any], Floats]]
    ) -> Iterator[tuple[dict[str, Any], Floats]]:
        """Give each minute's failures to its largest cause, if that caused most of a clear slowdown."""
        if not failures.any():
            return
        usual_s = self._usual_s
        names = [each for each, _ in delays]
        amounts = [delay_s for _, delay_s in delays]
        rows = to_frame(self._loss.select([*_KEY, "request_s"]))
        for key, own in rows[self._is_known_cause & (rows["request_s"] > 0)].groupby(_KEY):
            names.append(dict(zip(_KEY, map(str, key), strict=True)))
            amounts.append(self._sum_loss("request_s", rows.index.isin(own.index)))
        largest_s = np.max(amounts, axis=0)
        is_explained = (largest_s > (self._latency_s - usual_s) / 2) & (largest_s > IMPACT.own_cause * usual_s)
        owner = np.where(is_explained & (failures > 0), np.argmax(amounts, axis=0), -1)
        for number in np.unique(owner[owner >= 0]):
            yield names[number], failures * (owner == number)

    def _describe_traffic(self) -> dict[str, Any]:
        traffic = self._traffic
        seconds = traffic.read("seconds")
        pod_s = traffic.pod_s
        waiting = sum(np.nan_to_num(traffic.read(name)) for name in ("cpu_pressure", "io_pressure"))
        wait_s = sum_hours(self._traffic.sum(seconds * np.clip(waiting, 0.0, MAX_RATIO)))
        usual_wait_s = np.maximum(wait_s - sum_hours(self._sum_loss("wait_s", self._is_known_cause)), 0.0)
        cpu_s = sum_hours(self._traffic.sum(seconds * traffic.read("cpu_cores")))
        has_requests = np.repeat(sum_hours(self._requests) > 0, MINUTES_PER_HOUR)
        columns = {
            "requests": sum_hours(self._requests),
            "latency_s": sum_hours(self._latency_s),
            "usual_latency_s": sum_hours(self._usual_s),
            "pod_s": sum_hours(pod_s),
            "running_s": cpu_s + usual_wait_s,
        }
        rows = self._to_rows(
            {"cause": Remainder.TRAFFIC.value}, np.where(has_requests, self._requests, pod_s), columns
        )
        return rows | {"last_seen": np.nan}

    def _describe_delay(self, names: Mapping[str, Any], delay_s: Floats) -> dict[str, Any]:
        usual_s = self._usual_s
        is_affected = delay_s > 0
        columns = {
            "request_s": sum_hours(delay_s),
            "affected_requests": sum_hours(self._requests * is_affected),
            "affected_latency_s": sum_hours((usual_s + delay_s) * is_affected),
            "usual_latency_s": sum_hours(usual_s * is_affected),
        }
        return self._to_rows(names, delay_s, columns)

    def _to_rows(self, names: Mapping[str, Any], amounts: Floats, columns: Mapping[str, Floats]) -> dict[str, Any]:
        """Return the columns for the hours that have any of the `amounts`."""
        hours = by_hour(amounts)
        is_used = hours.any(axis=1)
        minutes_after = np.argmax(hours[:, ::-1] > 0, axis=1)
        hourly = {
            **columns,
            "hour": self._clock.hours,
            "last_seen": self._clock.hours + 3600 - 60 * minutes_after,
            "minutes": encode_minutes(hours),
        }
        return {"victim": self._name, **names, **{name: values[is_used] for name, values in hourly.items()}}
