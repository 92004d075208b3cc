"""Finds the pods that a rollout replaced, so that their successors' memory does not count as growth."""

from collections import defaultdict
from typing import Final, NamedTuple

import numpy as np

from diagnosis.incidents.lifecycle.exits import find_running
from featurestore.array_types import Floats
from pipeline.node_timeline import NodeTimeline, ReportedStatus
from pipeline.objects.workloads import is_batch

#: A successor starts at most this long before or after the end of the pod that it replaces.
_MAX_OFFSET_S: Final = 600


class Replacement(NamedTuple):
    """The rows of a pod and of its successor, and the time at which the first of the two started or ended."""

    old: int
    new: int
    at: float


def find_replacements(timeline: NodeTimeline) -> list[Replacement]:
    """Pair each service's pod that ended, but was not evicted, with one new pod of its workload."""
    is_running = find_running(timeline)
    first = is_running.argmax(axis=1)
    last = timeline.n_steps - 1 - is_running[:, ::-1].argmax(axis=1)
    evicted = {each.pod for each in timeline.exits if each.status is ReportedStatus.EVICTED}
    by_workload = defaultdict[str, list[int]](list)
    for row in np.flatnonzero(is_running.any(axis=1)).tolist():
        by_workload[timeline.pods[row].workload].append(row)
    max_offset = timeline.count_steps(_MAX_OFFSET_S)
    replacements = []
    for workload, rows in by_workload.items():
        if len(rows) < 2 or is_batch(workload):
            continue
        unpaired = sorted(rows, key=lambda row: first[row])
        for old in sorted(rows, key=lambda row: last[row]):
            later = (row for row in unpaired if first[row] > first[old] + 1 and last[row] > last[old])
            new = next((row for row in later if abs(first[row] - last[old]) <= max_offset), None)
            if new is not None and timeline.pods[old].name not in evicted:
                unpaired.remove(new)
                replacements.append(Replacement(old, new, timeline.times[min(first[new], last[old] + 1)]))
    return replacements


def remove_overlaps(timeline: NodeTimeline, usage: Floats) -> Floats:
    """Count only the larger of a pod and its successor while both run. The shape is (n_pods, n_steps)."""
    usage = usage.copy()
    for old, new, _ in find_replacements(timeline):
        usage[new] -= np.nan_to_num(np.minimum(usage[old], usage[new]))
    return usage


def measure_overlap(timeline: NodeTimeline, usage: Floats) -> Floats:
    """Return what `remove_overlaps` leaves out in each step."""
    return np.asarray(np.nansum(usage - remove_overlaps(timeline, usage), axis=0))
