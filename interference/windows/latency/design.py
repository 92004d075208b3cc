"""Build the window model's regression input for one victim."""

from dataclasses import replace

import numpy as np

from featurestore.array_types import Floats, Ints, Mask, Singles
from featurestore.records.verdicts import Signal
from interference.windows.latency.base_load import remove_base_load
from interference.windows.latency.shared_slowness import SharedSlowness
from interference.windows.panel.covariates import build_own_covariates, choose_block_length
from interference.windows.panel.exposure import Activity
from interference.windows.panel.neighbour_choice import choose_neighbours
from interference.windows.panel.overlaps import WindowOverlaps, summarize_overlaps
from interference.windows.panel.panel import HEAVY_USAGE, Panel
from interference.windows.panel.signals import SignalRows, read_slow_requests
from interference.windows.types import (
    RESOURCES,
    USAGE_ERROR,
    Part,
    VictimNeighbours,
    WindowDesign,
    WindowOptions,
)

#: An exposure is steady if it varies less than this within the victim's pods, in multiples of the busy usage.
_MIN_VARIATION = 0.08


#: Prior standard deviation of a workload's effect from any node.
_PLACEBO_SD = 0.1
#: The same for jobs and large workloads, which often load a shared backend or follow the victim's traffic.
_WIDE_PLACEBO_SD = 0.2
#: The same for a small workload that is always next to every replica of the victim.
_NARROW_PLACEBO_SD = 0.04
#: Workloads that were never neighbours get a placebo while there are fewer than this many.
_MAX_PLACEBOS = 50


def build_design(
    panel: Panel,
    activity: Activity,
    signal: SignalRows,
    crowding: Floats,
    options: WindowOptions,
    shared: SharedSlowness | None = None,
) -> tuple[WindowDesign, WindowOverlaps]:
    """Build one victim's regression input, and describe its overlaps with other workloads.

    Args:
        panel: The windows.
        activity: The activity of all workloads.
        signal: The victim's response.
        crowding: The result of `nodes.measure_crowding`.
        options: Hyperparameters.
        shared: The slowness that workloads have in common, which is known only after a first fit.
    """
    rows = signal.rows
    design = build_own_design(panel, activity, signal, crowding)
    victim = design.victim
    windows = np.unique(design.window)
    nearby = activity.measure_exposure(rows)
    overlaps = summarize_overlaps(panel, activity, signal, nearby)

    usage = panel.busy_usage[nearby.workload] / list(HEAVY_USAGE.values())
    signals = _list_responses(panel, signal, shared)
    weight = _weigh_neighbours(overlaps, usage)
    chosen = choose_neighbours(panel, signals, nearby.sum_resources(), weight, options.max_neighbours)
    exposure = nearby.to_dense(chosen).reshape(len(rows), -1)
    workload = nearby.workload[chosen]
    usable = activity.is_used[workload]
    varies = usable & _find_varying(exposure, design.pod, overlaps.windows[chosen])
    neighbours = VictimNeighbours(workload=workload, usable=usable, varies=varies, usage=usage[chosen])
    remove_base_load(exposure, design)

    covariates = dict(design.covariates)
    peers = design.peers
    if shared is not None:
        covariates[Part.NODE] = shared.measure_node_slowness(rows)
        # A service that is usually on the victim's node shares its aggressors, so it is no control.
        pod_windows = activity.cluster_pods[np.ix_(nearby.workload, windows)].sum(axis=1)
        is_companion = overlaps.windows > np.sqrt(len(rows) * pod_windows) / 2
        peers = shared.find_peers(victim, nearby.workload[is_companion])[windows]
    placebos, placebo_workload, placebo_sd = _build_placebos(activity, victim, design.window, overlaps, chosen)
    design = replace(
        design,
        neighbours=neighbours,
        exposure=exposure,
        covariates=covariates,
        peers=peers,
        placebos=placebos,
        placebo_workload=placebo_workload,
        placebo_sd=placebo_sd,
    )
    return design, overlaps


def build_own_design(panel: Panel, activity: Activity, signal: SignalRows, crowding: Floats) -> WindowDesign:
    """Like `build_design`, without neighbours, peers and placebos."""
    rows = signal.rows
    node = panel.node[rows].astype(np.int64)
    window = panel.window[rows].astype(np.int64)
    covariates = build_own_covariates(panel, rows, activity.per_row[rows, 1:])
    covariates[Part.OVERCOMMITTED] = crowding[node, window]
    nobody = np.zeros(0, np.int64)
    no_flags = activity.is_used[nobody]
    no_series = np.zeros((len(np.unique(window)), 0))
    return WindowDesign(
        victim=int(panel.workload[signal.rows[0]]),
        response=signal.response,
        noise=signal.noise,
        latency_sum=panel.latency_sum[rows],
        pod=np.unique(panel.pod[rows], return_inverse=True)[1],
        window=window,
        node=node,
        node_classes=tuple(codes[node] for codes in panel.node_classes),
        windows_per_block=choose_block_length(panel),
        neighbours=VictimNeighbours(
            workload=nobody, usable=no_flags, varies=no_flags, usage=panel.busy_usage[nobody]
        ),
        exposure=np.zeros((len(rows), 0), np.float32),
        covariates=covariates,
        peers=no_series,
        placebos=no_series,
        placebo_workload=nobody,
        placebo_sd=np.zeros(0),
    )


def _list_responses(panel: Panel, signal: SignalRows, shared: SharedSlowness | None) -> list[SignalRows]:
    """Return the responses in which a neighbour can show that it belongs in the fit of a signal."""
    signals = [signal]
    if signal.name != Signal.LATENCY:
        return signals
    if tail := read_slow_requests(panel, signal):  # A pair that only the tail shows needs a fit of the mean too.
        signals.append(tail)
    if shared:  # In the residual of the first fit, the main aggressors no longer hide the others.
        signals.append(replace(signal, response=shared.local[signal.rows].astype(np.float64)))
    return signals


def _weigh_neighbours(overlaps: WindowOverlaps, usage: Floats) -> Floats:
    """Return how much each neighbour used next to the victim."""
    heaviest_usage = np.fmax.reduce(usage, axis=1)
    weight: Floats = np.nan_to_num(heaviest_usage, nan=1.0).clip(max=np.exp(2))
    return overlaps.exposure * weight


def _find_varying(exposure: Singles, pod: Ints, shared_windows: Ints) -> Mask:
    """Flag the activity that changes during the life of a pod by more than errors of measurement, shape (A, 3)."""
    is_first = np.diff(pod, prepend=-1) != 0
    level = np.einsum("nk,nk->k", exposure, exposure)
    pod_sums = np.add.reduceat(exposure, np.flatnonzero(is_first))
    between_pods = (1 / np.bincount(pod)) @ pod_sums**2
    within_pods = level - between_pods
    # Errors are independent, so they contribute their whole variance to the difference between two windows.
    steps = np.diff(exposure, axis=0)
    step_squares = ~is_first[1:] @ steps**2
    errors = np.minimum(step_squares / 2, USAGE_ERROR**2 * level)
    variation = (within_pods - errors).reshape(-1, len(RESOURCES))
    varies: Mask = variation > _MIN_VARIATION**2 * shared_windows[:, None]
    return varies


def _build_placebos(
    activity: Activity, victim: int, window: Ints, overlaps: WindowOverlaps, chosen: Ints
) -> tuple[Floats, Ints, Floats]:
    """Return the cluster-wide activity of other workloads, the workload of each column, and its prior deviation."""
    windows = np.unique(window)
    workload = overlaps.workload[chosen]
    active = np.flatnonzero(activity.cluster_activity.any(axis=1))
    never_met = np.setdiff1d(active, overlaps.workload, assume_unique=True)
    if len(workload) + len(never_met) <= _MAX_PLACEBOS:
        workload = np.concatenate([workload, never_met])
    cells = np.ix_(workload, windows)
    replicas = activity.replicas[workload]
    pods = activity.cluster_pods[cells].T.astype(np.float64)
    level = activity.cluster_activity[cells].T / replicas

    is_job = (pods == 0).mean(axis=0) > 0.1
    is_large = replicas > 2
    prior_sd = np.where(is_job | is_large, _WIDE_PLACEBO_SD, _PLACEBO_SD)
    # If a small workload is always next to every replica of the victim, nothing shows what it would do from another
    # node. It is then assumed to do little, or no neighbour could be blamed on a cluster whose pods never move.
    is_running = pods[:, : len(chosen)] > 0
    rows_while_running = np.bincount(window)[windows] @ is_running
    always_together = np.flatnonzero(overlaps.windows[chosen] >= 0.9 * rows_while_running)
    prior_sd[always_together[~is_large[always_together]]] = _NARROW_PLACEBO_SD

    # A job gets a second placebo for its presence, because its own usage need not show its load on a backend.
    presence = np.minimum(pods / replicas, 1)
    columns = np.hstack([level, presence[:, is_job]])
    workload = np.append(workload, workload[is_job])
    prior_sd = np.append(prior_sd, prior_sd[is_job])
    is_other = workload != victim
    return columns[:, is_other], workload[is_other], prior_sd[is_other]
