"""Finds where a large user of CPU starts or stops while a node stays full.

The mean usage of a long shortage hides a workload that ran for only a part of it. For example, a node is full for two
hours, and a job takes a quarter of its CPUs for 20 minutes of them. The job is then the culprit of those minutes.
"""

from typing import Final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from featurestore.incidents.steps import find_runs, highest, sum_rows
from pipeline.node_timeline import NodeSeries, NodeTimeline, PodSeries

#: The usage must change by this share of the node's CPUs, and by this factor.
_MIN_SHARE: Final = 0.1
_MIN_FACTOR: Final = 4.0
#: Both levels must hold for this long. Two searches overlap by more, so the second one can correct the first.
_HOLD_S: Final = 240
#: The change may take this long.
_RAMP_S: Final = 60


def find_load_changes(timeline: NodeTimeline, run: slice) -> list[int]:
    """Return the steps of a run of a shortage at which a workload's usage changed, at least `_HOLD_S` apart."""
    hold = timeline.count_steps(_HOLD_S)
    span = 2 * hold + timeline.count_steps(_RAMP_S)
    if run.stop - run.start < span:
        return []
    names = [pod.workload for pod in timeline.pods]
    usage = sum_rows(timeline[PodSeries.CPU][:, run], names, sorted(set(names)))
    min_change = _MIN_SHARE * highest(timeline[NodeSeries.CORES][run])
    spans = sliding_window_view(usage[usage.max(axis=1) >= min_change], span, axis=1)
    before = spans[..., :hold]
    after = spans[..., -hold:]
    has_changed = np.zeros(spans.shape[1], bool)
    for idle, busy in ((before, after), (after, before)):
        low = idle.max(axis=-1)
        high = busy.min(axis=-1)
        has_changed |= np.any((high - low >= min_change) & (high >= _MIN_FACTOR * low), axis=0)
    return [int(run.start) + each.stop - 1 + hold for each in find_runs(has_changed, hold)]
