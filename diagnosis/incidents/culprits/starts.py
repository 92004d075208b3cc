"""Tells whether a culprit took the CPU or the disk because its pods were starting.

A *start* is the first minutes of a new pod, or of a container after an exit. Such usage ends by itself, so it needs
another fix than that of a workload which arrives and stays busy.
"""

from typing import Final

import numpy as np

from diagnosis.incidents.lifecycle.exits import SKEW_S, find_running
from diagnosis.incidents.steps import mean
from diagnosis.incidents.victims import Episode
from featurestore.records.incidents import CRASH_LOOP, STARTING
from pipeline.node_timeline import LOOP_GAP_S
from pipeline.objects.workloads import is_batch

_MOST: Final = 0.5
_START_S: Final = 300
#: A pod must run for this long after a shortage to show its usual usage. Otherwise it may only have been deleted.
_SETTLED_S: Final = 120


def name_starts(episode: Episode, workload: str) -> str:
    """Return `STARTING` or `CRASH_LOOP` if such starts have most of a workload's usage in a shortage, or else "".

    They must also have most of it at the beginning, because a shortage can itself cause restarts and new replicas.
    """
    if episode.resource.is_amount or is_batch(workload) or not len(episode.acute):
        return ""
    rows = [row for row, pod in enumerate(episode.timeline.pods) if pod.workload == workload]
    usage = np.nan_to_num(episode.usage[rows][:, episode.acute])
    times = episode.timeline.times[episode.acute]
    for origin, list_starts in ((CRASH_LOOP, _list_looping_starts), (STARTING, _list_settling_starts)):
        of_starts = np.zeros_like(usage)
        for position, row in enumerate(rows):
            for at in list_starts(episode, row):
                is_starting = (times + episode.timeline.step_s > at) & (times < at + _START_S)
                of_starts[position, is_starting] = usage[position, is_starting]
        came_first = of_starts[:, 0].sum() > _MOST * usage[:, 0].sum()
        if came_first and of_starts.sum() > _MOST * usage.sum():
            return origin
    return ""


def _list_starts(episode: Episode, row: int) -> list[float]:
    """Return the times of a pod's restarts, and of its arrival if that was seen."""
    timeline = episode.timeline
    is_running = find_running(timeline)
    first_seen = float(timeline.times[is_running[row].argmax()])
    node_first_seen = timeline.times[is_running.any(axis=0).argmax()]
    arrival = [first_seen] if first_seen > node_first_seen + SKEW_S else []
    own_exits = (each for each in timeline.exits if each.pod == timeline.pods[row].name)
    return sorted([*arrival, *(each.at for each in own_exits if not each.status.ends_pod)])


def _list_looping_starts(episode: Episode, row: int) -> list[float]:
    """Return a pod's starts around an episode if at least two more followed the first."""
    starts = [at for at in _list_starts(episode, row) if episode.start - LOOP_GAP_S <= at < episode.end + LOOP_GAP_S]
    return starts if len(starts) > 2 else []


def _list_settling_starts(episode: Episode, row: int) -> list[float]:
    """Return a pod's starts if it went on running after the episode, at less than half of its peak in it."""
    usage = episode.usage[row]
    later = usage[episode.steps.stop :][: episode.timeline.count_steps(_SETTLED_S)]
    has_run_on = np.isfinite(later).sum() == episode.timeline.count_steps(_SETTLED_S)
    has_settled = has_run_on and mean(later) < _MOST * np.nan_to_num(usage[episode.acute]).max()
    return _list_starts(episode, row) if has_settled else []
