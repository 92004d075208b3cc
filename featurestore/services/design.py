"""Build the window model's regression input for one victim."""

from dataclasses import dataclass

import numpy as np

from featurestore.array_types import Floats, Ints, Mask, Singles
from featurestore.services.exposure import Activity, NodeExposure
from featurestore.services.panel import HEAVY_USAGE, Panel
from featurestore.services.shared_slowness import SharedSlowness
from featurestore.services.signals import SignalRows
from featurestore.services.types import (
    BUSY_ACTIVITY,
    CPU_LIMIT,
    NODE,
    OVERCOMMITTED,
    OWN_LOAD,
    RESOURCES,
    USAGE_ERROR,
    WARM_UP,
    Neighbours,
    WindowDesign,
    WindowOptions,
)
from featurestore.verdicts import Signal

#: An exposure is steady if it varies less than this within the victim's pods, in multiples of the busy usage.
_MIN_VARIATION = 0.08
#: See `Overlaps.has_contrast`.
_MANY_NODES = 4

#: Errors are clustered in about this many blocks of time, each within these limits.
_BLOCKS, _MIN_BLOCK_WINDOWS, _MAX_BLOCK_S = 24, 3, 7_200.0
#: Usage and latency are sampled at times that differ by about this many seconds.
_TIMING_ERROR_S = 3.0
#: Relative error of an exposure for other reasons, such as an effect that is not proportional to the usage.
_EXPOSURE_ERROR = 0.08

#: Prior standard deviations of a workload's effect from any node. See `_build_placebos`.
_PLACEBO_SD, _WIDE_PLACEBO_SD, _NARROW_PLACEBO_SD = 0.1, 0.2, 0.04
#: Workloads that were never neighbours get a placebo while there are fewer than this many.
_MAX_PLACEBOS = 50


@dataclass(frozen=True, slots=True, kw_only=True)
class Overlaps:
    """The overlap of one victim with each of the N workloads with which it shared a node. Shapes are (N,).

    Attributes:
        workload: Workload codes, ascending.
        windows: Number of the victim's rows next to the workload.
        minutes: The time for which they shared a node, summed over the victim's pods.
        exposure: Sum of the workload's activity over these rows.
        affected_share: Share of the victim's requests that ran next to the busy workload.
        burst_windows: Mean number of consecutive rows in which it was busy.
        has_contrast: Whether the victim ran on many nodes with it, and on many without it.
        last_window: The last window in which they shared one.
    """

    workload: Ints
    windows: Ints
    minutes: Floats
    exposure: Floats
    affected_share: Floats
    burst_windows: Floats
    has_contrast: Mask
    last_window: Ints


def build_design(
    panel: Panel,
    activity: Activity,
    signal: SignalRows,
    crowding: Floats,
    options: WindowOptions,
    shared: SharedSlowness | None = None,
) -> tuple[WindowDesign, Overlaps]:
    """Build one victim's regression input, and describe its overlaps with other workloads.

    Args:
        panel: The windows.
        activity: The activity of all workloads.
        signal: The victim's response.
        crowding: The result of `nodes.estimate_crowding`.
        options: Hyperparameters.
        shared: The slowness that workloads have in common, which is known only after a first fit.
    """
    rows = signal.rows
    victim = int(panel.workload[signal.rows[0]])
    pod = np.unique(panel.pod[rows], return_inverse=True)[1]
    window = panel.window[rows].astype(np.int64)
    windows = np.unique(window)
    nearby = activity.measure_exposure(rows)
    overlaps = _summarize_overlaps(panel, activity, signal, nearby)

    usage = panel.busy_usage[nearby.workload] / list(HEAVY_USAGE.values())
    importance = overlaps.exposure * np.nan_to_num(np.fmax.reduce(usage, axis=1).clip(max=np.exp(2)), nan=1.0)
    chosen = np.sort(np.argsort(-importance, kind="stable")[: options.max_neighbours])
    chosen = chosen[importance[chosen] > 0]
    exposure = nearby.to_dense(chosen).reshape(len(rows), -1)
    usable = activity.is_used[nearby.workload[chosen]]

    covariates = _build_own_covariates(panel, activity, rows)
    covariates[OVERCOMMITTED] = crowding[panel.node[rows], window, None] ** [1, 2]
    peers = np.zeros((len(windows), 0))
    if shared is not None:
        covariates[NODE] = shared.measure_node_slowness(rows)
        # A service that is usually on the victim's node shares its aggressors, so it is no control.
        pod_windows = activity.cluster_pods[np.ix_(nearby.workload, windows)].sum(axis=1)
        is_companion = overlaps.windows > np.sqrt(len(rows) * pod_windows) / 2
        peers = shared.find_peers(victim, nearby.workload[is_companion])[windows]
    placebos, placebo_workload, placebo_sd = _build_placebos(activity, victim, window, overlaps, chosen)
    block_windows = min(panel.n_windows // _BLOCKS, int(_MAX_BLOCK_S / panel.window_s))
    design = WindowDesign(
        victim=victim,
        response=signal.response,
        noise=signal.noise,
        latency_sum=panel.latency_sum[rows],
        pod=pod,
        window=window,
        node=panel.node[rows].astype(np.int64),
        node_classes=tuple(codes[panel.node[rows]] for codes in panel.node_classes),
        windows_per_block=max(block_windows, _MIN_BLOCK_WINDOWS),
        misalignment=estimate_misalignment(panel.window_s),
        neighbours=Neighbours(
            workload=nearby.workload[chosen],
            usable=usable,
            varies=usable & _find_varying(exposure, pod, overlaps.windows[chosen]),
            usage=usage[chosen],
        ),
        exposure=exposure,
        covariates=covariates,
        peers=peers,
        placebos=placebos,
        placebo_workload=placebo_workload,
        placebo_sd=placebo_sd,
    )
    return design, overlaps


def estimate_misalignment(window_s: float) -> float:
    """Return `WindowDesign.misalignment` for windows of a given length."""
    return float(np.hypot(_EXPOSURE_ERROR, _TIMING_ERROR_S / window_s))


def _find_varying(exposure: Singles, pod: Ints, shared_windows: Ints) -> Mask:
    """Flag the activity that changes during the life of a pod by more than errors of measurement, shape (A, 3)."""
    is_first = np.diff(pod, prepend=-1) != 0
    level = np.einsum("nk,nk->k", exposure, exposure)
    squares = level - (1 / np.bincount(pod)) @ np.add.reduceat(exposure, np.flatnonzero(is_first)) ** 2
    # Errors are independent, so they contribute their whole variance to the difference between two windows.
    errors = np.minimum(~is_first[1:] @ np.diff(exposure, axis=0) ** 2 / 2, USAGE_ERROR**2 * level)
    varies: Mask = (squares - errors).reshape(-1, len(RESOURCES)) > _MIN_VARIATION**2 * shared_windows[:, None]
    return varies


def _summarize_overlaps(panel: Panel, activity: Activity, signal: SignalRows, nearby: NodeExposure) -> Overlaps:
    # There is one entry for each neighbour and each row next to it, in that order.
    pods = nearby.pods
    row = pods.indices
    first = pods.indptr[:-1]
    windows = np.diff(pods.indptr).astype(np.int64)
    neighbour = np.arange(len(windows)).repeat(windows)
    panel_row = signal.rows[row]
    n_used = np.maximum(activity.is_used[nearby.workload].sum(axis=1), 1)
    mean_activity = nearby.activity @ np.ones(len(RESOURCES), np.float32) / n_used[neighbour]

    def total(values: Floats | Singles | Mask) -> Floats:
        return np.add.reduceat(values, first, dtype=np.float64)

    work = (panel.presence if signal.name == Signal.CPU_PRESSURE else panel.requests)[signal.rows].astype(np.float64)
    is_busy = mean_activity >= BUSY_ACTIVITY
    continues = np.roll(is_busy, 1) & (np.diff(row, prepend=-2) == 1) & (np.diff(neighbour, prepend=-1) == 0)
    has_met = np.zeros((len(windows), len(panel.nodes)), bool)
    has_met[neighbour, panel.node[panel_row]] = True
    nodes = has_met.sum(axis=1)
    return Overlaps(
        workload=nearby.workload,
        windows=windows,
        minutes=total(panel.presence[panel_row] * np.minimum(pods.data, 1)) * panel.window_s / 60,
        exposure=total(mean_activity),
        affected_share=total(work[row] * is_busy) / work.sum(),
        burst_windows=np.maximum(total(is_busy), 1) / np.maximum(total(is_busy & ~continues), 1),
        last_window=np.maximum.reduceat(panel.window[panel_row], first).astype(np.int64),
        has_contrast=np.minimum(nodes, len(np.unique(panel.node[signal.rows])) - nodes) >= _MANY_NODES,
    )


def _build_own_covariates(panel: Panel, activity: Activity, rows: Ints) -> dict[str, Floats]:
    """Return the victim's own causes of slowness. Its CPU usage is not one, because interference increases it."""
    rate = panel.request_rate[rows].astype(np.float64)
    rate = np.nan_to_num(rate, nan=float(np.nanmean(rate)) if np.isfinite(rate).any() else 0.0)
    load = np.column_stack([rate / max(np.quantile(rate, 0.9), 1e-9), activity.per_row[rows, 1:]])
    load[:, 1:] /= panel.presence[rows, None]
    throttled = np.nan_to_num(panel.throttled[rows].astype(np.float64))
    return {
        OWN_LOAD: np.hstack([load, load**2]),
        CPU_LIMIT: np.column_stack([throttled, np.log1p(4 * throttled) / 2, throttled**2]),
        WARM_UP: panel.warm_up[rows, None].astype(np.float64) ** [1, 3],
    }


def _build_placebos(
    activity: Activity, victim: int, window: Ints, overlaps: Overlaps, chosen: Ints
) -> tuple[Floats, Ints, Floats]:
    """Return the cluster-wide activity of other workloads, the workload of each column, and its prior deviation."""
    windows = np.unique(window)
    neighbours = overlaps.workload[chosen]
    others = np.setdiff1d(np.flatnonzero(activity.is_used.any(axis=1)), overlaps.workload)
    workload = np.concatenate([neighbours, others if len(neighbours) + len(others) <= _MAX_PLACEBOS else others[:0]])
    pods = activity.cluster_pods[np.ix_(workload, windows)].T.astype(np.float64)
    level = activity.cluster_activity[np.ix_(workload, windows)].T / activity.replicas[workload]

    # Jobs and large workloads are the most likely to load a shared backend or to follow the victim's traffic.
    is_job = (pods == 0).mean(axis=0) > 0.1
    is_large = activity.replicas[workload] > 2
    prior_sd = np.where(is_job | is_large, _WIDE_PLACEBO_SD, _PLACEBO_SD)
    # If a small workload is always next to every replica of the victim, nothing shows what it would do from another
    # node. It is then assumed to do little, or no neighbour could be blamed on a cluster whose pods never move.
    rows_while_running = np.bincount(window)[windows] @ (pods[:, : len(chosen)] > 0)
    always_together = np.flatnonzero(overlaps.windows[chosen] >= 0.9 * rows_while_running)
    prior_sd[always_together[~is_large[always_together]]] = _NARROW_PLACEBO_SD

    # A job gets a second placebo for its presence, because its own usage need not show its load on a backend.
    columns = np.hstack([level, np.minimum(pods / activity.replicas[workload], 1)[:, is_job]])
    workload = np.append(workload, workload[is_job])
    prior_sd = np.append(prior_sd, prior_sd[is_job])
    return columns[:, workload != victim], workload[workload != victim], prior_sd[workload != victim]
