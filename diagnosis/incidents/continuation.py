"""Continues known incidents in a timeline that may no longer show their start.

An incident's record has the calm level of each symptom of its victims. The steps after `Incident.last_seen` are
compared with those levels and added to the record, so overlapping searches count each step once.
"""

from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

import numpy as np
from msgspec.structs import replace

from diagnosis.incidents.culprits.steady_usage import REMAINING_USAGE
from diagnosis.incidents.history.occurrences import follows, is_parallel, is_same, select_victims, shows_start
from diagnosis.incidents.lifecycle.exits import SKEW_S, find_running
from diagnosis.incidents.procedure import find_end, find_episodes
from diagnosis.incidents.shortages import memory
from diagnosis.incidents.shortages.resources import RESOURCES, ResourceModel
from diagnosis.incidents.steps import widen
from diagnosis.incidents.victims import MIN_HARM_S, Episode, PodHarm, Symptoms, describe_victim, find_suffering
from featurestore.records.incidents import Incident, IncidentVictim, SharedResource, rank_harm, sort_victims
from pipeline.node_timeline import NodeTimeline

_Change = tuple[float, float] | None
#: A culprit stays responsible while it keeps this share of its growth.
_REMAINING_GROWTH: Final = 0.25


def continue_incidents(
    known: Sequence[Incident], found: Sequence[Incident], timeline: NodeTimeline
) -> list[Incident]:
    """Return the incidents that were `found` in a timeline, and those that reach into it, with their whole length."""
    incidents = list(found)
    # The last part of a shortage comes first, so that it gets the exits of a reading that spans several parts.
    for old in sorted(known, key=lambda old: _has_successor(old, known)):
        if old.node != timeline.node or old.last_seen.timestamp() <= timeline.start:
            continue
        of_others = {victim.workload for other in known if is_parallel(old, other) for victim in other.victims}
        readings = [new for new in incidents if is_same(old, new)]
        if any(_can_replace(new, old, timeline) for new in readings):
            continue
        if _has_successor(old, known):  # Only the last part of a shortage can go on.
            incidents = [new for new in incidents if new not in readings]
            continue
        whole = _prolong(old, timeline)
        for reading in [new for new in incidents if is_same(whole, new)]:
            incidents.remove(reading)
            incidents += select_victims([reading], of_others.__contains__)
            own = [victim for victim in reading.victims if victim.workload not in of_others]
            whole = _add_reading(whole, replace(reading, victims=own))
        incidents.append(whole)
    return incidents


def _has_successor(incident: Incident, known: Sequence[Incident]) -> bool:
    """Return whether its resource ran short again, at once or later. A gap in the data also divides a shortage."""
    others = [each for each in known if (each.node, each.resource) == (incident.node, incident.resource)]
    return any(follows(other, incident) or other.start > incident.last_seen for other in others)


def _can_replace(reading: Incident, old: Incident, timeline: NodeTimeline) -> bool:
    """Return whether a reading knows as much as a record. Without calm steps, it cannot measure what has changed."""
    if not shows_start(reading, old):
        return False
    if not old.is_explained or (resource := _find_resource(old)) is None or not timeline.pod_series:
        return reading.is_explained or not old.is_explained
    is_calm = ~widen(resource.find_shortage(timeline, ()).steps, 1, 1) & find_running(timeline).any(axis=0)
    calm_s = timeline.step_s * is_calm[timeline.times < reading.start.timestamp()].sum()
    return reading.is_explained and bool(calm_s >= MIN_HARM_S)


def _find_resource(incident: Incident) -> ResourceModel | None:
    return next((each for each in RESOURCES if each.name is incident.resource), None)


def _prolong(incident: Incident, timeline: NodeTimeline) -> Incident:
    """Add what the victims suffered after `last_seen`, for as long as the shortage and its cause went on."""
    closed = replace(incident, end=incident.last_seen)
    resource = _find_resource(incident)
    if resource is None or not timeline.pod_series:
        return closed
    first_new = timeline.count_steps(incident.last_seen.timestamp() - timeline.start)
    if first_new >= timeline.n_steps:
        return incident

    symptoms = Symptoms.measure(timeline, resource)
    shortage = resource.find_shortage(timeline, ())
    reference = _recall_reference(incident, timeline)
    steps = slice(0, timeline.n_steps)
    episode = Episode(timeline, resource, shortage, resource.usage(timeline), steps, np.arange(0), reference)
    masks = find_suffering(episode, symptoms, np.zeros(symptoms.wait.shape, bool))
    is_short = shortage.steps
    if resource.name is SharedResource.MEMORY:  # The timeline no longer shows the cache that the victims once had.
        lacks_cache = ~memory.has_regained_cache(timeline, first_new - 1)
        is_short = is_short | (masks.any(axis=0) & lacks_cache).any(axis=0)
    may_last = is_short | ~find_running(timeline).any(axis=0)
    may_last[:first_new] = True
    stop = find_episodes(timeline, resource, may_last)[0].stop
    if incident.culprits and not resource.is_amount:
        stop = min(stop, _find_end_of_load(incident, episode))
    masks[..., :first_new] = False
    masks[..., stop:] = False

    last_seen = incident.last_seen.timestamp()
    harmed_until = timeline.times[masks.any(axis=(0, 1))] + timeline.step_s
    last_seen = float(harmed_until.max(initial=last_seen))
    victims = []
    for victim in incident.victims:
        rows = [row for row, pod in enumerate(timeline.pods) if pod.workload == victim.workload]
        harms = [PodHarm(row, *masks[:, row]) for row in rows if masks[:, row].any()]
        victims.append(_add_harm(victim, describe_victim(episode, symptoms, harms)) if harms else victim)
    end = find_end(timeline, incident.start.timestamp(), last_seen)
    return replace(incident, end=end, last_seen=datetime.fromtimestamp(last_seen, UTC), victims=victims)


def _find_end_of_load(incident: Incident, episode: Episode) -> int:
    """Return the step from which all culprits used little more than before, so that others sustain the shortage."""
    is_loaded = np.zeros(episode.timeline.n_steps, bool)
    for culprit in incident.culprits:
        rows = [pod.workload == culprit.workload for pod in episode.timeline.pods]
        before = culprit.before or 0.0
        growth = np.nansum(episode.usage[rows], axis=0) - before
        remaining = REMAINING_USAGE if culprit.before is None else _REMAINING_GROWTH
        is_loaded |= growth >= remaining * ((culprit.after or 0.0) - before)
    # The pods of a node are sampled at different times.
    is_loaded = widen(is_loaded, 0, episode.timeline.count_steps(SKEW_S))
    return int(np.flatnonzero(is_loaded).max(initial=-1)) + 1


def _recall_reference(incident: Incident, timeline: NodeTimeline) -> Symptoms:
    """Return the calm level of each symptom that a pod's workload has shown, and NaN for the others."""
    reference = Symptoms(*np.full((4, len(timeline.pods), 1), np.nan))
    for victim in incident.victims:
        rows = [pod.workload == victim.workload for pod in timeline.pods]
        if victim.latency_s:
            reference.latency[rows] = victim.latency_s[0]
        if victim.error_share:
            reference.error_share[rows] = victim.error_share[0]
        if victim.failed_probes:
            reference.failed_probes[rows] = 0
        if victim.wait_share:
            reference.wait[rows] = victim.wait_share[0]
    return reference


def _add_harm(old: IncidentVictim, new: IncidentVictim) -> IncidentVictim:
    return replace(
        old,
        latency_s=_pool(old.latency_s, old.request_s, new.latency_s, new.request_s),
        error_share=_pool(old.error_share, old.failed_requests, new.error_share, new.failed_requests),
        wait_share=_pool(old.wait_share, old.wait_s, new.wait_share, new.wait_s),
        slow_requests=old.slow_requests + new.slow_requests,
        delay_by_minute=_join_minutes(old, new),
        failed_requests=old.failed_requests + new.failed_requests,
        failed_probes=old.failed_probes + new.failed_probes,
        wait_s=old.wait_s + new.wait_s,
    )


def _join_minutes(old: IncidentVictim, new: IncidentVictim) -> dict[int, float]:
    """A record of an earlier release has no minutes, and the new ones alone would get all of its delay."""
    return dict(Counter(old.delay_by_minute) + Counter(new.delay_by_minute)) if old.delay_by_minute else {}


def _pool(old: _Change, old_loss: float, new: _Change, new_loss: float) -> _Change:
    """Average two rises from the same level. A loss is the rise times its weight, in requests or seconds."""
    if not (old and new and old_loss and new_loss):
        return old
    usual = old[0]
    weight = old_loss / (old[1] - usual) + new_loss / (new[1] - usual)
    return usual, usual + (old_loss + new_loss) / weight


def _add_reading(incident: Incident, reading: Incident) -> Incident:
    """Add the exits and the further victims of a reading that has missed the start."""
    victims = {victim.workload: victim for victim in incident.victims}
    culprits = {each.workload for each in incident.culprits}
    agrees = reading.cause is incident.cause and all(each.workload in culprits for each in reading.culprits)
    for new in reading.victims:
        if old := victims.get(new.workload):
            disruptions = sorted({*old.disruptions, *new.disruptions})
            harm = sorted({*old.harm, *(each.harm for each in disruptions)}, key=rank_harm)
            victims[new.workload] = replace(old, harm=harm, disruptions=disruptions)
        elif new.disruptions or agrees:  # Otherwise it may always have had its symptoms.
            victims[new.workload] = new
    incident = replace(incident, victims=sort_victims(victims.values()))
    exits = [each.at for victim in incident.victims for each in victim.disruptions]
    last_seen = max([incident.last_seen, *exits])
    if agrees and reading.last_seen > last_seen:
        return replace(incident, end=reading.end, last_seen=reading.last_seen)
    return replace(incident, end=last_seen if incident.end else None, last_seen=last_seen)
