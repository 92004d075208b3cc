"""Applies `featurestore.cpu_weights` to the workloads that grew in a shortage of CPU."""

from collections.abc import Sequence

import numpy as np

from featurestore.array_types import Floats
from featurestore.cpu_weights import measure_priority
from featurestore.incidents.steps import mean, quantile
from featurestore.incidents.victims import Episode, PodHarm
from featurestore.records.incidents import IncidentConsumer, SharedResource
from pipeline.node_timeline import PodResize, TimelinePod


def weigh_growth(
    episode: Episode, victims: Sequence[PodHarm], growers: Sequence[IncidentConsumer]
) -> dict[str, float]:
    """Divide the growers' shares again, by the CPU time that each can win against the median victim.

    The sum stays the same, so a pod of low weight keeps its share if no other grew.
    """
    shares = np.array([grower.share for grower in growers])
    if growers and episode.resource.name is SharedResource.CPU:
        hurt = [episode.timeline.pods[harm.row] for harm in victims]
        won = shares * [_measure_priority(episode, hurt, grower) for grower in growers]
        shares = won * (shares.sum() / won.sum())
    return {grower.workload: float(share) for grower, share in zip(growers, shares, strict=True)}


def _measure_priority(episode: Episode, hurt: Sequence[TimelinePod], grower: IncidentConsumer) -> float:
    """Divide the growth of a workload's weighted usage by that of its usage, so that steady pods do not count."""
    timeline = episode.timeline
    rows = [row for row, pod in enumerate(timeline.pods) if pod.workload == grower.workload]
    usage = np.nan_to_num(episode.usage[rows])
    priority = np.empty_like(usage)
    for position, row in enumerate(rows):
        priority[position] = _measure_pod_priority(timeline.pods[row], hurt)
    for resize in _list_resizes(episode, grower):
        priority[rows.index(resize.row), timeline.find_step(resize.at) :] = _measure_pod_priority(resize.pod, hurt)

    def measure_growth(values: Floats) -> float:
        total = values.sum(axis=0)
        return float(np.fmax(mean(total[episode.acute]) - quantile(total[episode.calm], 0.5), 1e-9))

    ratio = measure_growth(priority * usage) / measure_growth(usage)
    return float(np.clip(ratio, priority.min(), priority.max()))


def lacks_request(episode: Episode, grower: IncidentConsumer) -> bool:
    """Return whether a workload's busy pods had no CPU request at any time of the episode."""
    return grower.request == 0 and not any(resize.pod.cpu_request > 0 for resize in _list_resizes(episode, grower))


def _list_resizes(episode: Episode, grower: IncidentConsumer) -> list[PodResize]:
    timeline = episode.timeline
    during = [resize for resize in timeline.resizes if episode.start < resize.at < episode.end]
    return [resize for resize in during if timeline.pods[resize.row].workload == grower.workload]


def _measure_pod_priority(rival: TimelinePod, hurt: Sequence[TimelinePod]) -> float:
    may_be_guaranteed = np.array([rival.has_cpu_limit or pod.has_cpu_limit for pod in hurt], bool)
    victim_requests = np.array([pod.cpu_request for pod in hurt])
    priority = measure_priority(np.array([rival.cpu_request]), victim_requests, may_be_guaranteed)
    return min(float(np.median(priority)), 1.0)
