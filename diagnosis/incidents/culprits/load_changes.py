"""Divides a shortage of CPU where its main user starts or stops while the node stays full.

The mean usage of a long shortage hides a workload that ran for only a part of it. For example, a node is full for two
hours, and a job takes a quarter of its CPUs for 20 minutes of them. The job is then the culprit of those minutes.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from diagnosis.incidents.steps import find_runs, highest, quantile, sum_rows
from diagnosis.incidents.victims import Episode, PodHarm
from featurestore.records.incidents import SharedResource
from pipeline.node_timeline import NodeSeries

#: The usage must change by this share of the node's CPUs, and by this factor.
_MIN_SHARE: Final = 0.1
_MIN_FACTOR: Final = 4.0
#: Both levels must hold for this long. Two searches overlap by more, so the second one can correct the first.
_HOLD_S: Final = 240
#: The change may take this long.
_RAMP_S: Final = 60


def split_at_load_changes(episode: Episode, harms: Sequence[PodHarm]) -> Iterator[tuple[slice, list[PodHarm]]]:
    """Yield the steps of each part of an episode, with the harm in them. All harm belongs to exactly one part."""
    first = int(episode.steps.start)
    cuts = _find_load_changes(episode)
    cut_times = episode.timeline.times[[first + cut for cut in cuts]]
    for number, (start, stop) in enumerate(pairwise([0, *cuts, episode.steps.stop - first])):
        parts = [
            replace(
                harm,
                slow=harm.slow[start:stop],
                failing=harm.failing[start:stop],
                unresponsive=harm.unresponsive[start:stop],
                waiting=harm.waiting[start:stop],
                casualties=[each for each in harm.casualties if np.sum(cut_times <= each.at) == number],
            )
            for harm in harms
        ]
        yield slice(first + start, first + stop), [harm for harm in parts if harm.casualties or harm.steps.any()]


def _find_load_changes(episode: Episode) -> list[int]:
    """Return the positions in `Episode.steps` at which the workload that has grown most starts or stops."""
    timeline = episode.timeline
    steps = episode.steps
    hold = timeline.count_steps(_HOLD_S)
    span = 2 * hold + timeline.count_steps(_RAMP_S)
    is_comparable = episode.resource.name is SharedResource.CPU and not episode.reference and len(episode.calm) > 0
    if not is_comparable or steps.stop - steps.start < span + 2:
        return []
    names = [pod.workload for pod in timeline.pods]
    usage = sum_rows(episode.usage, names, sorted(set(names)))
    calm_usage = quantile(usage[:, episode.calm], 0.5)[:, np.newaxis]
    min_change = _MIN_SHARE * highest(timeline[NodeSeries.CORES][steps])
    # The first and the last step of an episode are not short.
    spans = sliding_window_view(usage[:, steps][:, 1:-1], span, axis=1)
    before = spans[..., :hold]
    after = spans[..., -hold:]
    has_changed = np.zeros(spans.shape[1], bool)
    for idle, busy in ((before, after), (after, before)):
        low = idle.max(axis=-1)
        high = busy.min(axis=-1)
        growth = high - calm_usage
        is_step = (high - low >= min_change) & (high >= _MIN_FACTOR * low)
        has_changed |= np.any(is_step & (growth == growth.max(axis=0)), axis=0)
    return [each.stop + hold for each in find_runs(has_changed, hold)]
