"""Applies `featurestore.cpu_weights` to the workloads that grew in a shortage of CPU."""

from collections.abc import Sequence

import numpy as np

from featurestore.cpu_weights import measure_priority
from featurestore.incidents.steps import mean, quantile
from featurestore.incidents.victims import Episode, PodHarm
from featurestore.records.incidents import IncidentConsumer, SharedResource
from pipeline.node_timeline import TimelinePod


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
    """Average the priority of a workload's pods by their growth, so that idle pods do not lower it."""
    pods = episode.timeline.pods
    rows = [row for row, pod in enumerate(pods) if pod.workload == grower.workload]
    usage = np.nan_to_num(episode.usage[rows])
    growth = mean(usage[:, episode.acute]) - quantile(usage[:, episode.calm], 0.5)
    priorities = [_measure_pod_priority(pods[row], hurt) for row in rows]
    return float(np.average(priorities, weights=np.fmax(growth, 1e-9)))


def _measure_pod_priority(rival: TimelinePod, hurt: Sequence[TimelinePod]) -> float:
    may_be_guaranteed = np.array([rival.has_cpu_limit or pod.has_cpu_limit for pod in hurt], bool)
    victim_requests = np.array([pod.cpu_request for pod in hurt])
    priority = measure_priority(np.array([rival.cpu_request]), victim_requests, may_be_guaranteed)
    return min(float(np.median(priority)), 1.0)
