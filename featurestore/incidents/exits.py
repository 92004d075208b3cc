"""Decides why each pod or container ended, because the status that Kubernetes reports can mislead.

- With cgroup v1, a container can keep the reason ``OOMKilled`` from another container's kill. A kill has code 137.
- The runtime can miss a kill, and report only that code. The node's counter of kills confirms it.
- An evicted pod that exits cleanly looks completed, and that of a StatefulSet or DaemonSet is deleted at once.
"""

import math
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

import numpy as np

from featurestore.array_types import Mask
from featurestore.incidents.steps import find_runs, list_true, widen
from featurestore.records.incidents import HarmKind
from pipeline.node_timeline import NodeSeries, NodeTimeline, PodExit, PodSeries, ReportedStatus
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import WorkloadName

#: Two exporters can report one event this many seconds apart: a scrape interval of up to 60 s, and the 15 s by which
#: cAdvisor's samples can lag. A larger value joins unrelated events.
SKEW_S: Final = 75
#: Three failed probes and the grace period take about this long.
PROBE_DELAY_S: Final = 120
_SIGKILL: Final = 137
#: The exit codes of a container that the kubelet stops.
_STOPPED: Final = (0, _SIGKILL, 143)
#: Without kube-state-metrics, a node counts as lost if its scrapes fail for this long.
_MIN_OUTAGE_S: Final = 180


class ExitKind(Enum):
    """Why a pod or container ended."""

    KILL = auto()
    FAILED_PROBE = auto()
    CRASH = auto()
    MEMORY_EVICTION = auto()
    SPACE_EVICTION = auto()
    OTHER_EVICTION = auto()
    #: An eviction while the node reported no pressure.
    UNEXPLAINED_EVICTION = auto()
    LOST_NODE = auto()

    @property
    def harm(self) -> HarmKind:
        """The harm that it is reported as."""
        if self is ExitKind.KILL:
            return HarmKind.OOM_KILL
        if self is ExitKind.LOST_NODE:
            return HarmKind.UNAVAILABLE
        if self in (ExitKind.FAILED_PROBE, ExitKind.CRASH):
            return HarmKind.RESTART
        return HarmKind.EVICTION


class Casualty(NamedTuple):
    """An interpreted exit of the pod in a `row` of the timeline."""

    row: int
    at: float
    kind: ExitKind
    memory_limit: float = math.nan
    container: str = ""


#: The counters come first, because a condition lasts for minutes and does not tell space from inodes.
_COUNTERS: Final = {
    NodeSeries.MEMORY_EVICTIONS: ExitKind.MEMORY_EVICTION,
    NodeSeries.SPACE_EVICTIONS: ExitKind.SPACE_EVICTION,
    NodeSeries.OTHER_EVICTIONS: ExitKind.OTHER_EVICTION,
}
EVICTION_SIGNALS: Final = _COUNTERS | {
    NodeSeries.MEMORY_PRESSURE: ExitKind.MEMORY_EVICTION,
    NodeSeries.DISK_PRESSURE: ExitKind.SPACE_EVICTION,
}


def find_running(timeline: NodeTimeline) -> Mask:
    """Return when each pod reported any usage, shape (n_pods, n_steps)."""
    return np.asarray(np.isfinite(timeline[PodSeries.WORKING_SET]) | np.isfinite(timeline[PodSeries.CPU]))


def find_outages(timeline: NodeTimeline) -> list[slice]:
    """Return the periods in which a node that had been working was not ready, or could not be scraped."""
    if timeline.has(NodeSeries.READY):
        state = timeline[NodeSeries.READY]
        min_steps = 1
    else:
        state = timeline[NodeSeries.SCRAPED]
        min_steps = timeline.count_steps(_MIN_OUTAGE_S)
    has_worked = np.logical_or.accumulate(state == 1)
    return [run for run in find_runs(has_worked & (state == 0)) if run.stop - run.start >= min_steps]


def list_casualties(timeline: NodeTimeline) -> list[Casualty]:
    """Return the kills, restarts and evictions, and the pods that were lost with their node, in time order."""
    rows = {pod.name: row for row, pod in enumerate(timeline.pods)}
    outages = find_outages(timeline)
    casualties = list(_find_lost_pods(timeline, outages))
    for pod_exit in timeline.exits:
        row = rows[pod_exit.pod]
        if pod_exit.status in (ReportedStatus.EVICTED, ReportedStatus.COMPLETED):
            kind = _classify_eviction(timeline, pod_exit)
        else:
            kind = _classify_restart(timeline, pod_exit, row)
        steps = timeline.around(pod_exit.at, PROBE_DELAY_S, 0)
        follows_outage = any(run.start < steps.stop and steps.start < run.stop for run in outages)
        if kind and not (follows_outage and kind.harm is HarmKind.RESTART):  # A reboot restarts all containers.
            casualties.append(Casualty(row, pod_exit.at, kind, pod_exit.memory_limit, pod_exit.container))
    casualties += list(_find_deleted_pods(timeline, casualties))
    return sorted(casualties, key=lambda casualty: (casualty.at, casualty.row))


def _classify_restart(timeline: NodeTimeline, pod_exit: PodExit, row: int) -> ExitKind:
    probes = timeline[PodSeries.FAILED_LIVENESS][row, timeline.around(pod_exit.at, PROBE_DELAY_S, timeline.step_s)]
    has_failed_probes = (probes > 0).any()
    kills = timeline[NodeSeries.OOM_KILLS][timeline.around(pod_exit.at, SKEW_S / 2, SKEW_S / 2)]
    may_be_killed = pod_exit.code == _SIGKILL or math.isnan(pod_exit.code)
    if may_be_killed and pod_exit.status is ReportedStatus.OOM_KILLED:
        is_refuted = has_failed_probes and (kills == 0).all()
        return ExitKind.FAILED_PROBE if is_refuted else ExitKind.KILL
    if has_failed_probes:
        return ExitKind.FAILED_PROBE
    if may_be_killed and (kills > 0).any() and not _has_reported_kill(timeline, pod_exit.at):
        return ExitKind.KILL
    if np.isnan(probes).all() and pod_exit.code in _STOPPED:
        return ExitKind.FAILED_PROBE
    return ExitKind.CRASH


def _has_reported_kill(timeline: NodeTimeline, at: float) -> bool:
    """Return whether another container explains the node's count of kills."""
    return any(each.status is ReportedStatus.OOM_KILLED and abs(each.at - at) <= SKEW_S for each in timeline.exits)


def _classify_eviction(timeline: NodeTimeline, pod_exit: PodExit) -> ExitKind | None:
    steps = timeline.around(pod_exit.at, SKEW_S, SKEW_S)
    for series, kind in EVICTION_SIGNALS.items():
        if (timeline[series][steps] > 0).any():
            return kind
    return ExitKind.UNEXPLAINED_EVICTION if pod_exit.status is ReportedStatus.EVICTED else None


def _find_deleted_pods(timeline: NodeTimeline, reported: Sequence[Casualty]) -> Iterator[Casualty]:
    """Match the evictions that the kubelet counted with services that vanished, if that is unambiguous."""
    is_running = find_running(timeline)
    node_goes_on = widen(np.logical_or.reduce(is_running), 1, 0)
    vanishes = np.zeros_like(is_running)
    vanishes[:, 1:-2] = is_running[:, :-3] & ~is_running[:, 1:-2] & node_goes_on[3:]
    vanishes[[row for row, pod in enumerate(timeline.pods) if is_batch(pod.workload)]] = False
    evicted = [casualty for casualty in reported if casualty.kind.harm is HarmKind.EVICTION]
    vanishes[[casualty.row for casualty in evicted]] = False
    skew = timeline.count_steps(SKEW_S)
    for series, kind in _COUNTERS.items():
        for run in find_runs(widen(timeline[series] > 0, skew, skew)):
            n_reported = sum(run.start <= timeline.find_step(casualty.at) < run.stop for casualty in evicted)
            vanished = np.argwhere(vanishes[:, run])
            if len(vanished) <= timeline[series][run].sum() - n_reported:
                yield from (Casualty(int(row), timeline.times[run][step], kind) for row, step in vanished)


def _find_lost_pods(timeline: NodeTimeline, outages: Sequence[slice]) -> Iterator[Casualty]:
    """Yield the pods of a node's last report. A node that was drained first has only DaemonSets, and loses none."""
    is_running = find_running(timeline)
    for outage in outages:
        reports = np.flatnonzero(is_running[:, : outage.start].any(axis=0))
        if not len(reports):
            continue
        at = timeline.times[reports[-1]]
        for row in list_true(is_running[:, timeline.around(at, timeline.step_s, 0)].any(axis=1)):
            if WorkloadName.parse(timeline.pods[row].workload).kind not in ("daemonset", "node", "controller", "pod"):
                yield Casualty(int(row), at + timeline.step_s, ExitKind.LOST_NODE)
