"""Finds the workloads that failed together on one node, although no measured resource ran short."""

from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from featurestore.incidents.exits import SKEW_S, Casualty, ExitKind, find_running
from featurestore.incidents.victims import LOOP_GAP_S
from pipeline.node_timeline import NodeTimeline

_MIN_WORKLOADS: Final = 3
_KINDS: Final = (ExitKind.CRASH, ExitKind.FAILED_PROBE, ExitKind.OTHER_EVICTION)
#: A pod that has run for longer than the kubelet's longest back-off is neither in a crash loop nor in a rollout.
_SETTLED_S: Final = 360


def find_joint_failures(timeline: NodeTimeline, casualties: Sequence[Casualty]) -> Iterator[list[Casualty]]:
    """Yield the exits of each group, including those with which several of its pods failed again."""
    is_running = find_running(timeline)
    onsets = []
    for casualty in list_onsets(timeline, casualties):
        long_before = slice(timeline.find_step(casualty.at - _SETTLED_S))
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
        if len({timeline.pods[each.row].workload for each in group}) >= _MIN_WORKLOADS:
            yield group
