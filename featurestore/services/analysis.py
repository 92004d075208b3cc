"""Find out from time windows which workloads slow each other down.

`analyze_windows` is the entry point. ``docs/explanation/window-model.md`` explains the method and its limits.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

import numpy as np
import pyarrow as pa

from featurestore.array_types import Floats, Ints
from featurestore.functions.pairs.classify import OBSERVED, RELATED, SHARED_CAUSE, UNKNOWN
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.schemas import WINDOW_ESTIMATES, WORKLOAD_ASSESSMENTS
from featurestore.services.design import Overlaps, build_design
from featurestore.services.estimator import MapVictims, WindowModel, WindowPairTable
from featurestore.services.exposure import Activity
from featurestore.services.panel import Panel, build_panel
from featurestore.services.shared_slowness import SharedSlowness
from featurestore.services.signals import LATENCY, Signal, choose_signal
from featurestore.services.types import (
    CPU_LIMIT,
    OWN_LOAD,
    RESOURCES,
    SHARED_BACKEND,
    WindowDesign,
    WindowOptions,
)

_DAY_S = 86_400


@dataclass(frozen=True, slots=True)
class WindowAnalysis:
    """The result of `analyze_windows`. The schemas are in `featurestore.schemas`.

    Attributes:
        pairs: The estimate for each pair that shared a node (`WINDOW_ESTIMATES`).
        workload_assessments: One row per workload (`WORKLOAD_ASSESSMENTS`).
    """

    pairs: pa.Table
    workload_assessments: pa.Table


@dataclass(frozen=True, slots=True)
class _Victim:
    """An assessed workload. See `WindowFit` for the slowdowns."""

    code: int
    signal: Signal
    overlaps: Overlaps
    remote_slowdowns: Mapping[int, float]
    other_slowdowns: Mapping[str, float]


def analyze_windows(
    windows: pa.Table,
    calls: Iterable[tuple[str, str]] = (),
    options: WindowOptions | None = None,
    *,
    map_victims: MapVictims = map,
    progress: Callable[[int, int], None] = lambda done, total: None,
) -> WindowAnalysis:
    """Estimate how much each workload is slowed down by each workload with which it shared a node.

    Args:
        windows: Rows of `pipeline.schemas.WINDOWS` from one cluster, in any order.
        calls: Names of workloads that call each other, as (caller, callee). Such pairs are `related`.
        options: Hyperparameters.
        map_victims: Applies a picklable function to one picklable design per victim. It is called twice.
        progress: Called with the number of victims that are done, and their total.

    Returns:
        The estimates. Missing or insufficient data gives a reason for each workload, never an error.
    """
    options = options or WindowOptions()
    panel = build_panel(windows, options.window_s)
    if panel is None:
        return _to_tables([], [])
    activity = Activity(panel)
    candidates = [choose_signal(panel, workload, options) for workload in range(len(panel.workloads))]
    signals = {code: signal for code, (signal, is_enough) in enumerate(candidates) if signal and is_enough}
    n_fits = count(1)

    def map_with_progress(fit: Callable[[Any], Any], designs: Iterable[Any]) -> Iterator[Any]:
        for result in map_victims(fit, designs):
            progress(next(n_fits) // 2, len(signals))
            yield result

    model = WindowModel(options, map_victims=map_with_progress)
    with single_threaded_blas():
        victims = _fit_victims(panel, activity, signals, model)
        table = model.predict()
    related = {frozenset(call) for call in calls if call[0] != call[1]}
    pairs = [pair for victim in victims.values() for pair in _describe_pairs(panel, activity, victim, table, related)]
    assessments = [
        _assess_workload(panel, activity, code, signal, victims.get(code))
        for code, (signal, _) in enumerate(candidates)
    ]
    return _to_tables(pairs, assessments)


def _fit_victims(
    panel: Panel, activity: Activity, signals: Mapping[int, Signal], model: WindowModel
) -> dict[int, _Victim]:
    """Fit all victims twice. The residuals of the first fit show when a whole node or a shared backend was slow."""
    model.fit(build_design(panel, activity, signal, model.options)[0] for signal in signals.values())
    starts = {fit.victim: fit.slowdown for fit in model.fits_}
    # In the second fit, other services explain away the part of an effect that reaches all nodes.
    remote_slowdowns = {fit.victim: fit.remote_slowdowns for fit in model.fits_}
    shared = SharedSlowness(
        panel,
        activity,
        {
            fit.victim: (signals[fit.victim].rows, fit.residual)
            for fit in model.fits_
            if signals[fit.victim].name == LATENCY
        },
    )
    overlaps = {}

    def build_second_designs() -> Iterator[WindowDesign]:
        for code, signal in signals.items():
            design, overlaps[code] = build_design(panel, activity, signal, model.options, shared)
            yield replace(design, start=starts[code])

    model.fit(build_second_designs())
    return {
        fit.victim: _Victim(
            fit.victim, signals[fit.victim], overlaps[fit.victim], remote_slowdowns[fit.victim], fit.other_slowdowns
        )
        for fit in model.fits_
    }


def _describe_pairs(
    panel: Panel, activity: Activity, victim: _Victim, table: WindowPairTable, related: set[frozenset[str]]
) -> Iterator[dict[str, Any]]:
    """Yield the columns of `WINDOW_ESTIMATES` for each of a victim's neighbours."""
    overlaps, name = victim.overlaps, panel.workloads[victim.code]
    rows = np.arange(*np.searchsorted(table.victim, [victim.code, victim.code + 1]))
    row_of = dict(zip(table.aggressor[rows].tolist(), rows.tolist(), strict=True))
    costs = dict(zip(row_of, _estimate_costs(panel, activity, victim, table, rows), strict=True))
    for index, code in enumerate(overlaps.workload.tolist()):
        pair = {
            "victim": name,
            "aggressor": panel.workloads[code],
            "status": UNKNOWN,
            "effective_overlaps": overlaps.exposure[index],
            "activations": overlaps.windows[index],
            "signal": victim.signal.name,
            "resource": "",
            "shared_minutes": overlaps.minutes[index],
            "affected_share": overlaps.affected_share[index],
            "remote_slowdown": victim.remote_slowdowns.get(code),
        }
        row = row_of.get(code)
        if frozenset((name, panel.workloads[code])) in related:
            yield pair | {"status": RELATED, "note": "calls", "remote_slowdown": None}
        elif not activity.is_used[code].any():
            yield pair | {"note": "low_usage"}
        elif overlaps.is_steady[index]:
            yield pair | {"note": "steady_usage"}
        elif row is None:
            yield pair | {"note": "too_many_neighbours"}
        elif table.status[row] == UNKNOWN:
            yield pair | {"note": "too_little_evidence"}
        else:
            is_likely = table.probability[row] >= 0.5
            was_measured = np.isfinite(panel.busy_usage[code]).any()
            yield pair | {
                "status": SHARED_CAUSE if pair["remote_slowdown"] and not is_likely else OBSERVED,
                **{key: getattr(table, key)[row] for key in ("slowdown", "low", "high", "probability")},
                "resource": RESOURCES[table.resource[row]] if is_likely and was_measured else "",
                "latency_cost_s_per_day": costs[code] if victim.signal.name == LATENCY else None,
                "note": "",
            }


def _estimate_costs(panel: Panel, activity: Activity, victim: _Victim, table: WindowPairTable, rows: Ints) -> Floats:
    """Return the request seconds per day that the aggressor in each of the table's `rows` costs the victim."""
    nearby = activity.measure_exposure(victim.signal.rows)
    position = np.searchsorted(nearby.workload, table.aggressor[rows])
    exposure = nearby.activity[:, len(RESOURCES) * position + table.resource[rows]]
    slowdown = np.nan_to_num(table.slowdown[rows])
    latency = panel.latency_sum[victim.signal.rows].astype(np.float64)
    undisturbed = latency / (1 + exposure @ slowdown)
    lost_share = slowdown * (undisturbed @ exposure) / max(latency.sum(), 1e-12)
    costs: Floats = lost_share * panel.total_latency[victim.code] * _DAY_S / panel.observed_s
    return costs


def _assess_workload(
    panel: Panel, activity: Activity, code: int, signal: Signal | None, victim: _Victim | None
) -> dict[str, Any]:
    """Return one row of `WORKLOAD_ASSESSMENTS`."""
    if victim is None:
        reason = "too_little_history" if signal else "no_latency_signal"
    else:
        reason = "" if len(victim.overlaps.workload) else "no_neighbours"
    requests = panel.total_requests[code]
    other_slowdowns = victim.other_slowdowns if victim and victim.signal.name == LATENCY else {}
    return {
        "workload": panel.workloads[code],
        "signal": signal.name if signal else "",
        "assessed": not reason,
        "reason": reason,
        "replicas": int(activity.replicas[code]),
        "requests": requests,
        "mean_latency_s": panel.total_latency[code] / requests if requests else None,
        "window_s": panel.window_s,
        **{f"{cause}_slowdown": other_slowdowns.get(cause) for cause in (CPU_LIMIT, OWN_LOAD, SHARED_BACKEND)},
    }


def _to_tables(pairs: list[dict[str, Any]], assessments: list[dict[str, Any]]) -> WindowAnalysis:
    return WindowAnalysis(
        pa.Table.from_pylist(pairs, WINDOW_ESTIMATES),
        pa.Table.from_pylist(assessments, WORKLOAD_ASSESSMENTS),
    )
