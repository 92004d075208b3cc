"""Say where the time of a service's requests went in a range, and in which place the added time was spent."""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import numpy as np

from diagnosis.harm.traffic import MIN_SLOWDOWN, share_of
from diagnosis.place.calls import Call, CallTimes
from diagnosis.place.services import Service
from diagnosis.place.time_parts import WAITING_CAUSES, divide_time, list_missing_metrics
from featurestore.array_types import Floats, Mask
from featurestore.records.breakdown import StepKind, TimeChart, TimeStep
from featurestore.records.findings import Dependency, Finding, Unexplained
from featurestore.records.impact import IMPACT
from featurestore.store.reads.timelines import MAX_POINTS, OTHERS
from pipeline.formats import join_names

#: The table and the chart name this many callees of a workload. The others are summed.
_MAX_CALLEES: Final = 3
#: A smaller total is an error of rounding.
_MIN_STEP_S: Final = 1e-9


def find_place(service: Service, minutes: Mask, findings: Sequence[Finding]) -> list[str]:
    """Return the calls to the deepest workload or backend that holds most of the delay, from the service on.

    The `findings` are those of the service, with their harm in the minutes. The result is empty if neither the
    service itself nor one callee has more than half of their delay.
    """
    within = defaultdict[str, float](float)
    paths: dict[str, tuple[float, list[str]]] = {}
    inherited_s = 0.0
    for finding in findings:
        if isinstance(finding, Dependency):
            seconds = finding.request_s or 0.0
            inherited_s += seconds
            for depth, name in enumerate(finding.path[1:], 2):
                within[name] += seconds
                paths[name] = max(paths.get(name, (-1.0, [])), (seconds, finding.path[:depth]))
    total_s = sum(finding.request_s or 0.0 for finding in findings)
    unexplained_s = sum(each.request_s or 0.0 for each in findings if isinstance(each, Unexplained))
    unplaced_s = np.clip(_sum_time_in_calls(service, minutes) - inherited_s, 0.0, unexplained_s)
    if total_s - inherited_s - unplaced_s > total_s / 2:
        return [service.name]
    return max((paths[name][1] for name in within if within[name] > total_s / 2), key=len, default=[])


def _sum_time_in_calls(service: Service, minutes: Mask) -> float:
    """Return the added time that may have been spent in callees, including that in which no call was recorded."""
    added_s = service.traffic.delay_s * service.calls.is_missing
    for call, times in service.calls.times.items():
        if times.rise_s.any():
            rise_s = np.maximum(times.duration_s - times.count * times.usual_call_s, 0.0)
            added_s = added_s + rise_s * ~(service.flag_own_side(call) | times.is_long_poll)
    return float(added_s[minutes].sum())


class TimeTable:
    """The usual and the actual time of a request, divided into its parts along a path of calls.

    Attributes:
        steps: The rows.
        notes: Sentences on what they cannot show.

    Args:
        service: The workload in question.
        callees: The workloads that it calls.
        path: The result of `find_place`.
        minutes: The range.
        findings: Those of the service, with their harm in the range.
    """

    def __init__(
        self,
        service: Service,
        callees: Mapping[str, Service],
        path: list[str],
        minutes: Mask,
        findings: Sequence[Finding],
    ) -> None:
        self._callees = callees
        self._path = path
        self._minutes = minutes
        self.notes: list[str] = []
        if service.calls.is_missing[minutes].any():
            self._add_note("No calls were recorded in some minutes, so it is not known where their time went.")
        caused_s = sum(each.request_s or 0.0 for each in findings if each.cause in WAITING_CAUSES)
        self.steps = list(self._divide(service, 0, np.full(2, 1 / self._sum(service.traffic.requests)), caused_s))
        largest = find_largest_rise(self.steps)
        if path == [service.name] and largest.kind is StepKind.CALLS:
            self._add_note(
                "The calls took longer, but that may have arisen in the caller: only some of its replicas saw"
                " it, its calls to unrelated callees rose alike, or it was short of CPU."
            )
        if largest.kind is StepKind.ITSELF and (missing := list(list_missing_metrics(service))):
            self._add_note(f"The time that was not measured can include {join_names(missing, len(missing))}.")

    def _sum(self, values: Floats) -> float:
        return float(values[self._minutes].sum())

    def _divide(self, service: Service, depth: int, scale: Floats, caused_s: float) -> Iterator[TimeStep]:
        """Yield the steps of one workload. `scale` converts its usual and actual totals to the time of a request."""
        parts = divide_time(service, lambda values: np.array([self._sum(values)]), np.array([caused_s]))
        in_calls_s = parts.pop(StepKind.CALLS)
        for kind, seconds in parts.items():
            if seconds.sum() > _MIN_STEP_S:
                yield TimeStep(kind, service.name, depth, *(scale * seconds[:, 0]).tolist())
        yield from self._divide_calls(service, depth, scale, in_calls_s[:, 0])

    def _divide_calls(self, service: Service, depth: int, scale: Floats, total_s: Floats) -> Iterator[TimeStep]:
        """Share the usual and the actual `total_s` among the callees."""
        traffic = service.traffic
        is_recorded = ~service.calls.is_missing
        timed_s = np.array(
            [
                self._sum((traffic.usual_s - service.calls.usual_outside_s) * is_recorded),
                self._sum((traffic.latency_s - service.calls.outside_s) * is_recorded),
            ]
        )
        if timed_s[0] > (1 + MIN_SLOWDOWN) * total_s[0]:
            self._add_note(
                "Some calls run in parallel or in the background, so each has only its share of a request."
            )
        usual_scale, actual_scale = (scale * share_of(total_s, timed_s)).tolist()
        if any(self._sum(each.duration_s * each.is_long_poll) for each in service.calls.times.values()):
            self._add_note("Calls that take far longer than a request, such as long polls, are left out.")
        next_name = self._path[depth + 1] if depth + 1 < len(self._path) else ""
        others = np.zeros(2)
        for number, (call, times) in enumerate(_rank_calls(service, self._minutes, next_name)):
            is_awaited = ~times.is_long_poll & is_recorded
            usual_s = self._sum(times.usual_s * is_awaited)
            actual_s = self._sum(times.duration_s * is_awaited)
            if number >= _MAX_CALLEES:
                others += (usual_s, actual_s)
                continue
            more_s = self._sum(times.count * times.usual_call_s * is_awaited) - usual_s
            if more_s <= max(IMPACT.own_cause * usual_s, MIN_SLOWDOWN * self._sum(traffic.usual_s)):
                more_s = 0.0
            more_s = min(more_s, actual_s)
            step = TimeStep(
                StepKind.CALLS, call.callee, depth, usual_scale * usual_s, actual_scale * (actual_s - more_s)
            )
            yield step
            if call.callee == next_name:
                yield from self._descend(step, times)
            if more_s:
                yield TimeStep(StepKind.MORE_CALLS, call.callee, depth, 0.0, actual_scale * more_s)
        if others.any():
            yield TimeStep(
                StepKind.CALLS, OTHERS, depth, usual_scale * float(others[0]), actual_scale * float(others[1])
            )

    def _descend(self, step: TimeStep, times: CallTimes) -> Iterator[TimeStep]:
        """Divide the time of some calls by what their callee measured."""
        callee = self._callees.get(step.workload)
        if callee is None or not (callee.traffic.has_own_latency or callee.calls.times):
            return
        traffic = callee.traffic
        requests = self._sum(traffic.requests)
        totals_s = np.array([self._sum(traffic.whole.usual * traffic.requests), self._sum(traffic.whole.total)])
        calls_s = np.array([self._sum(times.count * times.usual_call_s), self._sum(times.duration_s)])
        if not (totals_s.all() and calls_s.all()):
            return
        # A callee's mean includes other callers, so it can exceed the time of these calls.
        measured = np.minimum(totals_s / requests * self._sum(times.count) / calls_s, 1.0)
        step_s = np.array([step.usual_s, step.actual_s])
        if not any(each.duration_s.any() for each in callee.calls.times.values()):
            self._add_note("No calls of the last callee were timed, so its own time includes any that it makes.")
        estimates = callee.causes.estimates
        caused_s = sum(self._sum(estimates[each].rise_s) for each in estimates if each.cause in WAITING_CAUSES)
        yield from self._divide(callee, step.depth + 1, step_s * measured / totals_s, caused_s)
        if not np.allclose(measured, 1.0):
            yield TimeStep(StepKind.NOT_MEASURED, step.workload, step.depth + 1, *(step_s * (1 - measured)).tolist())

    def _add_note(self, note: str) -> None:
        if note not in self.notes:
            self.notes.append(note)


def find_largest_rise(steps: Sequence[TimeStep]) -> TimeStep:
    """Return the part of a workload's own table that grew most."""
    return max((step for step in steps if step.depth == 0), key=lambda step: step.actual_s - step.usual_s)


def _rank_calls(service: Service, minutes: Mask, first: str = "") -> list[tuple[Call, CallTimes]]:
    """Return the calls for which requests waited in some minutes, the largest rise first."""

    def rank(item: tuple[Call, CallTimes]) -> tuple[bool, float]:
        call, times = item
        return call.callee == first, float((times.duration_s - times.usual_s)[minutes].sum())

    items = service.calls.times.items()
    awaited = [(call, times) for call, times in items if (times.duration_s * ~times.is_long_poll)[minutes].any()]
    return sorted(awaited, key=rank, reverse=True)


def chart_time(service: Service, minutes: Mask, shown: Mask) -> TimeChart | None:
    """Return the mean time of a request in the `shown` minutes, with the callees that matter most in some of them."""
    traffic = service.traffic
    clock = traffic.clock
    positions = np.flatnonzero(shown & (np.cumsum(traffic.requests) > 0))
    length = clock.window_minutes * math.ceil(len(positions) / clock.window_minutes / MAX_POINTS)
    if len(positions) <= length:
        return None

    def sum_points(values: Floats) -> Floats:
        return np.add.reduceat(values[positions], np.arange(0, len(positions), length))

    layers = defaultdict[str, Floats](lambda: np.zeros(clock.count))
    layers[service.name] = service.calls.outside_s + traffic.queue.total + traffic.cold_starts.total
    for number, (call, times) in enumerate(_rank_calls(service, minutes)):
        layers[call.callee if number < _MAX_CALLEES else OTHERS] += times.duration_s * ~times.is_long_poll
    requests = sum_points(traffic.requests)
    means = {}
    for name, total_s in layers.items():
        points = zip(sum_points(total_s).tolist(), requests.tolist(), strict=True)
        means[name] = [round(max(seconds, 0.0) / count, 6) if count else None for seconds, count in points]
    return TimeChart((60.0 * (clock.first + positions[::length])).tolist(), means)
