"""Measure the delay that a service inherits from the workloads and backends that it calls.

The *rise* of a callee is the time that the caller spent in calls to it beyond their usual duration. The caller
inherits at most that rise and at most its own slowdown. The callee's own loss then says where the delay began.
Arrays have one value for each minute of a `Clock`.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from scipy import ndimage, sparse

from featurestore.array_types import Floats, Mask
from featurestore.arrow_conversion import to_floats, to_frame
from featurestore.incidents.claims import ClaimedTime
from featurestore.loss.traffic import MIN_SLOWDOWN, Clock, Traffic, find_usual, group_rows
from featurestore.numeric.coincidence import coincides, measure_agreement
from featurestore.records.findings import identify_slow_callee
from featurestore.records.hourly_loss import Claim
from featurestore.records.impact import IMPACT
from pipeline.workload_names import WorkloadName

#: A caller can measure this multiple of the delay that its callee measures, because requests also queue in front.
_QUEUEING: Final = 2.0
#: No request waits for calls that usually take this many times as long as it, both one by one and in total.
_LONG_POLL: Final = 1.5
#: Without durations, a slow period of the caller and one of the callee must share this much of their time.
_MIN_AGREEMENT: Final = 0.7
#: The windows of a caller are no evidence about its neighbours while it waits for a callee.
_WAITING_FOR_CALLEE: Final = Claim.REQUEST_TIME | Claim.EXPLAINED | Claim.NO_EVIDENCE


class Origin(NamedTuple):
    """The place and the cause at which some delay of a workload began.

    Attributes:
        id: See `featurestore.records.findings.Dependency.origin_id`.
        is_known: Whether the delay has a known cause there.
        calls: The calls that lead there. There are none if it began in the workload itself.
        uncounted: The culprit, if no workload has counted the delay as request time yet.
    """

    id: str
    is_known: bool = True
    calls: tuple["Call", ...] = ()
    uncounted: str = ""

    @property
    def is_confirmed(self) -> bool:
        """Whether all its calls are."""
        return all(call.is_confirmed for call in self.calls)

    def find_address(self, caller: str) -> str:
        """Return the address of the first call that leaves a caller's namespace, or ""."""
        prefix = f"{WorkloadName.parse(caller).namespace}/"
        return next((call.address for call in self.calls if not call.callee.startswith(prefix)), "")


class Call(NamedTuple):
    """A callee of one workload. See `pipeline.schemas.CALLS`."""

    callee: str
    address: str
    is_confirmed: bool


def index_calls(calls: pa.Table) -> dict[str, dict[Call, pa.Table]]:
    """Return the rows of `pipeline.schemas.CALLS` by caller and callee. A call is confirmed if any row is."""
    calls = calls.combine_chunks()
    by_caller = defaultdict[str, dict[Call, pa.Table]](dict)
    groups = to_frame(calls.select(["caller", "callee"])).groupby(["caller", "callee"]).indices
    for positions in groups.values():
        rows = calls.take(np.asarray(positions))
        last = rows.slice(len(rows) - 1).to_pylist()[0]
        call = Call(last["callee"], last["address"] or "", bool(pc.any(rows["is_confirmed"]).as_py()))
        by_caller[last["caller"]][call] = rows
    return dict(by_caller)


def list_confirmed(calls: pa.Table) -> list[tuple[str, str]]:
    """Return the sorted pairs of a caller and a callee that are confirmed in rows of `pipeline.schemas.CALLS`."""
    pairs = calls.filter(pc.field("is_confirmed")).group_by(["caller", "callee"]).aggregate([])
    return sorted((row["caller"], row["callee"]) for row in pairs.to_pylist())


def sort_callees_first(workloads: Iterable[str], calls: Mapping[str, Iterable[Call]]) -> list[str]:
    """Sort workloads so that each follows those that it calls. One call of each circle is ignored."""
    graph = {name: sorted(call.callee for call in calls.get(name, ())) for name in sorted(workloads)}
    while True:
        try:
            return [name for name in TopologicalSorter(graph).static_order() if name in graph]
        except CycleError as error:
            callee, caller, *_ = error.args[1]
            graph[caller].remove(callee)


class Callee:
    """The loss of one workload by origin, from which the rise of its callers is explained.

    A window or an incident blurs the start and the end of a loss, so each extends by one window on both sides.

    Args:
        traffic: Its measurements.
        delays: The request time that it lost.
        waits: The waiting that it has lost.
    """

    def __init__(self, traffic: Traffic, delays: Mapping[Origin, Floats], waits: Mapping[Origin, Floats]) -> None:
        self._traffic = traffic
        self._origins = list(dict.fromkeys([*delays, *waits]))
        self._delays_s = self._stack(delays)
        self._waits_s = self._stack(waits)

    def _stack(self, losses: Mapping[Origin, Floats]) -> sparse.csr_array:
        clock = self._traffic.clock
        rows = [losses.get(origin, np.zeros(clock.count)) for origin in self._origins]
        return sparse.csr_array(np.reshape(rows, (len(rows), clock.count)))

    @property
    def has_latency(self) -> Mask:
        """When it would have measured a delay itself."""
        return self._traffic.requests > 0

    def measure_loss(self, duration_s: Floats) -> Floats:
        """Return the request time that each origin can have cost calls of a total duration."""
        stalled_s = self._waits_s.toarray() * self._traffic.scale_waiting(duration_s)
        return np.asarray(np.maximum(self._delays_s.toarray(), stalled_s))

    def explain(self, rise_s: Floats, duration_s: Floats) -> dict[Origin, Floats]:
        """Divide a caller's rise among the origins. If their loss is much smaller, each gets only its own."""
        lost_s = self.measure_loss(duration_s)
        nearby_s = extend_by_window(self._traffic.clock, lost_s)
        total_s = nearby_s.sum(axis=0)
        shares = nearby_s / np.where(total_s > 0, total_s, np.inf)
        parts_s = np.where(_QUEUEING * total_s >= rise_s, shares * rise_s, lost_s)
        return dict(zip(self._origins, parts_s, strict=True))


def extend_by_window(clock: Clock, values: Floats) -> Floats:
    """Return the largest value within one window before and after each minute."""
    return np.asarray(ndimage.maximum_filter1d(values, 2 * clock.window_minutes + 1, axis=-1))


class CallTimes:
    """A caller's time in the calls to one callee.

    Attributes:
        duration_s: That time, or 0 if it was not measured.
        rise_s: The rise, as far as the caller's requests waited for it.

    Args:
        rows: The rows of `pipeline.schemas.CALLS`.
        caller: The caller's measurements.
        usual_s: The usual time of its requests.
    """

    def __init__(self, rows: pa.Table, caller: Traffic, usual_s: Floats) -> None:
        clock = caller.clock
        shares = clock.spread_windows(rows)
        counts = to_floats(rows["calls"])
        durations_s = to_floats(rows["duration_s"])
        is_measured = (counts > 0) & (durations_s >= 0)
        self._count = clock.sum(shares, np.where(is_measured, counts, 0.0))
        self.duration_s = clock.sum(shares, np.where(is_measured, durations_s, 0.0))
        self.rise_s = np.zeros(clock.count)
        if self.duration_s.any():
            rise_s = self._measure_rise(caller, usual_s)
            self.rise_s = rise_s * self._flag_awaited(rise_s, caller, usual_s)

    def _measure_rise(self, caller: Traffic, usual_s: Floats) -> Floats:
        """More calls of the usual duration, as in retries, are not the callee's delay."""
        requests = caller.requests
        is_calm = (caller.latency_s <= (1 + IMPACT.own_cause) * usual_s) & (self._count > 0)
        usual_call_s = find_usual(self.duration_s * is_calm, self._count * is_calm)
        usual_total_s = requests * find_usual(self.duration_s * is_calm, requests * is_calm)
        rise_s = self.duration_s - np.maximum(self._count * usual_call_s, usual_total_s)
        longest_s = _LONG_POLL * requests * find_usual(caller.latency_s, requests)
        is_long_poll = (usual_call_s * requests > longest_s) & (usual_total_s > longest_s)
        is_clear = (rise_s >= MIN_SLOWDOWN * usual_s) & (usual_total_s > 0) & ~is_long_poll
        return np.asarray(np.where(is_clear, rise_s, 0.0))

    def _flag_awaited(self, rise_s: Floats, caller: Traffic, usual_s: Floats) -> Mask:
        """Flag each run of a rise that the caller's latency followed, even if a request's calls run in parallel."""
        expected_s = rise_s * np.minimum(caller.requests / np.maximum(self._count, 1e-9), 1.0)
        followed_s = np.clip(caller.latency_s - usual_s, 0.0, expected_s)
        run, _ = ndimage.label(rise_s > 0)
        return np.asarray((2 * np.bincount(run, followed_s) >= np.bincount(run, expected_s))[run])


class Inheritance(NamedTuple):
    """The delay that a caller can inherit.

    Attributes:
        delays: The most that each origin can have added.
        in_calls_s: All time that it waited for slow calls, even if their origin is unknown.
    """

    delays: dict[Origin, Floats]
    in_calls_s: Floats


def follow_calls(
    caller: Traffic, usual_s: Floats, left_s: Floats, calls: Mapping[Call, pa.Table], callees: Mapping[str, Callee]
) -> Inheritance:
    """Trace a caller's delay to its origins.

    Args:
        caller: Its measurements.
        usual_s: The usual time of its requests.
        left_s: The delay that no cause on its own nodes explains.
        calls: Its part of the result of `index_calls`.
        callees: The loss of the workloads that it calls. An external backend has none.
    """
    delays = {}
    in_calls_s = np.zeros(caller.clock.count)
    for call, rows in calls.items():
        times = CallTimes(rows, caller, usual_s)
        callee = callees.get(call.callee)
        rise_s = times.rise_s
        if callee and not times.duration_s.any():
            rise_s = left_s * _flag_coinciding(caller.clock, left_s, usual_s, callee)
        if not rise_s.any():
            continue
        in_calls_s += rise_s
        parts = callee.explain(rise_s, times.duration_s) if callee else {}
        # A caller that lacks CPU measures slow calls too.
        rest_s = times.rise_s - sum(parts.values()) - _QUEUEING * caller.stalled_s
        is_only_witness = ~callee.has_latency if callee else True
        unknown = Origin(identify_slow_callee(call.callee).id, is_known=False)
        unknown_s = (rise_s - sum(parts.values())) * (is_only_witness & (2 * rest_s > rise_s))
        parts[unknown] = parts.get(unknown, 0.0) + unknown_s
        for origin, delay_s in parts.items():
            if delay_s.any():
                delays[origin._replace(calls=(call, *origin.calls))] = delay_s
    return Inheritance(delays, in_calls_s)


def _flag_coinciding(clock: Clock, left_s: Floats, usual_s: Floats, callee: Callee) -> Mask:
    """Flag the slow periods of a caller that began and ended with one of its callee."""
    clear_s = IMPACT.own_cause * usual_s
    is_slow = (left_s >= clear_s) & (usual_s > 0)
    run, _ = ndimage.label(is_slow)
    of_callee = clock.list_periods(_QUEUEING * callee.measure_loss(np.zeros(clock.count)).sum(axis=0) > clear_s)
    is_matched = [False]
    for period in clock.list_periods(is_slow).T[:, :, None]:
        is_lasting = np.ptp(period) > 60 * clock.window_minutes
        fits = is_lasting and measure_agreement(period, of_callee) >= _MIN_AGREEMENT
        is_matched.append(bool(fits and coincides(period, of_callee)))
    return np.asarray(np.array(is_matched)[run])


def merge_paths(delays: Mapping[Origin, Floats]) -> dict[Origin, Floats]:
    """Add up the delay that comes from one origin on several paths, and keep the path that has most of it."""
    by_id = defaultdict[str, list[Origin]](list)
    for origin in delays:
        by_id[origin.id].append(origin)
    merged = {}
    for origins in by_id.values():
        main = max(origins, key=lambda origin: delays[origin].sum())
        merged[main] = np.sum([delays[origin] for origin in origins], axis=0)
    return merged


def list_call_claims(windows: pa.Table, calls: pa.Table) -> list[ClaimedTime]:
    """Claim the times in which most of a clear slowdown was spent in calls, and the caller did not lack CPU.

    Args:
        windows: Rows of `pipeline.schemas.WINDOWS`, with at least those of the callers.
        calls: Rows of `pipeline.schemas.CALLS` in the same period.
    """
    if not len(windows) or not len(calls):
        return []
    clock = Clock(windows)
    windows = windows.combine_chunks()
    windows_of = group_rows(windows, "workload")
    claims: list[ClaimedTime] = []
    for name, own_calls in sorted(index_calls(calls).items()):
        claims += _claim_waiting(name, Traffic(clock, windows.take(windows_of[name])), list(own_calls.values()))
    return claims


def _claim_waiting(name: str, caller: Traffic, calls: Sequence[pa.Table]) -> Iterator[ClaimedTime]:
    if not caller.requests.any():
        return
    usual_s = caller.requests * find_usual(caller.latency_s, caller.requests)
    rise_s = sum(CallTimes(rows, caller, usual_s).rise_s for rows in calls) - _QUEUEING * caller.stalled_s
    excess_s = caller.latency_s - usual_s
    is_waiting = (excess_s > IMPACT.own_cause * usual_s) & (2 * rise_s > excess_s)
    for since, until in caller.clock.list_periods(is_waiting).T.tolist():
        yield ClaimedTime("", name, since, until, _WAITING_FOR_CALLEE)
