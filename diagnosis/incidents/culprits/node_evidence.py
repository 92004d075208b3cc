"""The evidence for causes that lie in the node: steal, a slower disk, exhausted credits, and work outside pods."""

from typing import Final

import numpy as np

from diagnosis.incidents.culprits.accounting import UsageGrowth, UsageLedger
from diagnosis.incidents.lifecycle.exits import SKEW_S
from diagnosis.incidents.shortages.detection import HIGH_STEAL
from diagnosis.incidents.steps import divide, highest, mean, quantile, to_optional
from diagnosis.incidents.victims import Episode
from featurestore.records.incidents import IncidentConsumer, SharedResource
from pipeline.node_timeline import NodeSeries, PodSeries

#: If the requests rose by less than this factor, they do not explain that all pods used more.
SAME_LOAD: Final = 1.1
#: Burst credits run out after heavy use for at least this long.
_HEAVY_USE_S: Final = 1200
#: That is this share of the CPUs, which is more than the baseline of the usual burstable instances.
_HEAVY_CPU_SHARE: Final = 0.4
#: A disk is slower if its work in each second of being busy has fallen by this factor.
_SLOWER_DISK: Final = 1.5
#: A workload that had this share of the heavy use is a suspect.
_HEAVY_USER_SHARE: Final = 0.25


def measure_rise_in_load(episode: Episode) -> float:
    """Return the ratio by which the services' requests rose, weighted by their usual usage, or NaN without any."""
    requests = episode.timeline[PodSeries.REQUESTS]
    rise = divide(mean(requests[:, episode.acute]), mean(requests[:, episode.calm]))
    weights = mean(episode.usage[:, episode.calm])
    is_known = np.isfinite(rise) & np.isfinite(weights)
    return float(divide((rise[is_known] * weights[is_known]).sum(), weights[is_known].sum()))


def measure_steal(episode: Episode, growth: UsageGrowth) -> float:
    """Return the share of the CPU that the hypervisor took if that exceeds the growth of the pods, or else 0.

    Steal itself can raise the usage of all pods by one ratio, so that part counts only if their requests rose.
    """
    if episode.resource.name is not SharedResource.CPU:
        return 0.0
    steal = float(quantile(episode.timeline[NodeSeries.CPU_STEAL][episode.acute], 0.5))
    cores = mean(episode.timeline[NodeSeries.CORES][episode.steps])
    added = growth.own.sum() + (growth.shared if measure_rise_in_load(episode) >= SAME_LOAD else 0.0)
    return steal if steal >= HIGH_STEAL and steal * cores >= added else 0.0


def has_disk_slowed(episode: Episode) -> bool:
    """Return whether a saturated disk did no more work than at calm times, when it was clearly less busy."""
    if episode.resource.name is not SharedResource.DISK:
        return False
    work = episode.timeline[NodeSeries.DISK_WORK]
    busy = episode.timeline[NodeSeries.DISK_BUSY]
    usual_work = quantile(work[episode.calm], 0.5)
    usual_speed = divide(usual_work, quantile(busy[episode.calm], 0.5))
    speed = divide(mean(work[episode.acute]), mean(busy[episode.acute]))
    does_more = mean(work[episode.acute]) > _SLOWER_DISK * usual_work + episode.resource.min_growth
    return bool(usual_speed >= _SLOWER_DISK * speed and not does_more)


def list_credit_spenders(episode: Episode, ledger: UsageLedger) -> list[IncidentConsumer] | None:
    """Return the heaviest user, if any, before a CPU or disk was throttled. Return None if the use was not heavy."""
    timeline = episode.timeline
    throttled_at = timeline.times[episode.acute[0]]
    if throttled_at - _HEAVY_USE_S < timeline.start:
        return None
    before = slice(timeline.find_step(throttled_at - _HEAVY_USE_S), int(episode.acute[0]))
    if episode.resource.name is SharedResource.CPU:
        steal = np.nan_to_num(timeline[NodeSeries.CPU_STEAL][before])
        was_heavy = quantile(timeline[NodeSeries.CPU_BUSY][before], 0.25) >= _HEAVY_CPU_SHARE
        was_heavy &= quantile(steal, 0.5) < HIGH_STEAL
    else:
        work = timeline[NodeSeries.DISK_WORK]
        was_heavy = quantile(work[before], 0.25) >= _SLOWER_DISK * mean(work[episode.acute])
    if not was_heavy:
        return None
    columns = ledger.between(throttled_at - _HEAVY_USE_S, throttled_at)
    usage = np.nan_to_num(mean(ledger.usage[:, columns]))
    shares = divide(usage, np.fmax(usage.sum(), mean(ledger.total[columns])))
    row = int(usage.argmax())
    if not shares[row] >= _HEAVY_USER_SHARE:
        return []
    return [IncidentConsumer(ledger.workloads[row], round(float(shares[row]), 3), after=to_optional(usage[row]))]


def count_unaccounted(episode: Episode, ledger: UsageLedger, growth: UsageGrowth) -> int:
    """Count the steps in which the pods were scraped, and most of the growth outside them was there."""
    outside = ledger.total - ledger.usage.sum(axis=0)
    usual = quantile(outside[ledger.between(growth.since, episode.start)], 0.25)
    lead_s = SKEW_S if episode.resource.is_amount else 0
    during = outside[ledger.between(episode.start - lead_s, episode.end)]
    return int((during - usual >= growth.outside / 2).sum())


def find_system_service(episode: Episode, growth: UsageGrowth) -> str:
    """Return the system service that has most of the growth outside pods, or ""."""
    timeline = episode.timeline
    earlier = slice(timeline.find_step(growth.since), episode.steps.start)
    for name, usage in timeline.system_services.get(episode.resource.of_services, {}).items():
        during = mean(usage[episode.acute])
        if episode.resource.is_amount:
            during = highest(usage[timeline.find_step(episode.start - SKEW_S) : episode.steps.stop])
        if during - np.nan_to_num(quantile(np.nan_to_num(usage[earlier]), 0.25)) >= growth.outside / 2:
            return name
    return ""


def list_created(episode: Episode) -> list[IncidentConsumer]:
    """Return the workloads that had a pod being created for most of a shortage of CPU or disk, but not before."""
    if episode.resource.name not in (SharedResource.DISK, SharedResource.CPU):
        return []
    creating = episode.timeline.creating
    return [
        IncidentConsumer(name, 0.0, is_new=True)
        for name, steps in sorted(creating.items())
        if steps[episode.acute].mean() >= 0.5 and 2 * steps[episode.calm].sum() <= len(episode.calm)
    ]
