"""Decides why each pod or container ended, because the status that Kubernetes reports can mislead.

- With cgroup v1, a container can keep the reason ``OOMKilled`` from another container's kill. A kill has code 137.
- The runtime can miss a kill, and report only that code. The node's counter of kills confirms it.
- An evicted pod that exits cleanly looks completed, and that of a StatefulSet or DaemonSet is deleted at once.
- With cgroup v1, the kernel can kill a child process, and no status shows that.
"""

import math
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

import numpy as np

from diagnosis.incidents.steps import find_runs, highest, list_true, quantile, widen
from featurestore.array_types import Mask
from featurestore.records.incidents import HarmKind
from pipeline.node_timeline import (
    PROBE_DELAY_S,
    SETTLED_S,
    SIGKILL_CODE,
    NodeSeries,
    NodeTimeline,
    PodExit,
    PodSeries,
    ReportedStatus,
)
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import WorkloadName

#: Two exporters can report one event this many seconds apart: a scrape interval of up to 60 s, and the 15 s by which
#: cAdvisor's samples can lag. A larger value joins unrelated events.
SKEW_S: Final = 75
#: The exit codes of a container that the kubelet stops.
STOP_CODES: Final = (0, SIGKILL_CODE, 143)
#: Without kube-state-metrics, a node counts as lost if its scrapes fail for this long.
_MIN_OUTAGE_S: Final = 180
#: From this share of a node's memory or of a limit, nothing is left.
EXHAUSTED: Final = 0.97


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
    #: A process was killed at the pod's own limit, and its container went on.
    CHILD_KILL = auto()
    #: The status reports a kill that the node did not count.
    UNCOUNTED_KILL = auto()
    #: A container that is not restarted, as in a Job, exited with an error.
    FAILED_RUN = auto()
    STORAGE_LIMIT = auto()
    PREEMPTION = auto()
    DRAIN = auto()
    OTHER_STOP = auto()

    @property
    def is_settled(self) -> bool:
        """Whether the exit is never attributed to a shortage or to a fault of the node."""
        return self in (ExitKind.CHILD_KILL, ExitKind.UNCOUNTED_KILL, *_STATED_KINDS.values())

    @property
    def harm(self) -> HarmKind:
        """The harm that it is reported as."""
        if self in (ExitKind.KILL, ExitKind.CHILD_KILL):
            return HarmKind.OOM_KILL
        if self is ExitKind.LOST_NODE:
            return HarmKind.UNAVAILABLE
        if self in (ExitKind.FAILED_PROBE, ExitKind.CRASH, ExitKind.UNCOUNTED_KILL, ExitKind.FAILED_RUN):
            return HarmKind.RESTART
        return HarmKind.EVICTION


class Casualty(NamedTuple):
    """An interpreted exit of the pod in a `row` of the timeline."""

    row: int
    at: float
    kind: ExitKind
    memory_limit: float = math.nan
    container: str = ""
    code: int | None = None
    volume: str = ""
    #: Whether the API showed the exit, and did not call it a kill.
    is_disputed: bool = False
    #: Whether failures of its liveness probe were counted. Otherwise only its exit code suggests a failed probe.
    failed_liveness: bool = False


_STATED_KINDS: Final = {
    ReportedStatus.FAILED: ExitKind.FAILED_RUN,
    ReportedStatus.OVER_STORAGE_LIMIT: ExitKind.STORAGE_LIMIT,
    ReportedStatus.PREEMPTED: ExitKind.PREEMPTION,
    ReportedStatus.DRAINED: ExitKind.DRAIN,
    ReportedStatus.STOPPED: ExitKind.OTHER_STOP,
}
_EVICTED_FOR: Final = {"memory": ExitKind.MEMORY_EVICTION, "ephemeral-storage": ExitKind.SPACE_EVICTION}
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
    child_kills = list(_find_child_kills(timeline))
    casualties = [*_find_lost_pods(timeline, outages), *child_kills]
    for pod_exit in timeline.exits:
        row = rows[pod_exit.pod]
        if pod_exit.status.ends_pod:
            kind = _classify_end(timeline, pod_exit)
        else:
            kind = _classify_container_exit(timeline, pod_exit, row, child_kills)
        if kind is None:
            continue
        steps = timeline.around(pod_exit.at, PROBE_DELAY_S, 0)
        follows_outage = any(run.start < steps.stop and steps.start < run.stop for run in outages)
        if follows_outage and (kind.harm is HarmKind.RESTART or kind is ExitKind.OTHER_STOP):
            continue  # A reboot restarts all containers, and the pods of a lost node are deleted.
        code = int(pod_exit.code) if math.isfinite(pod_exit.code) else None
        volume = pod_exit.report.volume if pod_exit.report else ""
        casualty = Casualty(row, pod_exit.at, kind, pod_exit.memory_limit, pod_exit.container, code, volume)
        is_disputed = kind is ExitKind.KILL and pod_exit.report is not None and not _is_reported_kill(pod_exit)
        failed_liveness = kind is ExitKind.FAILED_PROBE and pod_exit.failed_liveness
        casualties.append(casualty._replace(is_disputed=is_disputed, failed_liveness=failed_liveness))
    casualties += list(_find_deleted_pods(timeline, casualties))
    return sorted(casualties, key=lambda casualty: (casualty.at, casualty.row))


def _classify_container_exit(
    timeline: NodeTimeline, pod_exit: PodExit, row: int, child_kills: Sequence[Casualty]
) -> ExitKind:
    if pod_exit.status in _STATED_KINDS:
        return _STATED_KINDS[pod_exit.status]
    probes = timeline[PodSeries.FAILED_LIVENESS][row, timeline.around(pod_exit.at, PROBE_DELAY_S, timeline.step_s)]
    has_failed_probes = pod_exit.failed_liveness or (probes > 0).any()
    kills = timeline[NodeSeries.OOM_KILLS][timeline.around(pod_exit.at, SKEW_S / 2, SKEW_S / 2)]
    if _is_reported_kill(pod_exit) and not (has_failed_probes and (kills == 0).all()):
        return ExitKind.UNCOUNTED_KILL if _is_uncounted(timeline, pod_exit) else ExitKind.KILL
    if has_failed_probes:
        return ExitKind.FAILED_PROBE
    if _may_be_kill(pod_exit) and (kills > 0).any():
        others = [each.at for each in timeline.exits if _is_reported_kill(each) and each.pod != pod_exit.pod]
        others += [each.at for each in child_kills]
        if not _has_peaked_at_limit(timeline, pod_exit):
            unreported = (each for each in timeline.exits if _may_be_kill(each) and not _is_reported_kill(each))
            nearby = (each for each in unreported if abs(each.at - pod_exit.at) <= SKEW_S)
            others += [each.at for each in nearby if _has_peaked_at_limit(timeline, each)]
        explained = sum(abs(at - pod_exit.at) <= SKEW_S for at in others)
        has_spare_kill = pod_exit.code == SIGKILL_CODE and round(np.nansum(kills)) > explained
        if not explained or has_spare_kill:
            return ExitKind.KILL
    if np.isnan(probes).all() and pod_exit.code in STOP_CODES:
        return ExitKind.FAILED_PROBE
    return ExitKind.CRASH


def _has_peaked_at_limit(timeline: NodeTimeline, pod_exit: PodExit) -> bool:
    row = [pod.name for pod in timeline.pods].index(pod_exit.pod)
    peak = highest(timeline[PodSeries.PEAK_MEMORY][row, timeline.around(pod_exit.at, SKEW_S, SKEW_S)])
    return bool(peak >= EXHAUSTED * pod_exit.memory_limit)


def _may_be_kill(pod_exit: PodExit) -> bool:
    return not pod_exit.status.ends_pod and (pod_exit.code == SIGKILL_CODE or math.isnan(pod_exit.code))


def _is_reported_kill(pod_exit: PodExit) -> bool:
    return pod_exit.status is ReportedStatus.OOM_KILLED and _may_be_kill(pod_exit)


def _is_uncounted(timeline: NodeTimeline, pod_exit: PodExit) -> bool:
    """Return whether node-exporter saw no kill at the exact time that the API gives."""
    kills = timeline[NodeSeries.OOM_KILLS][timeline.around(pod_exit.at, SKEW_S, SKEW_S)]
    available = timeline[NodeSeries.MEMORY_AVAILABLE][timeline.around(pod_exit.at, 0, SKEW_S)]
    was_scraped_since = (np.abs(np.diff(available)) > 0).any()
    return bool(pod_exit.report and was_scraped_since and (kills == 0).all())


def _find_child_kills(timeline: NodeTimeline) -> Iterator[Casualty]:
    """Match the node's kills that no status reports with the only pod that reached its limit then."""
    if not timeline.pod_series:
        return
    for step in list_true(timeline[NodeSeries.OOM_KILLS] > 0):
        at = float(timeline.times[step])
        steps = timeline.around(at, SKEW_S / 2, SKEW_S / 2)
        limits = np.array([pod.memory_limit for pod in timeline.as_of(at).pods])
        peaks = timeline[PodSeries.PEAK_MEMORY][:, steps]
        has_peaked = (peaks[:, 0] < EXHAUSTED * limits) & (highest(peaks) >= EXHAUSTED * limits)
        has_hits = highest(timeline[PodSeries.LIMIT_HITS][:, steps]) > 0
        # A pod that reads files is at its limit all the time, without harm.
        has_little_cache = quantile(timeline[PodSeries.CACHE][:, steps], 0) < (1 - EXHAUSTED) * limits
        rows = list_true((has_peaked | has_hits) & has_little_cache & np.isfinite(limits))
        if len(rows) != 1:
            continue
        pod = timeline.pods[rows[0]].name
        nearby = [each for each in timeline.exits if abs(each.at - at) <= SKEW_S and _may_be_kill(each)]
        if not any(each.pod == pod or _is_reported_kill(each) for each in nearby):
            yield Casualty(rows[0], at, ExitKind.CHILD_KILL)


def find_eviction_signal(timeline: NodeTimeline, at: float) -> ExitKind | None:
    """Return the kind of eviction that the node's series show around a time."""
    steps = timeline.around(at, SKEW_S, SKEW_S)
    return next((kind for series, kind in EVICTION_SIGNALS.items() if (timeline[series][steps] > 0).any()), None)


def _classify_end(timeline: NodeTimeline, pod_exit: PodExit) -> ExitKind | None:
    if pod_exit.status in _STATED_KINDS:
        return _STATED_KINDS[pod_exit.status]
    if pod_exit.report and pod_exit.report.resource:
        return _EVICTED_FOR.get(pod_exit.report.resource, ExitKind.OTHER_EVICTION)
    if kind := find_eviction_signal(timeline, pod_exit.at):
        return kind
    if pod_exit.report:
        return ExitKind.OTHER_STOP
    return ExitKind.UNEXPLAINED_EVICTION if pod_exit.status is ReportedStatus.EVICTED else None


def _find_deleted_pods(timeline: NodeTimeline, reported: Sequence[Casualty]) -> Iterator[Casualty]:
    """Match the evictions that the kubelet counted with services that vanished.

    If more pods vanished, those that a rollout had already replaced come last, and otherwise the first ones count.
    """
    is_running = find_running(timeline)
    node_goes_on = widen(np.logical_or.reduce(is_running), 1, 0)
    vanishes = np.zeros_like(is_running)
    vanishes[:, 1:-2] = is_running[:, :-3] & ~is_running[:, 1:-2] & node_goes_on[3:]
    vanishes[[row for row, pod in enumerate(timeline.pods) if is_batch(pod.workload)]] = False
    evicted = [casualty for casualty in reported if casualty.kind.harm is HarmKind.EVICTION]
    vanishes[[casualty.row for casualty in evicted]] = False
    counted = [casualty for casualty in evicted if not casualty.kind.is_settled]
    skew = timeline.count_steps(SKEW_S)
    for series, kind in _COUNTERS.items():
        for run in find_runs(widen(timeline[series] > 0, skew, skew)):
            n_reported = sum(run.start <= timeline.find_step(casualty.at) < run.stop for casualty in counted)
            n_unreported = max(round(timeline[series][run].sum()) - n_reported, 0)
            vanished = [(int(row), run.start + int(step)) for row, step in np.argwhere(vanishes[:, run])]
            vanished.sort(key=lambda end: (_was_replaced(timeline, is_running, *end), end[1]))
            yield from (Casualty(row, timeline.times[step], kind) for row, step in vanished[:n_unreported])


def _was_replaced(timeline: NodeTimeline, is_running: Mask, row: int, step: int) -> bool:
    """Return whether a new pod of the same workload had started on the node shortly before a pod vanished."""
    earlier = max(step - timeline.count_steps(SETTLED_S), 0)
    is_new = is_running[:, step - 1] & ~is_running[:, earlier]
    workload = timeline.pods[row].workload
    return any(other != row and timeline.pods[other].workload == workload for other in list_true(is_new))


def _find_lost_pods(timeline: NodeTimeline, outages: Sequence[slice]) -> Iterator[Casualty]:
    """Yield the pods of a node's last report. A node that was drained first has only DaemonSets, and loses none."""
    is_running = find_running(timeline)
    for outage in outages:
        reports = np.flatnonzero(is_running[:, : outage.start].any(axis=0))
        if not len(reports):
            continue
        at = timeline.times[reports[-1]]
        drains = (each for each in timeline.exits if each.status is ReportedStatus.DRAINED)
        drained = {each.pod for each in drains if abs(each.at - at) <= SKEW_S}
        for row in list_true(is_running[:, timeline.around(at, timeline.step_s, 0)].any(axis=1)):
            if timeline.pods[row].name in drained:
                continue
            if WorkloadName.parse(timeline.pods[row].workload).kind not in (
                "daemonset",
                "staticpod",
                "controller",
                "pod",
            ):
                yield Casualty(int(row), at + timeline.step_s, ExitKind.LOST_NODE)
