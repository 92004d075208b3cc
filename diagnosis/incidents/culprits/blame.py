"""Decides the cause of a shortage from the growth of its usage or, if little grew, from the usage itself.

Each rule in `RULES` needs its own evidence, and the first one that has it applies. Otherwise the cause is unknown.
A *consumer* is a workload whose usage grew. The rules make it a culprit, a suspect, a member of a crowd, or neither.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

import numpy as np
from msgspec import structs

from diagnosis.incidents.culprits import node_evidence
from diagnosis.incidents.culprits.accounting import UsageGrowth, UsageLedger
from diagnosis.incidents.culprits.consumers import describe_consumers
from diagnosis.incidents.culprits.starts import name_starts
from diagnosis.incidents.culprits.steady_usage import find_rereading_limit, find_steady_culprit
from diagnosis.incidents.culprits.weighted_growth import sum_weights, weigh_growth
from diagnosis.incidents.lifecycle.exits import SKEW_S, find_running
from diagnosis.incidents.lifecycle.rollouts import measure_overlap
from diagnosis.incidents.shortages.detection import FULL_CPU
from diagnosis.incidents.steps import divide, highest, list_true, mean, quantile, sum_rows, to_optional
from diagnosis.incidents.victims import (
    SLOW,
    Episode,
    PodHarm,
    Symptoms,
    flag_new_pods,
    is_confirmed,
    may_wait_for_own_limit,
)
from featurestore.array_types import Floats
from featurestore.records.causes import Cause
from featurestore.records.incidents import LASTING, REREADING, IncidentConsumer, SharedResource
from pipeline.formats import format_share
from pipeline.function_names import is_unidentified
from pipeline.node_timeline import NodeSeries, PodSeries
from pipeline.objects.workloads import is_batch

#: A suspect has the first share of the growth, a culprit the second, and all culprits together the third.
SUSPECT_SHARE: Final = 0.1
_CULPRIT_SHARE: Final = 0.25
MAJORITY: Final = 0.5
#: A workload's usual variation reaches this multiple of its usage.
_SWING: Final = 1.5
#: In fewer steps, the samples can miss a pod's burst that those of the node show.
_MIN_SAMPLES: Final = 3
_MAX_SUSPECTS: Final = 3
#: The sizes of a group of workloads that is named as a whole.
_MIN_CROWD: Final = 3
_MAX_CROWD: Final = 10
_ABOVE_REQUEST: Final = "A pod used more than it requests, so the scheduler added one that did not fit."
_CREDITS: Final = "That followed long, heavy use, so its burst credits may be exhausted."


@dataclass(frozen=True, slots=True)
class Blame:
    """The fields of an `Incident` that say who is responsible. `adds_up` is false if any pod could be."""

    cause: Cause
    reason: str
    culprits: list[IncidentConsumer] = field(default_factory=list)
    suspects: list[IncidentConsumer] = field(default_factory=list)
    adds_up: bool = True
    crowd: list[IncidentConsumer] = field(default_factory=list)
    above_request: list[IncidentConsumer] = field(default_factory=list)
    origin: str = ""
    steal: float | None = None


@dataclass(frozen=True, kw_only=True)
class ShortageEvidence:
    """What is known about the harm that one shortage did to some pods.

    Attributes:
        episode: The shortage, for these victims.
        symptoms: The pods' measurements.
        harms: The pods that suffered.
        victims: The same without those that took the resource. It may be empty.
        witnesses: The same for all victims of the shortage.
        ledger: The usage.
        growth: Its growth.
        consumers: The result of `list_consumers`.
        recovering: The workloads that another incident had just hurt, whose usage may be a symptom.
        unproven: Those among them whose harm had no known cause. They remain suspects.
        steady_culprit: The workload whose size explains the shortage better than any growth, if there is one.
    """

    episode: Episode
    symptoms: Symptoms
    harms: Sequence[PodHarm]
    victims: Sequence[PodHarm]
    witnesses: Sequence[PodHarm]
    ledger: UsageLedger
    growth: UsageGrowth
    consumers: Sequence[IncidentConsumer]
    recovering: set[str]
    unproven: set[str]
    steady_culprit: IncidentConsumer | None

    @cached_property
    def hurt(self) -> set[str]:
        """The workloads of the victims or, without any, of the consumers that suffered."""
        return {self.episode.timeline.pods[harm.row].workload for harm in self.victims or self.harms}

    @cached_property
    def suspects(self) -> list[IncidentConsumer]:
        """The consumers that have a notable share, and were no victims of any shortage."""
        excused = self.hurt | self.recovering
        notable = [each for each in self.consumers if each.share >= SUSPECT_SHARE and each.workload not in excused]
        return notable[:_MAX_SUSPECTS]

    @cached_property
    def main_consumers(self) -> list[IncidentConsumer]:
        """The neighbours with a culprit's share, if such consumers have most of the growth together."""
        large = [each for each in self.consumers if each.share >= _CULPRIT_SHARE]
        large = [each for each in large if each.workload not in self.recovering]
        if not self.victims or self.steady_culprit or sum(each.share for each in large) < MAJORITY:
            return []
        # On a nearly full node, the ordinary swings of a few workloads can coincide. That singles out none of them.
        are_swings = all(each.before and (each.after or 0.0) < _SWING * each.before for each in large)
        if are_swings and large[0].share < MAJORITY and not self.episode.resource.is_amount:
            return []
        return [each for each in large if each.workload not in self.hurt and not self.is_part_of_load(each)]

    def is_part_of_load(self, consumer: IncidentConsumer) -> bool:
        """Return whether nothing singles a workload out from the load on the node's CPUs.

        That holds if they would have been short without its growth, or if it is small and the others grew with it.
        """
        episode = self.episode
        if episode.resource.name is not SharedResource.CPU:
            return False
        of_pods = np.nansum(episode.usage[:, episode.acute], axis=0)
        total = mean(np.fmax(episode.resource.total(episode.timeline)[episode.acute], of_pods))
        full = FULL_CPU * highest(episode.resource.capacity(episode.timeline)[episode.steps])
        usage = consumer.after or 0.0
        is_full_without = total - (usage - (consumer.before or 0.0)) >= full
        rose_with_others = consumer.share < 1 - _CULPRIT_SHARE
        return bool(is_full_without or (rose_with_others and usage < _CULPRIT_SHARE * total))

    @cached_property
    def doubt(self) -> str:
        """Why the harm cannot be blamed on this shortage, or its growth on anyone, or ""."""
        return _find_doubt(self)

    @cached_property
    def is_clear(self) -> bool:
        """Whether the usage clearly grew."""
        return self.growth.is_clear(self.episode.resource.min_growth)

    @cached_property
    def outside_share(self) -> float:
        """The share of a clear growth that belongs to no pod, or else 0."""
        return self.growth.outside / self.growth.total if self.is_clear else 0.0

    @cached_property
    def is_brief(self) -> bool:
        """Whether a rate was short for too few steps to match the samples of the node with those of the pods."""
        episode = self.episode
        return not episode.resource.is_amount and int(episode.shortage.steps[episode.steps].sum()) < _MIN_SAMPLES

    @property
    def has_pod_usage(self) -> bool:
        """Whether the usage of any pod was measured."""
        return bool(np.isfinite(self.episode.usage[:, self.episode.steps]).any())

    @property
    def may_be_general(self) -> bool:
        """Whether the harm is certain, and no few neighbours stand out, so that the cause may be a general one."""
        return not self.doubt and not self.main_consumers


def _blame_own_replicas(evidence: ShortageEvidence) -> Blame | None:
    """Several replicas of a service took the CPU from each other, and no other workload suffered."""
    episode = evidence.episode
    if evidence.victims or episode.resource.name is not SharedResource.CPU:
        return None
    consumer = evidence.steady_culprit or evidence.consumers[0]
    if consumer.pods < 2 or is_batch(consumer.workload) or not has_clearly_taken(episode, consumer):
        return None
    own = [harm for harm in evidence.harms if episode.timeline.pods[harm.row].workload == consumer.workload]
    rows = [harm.row for harm in own]
    serves_requests = np.isfinite(evidence.symptoms.latency[rows, episode.steps]).any()
    # Without pressure, only the arrival of further replicas tells a full node from the service's own load.
    has_arrivals = episode.reference is None and flag_new_pods(episode)[rows].any()
    if not serves_requests or not (has_arrivals or any(harm.is_linked for harm in own)):
        return None
    return _blame_culprits(episode, f"{consumer.pods} replicas of {consumer.workload} filled the node.", [consumer])


def _blame_own_usage(evidence: ShortageEvidence) -> Blame | None:
    """Only the workload that took most of the resource suffered."""
    if evidence.victims:
        return None
    consumer = evidence.steady_culprit or evidence.consumers[0]
    if consumer.workload not in evidence.hurt or not has_clearly_taken(evidence.episode, consumer):
        return None
    if consumer.before is None and consumer.excess:
        return Blame(Cause.OVERCOMMITTED_NODE, _ABOVE_REQUEST, crowd=[consumer])
    reason = f"It took most of the {evidence.episode.resource.name.label} itself, and no other workload suffered."
    if evidence.episode.resource.is_reserved and consumer.excess > 0:
        return Blame(Cause.OWN_MEMORY, reason, above_request=[consumer])
    has_lost_pods = evidence.episode.resource.is_amount and any(harm.casualties for harm in evidence.harms)
    return Blame(Cause.OWN_USAGE if has_lost_pods else Cause.OWN_FAILURE, reason)


def _blame_earlier_incident(evidence: ShortageEvidence) -> Blame | None:
    """Most of the growth is from the victims of another incident, which read their files again or restart."""
    if not evidence.recovering:
        return None
    notable = list_consumers(evidence.episode, evidence.ledger, evidence.growth.include_shared(), SUSPECT_SHARE)
    if sum(each.share for each in notable if each.workload in evidence.recovering) < MAJORITY:
        return None
    suspects = [each for each in notable if each.workload in evidence.unproven - evidence.hurt][:_MAX_SUSPECTS]
    verb = "may have been" if suspects else "were"
    reason = f"The pods that used more {verb} recovering from another incident."
    return Blame(Cause.UNKNOWN, reason, suspects=suspects)


def _blame_steal(evidence: ShortageEvidence) -> Blame | None:
    """The hypervisor took more CPU time than the pods added."""
    steal = node_evidence.measure_steal(evidence.episode, evidence.growth)
    if not steal or evidence.doubt:
        return None
    reason = f"The hypervisor took {format_share(steal)} of the node's CPU time as steal."
    suspects = node_evidence.list_credit_spenders(evidence.episode, evidence.ledger)
    if suspects is not None:
        reason += f" {_CREDITS}"
    origin = f"CPU steal of {format_share(steal)}"
    return Blame(Cause.SLOW_NODE, reason, suspects=suspects or [], origin=origin, steal=round(steal, 3))


def _blame_joint_start(evidence: ShortageEvidence) -> Blame | None:
    """New workloads have most of the growth together, but none of them alone."""
    starters = [each for each in _drop_small(evidence.consumers) if each.is_new]
    shares = [starter.share for starter in starters]
    if (
        evidence.doubt
        or evidence.steady_culprit
        or len(starters) < _MIN_CROWD
        or not max(shares) < MAJORITY <= sum(shares)
    ):
        return None
    is_lasting = evidence.episode.end - evidence.episode.start >= LASTING.total_seconds()
    reason = f"{len(starters)} workloads {'arrived together and stayed busy' if is_lasting else 'started together'}."
    return Blame(Cause.OVERCOMMITTED_NODE, reason, crowd=starters[:_MAX_CROWD])


def _blame_neighbours(evidence: ShortageEvidence) -> Blame | None:
    """A few neighbours have most of the growth, and enough weight to take the resource from the victims."""
    if evidence.doubt or not evidence.main_consumers:
        return None
    episode = evidence.episode
    consumers = [each for each in evidence.consumers if each.workload not in evidence.recovering]
    accusable = list_accusable(episode, evidence.victims, consumers)
    culprits = [each for each in evidence.main_consumers if each.workload in accusable]
    if not culprits:
        return None
    if all(culprit.before is None for culprit in culprits) and episode.resource.is_reserved:
        return Blame(Cause.NEIGHBOUR, _ABOVE_REQUEST, culprits)
    names = " and ".join(culprit.workload for culprit in culprits)
    share = format_share(sum(culprit.share for culprit in culprits))
    reason = f"{share} of the growth in usage came from {names}."
    return _blame_culprits(episode, reason, culprits)


def _blame_work_outside_pods(evidence: ShortageEvidence) -> Blame | None:
    """The node's usage grew much more than that of its pods, whose usage is known to be counted in full."""
    episode = evidence.episode
    resource = episode.resource
    if not evidence.may_be_general or evidence.outside_share < MAJORITY or not evidence.has_pod_usage:
        return None
    if resource.blind_spot(episode.timeline) or (resource.is_amount and _list_related(evidence)):
        return None
    may_miss_burst = evidence.is_brief or has_failed_scrape(episode)
    if may_miss_burst and node_evidence.count_unaccounted(episode, evidence.ledger, evidence.growth) < _MIN_SAMPLES:
        return None
    reason = f"{format_share(evidence.outside_share)} of the {_name_growth(episode)} was outside pods."
    if service := node_evidence.find_system_service(episode, evidence.growth):
        reason += f" The system service {service} used it."
        return Blame(Cause.OUTSIDE_PODS, reason, origin=f"the system service {service}")
    if created := node_evidence.list_created(episode):
        reason += " A pod was being created then, so an image pull is likely."
        return Blame(Cause.OUTSIDE_PODS, reason, suspects=created[:_MAX_SUSPECTS], origin="a likely image pull")
    return Blame(Cause.OUTSIDE_PODS, f"{reason} The system or a very short-lived pod used it.")


def _name_growth(episode: Episode) -> str:
    return "usage" if episode.reference else "growth in usage"


def _blame_slower_disk(evidence: ShortageEvidence) -> Blame | None:
    """The disk was much busier than before, without doing more work."""
    episode = evidence.episode
    if not evidence.may_be_general or evidence.is_brief or not node_evidence.has_disk_slowed(episode):
        return None
    reason = "The disk was saturated without doing more work, so it had become slower."
    suspects = node_evidence.list_credit_spenders(episode, evidence.ledger)
    if suspects is not None:
        reason += f" {_CREDITS}"
    return Blame(Cause.SLOW_NODE, reason, suspects=suspects or [], origin="a disk that had become slower")


def _blame_slower_node(evidence: ShortageEvidence) -> Blame | None:
    """The usage of all pods grew by one ratio, and the services' requests did not.

    A busier CPU is less efficient, so growth beyond that ratio could be the cause. It must be small.
    """
    episode = evidence.episode
    if not (evidence.may_be_general and evidence.is_clear):
        return None
    requests = episode.timeline[PodSeries.REQUESTS]
    serves = np.isfinite(requests[:, episode.steps]).any(axis=1)
    load = node_evidence.measure_rise_in_load(episode)
    cost = _measure_rise(episode, np.nansum(episode.usage[serves], axis=0))
    if (
        evidence.growth.shared > (1 - _CULPRIT_SHARE) * evidence.growth.total
        and load < node_evidence.SAME_LOAD < cost
    ):
        return Blame(Cause.SLOW_NODE, "All pods needed more for the same requests, so the node became slower.")
    return None


def _blame_steady_usage(evidence: ShortageEvidence) -> Blame | None:
    """Little grew, and the node would not be short without one workload's usage above its request."""
    culprit = evidence.steady_culprit
    if culprit is None or evidence.doubt or evidence.is_brief or not evidence.victims:
        return None
    episode = evidence.episode
    usage = "load on the disk" if episode.resource.name is SharedResource.DISK else "usage above the requests"
    reason = f"{format_share(culprit.share)} of the {usage} came from {culprit.workload}."
    return _blame_culprits(episode, reason, [culprit])


def _blame_culprits(episode: Episode, reason: str, culprits: Sequence[IncidentConsumer]) -> Blame:
    """Record which culprits reread their files. If all did, or all were starting, that is the origin."""
    culprits = [
        structs.replace(each, rereading_limit=find_rereading_limit(episode, each.workload)) for each in culprits
    ]
    origins = {REREADING if each.rereading_limit else name_starts(episode, each.workload) for each in culprits}
    return Blame(Cause.NEIGHBOUR, reason, culprits, origin=origins.pop() if len(origins) == 1 else "")


def _blame_steady_crowd(evidence: ShortageEvidence) -> Blame | None:
    """The start was not seen, the pods account for the usage, and none of them has a large share."""
    if evidence.episode.reference is None or evidence.doubt:
        return None
    users = list_largest_users(evidence.episode, evidence.ledger)
    if sum(user.share for user in users) < 1 - _CULPRIT_SHARE or users[0].share >= _CULPRIT_SHARE:
        return None
    reason = "Many workloads fill the node, and none has a large share."
    return Blame(Cause.OVERCOMMITTED_NODE, reason, crowd=_drop_small(users)[:_MAX_CROWD])


def _blame_crowding(evidence: ShortageEvidence) -> Blame | None:
    """The pods account for the growth, and it is spread over many workloads."""
    if not (evidence.may_be_general and evidence.is_clear) or evidence.outside_share >= _CULPRIT_SHARE:
        return None
    crowd = _drop_small(list_consumers(evidence.episode, evidence.ledger, evidence.growth.include_shared()))
    if not evidence.victims and len(crowd) < _MIN_CROWD:
        return None
    reason = "Many workloads grew, and none accounts for most of the growth."
    if crowd and crowd[0].share >= _CULPRIT_SHARE and evidence.is_part_of_load(crowd[0]):
        reason = "Many workloads fill the node, and the one that grew most is only a small part of its load."
    elif crowd and crowd[0].share > MAJORITY:
        reason = f"Several workloads grew together, and the largest has {format_share(crowd[0].share)} of the growth."
    return Blame(Cause.OVERCOMMITTED_NODE, reason, crowd=crowd[:_MAX_CROWD])


#: The first rule that returns a result applies.
RULES: Final[dict[str, Callable[[ShortageEvidence], Blame | None]]] = {
    "own replicas": _blame_own_replicas,
    "own usage": _blame_own_usage,
    "recovery": _blame_earlier_incident,
    "steal": _blame_steal,
    "joint start": _blame_joint_start,
    "neighbour": _blame_neighbours,
    "outside pods": _blame_work_outside_pods,
    "slower disk": _blame_slower_disk,
    "slower node": _blame_slower_node,
    "steady usage": _blame_steady_usage,
    "steady crowd": _blame_steady_crowd,
    "crowding": _blame_crowding,
}


def decide_cause(evidence: ShortageEvidence) -> Blame:
    """Apply the first of `RULES` that has its evidence, or else say why the cause is unknown."""
    for rule in RULES.values():
        if blame := rule(evidence):
            return blame
    return _describe_unknown(evidence)


def _describe_unknown(evidence: ShortageEvidence) -> Blame:
    """Say what evidence is missing, and who may be the cause."""
    episode = evidence.episode
    blind_spot = episode.resource.blind_spot(episode.timeline)
    if not evidence.victims and evidence.outside_share < _CULPRIT_SHARE:
        reason = "Its own usage had grown, but no sample shows that it took most of what was missing."
        return Blame(Cause.UNKNOWN, reason, suspects=evidence.suspects)
    if episode.reference:
        suspects = _list_large_bystanders(evidence)
        reason = "It began before the samples that were read. To see whose usage grew, scan a longer period."
        # One replica can be slower than its peers for many reasons, so without other evidence it is no finding.
        is_only_slow = all(np.array_equal(harm.steps, harm.slow) for harm in evidence.victims)
        return Blame(Cause.UNKNOWN, reason, suspects=suspects, adds_up=is_only_slow and bool(evidence.doubt))
    if evidence.steady_culprit and evidence.doubt and not _has_doubtful_exit(episode):
        return Blame(Cause.UNKNOWN, evidence.doubt, suspects=[evidence.steady_culprit])
    if evidence.main_consumers:
        reason = evidence.doubt or "The pods that grew most have a low CPU weight."
        return Blame(Cause.UNKNOWN, reason, suspects=evidence.suspects)
    if episode.resource.on_disk in episode.timeline.unmatched_disks:
        return Blame(Cause.UNKNOWN, evidence.doubt, adds_up=False)
    may_hide_pod = bool(blind_spot) and evidence.outside_share >= _CULPRIT_SHARE and not episode.shortage.doubtful
    if evidence.doubt and evidence.victims and not may_hide_pod:
        return Blame(Cause.UNKNOWN, evidence.doubt)

    unaccounted = f"{format_share(evidence.outside_share)} of the growth in usage belongs to no pod"
    is_unaccounted = evidence.outside_share >= MAJORITY
    reasons = {
        "No series tells apart the pods that share the device.": episode.resource.is_per_device,
        "The pods' usage was not measured.": not evidence.has_pod_usage,
        "The node was full too briefly to match its peak with the samples of any pod.": (
            evidence.is_brief and not evidence.is_clear
        ),
        "No sample shows the usage growing.": not evidence.is_clear,
        f"{unaccounted}; {blind_spot}.": is_unaccounted and bool(blind_spot),
        f"{unaccounted}.": is_unaccounted,
        "Both pods and something else used more, and neither accounts for most of the growth.": True,
    }
    reason = next(reason for reason, applies in reasons.items() if applies)
    suspects = evidence.suspects or _list_related(evidence)
    if not (suspects or evidence.is_clear or evidence.is_brief):
        suspects = _list_large_bystanders(evidence)
    if is_unaccounted and not suspects and (created := node_evidence.list_created(episode)):
        suspects = created[:_MAX_SUSPECTS]
        reason += " A pod was being created then, so it may have been an image pull."
    return Blame(Cause.UNKNOWN, reason, suspects=suspects, adds_up=False)


def _list_large_bystanders(evidence: ShortageEvidence) -> list[IncidentConsumer]:
    """Return the suspects of a shortage in which nothing was seen to grow: the largest users that are no victims."""
    users = list_largest_users(evidence.episode, evidence.ledger)[:_MAX_SUSPECTS]
    return [user for user in users if user.share >= SUSPECT_SHARE and user.workload not in evidence.hurt]


def _find_doubt(evidence: ShortageEvidence) -> str:
    """Return `ShortageEvidence.doubt`."""
    episode = evidence.episode
    witnesses = evidence.witnesses
    accused = [consumer.workload for consumer in evidence.main_consumers]
    if evidence.steady_culprit:
        accused = [evidence.steady_culprit.workload]
    if any(map(is_unidentified, accused)):
        return "The pods that grew ran functions that could not be identified."
    if episode.resource.on_disk in episode.timeline.unmatched_disks:
        return "cAdvisor and node-exporter name the disks differently, so the pods may have used another disk."
    if not evidence.victims and not _has_doubtful_exit(episode):
        return ""
    if episode.resource.is_reserved:
        lead_up = slice(episode.timeline.find_step(episode.start - SKEW_S), episode.steps.stop)
        if highest(measure_overlap(episode.timeline, episode.usage)[lead_up]) > max(evidence.growth.total, 0):
            return "A rollout ran an old and a new pod at once, which may have filled the node."
    if not is_confirmed(episode, evidence.symptoms, witnesses):
        if any(may_wait_for_own_limit(episode, harm.row) for harm in witnesses):
            return "The pod's own CPU limit may be the cause, because container_cpu_cfs_periods_total is missing."
        if any(harm.steps.any() for harm in witnesses):
            return "Few workloads suffered, and no pressure shows that they waited, so this alone names no culprit."
        return "No sample shows that nothing was left, so the pod's own spike or limit may be the cause."
    if episode.resource.name is SharedResource.CPU and not any(harm.is_linked for harm in witnesses):
        has_weights = all(episode.timeline.pods[harm.row].cpu_request > 0 for harm in witnesses)
        if accused and has_weights and all(sum_weights(episode, workload) == 0 for workload in accused):
            return "A pod without a CPU request yields to the others, and no pressure shows that they waited."
    return ""


def has_clearly_taken(episode: Episode, consumer: IncidentConsumer) -> bool:
    """Return whether a consumer has most of the growth, and was still growing if the samples miss the peak."""
    return consumer.share >= MAJORITY and (consumer.was_rising or not _has_doubtful_exit(episode))


def _has_doubtful_exit(episode: Episode) -> bool:
    return any(episode.start <= each.at < episode.end for each in episode.shortage.doubtful)


def list_consumers(
    episode: Episode, ledger: UsageLedger, growth: UsageGrowth, min_share: float = 0.0
) -> list[IncidentConsumer]:
    """Return the workloads that have a share of a clear growth, the largest first."""
    if not growth.is_clear(episode.resource.min_growth):
        return []
    consumers = [
        consumer for consumer in describe_consumers(episode, ledger, growth, min_share) if consumer.share > 0
    ]
    return sorted(consumers, key=lambda consumer: -consumer.share)


def choose_steady_culprit(
    episode: Episode,
    ledger: UsageLedger,
    growth: UsageGrowth,
    consumers: Sequence[IncidentConsumer],
    recovering: set[str],
) -> IncidentConsumer | None:
    """Return `ShortageEvidence.steady_culprit`. Growth is the better evidence if it accuses the same workload."""
    culprit = find_steady_culprit(episode, ledger, growth)
    if culprit is None or culprit.workload in recovering:
        return None
    large = [each.workload for each in consumers if each.share >= _CULPRIT_SHARE]
    return None if large == [culprit.workload] and consumers[0].share >= MAJORITY else culprit


def list_largest_users(episode: Episode, ledger: UsageLedger) -> list[IncidentConsumer]:
    """Return the workloads with their shares of the node's usage, the largest first."""
    columns = ledger.between(episode.start, episode.end)
    usage = mean(ledger.usage[:, columns])
    shares = divide(usage, np.fmax(usage.sum(), mean(ledger.total[columns])))
    return [
        IncidentConsumer(ledger.workloads[row], round(float(shares[row]), 3), after=to_optional(usage[row]))
        for row in np.argsort(-usage)
        if shares[row] > 0
    ]


def exclude_consumers(
    episode: Episode, harms: Sequence[PodHarm], consumers: Sequence[IncidentConsumer]
) -> list[PodHarm]:
    """Leave out the workloads that took the resource, except one that was killed or evicted for a larger one."""
    large = [consumer.workload for consumer in consumers if consumer.share >= _CULPRIT_SHARE]
    victims = []
    for harm in harms:
        workload = episode.timeline.pods[harm.row].workload
        if workload not in large or (harm.casualties and workload != large[0]):
            victims.append(harm)
    return victims


def list_accusable(
    episode: Episode, victims: Sequence[PodHarm], consumers: Sequence[IncidentConsumer]
) -> frozenset[str]:
    """Return the workloads whose growth and weight are large enough to accuse them of some victims' harm."""
    large = [consumer for consumer in consumers if consumer.share >= _CULPRIT_SHARE]
    if sum(consumer.share for consumer in large) < MAJORITY:
        return frozenset()
    hurt = {episode.timeline.pods[harm.row].workload for harm in victims}
    neighbours = [each for each in consumers if each.share >= SUSPECT_SHARE and each.workload not in hurt]
    won = weigh_growth(episode, victims, neighbours[:_MAX_SUSPECTS])
    return frozenset(each.workload for each in large if won.get(each.workload, each.share) >= _CULPRIT_SHARE)


def _drop_small(consumers: Sequence[IncidentConsumer]) -> list[IncidentConsumer]:
    """Leave out the workloads that grew much less than the first."""
    return [each for each in consumers if each.share >= _CULPRIT_SHARE * consumers[0].share]


def has_failed_scrape(episode: Episode) -> bool:
    """Return whether the pods' samples have a gap in the episode."""
    is_reported = np.logical_or.reduce(find_running(episode.timeline)[:, episode.steps])
    return bool((episode.timeline[NodeSeries.SCRAPED][episode.steps] == 0).any() or not is_reported[:-2].all())


def _measure_rise(episode: Episode, values: Floats) -> Floats:
    return divide(mean(values[episode.acute]), mean(values[episode.calm]))


def _list_related(evidence: ShortageEvidence) -> list[IncidentConsumer]:
    """Return the neighbours that share a victim's device, or whose `ResourceModel.related_usage` rose clearly."""
    episode = evidence.episode
    innocent = evidence.hurt | evidence.recovering
    names = [pod.workload for pod in episode.timeline.pods]
    if episode.resource.is_per_device and episode.shortage.exposed is not None:
        sharing = {names[row] for row in list_true(episode.shortage.exposed[:, episode.steps].any(axis=1))}
        return [IncidentConsumer(name, 0.0) for name in sorted(sharing - innocent)[:_MAX_SUSPECTS]]
    if episode.resource.related_usage is None:
        return []
    workloads = sorted(set(names))
    usage = sum_rows(episode.resource.related_usage(episode.timeline), names, workloads)
    before = quantile(usage[:, episode.calm], 0.5)
    rise = np.fmax(mean(usage[:, episode.steps]) - before, 0)
    shares = divide(rise, rise.sum())
    is_suspect = (shares >= _CULPRIT_SHARE) & (rise >= SUSPECT_SHARE * before.sum())
    if not episode.resource.is_cumulative:
        is_suspect &= before + rise >= SLOW * before
    rows = [row for row in np.argsort(-rise) if is_suspect[row] and workloads[row] not in innocent]
    return [IncidentConsumer(workloads[row], round(float(shares[row]), 3)) for row in rows]
