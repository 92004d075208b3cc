"""Find out from time windows which workloads slow each other down.

`analyze_windows` is the entry point. ``docs/explanation/window-model.md`` explains the method and its limits.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa

from featurestore.array_types import Floats, Ints
from featurestore.arrow_conversion import from_frame
from featurestore.finding_records import Breakdown
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.schemas import (
    NODE_CAUSES,
    OBSERVED,
    RELATED,
    SHARED_CAUSE,
    UNKNOWN,
    WINDOW_ESTIMATES,
    WORKLOAD_ASSESSMENTS,
)
from featurestore.services.breakdown import Question, explain_latency
from featurestore.services.cluster_fit import ClusterFit
from featurestore.services.estimator import MapVictims
from featurestore.services.panel import build_panel
from featurestore.services.signals import (
    LATENCY,
    TAIL_SCALE,
)
from featurestore.services.types import (
    CPU_LIMIT,
    LIKELY,
    OWN_LOAD,
    RESOURCES,
    SHARED_BACKEND,
    WindowOptions,
)

_DAY_S = 86_400
_ESTIMATES = ("slowdown", "low", "high", "probability", "latency_cost_s_per_day")


#: With shorter bursts, in windows, the slowdown within a burst is larger than the windows show.
_MIN_BURST_WINDOWS = 2.5


@dataclass(frozen=True, slots=True)
class WindowAnalysis:
    """The result of `analyze_windows`. The schemas are in `featurestore.schemas`.

    Attributes:
        pairs: The estimate for each pair that shared a node (`WINDOW_ESTIMATES`).
        workload_assessments: One row per workload (`WORKLOAD_ASSESSMENTS`).
        node_causes: Slow nodes, overcommitted nodes and slow replicas (`NODE_CAUSES`).
        breakdown: The answer to the question, or None if there was none or its workload has no latency in the period.
    """

    pairs: pa.Table
    workload_assessments: pa.Table
    node_causes: pa.Table
    breakdown: Breakdown | None = None


def analyze_windows(
    windows: pa.Table,
    calls: Iterable[tuple[str, str]] = (),
    options: WindowOptions | None = None,
    *,
    question: Question | None = None,
    map_victims: MapVictims = map,
    progress: Callable[[int, int], None] = lambda done, total: None,
) -> WindowAnalysis:
    """Estimate how much each workload is slowed down by each workload with which it shared a node.

    Args:
        windows: Rows of `pipeline.schemas.WINDOWS` from one cluster, in any order.
        calls: Names of workloads that call each other, as (caller, callee). Such pairs are `related`.
        options: Hyperparameters.
        question: Asks why one workload was slow.
        map_victims: Applies a picklable function to one picklable design per victim. It is called several times.
        progress: Called with the number of regressions that are done, and their total.

    Returns:
        The estimates. Missing or insufficient data gives a reason for each workload, never an error.
    """
    options = options or WindowOptions()
    panel = build_panel(windows, options.window_s)
    if panel is None:
        return WindowAnalysis(
            *(schema.empty_table() for schema in (WINDOW_ESTIMATES, WORKLOAD_ASSESSMENTS, NODE_CAUSES))
        )
    with single_threaded_blas():
        cluster = ClusterFit(panel, options, map_victims, progress)
        pairs = _describe_pairs(cluster, calls)
    return WindowAnalysis(
        from_frame(pairs, WINDOW_ESTIMATES),
        pa.Table.from_pylist(
            [_assess_workload(cluster, code) for code in range(len(panel.workloads))], WORKLOAD_ASSESSMENTS
        ),
        pa.Table.from_pylist(cluster.describe_nodes(), NODE_CAUSES),
        explain_latency(cluster, pairs, question) if question else None,
    )


def _describe_pairs(cluster: ClusterFit, calls: Iterable[tuple[str, str]]) -> pd.DataFrame:
    """Return the columns of `WINDOW_ESTIMATES` for each victim and each workload with which it shared a node."""
    if not cluster.fits:
        return pd.DataFrame()
    estimates = cluster.mean.predict()
    if cluster.tail.fits_:
        estimates = _add_tail(estimates, cluster.tail.predict())
    estimates.loc[estimates["note"].ne(""), ["slowdown", "low", "high", "probability"]] = np.nan
    pairs = pd.concat([_describe_victim(cluster, code, estimates) for code in cluster.fits], ignore_index=True)
    related = {call for caller, callee in calls if caller != callee for call in ((caller, callee), (callee, caller))}
    is_related = np.array([pair in related for pair in zip(pairs["victim"], pairs["aggressor"], strict=True)], bool)
    is_shared = pairs["remote_slowdown"].notna() & ~pairs["reacts"].eq(True)
    pairs.loc[is_shared & (pairs["probability"] >= LIKELY), list(_ESTIMATES)] = np.nan
    # A workload that is busy next to all replicas at once may be an aggressor just as well as share a cause.
    is_suspected = is_shared & pairs["is_everywhere"]
    pairs.loc[is_suspected, ["probability", "low", "high", "note"]] = LIKELY, np.nan, np.nan, ""
    pairs.loc[is_suspected, "slowdown"] = pairs["remote_slowdown"]
    is_shared &= ~is_suspected
    pairs["status"] = np.select(
        [is_related, is_shared, pairs["note"].ne("")], [RELATED, SHARED_CAUSE, UNKNOWN], OBSERVED
    )
    pairs.loc[is_related, [*_ESTIMATES, "remote_slowdown"]] = np.nan
    pairs.loc[is_related, ["note", "resource"]] = "calls", ""
    return pairs


def _add_tail(mean: pd.DataFrame, tail: pd.DataFrame) -> pd.DataFrame:
    """Add the effect on slow requests. A pair is harmful if either effect is, and cleared only if neither may be."""
    # Differences between pods are magnified in the tail, so they say too little about a steady neighbour.
    tail = tail[~tail["is_steady"] & tail["note"].eq("")].reindex(mean.index)
    is_stronger = (tail["probability"] > mean["probability"]) | mean["note"].ne("")
    only_tail = (tail["probability"] >= LIKELY) & is_stronger & mean["note"].ne("usage_too_small")
    return mean.assign(
        slow_request_increase=TAIL_SCALE * tail["slowdown"],
        probability=tail["probability"].where(only_tail, np.fmax(mean["probability"], tail["probability"])),
        resource=mean["resource"].mask(only_tail, tail["resource"]),
        note=mean["note"].mask(only_tail, ""),
        reacts=mean["reacts"] | only_tail,
    )


def _describe_victim(cluster: ClusterFit, code: int, estimates: pd.DataFrame) -> pd.DataFrame:
    panel, overlaps, signal = cluster.panel, cluster.overlaps[code], cluster.signals[code]
    pairs = (
        estimates[estimates.index.get_level_values("victim") == code].droplevel("victim").reindex(overlaps.workload)
    )
    is_used = cluster.activity.is_used[overlaps.workload].any(axis=1)
    resource = pairs["resource"].fillna(0).to_numpy(np.int64)
    is_named = (pairs["probability"] >= LIKELY).to_numpy() & np.isfinite(panel.busy_usage[overlaps.workload]).any(
        axis=1
    )
    return pairs.assign(
        victim=panel.workloads[code],
        aggressor=np.array(panel.workloads)[overlaps.workload],
        signal=signal.name,
        resource=np.where(is_named, np.array(RESOURCES)[resource], ""),
        note=np.where(pairs["note"].notna(), pairs["note"], np.where(is_used, "too_many_neighbours", "low_usage")),
        at_least=pairs["burst_windows"] < _MIN_BURST_WINDOWS,
        is_everywhere=is_used & (overlaps.windows >= 0.9 * len(signal.rows)),
        effective_overlaps=overlaps.exposure,
        activations=overlaps.windows,
        shared_minutes=overlaps.minutes,
        last_met=pd.to_datetime(
            np.ceil(panel.window_start[overlaps.last_window] + panel.window_s), unit="s", utc=True
        ),
        affected_share=overlaps.affected_share,
        # In the second fit, other services explain away the part of an effect that reaches all nodes.
        remote_slowdown=pd.Series(cluster.first_fits[code].remote_slowdowns, dtype=float).reindex(pairs.index),
        **(_estimate_costs(cluster, code, pairs["slowdown"].to_numpy(), resource) if signal.name == LATENCY else {}),
    )


def _estimate_costs(cluster: ClusterFit, code: int, slowdown: Floats, resource: Ints) -> dict[str, Any]:
    """Return the victim's mean latency without its neighbours, and the request seconds per day that each costs."""
    panel, rows = cluster.panel, cluster.signals[code].rows
    exposure = cluster.activity.measure_exposure(rows).activity[
        :, len(RESOURCES) * np.arange(len(resource)) + resource
    ]
    latency = panel.latency_sum[rows].astype(np.float64)
    undisturbed = latency / (1 + exposure @ np.nan_to_num(slowdown))
    lost_share = slowdown * (undisturbed @ exposure) / max(latency.sum(), 1e-12)
    return {
        "baseline_latency_s": undisturbed.sum() / panel.requests[rows].sum(),
        "latency_cost_s_per_day": lost_share * panel.total_latency[code] * _DAY_S / panel.observed_s,
    }


def _assess_workload(cluster: ClusterFit, code: int) -> dict[str, Any]:
    """Return one row of `WORKLOAD_ASSESSMENTS`."""
    panel, (signal, is_fitted) = cluster.panel, cluster.candidates[code]
    if is_fitted:
        reason = "" if len(cluster.overlaps[code].workload) else "no_neighbours"
    else:
        reason = "too_little_history" if signal else "no_latency_signal"
    requests = panel.total_requests[code]
    other_slowdowns = cluster.fits[code].other_slowdowns if is_fitted and requests else {}
    return {
        "workload": panel.workloads[code],
        "signal": signal.name if signal else "",
        "assessed": not reason,
        "reason": reason,
        "replicas": int(cluster.activity.replicas[code]),
        "requests": requests,
        "mean_latency_s": panel.total_latency[code] / requests if requests else None,
        "window_s": panel.window_s,
        **{f"{cause}_slowdown": other_slowdowns.get(cause) for cause in (CPU_LIMIT, OWN_LOAD, SHARED_BACKEND)},
    }
