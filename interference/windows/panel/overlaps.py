"""Measure how long and how often a victim ran next to each other workload."""

from dataclasses import dataclass

import numpy as np

from featurestore.array_types import Floats, Ints, Mask, Singles
from featurestore.records.hourly_loss import Claim
from interference.windows.panel.exposure import Activity, NodeExposure
from interference.windows.panel.panel import Panel
from interference.windows.panel.signals import SignalRows
from interference.windows.types import BUSY_ACTIVITY, RESOURCES

#: See `WindowOverlaps.has_contrast`.
_MANY_NODES = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class WindowOverlaps:
    """The overlap of one victim with each of the N workloads with which it shared a node. Shapes are (N,).

    Attributes:
        workload: Workload codes, ascending.
        windows: Number of the victim's rows next to the workload.
        minutes: The time for which they shared a node, summed over the victim's pods.
        incident_minutes: The part of it in which that node had an incident.
        exposure: Sum of the workload's activity over these rows.
        variation: Sum of the squared rises of that activity above its mean next to each of the victim's pods. A
            regression learns about the workload in proportion to it.
        incident_variation: The part of it within incidents.
        crowded_variation: The part of it within incidents of crowding.
        affected_share: Share of the victim's requests that ran next to the busy workload.
        burst_windows: Mean number of consecutive rows in which it was busy.
        has_contrast: Whether the victim ran on many nodes with it, and on many without it.
        last_window: The last window in which they shared one.
    """

    workload: Ints
    windows: Ints
    minutes: Floats
    incident_minutes: Floats
    exposure: Floats
    variation: Floats
    incident_variation: Floats
    crowded_variation: Floats
    affected_share: Floats
    burst_windows: Floats
    has_contrast: Mask
    last_window: Ints


def summarize_overlaps(panel: Panel, activity: Activity, signal: SignalRows, nearby: NodeExposure) -> WindowOverlaps:
    """Sum the entries of `nearby`, which has one for each neighbour and each row next to it, in that order."""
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

    shared_presence = panel.presence[panel_row] * np.minimum(pods.data, 1)
    minutes = total(shared_presence) * panel.window_s / 60
    last_window = np.maximum.reduceat(panel.window[panel_row], first)
    work = signal.measure_work(panel).astype(np.float64)
    is_busy = mean_activity >= BUSY_ACTIVITY
    affected_share = total(work[row] * is_busy) / work.sum()

    _, pod, rows_of_pod = np.unique(panel.pod[signal.rows], return_inverse=True, return_counts=True)
    meeting = neighbour * len(rows_of_pod) + pod[row]
    usual_activity = np.bincount(meeting, mean_activity)[meeting] / rows_of_pod[pod[row]]
    variation = np.maximum(mean_activity - usual_activity, 0.0) ** 2
    is_in_incident = ~panel.is_unclaimed(panel_row, Claim.INCIDENT)
    is_crowded = ~panel.is_unclaimed(panel_row, Claim.CROWDED)

    is_next_row = np.diff(row, prepend=-2) == 1
    is_same_neighbour = np.diff(neighbour, prepend=-1) == 0
    follows_busy_row = np.roll(is_busy, 1) & is_next_row & is_same_neighbour
    n_bursts = total(is_busy & ~follows_busy_row).clip(min=1)
    n_busy_rows = total(is_busy).clip(min=1)

    has_met = np.zeros((len(windows), len(panel.nodes)), bool)
    has_met[neighbour, panel.node[panel_row]] = True
    victim_nodes = np.unique(panel.node[signal.rows])
    nodes_with = has_met.sum(axis=1)
    nodes_without = len(victim_nodes) - nodes_with
    has_contrast = np.minimum(nodes_with, nodes_without) >= _MANY_NODES
    return WindowOverlaps(
        workload=nearby.workload,
        windows=windows,
        minutes=minutes,
        incident_minutes=total(shared_presence * is_in_incident) * panel.window_s / 60,
        exposure=total(mean_activity),
        variation=total(variation),
        incident_variation=total(variation * is_in_incident),
        crowded_variation=total(variation * is_crowded),
        affected_share=affected_share,
        burst_windows=n_busy_rows / n_bursts,
        last_window=last_window.astype(np.int64),
        has_contrast=has_contrast,
    )
