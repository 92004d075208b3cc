"""Finds the workload whose size, and not its growth, causes a shortage.

Size alone accuses nobody, because a pod may use what it requests. A workload's *excess* is its usage above its
request. Nobody can request disk I/O, so all of that is excess.
"""

from typing import Final

import numpy as np
from msgspec import structs

from diagnosis.incidents.culprits.accounting import UsageGrowth, UsageLedger
from diagnosis.incidents.culprits.consumers import describe_consumers
from diagnosis.incidents.shortages import memory
from diagnosis.incidents.shortages.detection import FULL_CPU
from diagnosis.incidents.steps import highest, list_true, mean, quantile, sum_rows
from diagnosis.incidents.victims import Episode
from featurestore.array_types import Floats
from featurestore.records.incidents import IncidentConsumer, SharedResource
from pipeline.node_timeline import NodeTimeline, PodSeries

#: The share of its capacity from which a node is short of each resource that pods request.
_FULL: Final = {SharedResource.CPU: FULL_CPU, SharedResource.MEMORY: memory.FULL}
#: The excess must be this share of all usage. Otherwise a small pod above its request would be accused whenever
#: large pods within theirs nearly fill the node.
_MIN_EXCESS_SHARE: Final = 0.25
#: Growth explains the shortage better if it is this share of the excess.
_LARGE_GROWTH: Final = 1 / 3
#: The same for a disk. A saturated one queues what a newcomer asks for, so its throughput understates the demand.
_LARGE_DISK_GROWTH: Final = 0.1
#: The excess must be this multiple of the second largest, or else noise would choose between two equal workloads.
_MIN_LEAD: Final = 1.5
#: A workload that was named for its size stays responsible while it keeps this share of its usage.
REMAINING_USAGE: Final = 0.5
_INITIAL_STEPS: Final = 5


def find_steady_culprit(episode: Episode, ledger: UsageLedger, growth: UsageGrowth) -> IncidentConsumer | None:
    """Return the workload that has most of the excess, if that makes the node short and nobody grew much.

    Its ``share`` is that of the excess.
    """
    resource = episode.resource
    is_disk = resource.name is SharedResource.DISK
    if not is_disk and resource.name not in _FULL:
        return None
    consumers = describe_consumers(episode, ledger, growth)
    # A workload whose request is unknown may have any excess, so it counts in full but is never accused.
    excess = np.array([each.after or 0.0 if each.request is None else each.excess for each in consumers])
    row = int(excess.argmax())
    of_pods = float(np.nansum(growth.after))
    total = of_pods
    if not resource.is_amount:
        total = float(np.fmax(of_pods, mean(resource.total(episode.timeline)[episode.acute])))
    all_excess = excess.sum() + total - of_pods
    runner_up = np.delete(excess, row).max(initial=0.0)
    if excess[row] <= max(all_excess / 2, _MIN_LEAD * runner_up, _MIN_EXCESS_SHARE * total, resource.min_growth):
        return None
    others_growth = growth.total - growth.include_shared().own[row]
    large_growth = _LARGE_DISK_GROWTH if is_disk else _LARGE_GROWTH
    if max(others_growth, growth.own[row]) >= large_growth * excess[row]:
        return None

    culprit = structs.replace(
        consumers[row], share=round(float(excess[row] / all_excess), 3), before=None, growth_s=None
    )
    if is_disk:
        return None if _may_reread_lost_cache(episode, culprit.workload) else culprit
    full = _FULL[resource.name] * highest(resource.capacity(episode.timeline)[episode.steps])
    return culprit if culprit.request is not None and total - excess[row] < full <= total else None


def find_handover(timeline: NodeTimeline, usage: Floats, run: slice) -> int:
    """Return the step from which the workload that had most of the usage at the start of a run uses much less.

    `usage` has the shape (n_pods, n_steps). The result is the end of the run if there is no such step.
    """
    names = [pod.workload for pod in timeline.pods]
    of_workloads = sum_rows(usage[:, run], names, sorted(set(names)))
    initial = quantile(of_workloads[:, :_INITIAL_STEPS], 0.5)
    leader = int(initial.argmax())
    if not initial[leader] > initial.sum() / 2:
        return int(run.stop)
    return int(run.start) + list_true(of_workloads[leader] >= REMAINING_USAGE * initial[leader])[-1] + 1


def find_rereading_limit(episode: Episode, workload: str) -> float | None:
    """Return a workload's memory limit, if it loads the disk because that leaves no room for its page cache."""
    if episode.resource.name is not SharedResource.DISK or not _mostly_reads(episode, workload):
        return None
    timeline = episode.timeline
    limits = np.array([pod.memory_limit if pod.workload == workload else np.inf for pod in timeline.pods])
    is_at_limit = mean(memory.measure_held(timeline)[:, episode.acute]) >= memory.NEARLY_FULL * limits
    is_faulting = mean(timeline[PodSeries.MAJOR_FAULTS][:, episode.acute]) >= memory.MIN_THRASHING_FAULTS
    return max(limits[is_at_limit & is_faulting].tolist(), default=None)


def _may_reread_lost_cache(episode: Episode, workload: str) -> bool:
    timeline = episode.timeline
    fullness = memory.measure_fullness(timeline, memory.measure_held(timeline))
    lacks_room = quantile(fullness[episode.acute], 0.5) >= memory.FULL
    return bool(lacks_room) and _mostly_reads(episode, workload) and not find_rereading_limit(episode, workload)


def _mostly_reads(episode: Episode, workload: str) -> bool:
    timeline = episode.timeline
    rows = [pod.workload == workload for pod in timeline.pods]
    read = np.nansum(timeline[PodSeries.READ_BYTES][rows, episode.steps])
    return bool(read > np.nansum(timeline[PodSeries.WRITTEN_BYTES][rows, episode.steps]))
