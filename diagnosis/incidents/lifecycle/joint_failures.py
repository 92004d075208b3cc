"""Finds the workloads that failed together on one node, although no measured resource ran short."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np
import scipy

from diagnosis.incidents.lifecycle.exits import SKEW_S, Casualty, ExitKind, find_running
from pipeline.node_timeline import LOOP_GAP_S, SETTLED_S, NodeTimeline

#: This many workloads that fail together are a problem, even without a known cause.
MIN_WORKLOADS: Final = 3
#: Restarts on different nodes are a joint failure only if chance joins that many less often than this.
_MAX_CHANCE: Final = 0.001
_KINDS: Final = (ExitKind.CRASH, ExitKind.FAILED_PROBE, ExitKind.OTHER_EVICTION)


def find_joint_failures(timeline: NodeTimeline, casualties: Sequence[Casualty]) -> Iterator[list[Casualty]]:
    """Yield the exits of each group, including those with which several of its pods failed again."""
    is_running = find_running(timeline)
    onsets = []
    for casualty in list_onsets(timeline, casualties):
        long_before = slice(timeline.find_step(casualty.at - SETTLED_S))
        if is_running[casualty.row, long_before].any():
            onsets.append(casualty)
    taken = set[Casualty]()
    for group in group_onsets(timeline, onsets):
        if not taken.isdisjoint(group):
            continue
        rows = {each.row for each in group}
        later = [each for each in casualties if each.row in rows and each.kind in _KINDS and each.at > group[-1].at]
        for position, casualty in enumerate(later):
            adjacent = later[max(position - 1, 0) : position + 2]
            is_joint = any(each.row != casualty.row and abs(each.at - casualty.at) <= SKEW_S for each in adjacent)
            if is_joint and casualty.at - group[-1].at <= LOOP_GAP_S:
                group.append(casualty)
        taken.update(group)
        yield group


def list_onsets(timeline: NodeTimeline, casualties: Sequence[Casualty]) -> Iterator[Casualty]:
    """Yield the failures that continue no crash loop, and that spared the replicas on other nodes."""
    last_exits: dict[int, float] = {}
    for casualty in casualties:
        is_repeat = casualty.at - last_exits.get(casualty.row, -np.inf) <= LOOP_GAP_S
        last_exits[casualty.row] = casualty.at
        if casualty.kind in _KINDS and not is_repeat:
            elsewhere = timeline.restarts_elsewhere.get(timeline.pods[casualty.row].workload, np.empty(0))
            if not (np.abs(elsewhere - casualty.at) <= SKEW_S).any():
                yield casualty


def group_onsets(timeline: NodeTimeline, onsets: Sequence[Casualty]) -> Iterator[list[Casualty]]:
    """Yield the failures that closely follow each one, if they hit enough workloads. The groups can overlap."""
    for first in onsets:
        group = [each for each in onsets if 0 <= each.at - first.at <= SKEW_S]
        if len({timeline.pods[each.row].workload for each in group}) >= MIN_WORKLOADS:
            yield group


def count_companions(timeline: NodeTimeline, casualty: Casualty) -> int:
    """Count the other workloads, on any node, that began to fail with an exit."""
    margin_s = _find_margin(timeline)
    restarts = timeline.first_restarts
    first, stop = (bisect_left(restarts, (casualty.at + offset_s, "")) for offset_s in (-margin_s, margin_s + 1))
    workloads = {workload for _, workload in restarts[first:stop]}
    own = timeline.pods[casualty.row].workload
    return len(workloads) - 1 if own in workloads else 0


def is_joint_failure(timeline: NodeTimeline, casualty: Casualty) -> bool:
    """Return whether an exit has more companions than the cluster's other restarts make likely (a Poisson test)."""
    companions = count_companions(timeline, casualty)
    if companions + 1 < MIN_WORKLOADS:
        return False
    restarts = timeline.first_restarts
    span_s = max(restarts[-1][0] - restarts[0][0], LOOP_GAP_S)
    expected = (len(restarts) - companions - 1) * 2 * _find_margin(timeline) / span_s
    return bool(scipy.special.pdtrc(companions - 1, expected) < _MAX_CHANCE)


def _find_margin(timeline: NodeTimeline) -> float:
    """One exporter dates all restarts, so those of one moment differ by about one scrape."""
    return max(timeline.step_s, SKEW_S / 2)
