"""Divide the time of a workload's requests into parts that add up, as usual and as it was.

This is arithmetic, and names no cause. A part that cannot be measured stays in the rest, `StepKind.ITSELF`.
"""

from collections.abc import Callable, Iterator
from typing import Final

import numpy as np

from diagnosis.harm.traffic import Gauge, share_of
from diagnosis.place.services import Service
from featurestore.array_types import Floats
from featurestore.records.breakdown import StepKind
from featurestore.records.causes import Cause

#: The causes whose delay is time in which a request waited for a CPU, a disk or memory.
WAITING_CAUSES: Final = (
    *(Cause.NEIGHBOUR, Cause.CROWDING, Cause.OVERCOMMITTED_NODE, Cause.SLOW_NODE, Cause.OUTSIDE_PODS),
    *(Cause.CPU_LIMIT, Cause.UNKNOWN),
)


def divide_time(service: Service, total: Callable[[Floats], Floats], caused_s: Floats) -> dict[StepKind, Floats]:
    """Return the usual and the actual seconds of each part in n periods, shape (2, n).

    Measurements can overlap, as with parallel calls or several threads. Each part therefore gets only the time that
    the earlier ones leave, and the CPU time comes last, because neighbours raise it too.

    Args:
        service: The workload.
        total: Sums values by minute over each period.
        caused_s: The delay that the `WAITING_CAUSES` have cost in each period.
    """
    traffic = service.traffic
    conditions = service.causes.conditions

    def read(gauge: Gauge) -> Floats:
        return np.array([total(gauge.usual * gauge.weight), total(gauge.total)])

    whole_s = np.array([total(traffic.usual_s), total(traffic.latency_s)])
    in_calls_s = [traffic.usual_s - service.calls.usual_outside_s, traffic.latency_s - service.calls.outside_s]
    cpu_s = read(conditions.cpu_time) * share_of(total(traffic.requests), total(conditions.cpu_time.weight))
    measured = {
        StepKind.CALLS: np.array([total(seconds * ~service.calls.is_missing) for seconds in in_calls_s]),
        StepKind.WAITING: read(conditions.stalls),
        StepKind.OWN_WORK: cpu_s * traffic.has_one_task,
    }
    free_s = whole_s[0]
    caused_s = np.clip(caused_s, 0.0, np.maximum(whole_s[1] - whole_s[0], 0.0))
    free_rise_s = whole_s[1] - whole_s[0] - caused_s
    parts = {}
    for kind, (usual_s, actual_s) in measured.items():
        fitted_s = np.clip(usual_s, 0.0, free_s)
        rise_s = actual_s - usual_s
        if kind is not StepKind.OWN_WORK:  # The others exceed the time only if they run in parallel.
            rise_s *= np.where(usual_s > 0, share_of(fitted_s, usual_s), 1.0)
        included_s = caused_s * (kind is StepKind.WAITING)
        rise_s = np.where(included_s > 0, np.maximum(rise_s - included_s, 0.0), rise_s)
        rise_s = np.minimum(rise_s, np.maximum(free_rise_s, 0.0))
        parts[kind] = np.array([fitted_s, fitted_s + rise_s + included_s])
        free_s = np.maximum(free_s - fitted_s, 0.0)
        free_rise_s = free_rise_s - rise_s
    scale = np.minimum(share_of(whole_s, np.sum(list(parts.values()), axis=0)), 1.0)
    parts = {kind: np.maximum(seconds * scale, 0.0) for kind, seconds in parts.items()}
    rest_s = np.maximum(whole_s - sum(parts.values()), 0.0)
    before = {StepKind.WAITING_TO_START: read(traffic.queue), StepKind.COLD_START: read(traffic.cold_starts)}
    return before | parts | {StepKind.ITSELF: rest_s}


def list_missing_metrics(service: Service) -> Iterator[str]:
    """Yield what would show the time that is in no measured part."""
    traffic = service.traffic
    if traffic.has_runs and not np.isfinite(traffic.read("queue_s")).any():
        yield "the wait before a run (wait_ms, or the spans of its gateway)"
    if not any(times.duration_s.any() for times in service.calls.times.values()):
        yield f"its calls ({'client spans' if traffic.has_runs else 'http.client.request.duration'})"
    if not traffic.has_one_task:
        yield "the CPU time of each task (a pod for each)"
    elif not traffic.cpu_s.any():
        yield "its CPU time (container_cpu_usage_seconds_total)"
    if not np.isfinite(traffic.read("cpu_pressure")).any():
        yield "its waiting for a CPU (container_pressure_cpu_waiting_seconds_total)"
