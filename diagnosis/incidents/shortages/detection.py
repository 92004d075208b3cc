"""Finds when a node ran short of CPU, disk I/O, disk space or a counted resource. `memory` does so for memory."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from diagnosis.incidents.lifecycle.exits import SKEW_S, Casualty, find_running
from diagnosis.incidents.steps import divide, highest, quantile, trailing_max
from featurestore.array_types import Floats, Mask
from pipeline.monitoring.counted_resources import FULL_SHARE, CountedResource
from pipeline.node_timeline import SATURATED_DISK_QUEUE, SATURATED_DISK_SHARE, NodeSeries, NodeTimeline, PodSeries

FULL_CPU: Final = 0.85
HIGH_STEAL: Final = 0.1
#: A pod that waits for this share of the time can fail its probes.
SEVERE_WAIT: Final = 0.2
#: Journals and metadata make the written bytes differ from the added space by up to this share.
_WRITE_OVERHEAD: Final = 0.25
#: By default, the kubelet evicts pods when the file system of the images is this full.
_FULL_SPACE: Final = 0.85


@dataclass(frozen=True, slots=True)
class Shortage:
    """When a node lacked one resource.

    Attributes:
        steps: When it did, shape (n_steps,).
        casualties: The exits that were due to the lack of this resource. Only `exit_causes` adds them.
        doubtful: Those among them that may have had another cause.
        exposed: When each pod is known to have lacked it, shape (n_pods, n_steps). If None, its waiting decides.
        is_stolen: When the hypervisor took the resource, shape (n_steps,), or None.
    """

    steps: Mask
    casualties: Sequence[Casualty] = ()
    doubtful: Sequence[Casualty] = ()
    exposed: Mask | None = None
    is_stolen: Mask | None = None


def mark_casualties(timeline: NodeTimeline, casualties: Sequence[Casualty]) -> Mask:
    """Return the steps at which exits occurred."""
    steps = np.zeros(timeline.n_steps, bool)
    steps[[timeline.find_step(casualty.at) for casualty in casualties]] = True
    return steps


#: A change in the usage of a device is recent for this long.
_RECENT_CHANGE_S: Final = 1800


def find_cpu_shortage(timeline: NodeTimeline, casualties: Sequence[Casualty]) -> Shortage:
    """Find when few CPUs were idle, or the hypervisor took them."""
    of_pods = divide(np.nansum(timeline[PodSeries.CPU], axis=0), timeline[NodeSeries.CORES])
    is_full = np.fmax(timeline[NodeSeries.CPU_BUSY], of_pods) >= FULL_CPU
    is_stolen = timeline[NodeSeries.CPU_STEAL] >= HIGH_STEAL
    return Shortage(is_full | is_stolen, is_stolen=is_stolen)


def find_disk_shortage(timeline: NodeTimeline, casualties: Sequence[Casualty]) -> Shortage:
    """Find when a disk was saturated. Without node-exporter, several pods must wait for I/O at once."""
    busy = timeline[NodeSeries.DISK_BUSY]
    is_saturated = (busy >= SATURATED_DISK_SHARE) | (timeline[NodeSeries.DISK_QUEUE] >= SATURATED_DISK_QUEUE)
    n_waiting = (timeline[PodSeries.IO_WAIT] >= SEVERE_WAIT).sum(axis=0)
    return Shortage(is_saturated | (np.isnan(busy) & (n_waiting >= 2)))


def find_count_shortage(
    resource: CountedResource, timeline: NodeTimeline, casualties: Sequence[Casualty]
) -> Shortage:
    """Find when a counted resource was used up. Every pod of the node, or of the full device, then lacks it.

    Some programs reserve a whole device at their start, so a device is short only if its usage has changed recently.
    """
    limit = timeline[resource.limit]
    is_full = divide(timeline[resource.used], limit) >= FULL_SHARE
    exposed = np.broadcast_to(is_full, (len(timeline.pods), timeline.n_steps))
    if resource.device_label:
        used = timeline[resource.used]
        recent = timeline.count_steps(_RECENT_CHANGE_S)
        has_changed = trailing_max(used, recent) + trailing_max(-used, recent) >= resource.min_growth
        is_full = is_full & has_changed
        exposed = (divide(timeline[resource.of_pods], limit) >= FULL_SHARE) & has_changed
    return Shortage(is_full, exposed=exposed)


def find_space_shortage(timeline: NodeTimeline, casualties: Sequence[Casualty]) -> Shortage:
    """Return no shortage. The kubelet evicts before writes fail, so only its evictions show one."""
    nobody = np.zeros((len(timeline.pods), timeline.n_steps), bool)
    return Shortage(np.zeros(timeline.n_steps, bool), exposed=nobody)


def is_space_full(timeline: NodeTimeline, at: float) -> bool:
    """Return whether a file system was full enough for an eviction just before a time."""
    steps = timeline.around(at, SKEW_S, 0)
    return bool(
        highest(divide(timeline[NodeSeries.SPACE_USED][steps], timeline[NodeSeries.SPACE_TOTAL][steps]))
        >= _FULL_SPACE
    )


def measure_io(timeline: NodeTimeline, series: PodSeries) -> Floats:
    """Return a rate of disk I/O. Its counter is absent until a pod's first operation, which means zero."""
    rates = timeline[series]
    has_begun = np.logical_or.accumulate(np.isfinite(rates), axis=1)
    return np.where(find_running(timeline) & ~has_begun & timeline.has(series), 0.0, rates)


def estimate_space(timeline: NodeTimeline) -> Floats:
    """Estimate the space that each pod has added, which containerd does not report, from its writes.

    A database overwrites its files, so a pod's usual rate of writes counts only if the disk filled at that rate.
    """
    rates = measure_io(timeline, PodSeries.WRITTEN_BYTES)
    is_running = find_running(timeline)
    usual = quantile(np.nan_to_num(rates[:, is_running.any(axis=0)]), 0.25)
    added = rates if _keeps_all_writes(timeline) else (rates - 2 * usual[:, np.newaxis]).clip(min=0)
    return np.where(
        is_running & timeline.has(PodSeries.WRITTEN_BYTES), np.nancumsum(added, axis=1) * timeline.step_s, np.nan
    )


def _keeps_all_writes(timeline: NodeTimeline) -> bool:
    """Return whether the used space grew by what the pods wrote, in both halves of the time before its peak."""
    used = timeline[NodeSeries.SPACE_USED]
    measured = np.flatnonzero(np.isfinite(used))
    if not len(measured):
        return False
    peak = int(used[measured].argmax())
    bounds = measured[[0, peak // 2, peak]]
    written = np.nansum(timeline[PodSeries.WRITTEN_BYTES], axis=0).cumsum() * timeline.step_s
    kept = divide(np.diff(used[bounds]), np.diff(written[bounds]))
    return bool((np.abs(kept - 1) <= _WRITE_OVERHEAD).all())
