"""Measure the time that a service spent in its calls, and decide on which side of a call a delay arose.

The *rise* of a call is the time that the caller spent in it beyond its usual duration. More calls of the usual
duration, as in retries, are no rise: they belong to the caller. Arrays have one value for each minute of a `Clock`.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import cached_property
from graphlib import CycleError, TopologicalSorter
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from diagnosis.facts.conditions import Conditions
from diagnosis.harm.traffic import MIN_SLOWDOWN, QUEUEING, Clock, Measurements, Traffic, share_of, sum_runs
from featurestore.array_types import Floats, Mask
from featurestore.arrow_conversion import to_floats, to_frame
from featurestore.records.hourly_loss import Claim
from featurestore.records.impact import IMPACT
from interference.windows.claims import ClaimedTime
from pipeline.workload_names import WorkloadName

#: A call's rise is clear from this many standard errors on, because every minute is examined.
_CLEAR_Z: Final = 8.0
#: Fewer are needed in the few minutes in which the caller's own latency has clearly risen.
_CLEAR_Z_IN_RISE: Final = 4.0
#: This share of normal deviations is within one standard deviation.
_ONE_SD: Final = 0.68
#: No request waits for calls that usually take this many times as long as it, both one by one and in total.
_LONG_POLL: Final = 1.5
#: One of two replicas is not most of them, even if it gets a few more requests.
_MOST: Final = 0.6
#: Starvation does not explain slow calls if the caller was as starved, without slow calls, for this many minutes.
_MIN_COUNTEREXAMPLES: Final = 5
#: The windows of a caller are no evidence about its neighbours while it waits for a callee.
_WAITING_FOR_CALLEE: Final = Claim.REQUEST_TIME | Claim.EXPLAINED | Claim.NO_EVIDENCE


class Call(NamedTuple):
    """A callee of one workload. See `pipeline.schemas.CALLS`."""

    callee: str
    address: str
    is_confirmed: bool

    def is_foreign(self, caller: str) -> bool:
        """Return whether the call leaves its caller's namespace."""
        return not self.callee.startswith(f"{WorkloadName.parse(caller).namespace}/")


class CallGraph:
    """The callers and callees in some rows of `pipeline.schemas.CALLS`. A call is confirmed if any of its rows is."""

    def __init__(self, calls: pa.Table) -> None:
        calls = calls.combine_chunks()
        self._rows = defaultdict[str, dict[Call, pa.Table]](dict)
        self._callers = defaultdict[str, dict[str, pa.Table]](dict)
        for positions in to_frame(calls.select(["caller", "callee"])).groupby(["caller", "callee"]).indices.values():
            rows = calls.take(np.asarray(positions))
            last = rows.slice(len(rows) - 1).to_pylist()[0]
            call = Call(last["callee"], last["address"] or "", bool(pc.any(rows["is_confirmed"]).as_py()))
            self._rows[last["caller"]][call] = rows
            if call.is_confirmed:
                self._callers[call.callee][last["caller"]] = rows
        self.callers = sorted(filter(None, self._rows))

    def read_calls(self, caller: str) -> Mapping[Call, pa.Table]:
        """Return the rows of each call of a workload."""
        return self._rows.get(caller, {})

    def read_callers(self, callee: str) -> Mapping[str, pa.Table]:
        """Return the rows of each confirmed caller of a workload. "" stands for those that are not known."""
        return self._callers.get(callee, {})

    def list_reached(self, workloads: Iterable[str]) -> set[str]:
        """Return some workloads and all that they call, directly or through others."""
        reached = set(workloads)
        pending = list(reached)
        while pending:
            further = {call.callee for call in self.read_calls(pending.pop())} - reached
            reached |= further
            pending += further
        return reached

    def sort_callees_first(self, workloads: Iterable[str]) -> list[str]:
        """Sort workloads so that each follows those that it calls. One call of each circle is ignored."""
        graph = {name: sorted(call.callee for call in self.read_calls(name)) for name in sorted(workloads)}
        while True:
            try:
                return [name for name in TopologicalSorter(graph).static_order() if name in graph]
            except CycleError as error:
                callee, caller, *_ = error.args[1]
                graph[caller].remove(callee)


def add_traced_calls(calls: pa.Table, traced: pa.Table) -> pa.Table:
    """Add the rows of `pipeline.schemas.CALLS` from spans, for the callers whose metrics have timed no call."""
    timed = calls.filter(pc.field("duration_s") > 0)["caller"].cast(pa.string()).unique()
    traced = traced.filter(~pc.field("caller").isin(timed))
    return pa.concat_tables([calls.cast(traced.schema), traced]) if len(traced) else calls


def list_confirmed(calls: pa.Table) -> list[tuple[str, str]]:
    """Return the sorted pairs of a caller and a callee that are confirmed in rows of `pipeline.schemas.CALLS`."""
    pairs = calls.filter(pc.field("is_confirmed")).group_by(["caller", "callee"]).aggregate([])
    return sorted((row["caller"], row["callee"]) for row in pairs.to_pylist() if row["caller"])


def sum_calls(clock: Clock, tables: Iterable[pa.Table]) -> tuple[Floats, Floats]:
    """Return the number and the total time of the timed calls in rows of `pipeline.schemas.CALLS`."""
    count = np.zeros(clock.count)
    duration_s = np.zeros(clock.count)
    for rows in tables:
        shares = clock.spread_windows(rows)
        calls = to_floats(rows["calls"])
        seconds = to_floats(rows["duration_s"])
        is_timed = (seconds >= 0) & (calls > 0)
        count += clock.sum(shares, np.where(is_timed, calls, 0.0))
        duration_s += clock.sum(shares, np.where(is_timed, seconds, 0.0))
    return count, duration_s


class CallTimes:
    """A caller's time in the calls to one callee.

    Attributes:
        count: The number of calls that were timed.
        duration_s: Their time.
        usual_call_s: The usual time of one call.
        usual_s: The time that the caller's requests usually spend in these calls.
        is_long_poll: Whether the calls take so long that no request can be waiting for them.
        rise_s: The rise, as far as the caller's requests waited for it.
    """

    def __init__(self, rows: pa.Table, caller: Traffic) -> None:
        self._caller = caller
        self.count, self.duration_s = sum_calls(caller.clock, [rows])
        self._is_calm = caller.usual_level.is_calm & (self.count > 0)
        self.usual_call_s = caller.usual_level.find(self.duration_s, self.count)
        self.usual_s = caller.requests * caller.usual_level.find(self.duration_s, caller.requests)
        longest_s = _LONG_POLL * caller.usual_s
        self.is_long_poll = (self.usual_call_s * caller.requests > longest_s) & (self.usual_s > longest_s)
        rise_s = self.duration_s - self.count * self.usual_call_s
        rise_s *= (rise_s >= MIN_SLOWDOWN * caller.usual_s) & (self.usual_call_s > 0) & ~self.is_long_poll
        # The caller's latency must follow the rise, even if the calls of a request run in parallel.
        expected_s = rise_s * np.minimum(share_of(caller.requests, self.count), 1.0)
        followed_s = np.minimum(caller.delay_s, expected_s)
        is_followed = 2 * sum_runs(followed_s, rise_s > 0) >= sum_runs(expected_s, rise_s > 0)
        self.rise_s = rise_s * is_followed * (caller.requests > 0)

    def sum_runs(self, values: Floats) -> Floats:
        """Sum some values over each run of minutes with a rise."""
        return sum_runs(values, self.rise_s > 0)

    @cached_property
    def is_clear(self) -> Mask:
        """Whether each run's rise is more than noise. A call varies as at calm times, and at least by its mean."""
        deviations_s = share_of(self.duration_s - self.count * self.usual_call_s, np.sqrt(self.count))
        calm_s = np.abs(deviations_s[self._is_calm])
        deviation_s = np.maximum(np.quantile(calm_s, _ONE_SD) if len(calm_s) else 0.0, self.usual_call_s)
        z = share_of(self.sum_runs(self.rise_s), np.sqrt(self.sum_runs(self.count * deviation_s**2)))
        return np.asarray(z > np.where(self._caller.has_risen, _CLEAR_Z_IN_RISE, _CLEAR_Z))


class Calls:
    """All calls of one workload.

    Attributes:
        times: Its time in each call.
        outside_s: The time of its requests minus that of the calls for which they waited.
        usual_outside_s: The usual value of that. It is negative if calls run in parallel.
        is_missing: The minutes in which no call was recorded, although its requests usually make many.
    """

    def __init__(self, name: str, caller: Traffic, conditions: Conditions, graph: CallGraph) -> None:
        self._name = name
        self._caller = caller
        self._conditions = conditions
        self._graph = graph
        self.times = {call: CallTimes(rows, caller) for call, rows in graph.read_calls(name).items()}
        self.outside_s = caller.latency_s - sum(each.duration_s * ~each.is_long_poll for each in self.times.values())
        self.usual_outside_s = caller.usual_s - sum(each.usual_s * ~each.is_long_poll for each in self.times.values())
        count = sum((each.count for each in self.times.values()), np.zeros(caller.clock.count))
        usual_count = caller.requests * caller.usual_level.find(count, caller.requests)
        self.is_missing: Mask = (count == 0) & (usual_count >= IMPACT.min_requests)

    def flag_caller_side(self, call: Call, acute_s: Floats | float = 0.0) -> Mask:
        """Flag the rise of a call that may have arisen in the caller, given the delay in its own incidents."""
        times = self.times[call]
        caller = self._caller
        per_request_s = share_of(np.minimum(times.rise_s, caller.delay_s), caller.requests)
        slow_requests = caller.sum(caller.row_requests * self._conditions.flag_slow_windows(per_request_s))
        is_on_some_replicas = times.sum_runs(slow_requests) <= _MOST * times.sum_runs(caller.requests)
        is_on_some_replicas &= caller.has_pod_latency
        is_caller_side = is_on_some_replicas | self._flag_alike(call) | self._flag_starved(times, acute_s)
        return is_caller_side & (times.rise_s > 0)

    def _flag_alike(self, call: Call) -> Mask:
        """Flag the rise during which most calls to unrelated callees took a similar time longer."""
        times = self.times[call]
        added_s = share_of(times.sum_runs(times.rise_s), times.sum_runs(times.count))
        votes = np.zeros(len(added_s))
        for other, of_other in self.times.items():
            if not self._list_behind(call).isdisjoint(self._list_behind(other)):
                continue
            count = times.sum_runs(of_other.count * ~of_other.is_long_poll)
            usual_s = times.sum_runs(of_other.count * of_other.usual_call_s)
            other_rise_s = times.sum_runs(of_other.duration_s) - usual_s
            is_alike = (other_rise_s > IMPACT.own_cause * usual_s) & (QUEUEING**2 * other_rise_s >= count * added_s)
            votes += np.where(is_alike, 1.0, -1.0) * (count > 0)
        return votes > 0

    def _list_behind(self, call: Call) -> set[str]:
        """The caller's team can see the result, so the calls of a foreign callee must not affect it."""
        return {call.callee} if call.is_foreign(self._name) else self._graph.list_reached([call.callee])

    def _flag_starved(self, times: CallTimes, acute_s: Floats | float) -> Mask:
        """Flag the rise that the caller's lack of CPU can explain, because that slows its timers too."""
        caller = self._caller
        stalled_s = self._conditions.added_wait_s * caller.scale_waiting(caller.latency_s)
        stalled_s = np.maximum(stalled_s, np.minimum(acute_s, self.outside_s - self.usual_outside_s))
        is_starved = QUEUEING**2 * stalled_s >= times.rise_s
        # With parallel calls, the time outside them is negative or falls, and so says nothing about starvation.
        shows_starvation = (stalled_s > 0) & (self.usual_outside_s > 0)
        shows_starvation &= self.outside_s >= (1 + IMPACT.own_cause) * self.usual_outside_s
        # Pressure saturates, so a minute is comparable only if the requests also took as long outside the calls.
        wait_share = share_of(self._conditions.added_wait_s, caller.pod_s)
        own_s = share_of(self.outside_s, caller.requests)
        delay_s = share_of(times.duration_s, times.count) - times.usual_call_s
        for minute in np.flatnonzero(is_starved & shows_starvation & (times.rise_s > 0)):
            is_comparable = (wait_share >= wait_share[minute]) & (own_s >= own_s[minute]) & (times.count > 0)
            has_fast_calls = QUEUEING**2 * delay_s < delay_s[minute]
            is_starved[minute] = np.sum(is_comparable & has_fast_calls) < _MIN_COUNTEREXAMPLES
        return is_starved


def list_call_claims(windows: pa.Table, calls: pa.Table) -> list[ClaimedTime]:
    """Claim the times in which most of a clear slowdown was spent in calls, to callees that were slow.

    Args:
        windows: Rows of `pipeline.schemas.WINDOWS`, with at least those of the callers and the callees.
        calls: Rows of `pipeline.schemas.CALLS` in the same period.
    """
    if not len(windows) or not len(calls):
        return []
    cluster = Measurements(windows)
    graph = CallGraph(calls)
    claims = []
    for name in graph.callers:
        caller = cluster.read_traffic(name)
        own = Calls(name, caller, Conditions(caller), graph)
        waited_s = np.zeros(cluster.clock.count)
        for call, times in own.times.items():
            if times.rise_s.any():
                waited_s += times.rise_s * ((times.is_clear) & ~own.flag_caller_side(call))
        is_waiting = (caller.delay_s > IMPACT.own_cause * caller.usual_s) & (2 * waited_s > caller.delay_s)
        claims += [
            ClaimedTime("", name, since, until, _WAITING_FOR_CALLEE)
            for since, until in cluster.clock.list_periods(is_waiting).T.tolist()
        ]
    return claims
