"""Applies `featurestore.cpu_weights` to the workloads that grew in a shortage of CPU.

The kernel adds up the weights of a workload's pods, so many small pods can win as much CPU time as one large pod.
"""

from collections.abc import Sequence

import numpy as np

from diagnosis.incidents.victims import Episode, PodHarm
from featurestore.array_types import Floats
from featurestore.cpu_weights import find_weight, measure_priority, round_up
from featurestore.records.incidents import IncidentConsumer, SharedResource
from pipeline.node_timeline import TimelinePod


def weigh_growth(
    episode: Episode, victims: Sequence[PodHarm], consumers: Sequence[IncidentConsumer]
) -> dict[str, float]:
    """Divide the consumers' shares again, by the CPU time that each can win against the median victim.

    The sum stays the same, so a pod of low weight keeps its share if no other grew.
    """
    shares = np.array([consumer.share for consumer in consumers])
    if consumers and episode.resource.name is SharedResource.CPU:
        hurt = [episode.timeline.pods[harm.row] for harm in victims]
        won = shares * [_measure_priority(episode, hurt, consumer.workload) for consumer in consumers]
        shares = won * (shares.sum() / won.sum())
    return {consumer.workload: float(share) for consumer, share in zip(consumers, shares, strict=True)}


def sum_weights(episode: Episode, workload: str) -> float:
    """Return the highest weight that a workload's running pods had together during the harm, or NaN."""
    versions = _list_versions(episode, workload)
    weights = np.array([_list_weights(of_row).max() for of_row in versions.values()])
    is_running = episode.usage[list(versions)][:, episode.acute] > 0
    return float((weights @ is_running).max())


def _list_weights(pods: Sequence[TimelinePod]) -> Floats:
    cpu_requests = np.array([pod.cpu_request for pod in pods])
    memory_requests = np.array([pod.memory_request for pod in pods])
    return round_up(find_weight(cpu_requests, memory_requests))


def _measure_priority(episode: Episode, hurt: Sequence[TimelinePod], workload: str) -> float:
    versions = _list_versions(episode, workload)
    has_limit = any(pod.has_cpu_limit for of_row in versions.values() for pod in of_row)
    may_be_guaranteed = np.array([has_limit or pod.has_cpu_limit for pod in hurt], bool)
    weight = sum_weights(episode, workload)
    priority = measure_priority(np.array([weight]), _list_weights(hurt), may_be_guaranteed)
    return min(float(np.median(priority)), 1.0)


def _list_versions(episode: Episode, workload: str) -> dict[int, list[TimelinePod]]:
    """Return a workload's pods that ran during the harm, by row, with each size that they had in the episode."""
    timeline = episode.timeline
    has_run = np.nansum(episode.usage[:, episode.acute], axis=1) > 0
    versions = {row: [pod] for row, pod in enumerate(timeline.pods) if pod.workload == workload and has_run[row]}
    for resize in timeline.resizes:
        if resize.row in versions and episode.start < resize.at < episode.end:
            versions[resize.row].append(resize.pod)
    return versions
