"""Find out from time windows which workloads slow each other down.

`analyze_windows` fits a history at once. A long one is cut into slices of time, for `fit_slice` and `pool_slices`.
``docs/explanation/window-model.md`` explains the method and its limits.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

import numpy as np
import pandas as pd
import pyarrow as pa

from featurestore.arrow_conversion import from_frame, to_frame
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
from featurestore.services.estimator import doubt_light_users, estimate_pairs
from featurestore.services.memory import drop_outdated
from featurestore.services.panel import build_panel
from featurestore.services.signals import LATENCY, SLOW_REQUESTS, TAIL_SCALE
from featurestore.services.slices import (
    SliceEstimates,
    measure_observed_s,
    pool_evidence,
    pool_node_causes,
    pool_workloads,
    read_resources,
    summarize_slice,
)
from featurestore.services.types import FOUND, LIKELY, RESOURCES, WindowOptions

_DAY_S = 86_400
_ESTIMATES = ("slowdown", "low", "high", "probability", "latency_cost_s_per_day")
_PAIR = ["victim", "aggressor"]
#: With shorter bursts, in windows, the slowdown within a burst is larger than the windows show.
_MIN_BURST_WINDOWS = 2.0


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
    progress: Callable[[int, int], None] = lambda done, total: None,
) -> WindowAnalysis:
    """Estimate how much each workload is slowed down by each workload with which it shared a node.

    Args:
        windows: Rows of `pipeline.schemas.WINDOWS` from one cluster, in any order.
        calls: Names of workloads that call each other, as (caller, callee). Such pairs are `related`.
        options: Hyperparameters.
        question: Asks why one workload was slow. Only its pairs are then estimated.
        progress: Called with the number of regressions that are done, and their total.

    Returns:
        The estimates. Missing or insufficient data gives a reason for each workload, never an error.
    """
    options = options or WindowOptions()
    panel = build_panel(windows, options.window_s)
    if panel is None:
        return pool_slices([])
    with single_threaded_blas():
        cluster = ClusterFit(panel, options, progress, question.workload if question else None)
    analysis = pool_slices([summarize_slice(cluster)], calls, options)
    if question is None:
        return analysis
    return replace(analysis, breakdown=explain_latency(cluster, to_frame(analysis.pairs), question))


def fit_slice(windows: pa.Table) -> SliceEstimates | None:
    """Run the regressions on one slice of time, or return None if it has no usable row."""
    if (panel := build_panel(windows)) is None:
        return None
    with single_threaded_blas():
        return summarize_slice(ClusterFit(panel, WindowOptions(), lambda done, total: None))


def pool_slices(
    slices: Sequence[SliceEstimates],
    calls: Iterable[tuple[str, str]] = (),
    options: WindowOptions | None = None,
    *,
    earlier: Sequence[pd.DataFrame] | None = None,
) -> WindowAnalysis:
    """Combine the slices of a period into the result of `analyze_windows`.

    Args:
        slices: The slices of the period, in time order.
        calls: See `analyze_windows`.
        options: Hyperparameters.
        earlier: Evidence tables from before the period. If this is given, the result describes the present
            instead of the period: it includes earlier findings, but no evidence that newer slices contradict.
    """
    if not slices:
        return WindowAnalysis(*(each.empty_table() for each in (WINDOW_ESTIMATES, WORKLOAD_ASSESSMENTS, NODE_CAUSES)))
    workloads = pool_workloads(slices)
    pairs = pd.DataFrame()
    current = [part.evidence for part in slices if len(part.evidence)]
    start = min((table["last_met"].min() for table in current), default=np.inf)
    if tables := current + [_without_costs(table) for table in earlier or () if len(table)]:
        rows = pd.concat(tables, ignore_index=True)
        rows = _select_best_signal(rows if earlier is None else drop_outdated(rows))
        with single_threaded_blas():
            pairs = _estimate(pool_evidence(rows), workloads["window_s"].min(), options or WindowOptions())
        pairs = _assign_status(_add_costs(pairs, workloads, measure_observed_s(slices).sum()), calls)
        is_past = pairs["last_met"] < start
        is_found = pairs["status"].eq(OBSERVED) & (pairs["probability"] >= FOUND)
        pairs.loc[is_past, ["latency_cost_s_per_day", "affected_share"]] = np.nan
        pairs = pairs[is_found | ~is_past]
        pairs = pairs.assign(last_met=pd.to_datetime(pairs["last_met"], unit="s", utc=True))
    assessments = workloads.assign(
        assessed=workloads["reason"].eq(""), mean_latency_s=workloads["latency_sum_s"] / workloads["requests"]
    ).reset_index()
    return WindowAnalysis(
        from_frame(pairs, WINDOW_ESTIMATES), from_frame(assessments, WORKLOAD_ASSESSMENTS), pool_node_causes(slices)
    )


def _without_costs(evidence: pd.DataFrame) -> pd.DataFrame:
    return evidence.assign(affected_work=0.0, **{f"exposed_s_{resource}": 0.0 for resource in RESOURCES})


def _select_best_signal(rows: pd.DataFrame) -> pd.DataFrame:
    """Drop the rows on CPU pressure of the victims that have latency in another slice."""
    has_latency = rows["victim"].isin(rows.loc[rows["signal"] == LATENCY, "victim"].unique())
    return rows[~has_latency | rows["signal"].isin([LATENCY, SLOW_REQUESTS])]


def _estimate(evidence: pd.DataFrame, window_s: float, options: WindowOptions) -> pd.DataFrame:
    """Return the evidence on the mean with the estimates, one row per pair."""
    evidence = evidence.set_index(_PAIR, drop=False).rename_axis([None, None])
    is_tail = evidence["signal"] == SLOW_REQUESTS
    is_fitted = evidence.filter(like="usable_").any(axis=1)
    estimates = pd.DataFrame(columns=[*_ESTIMATES[:4], "resource", "note", "reacts"], dtype=float)
    if (is_fitted & ~is_tail).any():
        estimates = estimate_pairs(evidence[is_fitted & ~is_tail], window_s, options)
        if (is_fitted & is_tail).any():
            estimates = _add_tail(estimates, estimate_pairs(evidence[is_fitted & is_tail], window_s, options))
        estimates.loc[estimates["note"].ne(""), list(_ESTIMATES[:4])] = np.nan
        estimates["probability"] = doubt_light_users(estimates, evidence[is_fitted & ~is_tail])
    pairs = evidence[~is_tail]
    pairs = pd.concat([pairs, estimates.reindex(pairs.index)], axis=1).reset_index(drop=True)
    unfitted = np.where(pairs["is_used"], "too_many_neighbours", "low_usage")
    return pairs.assign(note=np.where(pairs["note"].notna(), pairs["note"], unfitted))


def _add_costs(pairs: pd.DataFrame, workloads: pd.DataFrame, observed_s: float) -> pd.DataFrame:
    """Add the victim's mean latency without its neighbours, and the request seconds per day that each costs."""
    victims = workloads.reindex(pairs["victim"]).set_axis(pairs.index)
    resource = pairs["resource"].fillna(0).to_numpy(np.int64)
    has_latency = pairs["signal"] == LATENCY
    exposed_s = read_resources(pairs, "exposed_s")[np.arange(len(pairs)), resource]
    is_named = (pairs["probability"] >= LIKELY) & pairs.filter(like="usage_").notna().any(axis=1)
    return pairs.assign(
        resource=np.where(is_named, np.array(RESOURCES)[resource], ""),
        at_least=(pairs["burst_windows"] < _MIN_BURST_WINDOWS) & pairs["slowdown"].notna(),
        affected_share=pairs["affected_work"] / victims["work"],
        baseline_latency_s=pairs["baseline_latency_s"].where(has_latency & (pairs["baseline_latency_s"] > 0)),
        latency_cost_s_per_day=(pairs["slowdown"] * exposed_s * _DAY_S / observed_s).where(has_latency),
    )


def _assign_status(pairs: pd.DataFrame, calls: Iterable[tuple[str, str]]) -> pd.DataFrame:
    pairs["remote_slowdown"] = pairs["remote_slowdown"].where(pairs["remote_slowdown"] > 0)
    related = {call for caller, callee in calls if caller != callee for call in ((caller, callee), (callee, caller))}
    is_related = np.array([pair in related for pair in zip(pairs["victim"], pairs["aggressor"], strict=True)], bool)
    is_shared = pairs["remote_slowdown"].notna() & ~pairs["reacts"].eq(True)
    pairs.loc[is_shared & (pairs["probability"] >= LIKELY), list(_ESTIMATES)] = np.nan
    # A workload that is busy next to all replicas at once may be an aggressor just as well as share a cause.
    is_suspected = is_shared & pairs["is_everywhere"] & pairs["is_used"]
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
