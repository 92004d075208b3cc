"""Find out from time windows which workloads slow each other down.

`analyze_windows` fits a history at once. A long one is cut into slices of time, for `fit_slice` and `pool_slices`.
``docs/explanation/window-model.md`` explains the method and its limits.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import pandas as pd
import pyarrow as pa

from featurestore.arrow_conversion import from_frame
from featurestore.numeric.linalg import single_threaded_blas
from featurestore.records.incidents import Incident
from featurestore.records.verdicts import Verdict
from featurestore.schemas import NODE_CAUSES, PARTLY_ASSESSED, WINDOW_ESTIMATES, WORKLOAD_ASSESSMENTS
from interference.windows.cluster_fit import fit_cluster
from interference.windows.panel.panel import Panel, build_panel
from interference.windows.pooling.latency_evidence import pool_latency
from interference.windows.pooling.pair_table import add_details, judge_pairs
from interference.windows.pooling.slices import (
    SliceEstimates,
    join_evidence,
    pool_node_causes,
    pool_workloads,
    summarize_slice,
)
from interference.windows.pooling.waiting_evidence import pool_waiting
from interference.windows.types import WindowOptions
from interference.windows.victim_tasks import MapVictims, map_serially


@dataclass(frozen=True, slots=True)
class WindowAnalysis:
    """The result of `analyze_windows`. The schemas are in `featurestore.schemas`.

    Attributes:
        pairs: The estimate for each pair that shared a node (`WINDOW_ESTIMATES`).
        workload_assessments: One row per workload (`WORKLOAD_ASSESSMENTS`).
        node_causes: Slow nodes, overcommitted nodes and slow replicas (`NODE_CAUSES`).
        slices: The slices of the period, from which `interference.loss` measures the loss.
    """

    pairs: pa.Table
    workload_assessments: pa.Table
    node_causes: pa.Table
    slices: Sequence[SliceEstimates] = ()


def analyze_windows(
    windows: pa.Table,
    calls: Iterable[tuple[str, str]] = (),
    options: WindowOptions | None = None,
    *,
    incidents: Sequence[Incident] = (),
    progress: Callable[[int, int], None] = lambda done, total: None,
    map_victims: MapVictims = map_serially,
) -> WindowAnalysis:
    """Estimate how much each workload is slowed down by each workload with which it shared a node.

    Args:
        windows: Rows of `pipeline.schemas.WINDOWS` from one cluster, in any order.
        calls: Names of workloads that call each other, as (caller, callee). Such pairs are never blamed.
        options: Hyperparameters.
        incidents: Further evidence for the verdicts. The windows must carry their claims.
        progress: Called with the number of regressions that are done, and their total.
        map_victims: Runs the regressions.

    Returns:
        The estimates. Missing or insufficient data gives a reason for each workload, never an error.
    """
    options = options or WindowOptions()
    panel = build_panel(windows, options.window_s)
    if panel is None:
        return pool_slices([])
    with single_threaded_blas():
        cluster = fit_cluster(panel, options, progress, map_victims)
    return pool_slices([summarize_slice(cluster)], calls, options, incidents=incidents)


def fit_slice(windows: pa.Table, options: WindowOptions | None = None) -> SliceEstimates | None:
    """Run the regressions on one slice of time, or return None if it has no usable row."""
    options = options or WindowOptions()
    return fit_panel(build_panel(windows, options.window_s), options)


def fit_panel(
    panel: Panel | None, options: WindowOptions | None = None, map_victims: MapVictims = map_serially
) -> SliceEstimates | None:
    """Like `fit_slice`, given the result of `build_panel`, so that the table need not stay in memory."""
    if panel is None:
        return None
    with single_threaded_blas():
        return summarize_slice(fit_cluster(panel, options or WindowOptions(), map_victims=map_victims))


def pool_slices(
    slices: Sequence[SliceEstimates],
    calls: Iterable[tuple[str, str]] = (),
    options: WindowOptions | None = None,
    *,
    earlier: Sequence[SliceEstimates] = (),
    incidents: Sequence[Incident] = (),
) -> WindowAnalysis:
    """Combine the slices of a period into the result of `analyze_windows`.

    Args:
        slices: The slices of the period, in time order.
        calls: See `analyze_windows`.
        options: Hyperparameters.
        earlier: Evidence from before the period, whose findings are kept.
        incidents: See `analyze_windows`.
    """
    if not slices:
        return WindowAnalysis(
            WINDOW_ESTIMATES.empty_table(), WORKLOAD_ASSESSMENTS.empty_table(), NODE_CAUSES.empty_table()
        )
    workloads = pool_workloads(slices)
    workloads["assessed"] = workloads["reason"].isin(["", PARTLY_ASSESSED])
    workloads["mean_latency_s"] = workloads["latency_sum_s"] / workloads["requests"]
    assessments = from_frame(workloads.reset_index(), WORKLOAD_ASSESSMENTS)
    node_causes = pool_node_causes(slices)
    current = [table for part in slices for table in (part.latency, part.waiting) if len(table)]
    evidence = join_evidence([*slices, *map(_without_work, earlier)])
    window_s = workloads["window_s"].min()
    with single_threaded_blas():
        pooled = evidence.map_evidence(pool_latency, pool_waiting)
        pairs = judge_pairs(pooled.latency, pooled.waiting, calls, window_s, options or WindowOptions(), incidents)
    if pairs.empty:
        return WindowAnalysis(WINDOW_ESTIMATES.empty_table(), assessments, node_causes, slices)
    pairs = add_details(pairs, workloads)
    pairs = _keep_past_findings(pairs, current)
    pairs["activations"] = pairs["shared_windows"]
    pairs["last_met"] = pd.to_datetime(pairs["last_met"], unit="s", utc=True)
    return WindowAnalysis(from_frame(pairs, WINDOW_ESTIMATES), assessments, node_causes, slices)


def _without_work(part: SliceEstimates) -> SliceEstimates:
    latency = part.latency.assign(affected_work=0.0)
    return SliceEstimates(latency, part.waiting.assign(affected_work=0.0))


def _keep_past_findings(pairs: pd.DataFrame, current: Sequence[pd.DataFrame]) -> pd.DataFrame:
    """Of the pairs that last met before the `current` evidence, keep only the found ones."""
    meetings = [table["last_met"].min() for table in current]
    is_past = pairs["last_met"] < min(meetings, default=np.inf)
    is_found = pairs["verdict"] == Verdict.FOUND
    kept = pairs[is_found | ~is_past].copy()
    kept.loc[is_past, "affected_share"] = np.nan
    return kept
