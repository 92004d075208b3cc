"""Applies `featurestore.cpu_weights` to the workloads that grew in a shortage of CPU."""

from collections.abc import Sequence

import numpy as np

from featurestore.cpu_weights import measure_priority
from featurestore.incidents.victims import Episode, PodHarm
from featurestore.records.incidents import IncidentConsumer, SharedResource


def weigh_growth(
    episode: Episode, victims: Sequence[PodHarm], growers: Sequence[IncidentConsumer]
) -> dict[str, float]:
    """Divide the growers' shares again, by the CPU time that each can win against the median victim.

    The sum stays the same, so a pod of low weight keeps its share if no other grew.
    """
    shares = np.array([grower.share for grower in growers])
    if growers and episode.resource.name is SharedResource.CPU:
        won = shares * [_measure_priority(episode, victims, grower) for grower in growers]
        shares = won * (shares.sum() / won.sum())
    return {grower.workload: float(share) for grower, share in zip(growers, shares, strict=True)}


def _measure_priority(episode: Episode, victims: Sequence[PodHarm], grower: IncidentConsumer) -> float:
    pods = episode.timeline.pods
    hurt = [pods[harm.row] for harm in victims]
    has_limit = any(pod.has_cpu_limit for pod in pods if pod.workload == grower.workload)
    may_be_guaranteed = np.array([has_limit or pod.has_cpu_limit for pod in hurt], bool)
    request = np.array([grower.request], np.float64) / grower.pods
    priority = measure_priority(request, np.array([pod.cpu_request for pod in hurt]), may_be_guaranteed)
    return min(float(np.median(priority)), 1.0)
