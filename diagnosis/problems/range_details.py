"""Read what the windows add to the record of loss about one workload and range: its table of calls, and the facts.

The usual latency, the delay and its causes come from the record. `diagnosis.problems.breakdown` words the answer.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from diagnosis.causes.division import select_estimates
from diagnosis.harm.loss_rows import cut_loss, list_functions, select_loss, select_traffic
from diagnosis.harm.traffic import MIN_SLOWDOWN, Measurements, add_runs
from diagnosis.harm.usual_level import REACH
from diagnosis.place.calls import CallGraph, add_traced_calls
from diagnosis.place.services import Service
from diagnosis.place.time_table import TimeTable, chart_time, find_place
from featurestore.array_types import Mask
from featurestore.arrow_conversion import decode_dictionaries, to_floats, to_frame, to_micros
from featurestore.numeric.minutes import to_minute
from featurestore.records.breakdown import StepKind, TimeChart, TimeStep
from featurestore.records.finding_parts import Fact, SlowRevision
from featurestore.records.findings import UNKNOWN_BACKEND, Finding, Findings, SlowRollout, Subject
from featurestore.records.hourly_loss import DAY, HOUR, HOURLY_LOSS, floor_hour
from featurestore.records.impact import IMPACT
from featurestore.store.reads import run_sums, window_queries
from featurestore.store.tables import loss_queries, queries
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
    """The series of a range, and of the time around it.

    Attributes:
        windows: Rows of `pipeline.schemas.WINDOWS`, with at least the workload, its callees and their culprits.
        calls: Rows of `pipeline.schemas.CALLS`.
        kernels: The kernel release of each node, as far as it is known.
        parts: The workload's rows of `featurestore.records.hourly_loss.PARTS`.
    """

    windows: pa.Table
    calls: pa.Table = field(default_factory=CALLS.empty_table)
    kernels: Mapping[str, str] = field(default_factory=dict)
    parts: pa.Table = field(default_factory=HOURLY_LOSS.empty_table)


def choose_reference(length: timedelta) -> timedelta:
    """Return how much time before a range is compared with it. That includes any rollout that can be its cause."""
    return max(3 * length, SlowRevision.BLAMED + SlowRevision.COMPARED)


def add_time_before(period: Period) -> Period:
    """Return the period for the chart of a range. It begins earlier by the range's length, or by half an hour."""
    return Period(period.since - max(period.until - period.since, _MIN_TIME_BEFORE), period.until)


def add_reference(period: Period, start: datetime | None = None) -> Period:
    """Return the time from which the usual values of a range's calls and facts follow, as for the record.

    That includes the whole first day of a history, whose `start` may be given.
    """
    end_of_first_day = min(start or period.since, period.since) + DAY
    return Period(floor_hour(period.since - REACH), max(floor_hour(period.until) + HOUR, end_of_first_day))


def read_range_history(
    con: DuckDBPyConnection,
    cluster: str,
    workload: str,
    period: Period,
    findings: Findings,
    is_visible: Callable[[str], bool] | None = None,
) -> RangeHistory:
    """Read what `RangeDetails` needs from the store, given the result of `add_reference`.

    If the user may see only some workloads, a foreign callee is known only by its address, as an external backend
    is. Other foreign workloads count only towards the usage of their nodes.
    """
    calls = decode_dictionaries(queries.read_calls(con, cluster, period.since, period.until))
    pending = {workload}
    read: set[str] = set()
    while pending:  # Spans are read only for the workloads that it reaches.
        calls = add_traced_calls(calls, run_sums.sum_calls(con, cluster, period, pending))
        read |= pending
        pending = CallGraph(calls).list_reached([workload]) - read
    if is_visible:
        calls = _hide_foreign_calls(calls, is_visible)
    names = CallGraph(calls).list_reached([workload])
    activations = run_sums.sum_activations(con, cluster, period, set(filter(is_visible, names)))
    names |= {each.aggressor for each in findings.findings if each.victim in names}
    names = set(filter(is_visible, names))
    windows = window_queries.read_workloads(con, cluster, period, names)
    windows = add_runs(decode_dictionaries(windows), activations)
    parts = loss_queries.read_parts(con, cluster, workload, period)
    return RangeHistory(windows, calls, queries.read_kernels(con, cluster), parts)


def _hide_foreign_calls(calls: pa.Table, is_visible: Callable[[str], bool]) -> pa.Table:
    rows = to_frame(calls)
    rows = rows[rows["caller"].map(is_visible).astype(bool)]
    is_foreign = ~rows["callee"].map(lambda name: "/" in name and is_visible(name)).astype(bool)
    addresses = rows["address"].fillna("").replace("", UNKNOWN_BACKEND)
    rows = rows.assign(callee=rows["callee"].mask(is_foreign, addresses))
    return pa.Table.from_pandas(rows.assign(is_confirmed=rows["is_confirmed"] & ~is_foreign), CALLS, False)


def _drop_outside(history: RangeHistory, period: Period) -> tuple[pa.Table, pa.Table]:
    """Sums are kept by minute, so leave out the windows and calls that share one with a range, but end outside it."""
    end_s = to_micros(history.windows["time"]) / 1e6 + to_floats(history.windows["seconds"])
    is_before = (end_s > 60 * to_minute(period.since)) & (end_s <= period.since.timestamp())
    is_after = (end_s > period.until.timestamp()) & (end_s <= 60 * math.ceil(period.until.timestamp() / 60))
    is_outside = (is_before | is_after) & (to_floats(history.windows["seconds"]) < 60)
    times = history.windows["time"].filter(is_outside).unique()
    return history.windows.filter(~is_outside), history.calls.filter(~pc.field("time").isin(times))


def _to_time(epoch_s: float) -> datetime:
    return datetime.fromtimestamp(epoch_s, UTC)


class RangeDetails:
    """One workload's requests in the windows that end in a range.

    Attributes:
        workload: Its name.
        period: The range.
        measured: The time of those windows or, without any, the range.
        mean_s: The mean latency, if it was measured.
        usual_s: The usual one.
        unadjusted_s: The plain mean and its usual value, if a changed mix of requests raised it.
        attempts: The number of requests, including the failed ones, if the latency was measured.
        path: The workloads from this one to the place, or none if there is no place.
        steps: Where the time went, if the range was slower.
        steady_s: The clear costs that this workload and the place have at other times too.
        steady_shares: The same as shares of their usual time.
        notes: Sentences on what limits the answer.

    Args:
        history: The series.
        workload: Its name.
        period: The range.
        findings: The findings of the workload and its callees, with their harm in the range.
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
        self.path: list[str] = []
        self.steps: list[TimeStep] = []
        self.steady_s: dict[Subject, float] = {}
        self.steady_shares: dict[Subject, float] = {}
        self.notes: list[str] = []
        self._traits = {"kernel": history.kernels}
        self._services: dict[str, Service] = {}
        traffic = select_traffic(loss)
        self._functions = set(list_functions(traffic).to_pylist())
        windows, calls = _drop_outside(history, period)
        own = windows.filter(pc.field("workload") == workload)
        if not len(own) or pc.min(own["time"]).as_py() >= period.until:
            self._read_hours(cut_loss(traffic.filter(pc.field("victim") == workload), period), history.parts)
            return
        cluster = Measurements(windows, traffic)
        graph = CallGraph(calls)
        estimates = select_estimates(loss)
        rollouts = [each for each in findings.other_causes if isinstance(each, SlowRollout)]
        for name in graph.list_reached([workload]) & cluster.workloads:
            revisions = [revision for each in rollouts if each.victim == name for revision in each.revisions]
            self._services[name] = Service(
                name, cluster, graph, estimates.filter(pc.field("victim") == name), revisions
            )
        self._service = self._services[workload]
        self._minutes = self._select_minutes()
        if self._service.traffic.requests[self._minutes].any():
            self._measure([each for each in findings.all_causes if each.victim == workload])
        else:
            self._services = {}

    def _read_hours(self, traffic: pa.Table, parts: pa.Table) -> None:
        """The record outlasts the windows."""
        requests, latency_s, usual_s = (
            np.nansum(to_floats(traffic[name])) for name in ("requests", "latency_s", "usual_latency_s")
        )
        if not requests:
            self.notes.append(_NO_REQUESTS)
            return
        self.mean_s = float(latency_s / requests)
        self.usual_s = float(usual_s / requests)
        self.notes.append("The windows of that time have expired, so these latencies are the means of whole hours.")
        rows = to_frame(
            select_loss(parts, self.period).select(["hour", "origin", "requests", "usual_latency_s", "latency_s"])
        )
        if rows["hour"].nunique() < len(traffic["hour"].unique()):  # Older releases stored no parts.
            return
        means = (
            rows.groupby("origin")[["usual_latency_s", "latency_s"]].sum()
            / rows.groupby("hour")["requests"].max().sum()
        )
        self.usual_s, self.mean_s = means.sum().tolist()
        for kind in (each for each in StepKind if each in means.index and self.is_slower):
            name = "" if kind is StepKind.CALLS else self.workload
            self.steps.append(TimeStep(kind, name, 0, *means.loc[kind.value].tolist()))

    def _select_minutes(self) -> Mask:
        traffic = self._service.traffic
        seconds = traffic.read("seconds")
        end_s = to_micros(traffic.windows["time"]) / 1e6 + seconds
        has_ended = end_s <= self.period.until.timestamp()
        is_timed = (traffic.look_up(traffic.attempts) > 0) & has_ended
        is_inside = is_timed & (end_s > self.period.since.timestamp())
        if is_inside.any():
            self.measured = Period(_to_time((end_s - seconds)[is_inside].min()), _to_time(end_s[is_inside].max()))
        elif not is_timed.any():
            self.notes.append(_NO_REQUESTS)
            if has_ended.all() and end_s.max() > self.period.since.timestamp():
                self.measured = Period(self.period.since, _to_time(end_s.max()))
        elif (self.period.until - self.period.since).total_seconds() < seconds.max():
            shortest = format_duration(seconds.max())
            self.notes.append(f"The range is shorter than a window. Choose a range of at least {shortest}.")
        else:
            last = format_time(_to_time(end_s[is_timed].max()))
            self.notes.append(f"Its last stored requests before then ended at {last}.")
        return traffic.sum(is_inside.astype(float)) > 0

    def _measure(self, findings: Sequence[Finding]) -> None:
        service = self._service
        traffic = service.traffic
        minutes = self._minutes
        self.usual_s, self.mean_s = traffic.whole.compare(minutes) or (0.0, 0.0)
        self.attempts = float(traffic.attempts[minutes].sum())
        self._compare_mix(self.mean_s / self.usual_s if self.usual_s else 1.0)
        if np.count_nonzero(traffic.requests[~minutes]) < IMPACT.usual_quantile * np.count_nonzero(traffic.requests):
            self.notes.append(
                "Little else is stored, so the usual latency comes from the range, and may be too high."
            )
        if not traffic.has_own_latency:
            self.notes.append("It has no latency metric, so these are the times that its callers measured.")
        if self.is_slower:
            self.path = find_place(service, minutes, findings)
            table = TimeTable(service, self._services, self.path, minutes, findings)
            self.steps = table.steps
            self.notes += table.notes
        for each in filter(None, map(self._services.get, dict.fromkeys([self.workload, *self.path[-1:]]))):
            if each.name not in self._functions:  # A function's usual latency has no cost of neighbours in it.
                self._add_steady_costs(each)

    def _add_steady_costs(self, service: Service) -> None:
        usual_s = float(service.traffic.usual_s[self._minutes].sum())
        for subject, estimate in service.causes.estimates.items():
            is_counted = self._minutes & ~estimate.is_acute  # An incident is no steady cost.
            steady_s = float(np.maximum(estimate.cost_s - estimate.rise_s, 0.0)[is_counted].sum())
            if steady_s > MIN_SLOWDOWN * usual_s > 0:
                self.steady_s[subject] = steady_s
                self.steady_shares[subject] = min(steady_s / usual_s, 1.0)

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

    @property
    def is_slower(self) -> bool:
        """Whether the range as a whole was slower than usual."""
        return bool(self.mean_s and self.usual_s and self.mean_s > (1 + MIN_SLOWDOWN) * self.usual_s)

    def list_facts(self, workload: str) -> list[Fact] | None:
        """Return what changed in this workload or in a callee, or None if it has no windows."""
        service = self._services.get(workload)
        if service is None or not service.traffic.pod_s[self._minutes].any():
            return None
        traffic = service.traffic
        zeros = np.zeros(traffic.clock.count)
        exits = sum((each.exits for each in service.causes.estimates.values()), zeros)
        calls = traffic.compare(sum((each.count for each in service.calls.times.values()), zeros), traffic.attempts)
        return service.causes.conditions.list_facts(self._minutes, exits=exits, calls=calls, traits=self._traits)

    def list_slow_periods(self) -> Sequence[tuple[datetime, datetime]]:
        """Return the times of clear slowness that reach into the range."""
        if not self._services or self.mean_s is None or self.usual_s is None:
            return []
        traffic = self._service.traffic
        threshold_s = max((1 + IMPACT.own_cause) * self.usual_s, (self.usual_s + self.mean_s) / 2)
        periods = traffic.clock.list_periods(traffic.whole.total > threshold_s * traffic.requests).T
        times = [(_to_time(start), _to_time(end)) for start, end in periods]
        return [(start, end) for start, end in times if end > self.measured.since and start < self.measured.until]

    def draw_chart(self) -> TimeChart | None:
        """Return the data for the chart of the range and of some time before it."""
        if not self._services:
            return None
        shown = self._service.traffic.clock.select(add_time_before(self.measured))
        return chart_time(self._service, self._minutes, shown)
