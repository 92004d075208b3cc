"""Measure one workload in a range of time: its harm, where the time went, and what changed there.

This needs no fit and no cause. `diagnosis.problems.breakdown` adds the findings, and words the answer.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection
from msgspec.structs import replace

from diagnosis.harm.traffic import MIN_SLOWDOWN, Measurements, share_of
from diagnosis.harm.usual_level import REACH
from diagnosis.place.calls import QUESTION_Z, CallGraph
from diagnosis.place.service_rows import ServiceRows
from diagnosis.place.services import Origin, divide_delays
from diagnosis.place.time_table import TimeTable, chart_time, find_place
from featurestore.array_types import Mask
from featurestore.arrow_conversion import decode_dictionaries, to_floats, to_frame, to_micros
from featurestore.numeric.minutes import to_minute
from featurestore.records.finding_parts import Fact, SlowRevision, TimeChart
from featurestore.records.findings import UNKNOWN_BACKEND, Findings, SlowRollout, Subject
from featurestore.records.hourly_loss import SERVICES, floor_hour, join_rows
from featurestore.records.impact import IMPACT
from featurestore.store import queries, window_queries
from pipeline.formats import format_duration
from pipeline.records import Period
from pipeline.schemas import CALLS
from pipeline.times import format_time

_MIN_TIME_BEFORE: Final = timedelta(minutes=30)
_NO_REQUESTS: Final = (
    "No requests are stored for that time. It may have no latency metric, or the time is outside the data."
)


@dataclass(frozen=True)
class RangeHistory:
    """The series from which a range is measured, including the time before it.

    Attributes:
        windows: Rows of `pipeline.schemas.WINDOWS`, with at least the workload, its callees and their culprits.
        calls: Rows of `pipeline.schemas.CALLS`.
        kernels: The kernel release of each node, as far as it is known.
    """

    windows: pa.Table
    calls: pa.Table = field(default_factory=CALLS.empty_table)
    kernels: Mapping[str, str] = field(default_factory=dict)


def choose_reference(length: timedelta) -> timedelta:
    """Return how much time before a range is compared with it. That includes any rollout that can be its cause."""
    return max(3 * length, SlowRevision.BLAMED + SlowRevision.COMPARED)


def add_time_before(period: Period) -> Period:
    """Return the period for the chart of a range. It begins earlier by the range's length, or by half an hour."""
    return Period(period.since - max(period.until - period.since, _MIN_TIME_BEFORE), period.until)


def add_reference(period: Period) -> Period:
    """Return the period whose series and loss a range needs for its usual level."""
    return Period(floor_hour(period.since - REACH), period.until)


def read_range_history(
    con: DuckDBPyConnection,
    cluster: str,
    workload: str,
    period: Period,
    findings: Findings,
    is_visible: Callable[[str], bool] | None = None,
) -> RangeHistory:
    """Read what `MeasuredRange` needs from the store.

    If the user may see only some workloads, a foreign callee is known only by its address, as an external backend
    is. Other foreign workloads count only towards the usage of their nodes.
    """
    period = add_reference(period)
    calls = decode_dictionaries(queries.read_calls(con, cluster, period.since, period.until))
    if is_visible:
        calls = _hide_foreign_calls(calls, is_visible)
    names = CallGraph(calls).list_reached([workload])
    names |= {each.aggressor for each in findings.findings if each.victim in names}
    names = set(filter(is_visible, names))
    windows = window_queries.read_workloads(con, cluster, period, names)
    activations = window_queries.sum_activations(con, cluster, period, workload)
    windows = pa.concat_tables([decode_dictionaries(windows), activations], promote_options="permissive")
    return RangeHistory(windows, calls, queries.read_kernels(con, cluster))


def _hide_foreign_calls(calls: pa.Table, is_visible: Callable[[str], bool]) -> pa.Table:
    rows = to_frame(calls)
    rows = rows[rows["caller"].map(is_visible).astype(bool)]
    is_foreign = ~rows["callee"].map(lambda name: "/" in name and is_visible(name)).astype(bool)
    addresses = rows["address"].fillna("").replace("", UNKNOWN_BACKEND)
    rows = rows.assign(callee=rows["callee"].mask(is_foreign, addresses))
    return pa.Table.from_pandas(rows.assign(is_confirmed=rows["is_confirmed"] & ~is_foreign), CALLS, False)


def _to_time(epoch_s: float) -> datetime:
    return datetime.fromtimestamp(epoch_s, UTC)


class MeasuredRange:
    """One workload's requests in the windows that end in a range.

    Attributes:
        workload: Its name.
        period: The range.
        measured: The time of those windows or, without any, the range.
        mean_s: The mean latency, if it was measured.
        usual_s: The usual one.
        unadjusted_s: The plain mean and its usual value, if a changed mix of requests raised it.
        attempts: The number of requests, including the failed ones, if the latency was measured.
        excess_s: The request time above the usual latency, or 0 if the range was not slower.
        path: The workloads from this one to the place, or none if there is no place.
        table: Where the time went, if the range was slower.
        notes: Sentences on what limits the answer.

    Args:
        history: The series.
        workload: Its name.
        period: The range.
        findings: The cluster's findings, which name the slow revisions.
        loss: Rows of `HOURLY_LOSS` in the result of `add_reference`.
    """

    def __init__(
        self, history: RangeHistory, workload: str, period: Period, findings: Findings, loss: pa.Table
    ) -> None:
        self.workload = workload
        self.period = period
        self.measured = period
        self.mean_s: float | None = None
        self.usual_s: float | None = None
        self.unadjusted_s: tuple[float, float] | None = None
        self.attempts = 0.0
        self.excess_s = 0.0
        self.path: list[str] = []
        self.table: TimeTable | None = None
        self.notes: list[str] = []
        self._traits = {"kernel": history.kernels}
        end_s = to_micros(history.windows["time"]) / 1e6 + to_floats(history.windows["seconds"])
        # Sums are kept by minute, so a window in the range's first minute would count even if it ended before it.
        is_cut_off = (end_s > 60 * to_minute(period.since)) & (end_s <= period.since.timestamp())
        windows = history.windows.filter((end_s <= period.until.timestamp()) & ~is_cut_off)
        if not pc.any(pc.is_in(windows["workload"], pa.array([workload]))).as_py():
            self.notes.append(_NO_REQUESTS)
            return
        rollouts = [each for each in findings.other_causes if isinstance(each, SlowRollout)]
        revisions = [revision for rollout in rollouts for revision in rollout.revisions]
        calls = history.calls.filter(~pc.field("time").isin(history.windows["time"].filter(is_cut_off).unique()))
        graph = CallGraph(calls.filter(pc.field("time") <= pc.max(windows["time"])))
        for service, callees in divide_delays(Measurements(windows), graph, [workload], loss, revisions, QUESTION_Z):
            self._callees = callees
            if service.name == workload:
                self._service = service
        self._minutes = self._select_minutes()
        if self._service.traffic.requests[self._minutes].any():
            self._measure()

    def _select_minutes(self) -> Mask:
        traffic = self._service.traffic
        seconds = traffic.read("seconds")
        end_s = to_micros(traffic.windows["time"]) / 1e6 + seconds
        is_timed = traffic.look_up(traffic.attempts) > 0
        is_inside = is_timed & (end_s > self.period.since.timestamp())
        if is_inside.any():
            self.measured = Period(_to_time((end_s - seconds)[is_inside].min()), _to_time(end_s[is_inside].max()))
        elif not is_timed.any():
            self.notes.append(_NO_REQUESTS)
        elif (self.period.until - self.period.since).total_seconds() < seconds.max():
            shortest = format_duration(seconds.max())
            self.notes.append(f"The range is shorter than a window. Choose a range of at least {shortest}.")
        else:
            last = format_time(_to_time(end_s[is_timed].max()))
            self.notes.append(f"Its last stored requests before then ended at {last}.")
        return traffic.sum(is_inside.astype(float)) > 0

    def _measure(self) -> None:
        service = self._service
        traffic = service.traffic
        minutes = self._minutes
        requests = float(traffic.requests[minutes].sum())
        self.mean_s = float(traffic.latency_s[minutes].sum()) / requests
        self.usual_s = float(traffic.usual_s[minutes].sum()) / requests
        self.attempts = float(traffic.attempts[minutes].sum())
        self._compare_mix(self.mean_s / self.usual_s if self.usual_s else 1.0)
        earlier = traffic.requests[: np.argmax(minutes)]
        if not earlier.any():
            self.notes.append("No requests are stored before the range, so the usual latency comes from the range.")
        elif np.count_nonzero(earlier) < IMPACT.usual_quantile * np.count_nonzero(traffic.requests):
            self.notes.append("Little is stored before the range, so the usual latency may be that of the range.")
        if not traffic.has_own_latency:
            self.notes.append("It has no latency metric, so these are the times that its callers measured.")
        if self.mean_s > (1 + MIN_SLOWDOWN) * self.usual_s:
            self.excess_s = requests * (self.mean_s - self.usual_s)
            self.path = find_place(service, minutes)
            self.table = TimeTable(service, self._callees, self.path, minutes)
            self.notes += self.table.notes
        self._rows = ServiceRows(service, self._callees)
        self._parts = self._rows.select_range(minutes, self.excess_s)

    def _compare_mix(self, adjusted_factor: float) -> None:
        """The windows have the latency at the usual mix of requests, which differs from what dashboards show."""
        traffic = self._service.traffic
        mix_s = traffic.sum(traffic.read("unadjusted_latency_sum_s") - traffic.read("latency_sum_s"))
        if not mix_s[self._minutes].any():
            return
        usual_s, mean_s = traffic.compare(traffic.latency_s + mix_s, traffic.requests).compare(self._minutes) or (
            0,
            0,
        )
        if usual_s and mean_s > (1 + MIN_SLOWDOWN) * adjusted_factor * usual_s:
            self.unadjusted_s = (mean_s, usual_s)
        self.notes.append("These latencies are those at its usual mix of requests, and can leave out long polls.")

    def adopt_usual(self, listed_s: float) -> float:
        """Report the list's usual latency if it differs from the measured one only by noise, and return their ratio.

        The difference must also be small next to the rise, so that it neither invents nor hides a slowdown.
        """
        if not (self.mean_s and self.usual_s):
            return 1.0
        if abs(listed_s - self.usual_s) > MIN_SLOWDOWN * min(self.usual_s, self.mean_s - self.usual_s):
            return 1.0
        factor = listed_s / self.usual_s
        self.usual_s = listed_s
        if self.table:
            self.table.steps = [replace(step, usual_s=factor * step.usual_s) for step in self.table.steps]
        return factor

    @property
    def has_timed_calls(self) -> bool:
        """Whether any of its calls were timed."""
        return any(times.duration_s.any() for times in self._service.calls.times.values())

    def tabulate(self) -> pa.Table:
        """Return the traffic, the delay and the failed requests as rows of `HOURLY_LOSS`. It needs a `mean_s`."""
        return join_rows(map(pd.DataFrame, self._rows.describe_range(self._minutes, self._parts)), SERVICES)

    def estimate_undoing(self) -> dict[Origin, float]:
        """Return the request time that each origin's end would save. Causes multiply, so it can exceed its share."""
        if self.mean_s is None:
            return {}
        traffic = self._service.traffic
        left = np.minimum(share_of(traffic.usual_s, traffic.latency_s), 1.0)
        saved = {}
        for origin, part_s in self._parts.items():
            saved[origin] = float((traffic.latency_s * (1 - left ** share_of(part_s, traffic.delay_s))).sum())
        return saved

    def list_facts(self, workload: str) -> list[Fact] | None:
        """Return what changed in this workload or in a callee, or None if it has no windows."""
        if self.mean_s is None:
            return None
        service = self._service if workload == self.workload else self._callees.get(workload)
        if service is None or not service.traffic.pod_s[self._minutes].any():
            return None
        traffic = service.traffic
        zeros = np.zeros(traffic.clock.count)
        exits = sum((each.exits for each in service.causes.estimates.values()), zeros)
        calls = traffic.compare(sum((each.count for each in service.calls.times.values()), zeros), traffic.attempts)
        return service.causes.conditions.list_facts(self._minutes, exits=exits, calls=calls, traits=self._traits)

    def measure_steady_costs(self) -> dict[Subject, float]:
        """Return the clear steady costs of this workload and of the place, as shares of their usual time."""
        if self.mean_s is None:
            return {}
        shares = {}
        for service in (
            self._service,
            *(self._callees[name] for name in self.path[1:][-1:] if name in self._callees),
        ):
            usual_s = float(service.traffic.usual_s[self._minutes].sum())
            for subject, estimate in service.causes.estimates.items():
                is_counted = self._minutes & ~estimate.is_acute  # An incident is no steady cost.
                steady_s = float(np.maximum(estimate.cost_s - estimate.rise_s, 0.0)[is_counted].sum())
                if steady_s > MIN_SLOWDOWN * usual_s > 0:
                    shares[subject] = min(steady_s / usual_s, 1.0)
        return shares

    def list_slow_periods(self) -> Sequence[tuple[datetime, datetime]]:
        """Return the times of clear slowness that reach into the range."""
        if self.mean_s is None or self.usual_s is None:
            return []
        traffic = self._service.traffic
        threshold_s = max((1 + IMPACT.own_cause) * self.usual_s, (self.usual_s + self.mean_s) / 2)
        periods = traffic.clock.list_periods(traffic.latency_s > threshold_s * traffic.requests).T
        return [(_to_time(start), _to_time(end)) for start, end in periods if end > self.measured.since.timestamp()]

    def draw_chart(self) -> TimeChart | None:
        """Return the data for the chart of the range and of some time before it."""
        if self.mean_s is None:
            return None
        shown = self._service.traffic.clock.select(add_time_before(self.measured))
        return chart_time(self._service, self._minutes, shown)
