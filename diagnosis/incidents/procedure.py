"""Finds the incidents in one node's timeline.

`exit_causes` first decides which exits were due to the lack of a resource. Then, for each resource in turn:

1. Find its shortages (`shortages`). A shortage alone is no incident.
2. Find who suffered from it (`victims`), and who of them from the same workloads (`victim_groups`).
3. Divide it where its main user changes (`culprits.load_changes`).
4. Measure whose usage grew (`culprits.accounting`), and decide the cause (`culprits.blame`).

The exits that no shortage explains are reported last, without a culprit.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
from msgspec import structs

from diagnosis.incidents.culprits import accounting, consumers
from diagnosis.incidents.culprits.accounting import UsageGrowth, UsageLedger
from diagnosis.incidents.culprits.blame import (
    Blame,
    ShortageEvidence,
    choose_steady_culprit,
    decide_cause,
    exclude_consumers,
    has_clearly_taken,
    has_failed_scrape,
    list_consumers,
    list_largest_users,
)
from diagnosis.incidents.culprits.load_changes import split_at_load_changes
from diagnosis.incidents.culprits.steady_usage import find_handover
from diagnosis.incidents.culprits.victim_groups import group_harms
from diagnosis.incidents.lifecycle.exits import (
    SKEW_S,
    Casualty,
    ExitKind,
    find_outages,
    find_running,
    list_casualties,
)
from diagnosis.incidents.lifecycle.joint_failures import count_companions, find_joint_failures
from diagnosis.incidents.plot_data import build_plot
from diagnosis.incidents.shortages import exit_causes, memory
from diagnosis.incidents.shortages.detection import Shortage
from diagnosis.incidents.shortages.exit_causes import ExitCause
from diagnosis.incidents.shortages.resources import RESOURCES, ResourceModel
from diagnosis.incidents.steps import find_runs, list_true, to_optional, widen
from diagnosis.incidents.victims import (
    MIN_HARM_S,
    Episode,
    PodHarm,
    Symptoms,
    describe_victim,
    find_harm,
    list_containers,
    list_disruptions,
)
from featurestore.array_types import Mask
from featurestore.records.causes import CAUSES, Cause, IncidentCause
from featurestore.records.incidents import (
    LASTING,
    Incident,
    IncidentVictim,
    ResourceKind,
    SharedResource,
    rank_harm,
    sort_victims,
)
from pipeline.monitoring.counted_resources import CONNTRACK, COUNTED_RESOURCES
from pipeline.node_timeline import NodeSeries, NodeTimeline, PodSeries

#: A shortage that pauses for at most this long is one episode.
_MAX_PAUSE_S: Final = 45
#: An episode is compared with this much calm time before it.
_CALM_S: Final = 600
#: A victim's usage is a symptom for this long after its incident.
_RECOVERY_S: Final = 90
#: With steps of this length, a whole incident can fall between two samples.
_COARSE_STEP_S: Final = 60
#: Cache is blamed only if the growth with it is this multiple of that without it. Otherwise the held memory has grown
#: enough for a culprit's quarter, and it is the better explanation, because the kernel cannot reclaim it.
_MOSTLY_CACHE: Final = 4


def find_incidents(timeline: NodeTimeline, only: SharedResource | None = None) -> list[Incident]:
    """Return the incidents of a node in time order, for all resources or `only` one."""
    investigation = _Investigation(timeline)
    incidents: list[Incident] = []
    for resource in RESOURCES:
        if timeline.pod_series and only in (None, resource.name):
            added = investigation.examine(resource)
            incidents = [_deduct_failures(incident, added) for incident in incidents] + added
    remaining = sorted(investigation.unexplained + investigation.settled, key=lambda casualty: casualty.at)
    incidents += investigation.explain_exits(remaining)
    incidents += investigation.of_consumers
    return sorted(incidents, key=lambda incident: incident.start)


def _deduct_failures(outage: Incident, others: Iterable[Incident]) -> Incident:
    """A shortage that refuses requests has counted all failures. Take out those that other incidents added to it."""
    if outage.resource not in COUNTED_RESOURCES:
        return outage
    added = Counter[str]()
    for other in others:
        if outage.start < other.start <= other.last_seen <= outage.last_seen:
            added.update({victim.workload: victim.failed_requests for victim in other.victims})
    victims = [
        structs.replace(victim, failed_requests=max(victim.failed_requests - added[victim.workload], 0))
        for victim in outage.victims
    ]
    return structs.replace(outage, victims=victims)


def needs_earlier_day(timeline: NodeTimeline) -> bool:
    """Return whether an amount ran short, which may have built up before the timeline began."""
    shortages = _Investigation(timeline).shortages
    return any(shortages[each.name].steps.any() for each in RESOURCES if each.is_amount and not each.is_cumulative)


def needs_usage_outside_pods(incidents: Iterable[Incident]) -> bool:
    """Return whether the pods' usage does not account for one of some incidents."""
    return any(
        incident.diagnosis is Cause.OUTSIDE_PODS or (incident.not_cleared and incident.kind is ResourceKind.COMPUTE)
        for incident in incidents
    )


def find_episodes(timeline: NodeTimeline, resource: ResourceModel, is_short: Mask) -> list[slice]:
    """Return the runs of a shortage, including its brief pauses. One late sample distorts two steps of a rate."""
    min_steps = 1 if resource.is_amount else 2
    return find_runs(is_short, max(timeline.count_steps(_MAX_PAUSE_S), min_steps))


def _split_by_cause(timeline: NodeTimeline, resource: ResourceModel, shortage: Shortage) -> Iterator[slice]:
    """Yield the runs of a shortage, cut where its cause changes.

    It changes where lasting steal begins or ends. A run without a start is judged by its mean usage, so it is also
    cut where other workloads replace its main user.
    """
    runs = find_episodes(timeline, resource, shortage.steps)
    min_steps = max(timeline.count_steps(MIN_HARM_S), 2)
    stolen = [] if shortage.is_stolen is None else find_runs(shortage.is_stolen, min_steps)
    edges = {edge for each in stolen if each.stop - each.start >= min_steps for edge in (each.start, each.stop)}
    if runs[0].start < min_steps and not resource.is_amount:
        edges.add(find_handover(timeline, resource.usage(timeline), runs[0]))
    for run in runs:
        cuts = [edge for edge in sorted(edges) if run.start + min_steps <= edge <= run.stop - min_steps]
        for first, stop in pairwise([run.start, *cuts, run.stop]):
            if steps := list_true(shortage.steps[first:stop]):
                yield slice(first + steps[0], first + steps[-1] + 1)


class _Excuses(NamedTuple):
    """The workloads that were recovering from another incident.

    Attributes:
        recovering: All of them.
        unproven: Those whose harm had no known cause, so that their usage may be no recovery at all.
    """

    recovering: set[str]
    unproven: set[str]


class _Investigation:
    """Remembers what the incidents so far explain, so that harm is counted once and no victim is accused."""

    def __init__(self, timeline: NodeTimeline) -> None:
        self._timeline = timeline
        casualties = list_casualties(timeline)
        self.settled = [casualty for casualty in casualties if casualty.kind.is_settled]
        self._casualties = [casualty for casualty in casualties if not casualty.kind.is_settled]
        self.unexplained = list(self._casualties)
        #: The exits of the pods that caused a shortage, which are not among its victims.
        self.of_consumers: list[Incident] = []
        measured = {resource.name: resource.find_shortage(timeline, self._casualties) for resource in RESOURCES}
        self._exit_causes = exit_causes.decide_exits(timeline, casualties, measured)
        self.shortages = {
            name: exit_causes.add_exits(timeline, name, each, self._exit_causes) for name, each in measured.items()
        }
        self._explained = np.zeros((len(timeline.pods), timeline.n_steps), bool)
        #: The steps in which at least a pod's failed requests and probes are explained.
        self._explained_failures = self._explained.copy()
        #: The steps in which a pod was the victim of a shortage without a known cause.
        self._unproven = self._explained.copy()

    def examine(self, resource: ResourceModel) -> list[Incident]:
        """Return the incidents of one resource."""
        timeline = self._timeline
        shortage = self.shortages[resource.name]
        if not shortage.steps.any():
            return []
        measured = Symptoms.measure(timeline, resource)
        explained_failures = self._explained_failures.copy()
        usage = resource.usage(timeline)
        ledger = accounting.build_ledger(timeline, resource, shortage, self._casualties)
        is_disturbed = widen(shortage.steps | self._explained.any(axis=0), 1, 1)
        calm_steps = np.flatnonzero(~is_disturbed & find_running(timeline).any(axis=0))
        harms = (self._explained | self._explained_failures, self._unproven)
        recoveries = [widen(is_harmed, 0, timeline.count_steps(_RECOVERY_S)) for is_harmed in harms]
        incidents = []
        for run in _split_by_cause(timeline, resource, shortage):
            # The step before a cut belongs to the previous part.
            first = run.start if run.start == 0 or shortage.steps[run.start - 1] else run.start - 1
            steps = slice(first, min(run.stop + 1, timeline.n_steps))
            calm = calm_steps[calm_steps < run.start][-max(timeline.count_steps(_CALM_S), 5) :]
            symptoms = measured.without_failures(explained_failures, calm)
            episode = Episode(timeline.as_of(timeline.times[steps.start]), resource, shortage, usage, steps, calm)
            # A recovery that begins late cannot have caused the shortage.
            middle = (steps.start + steps.stop) // 2
            early = slice(steps.start, min(middle, run.start + timeline.count_steps(_RECOVERY_S)) + 1)
            excuses = _Excuses(*(self._list_workloads(is_recovering[:, early]) for is_recovering in recoveries))
            lacks_start = len(calm) < timeline.count_steps(MIN_HARM_S)
            is_lasting = episode.end - episode.start >= LASTING.total_seconds()
            of_episode = self._examine_episode(episode, symptoms, ledger, excuses)
            if lacks_start and is_lasting and not of_episode:
                later_calm = calm_steps[calm_steps >= run.stop][: timeline.count_steps(_CALM_S)]
                episode = replace(episode, reference=symptoms.estimate_usual(episode, later_calm))
                of_episode = self._examine_episode(episode, symptoms, ledger, excuses)
            incidents += of_episode
        return incidents

    def _list_workloads(self, flags: Mask) -> set[str]:
        return {self._timeline.pods[row].workload for row in list_true(flags.any(axis=1))}

    def _examine_episode(
        self, episode: Episode, symptoms: Symptoms, ledger: UsageLedger, excuses: _Excuses
    ) -> list[Incident]:
        harms = find_harm(episode, symptoms, self.unexplained, self._explained)
        incidents = []
        for steps, of_part in split_at_load_changes(episode, harms):
            part = replace(episode, timeline=self._timeline.as_of(self._timeline.times[steps.start]), steps=steps)
            incidents += self._examine_part(part, symptoms, ledger, of_part, excuses)
        return incidents

    def _examine_part(
        self, episode: Episode, symptoms: Symptoms, ledger: UsageLedger, harms: Sequence[PodHarm], excuses: _Excuses
    ) -> list[Incident]:
        groups = group_harms(episode, ledger, harms, self._measure_growth)
        grouped = [harm for group in groups for harm in group]
        incidents: list[Incident] = []
        for group in groups:
            if incident := self._explain(episode.for_victims(group), symptoms, ledger, group, grouped, excuses):
                part = sum(other.start == incident.start for other in incidents)
                incidents.append(structs.replace(incident, part=part))
        if incidents:
            culprits = {culprit.workload for incident in incidents for culprit in incident.culprits}
            for harm in harms:
                self._explain_consumers_exits(episode, ledger, harm, culprits)
        return incidents

    def _explain(
        self,
        episode: Episode,
        symptoms: Symptoms,
        ledger: UsageLedger,
        harms: Sequence[PodHarm],
        all_harms: Sequence[PodHarm],
        excuses: _Excuses,
    ) -> Incident | None:
        ledger, growth = self._measure_growth(episode, ledger, harms)
        consumers = list_consumers(episode, ledger, growth)
        steady_culprit = choose_steady_culprit(episode, ledger, growth, consumers, excuses.recovering)
        takers = [steady_culprit] if steady_culprit else consumers
        if episode.reference and not steady_culprit:
            takers = [*takers, *list_largest_users(episode, ledger)]
        victims = exclude_consumers(episode, harms, takers)
        if episode.reference and not (victims or steady_culprit):
            return None
        evidence = ShortageEvidence(
            episode=episode,
            symptoms=symptoms,
            harms=harms,
            victims=victims,
            witnesses=exclude_consumers(episode, all_harms, takers),
            ledger=ledger,
            growth=growth,
            consumers=consumers,
            recovering=excuses.recovering,
            unproven=excuses.unproven,
            steady_culprit=steady_culprit,
        )
        blame = decide_cause(evidence)
        if blame.culprits:  # Without other victims, the culprit's replicas have harmed each other.
            victims = victims or list(harms)
        elif not episode.reference:
            victims = victims or [harm for harm in harms if harm.casualties]
        is_vague = blame.cause is Cause.UNKNOWN and blame.adds_up and not blame.suspects
        if not victims or (is_vague and not any(harm.casualties or harm.is_linked for harm in victims)):
            return None

        starved = _list_starved(episode, blame)
        if _find_party(blame.cause) is not IncidentCause.OWN and not is_vague:
            self._explained[starved, episode.steps] = True
            self._mark_explained(episode, victims)
        hurt = {harm.row for harm in victims}
        for row in hurt.union(starved):
            self._unproven[row, episode.steps] |= blame.cause is Cause.UNKNOWN
        for casualty in (casualty for harm in victims for casualty in harm.casualties):
            self.unexplained.remove(casualty)
        incident = _describe_incident(episode, symptoms, ledger, growth.since, victims, blame)
        if episode.resource.name is SharedResource.MEMORY:
            return _add_memory_details(incident, episode, ledger, growth, victims)
        return incident

    def _explain_consumers_exits(
        self, episode: Episode, ledger: UsageLedger, harm: PodHarm, culprits: set[str]
    ) -> None:
        """Report the exits of a pod that is not among the victims, because its own usage had grown."""
        casualties = [casualty for casualty in harm.casualties if casualty in self.unexplained]
        if not casualties:
            return
        workload = self._timeline.pods[harm.row].workload
        episode = episode.for_victims([harm])
        consumers = list_consumers(episode, *self._measure_growth(episode, ledger, [harm]))
        own = [consumer for consumer in consumers if consumer.workload == workload]
        has_taken_most = workload in culprits or any(has_clearly_taken(episode, consumer) for consumer in own)
        cause = exit_causes.describe_consumers_exit(episode.resource.name, has_taken_most=has_taken_most)
        for casualty in casualties:
            self.unexplained.remove(casualty)
            if casualty.kind is not ExitKind.LOST_NODE:
                self.of_consumers.append(_describe_exits(self._timeline, [casualty], cause))

    def explain_exits(self, casualties: Sequence[Casualty]) -> Iterator[Incident]:
        """Yield one incident for each exit, and one for all pods that failed together or were lost with the node."""
        timeline = self._timeline
        for group in list(find_joint_failures(timeline, casualties)):
            casualties = [casualty for casualty in casualties if casualty not in group]
            yield self._describe_joint_failure(group)
        groups = defaultdict[tuple[float, int], list[Casualty]](list)
        for casualty in casualties:
            groups[casualty.at, -1 if casualty.kind is ExitKind.LOST_NODE else casualty.row].append(casualty)
        for group in groups.values():
            yield _describe_exits(timeline, group, self._exit_causes[group[0]])

    def _describe_joint_failure(self, group: Sequence[Casualty]) -> Incident:
        timeline = self._timeline
        victims = _list_exited(timeline, group)
        elsewhere = count_companions(timeline, group[0]) + 1 - len(victims)
        reason = "They failed together, and only on this node."
        if elsewhere > 0:
            reason = f"They failed together with {elsewhere} more on other nodes."
        if shortage := exit_causes.find_shortage_before(timeline, self.shortages, group[0].at):
            reason += f" This node was short of {shortage.label} in that minute."
        elif elsewhere <= 0:
            reason += " Check its process IDs, inodes and kernel log."
        return Incident(
            node=timeline.node,
            resource=None,
            start=_to_time(group[0].at),
            end=_to_time(group[-1].at),
            last_seen=_to_time(group[-1].at),
            cause=IncidentCause.UNKNOWN,
            reason=reason,
            victims=victims,
            caveats=list(_list_blind_spots(timeline)),
        )

    def _mark_explained(self, episode: Episode, victims: Sequence[PodHarm]) -> None:
        """A shortage that makes no pod wait leaves its surviving victims' other delays to the next resources."""
        for harm in victims:
            if episode.resource.wait is None and not harm.casualties:
                self._explained_failures[harm.row, episode.steps] = True
                self._explained[harm.row, episode.steps] |= harm.slow
            else:
                self._explained_failures[harm.row, episode.steps] |= harm.failing
                self._explained[harm.row, episode.steps] = True

    def _measure_growth(
        self, episode: Episode, ledger: UsageLedger, harms: Sequence[PodHarm]
    ) -> tuple[UsageLedger, UsageGrowth]:
        resource = episode.resource
        if episode.reference:
            return ledger, accounting.measure_without_start(ledger, episode)
        if not resource.is_amount:
            return ledger, accounting.measure_rate_growth(ledger, episode)
        if resource.name is SharedResource.MEMORY and not any(harm.casualties for harm in harms):
            # Cache kills nobody, but a pod that streams files displaces the cache of others.
            with_cache = replace(resource, usage=memory.measure_charged)
            charged = accounting.build_ledger(self._timeline, with_cache, episode.shortage, self._casualties)
            growth = accounting.measure_rate_growth(charged, episode)
            without_cache = accounting.measure_rate_growth(ledger, episode)
            if growth.is_clear(resource.min_growth) and growth.own.sum() > _MOSTLY_CACHE * without_cache.total:
                return charged, growth
        growth = accounting.measure_amount_growth(ledger, episode)
        return ledger, consumers.excuse_newcomers(episode, ledger, growth) if resource.is_reserved else growth


def _add_memory_details(
    incident: Incident, episode: Episode, ledger: UsageLedger, growth: UsageGrowth, victims: Sequence[PodHarm]
) -> Incident:
    """Add what the owners and the plan need to know after a kill or an eviction."""
    timeline = episode.timeline
    casualties = [casualty for harm in victims for casualty in harm.casualties]
    if not casualties or incident.cause is IncidentCause.OWN:
        return incident
    if not any(harm.is_linked for harm in victims):
        is_fresh = all(memory.is_fresh_kill(timeline, casualty) for casualty in casualties)
        return structs.replace(incident, is_provisional=is_fresh and not incident.is_explained)
    return structs.replace(
        incident,
        culprits=[consumers.locate_memory(episode, culprit) for culprit in incident.culprits],
        above_request=consumers.list_above_request(episode, ledger, growth),
        usable_memory=to_optional(memory.measure_usable(timeline, episode.calm, episode.steps)),
    )


def _list_starved(episode: Episode, blame: Blame) -> list[int]:
    """Return the rows of the pods that lost their cache, whether or not that harmed them measurably."""
    exposed = episode.shortage.exposed
    if episode.resource.name is not SharedResource.MEMORY or exposed is None:
        return []
    culprits = {culprit.workload for culprit in blame.culprits}
    rows = list_true(exposed[:, episode.steps].any(axis=1))
    return [row for row in rows if episode.timeline.pods[row].workload not in culprits]


def _describe_incident(
    episode: Episode,
    symptoms: Symptoms,
    ledger: UsageLedger,
    growing_since: float,
    harms: Sequence[PodHarm],
    blame: Blame,
) -> Incident:
    timeline = episode.timeline
    by_workload = defaultdict[str, list[PodHarm]](list)
    for harm in harms:
        by_workload[timeline.pods[harm.row].workload].append(harm)
    victims = sort_victims(describe_victim(episode, symptoms, of_workload) for of_workload in by_workload.values())

    casualties = [casualty for harm in harms for casualty in harm.casualties]
    harmed_at = timeline.times[episode.steps][np.logical_or.reduce([harm.steps for harm in harms])]
    start = min([*harmed_at, *(casualty.at for casualty in casualties)])
    end = max([*(harmed_at + timeline.step_s), *(_find_recovery(timeline, casualty) for casualty in casualties)])
    is_running = find_running(timeline)[:, episode.steps].any(axis=1)
    on_node = sorted({timeline.pods[row].workload for row in list_true(is_running)})
    accused = [consumer.workload for consumer in blame.culprits + blame.suspects + blame.crowd]
    is_own = _find_party(blame.cause) is IncidentCause.OWN
    return Incident(
        node=timeline.node,
        resource=episode.resource.name,
        start=_to_time(start),
        end=find_end(timeline, start, end),
        last_seen=_to_time(end),
        cause=_find_party(blame.cause),
        specific_cause=blame.cause,
        reason=blame.reason,
        culprits=blame.culprits,
        suspects=blame.suspects,
        crowd=blame.crowd,
        above_request=blame.above_request,
        origin=blame.origin,
        steal=blame.steal,
        victims=victims,
        not_cleared=[] if blame.adds_up else on_node,
        caveats=list(_list_caveats(episode)),
        plot=None if is_own else build_plot(episode, symptoms, ledger, growing_since, accused, harms),
    )


def _find_party(cause: Cause) -> IncidentCause:
    return CAUSES[cause].party or IncidentCause.UNKNOWN


def _list_caveats(episode: Episode) -> Iterator[str]:
    timeline = episode.timeline
    if missing := [metric for series, metric in episode.resource.metrics.items() if not timeline.has(series)]:
        yield f"Not measured on this node: {', '.join(missing)}."
    if has_failed_scrape(episode):
        yield "A scrape of the node failed, so the peak may be missing."
    if timeline.step_s >= _COARSE_STEP_S:
        yield f"The samples are {timeline.step_s:g} s apart, so a shorter burst may be missing."


def _describe_exits(timeline: NodeTimeline, group: Sequence[Casualty], cause: ExitCause) -> Incident:
    first = group[0]
    end = _find_recovery(timeline, first)
    victims = _list_exited(timeline, group)
    if cause.cause is Cause.MEMORY_LIMIT and np.isfinite(first.memory_limit):
        victims = [structs.replace(victim, memory_limit=float(first.memory_limit)) for victim in victims]
    is_unexplained_restart = _find_party(cause.cause) is IncidentCause.UNKNOWN and cause.resource is None
    return Incident(
        node=timeline.node,
        resource=cause.resource,
        start=_to_time(first.at),
        end=find_end(timeline, first.at, end),
        last_seen=_to_time(end),
        cause=_find_party(cause.cause),
        specific_cause=cause.cause,
        reason=cause.reason,
        origin=cause.origin,
        victims=victims,
        caveats=list(_list_blind_spots(timeline)) if is_unexplained_restart else [],
    )


def _list_exited(timeline: NodeTimeline, casualties: Sequence[Casualty]) -> list[IncidentVictim]:
    victims = []
    for workload in sorted({timeline.pods[casualty.row].workload for casualty in casualties}):
        exits = [casualty for casualty in casualties if timeline.pods[casualty.row].workload == workload]
        victim = IncidentVictim(
            workload=workload,
            harm=sorted({casualty.kind.harm for casualty in exits}, key=rank_harm),
            disruptions=list_disruptions(timeline, exits),
            containers=list_containers(timeline, exits),
            failed_liveness=all(casualty.failed_liveness for casualty in exits),
        )
        victims.append(victim)
    return sort_victims(victims)


def _list_blind_spots(timeline: NodeTimeline) -> Iterator[str]:
    """Yield why a shortage that ended a container could have been missed."""
    if timeline.pod_series and not timeline.has(PodSeries.FAILED_LIVENESS):
        yield "Failed probes cannot be seen, because prober_probe_total is missing."
    if not (timeline.has(NodeSeries.DISK_BUSY) and timeline.has(CONNTRACK.used)):
        yield "A busy disk or a full conntrack table may have been missed, because node-exporter lacks a series."
    if timeline.step_s >= _COARSE_STEP_S:
        yield f"The samples are {timeline.step_s:g} s apart, so a brief shortage may have been missed."


def _find_recovery(timeline: NodeTimeline, casualty: Casualty) -> float:
    """Return the end of the outage in which a pod was lost, or else the time of its exit."""
    if casualty.kind is not ExitKind.LOST_NODE:
        return casualty.at
    ends = (timeline.start + int(outage.stop) * timeline.step_s for outage in find_outages(timeline))
    return next(end for end in ends if end >= casualty.at)


def find_end(timeline: NodeTimeline, start: float, end: float) -> datetime | None:
    """Return None for harm that lasts until the newest samples."""
    data_end = timeline.start + timeline.n_steps * timeline.step_s
    is_lasting = start < end and data_end - end <= max(SKEW_S / 2, timeline.step_s)
    return None if is_lasting else _to_time(end)


def _to_time(epoch_s: float) -> datetime:
    return datetime.fromtimestamp(int(epoch_s), UTC)
