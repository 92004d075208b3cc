"""Decides who suffered during a shortage, and whether the shortage is the reason.

Something is always slow somewhere, so a coincidence in time is not enough. Harm is *linked* to the shortage if the
pod is known to have lacked the resource, or waited for it. Without such evidence, the harm must begin and end with
the shortage, spare the replicas on nodes that were not short, and hit several workloads.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from enum import Enum, auto
from operator import attrgetter
from typing import Final

import numpy as np

from diagnosis.incidents.lifecycle.exits import SKEW_S, Casualty, ExitKind
from diagnosis.incidents.shortages.detection import SEVERE_WAIT, Shortage, mark_casualties
from diagnosis.incidents.shortages.resources import ResourceModel
from diagnosis.incidents.steps import divide, first_known, highest, list_true, mean, quantile, to_optional, widen
from featurestore.array_types import Floats, Ints, Mask
from featurestore.records.impact import IMPACT
from featurestore.records.incidents import Disruption, HarmKind, IncidentVictim, SharedResource, rank_harm
from pipeline.node_timeline import LOOP_GAP_S, PROBE_DELAY_S, SETTLED_S, NodeTimeline, PodSeries
from pipeline.objects.workloads import is_batch, is_valid_name

#: A pod suffers if its latency is this multiple of the usual one, or its share of errors or of waiting rises by this.
SLOW: Final = 1.5
MIN_RISE: Final = 0.05
#: A pod has reached its own limit if its throttled share of the time rises by this.
_THROTTLING_RISE: Final = 2 * MIN_RISE
#: The harm must last this long. If the pod is known to have lacked the resource, the second duration is enough.
MIN_HARM_S: Final = 45
_MIN_EXPOSED_HARM_S: Final = 30
_MIN_REQUESTS: Final = 10
_MIN_FAILURES: Final = 3
#: Waiting that is too short to count as harm still links a slowdown if it is this share of the added request time.
_EXPLAINED_SHARE: Final = 0.3
#: A pod that exited this often, for no known shortage, within `LOOP_GAP_S` is in a crash loop.
_LOOP_EXITS: Final = 2
#: Without pressure, this share of the measured workloads must suffer. Fewer are often slow by chance.
_WITNESS_SHARE: Final = 1 / 3


class _Link(Enum):
    """What connects a pod's symptoms with a shortage."""

    LACKED_RESOURCE = auto()
    WAITED = auto()
    #: It waited at that time, but its own limit may be the reason.
    MAY_HAVE_WAITED = auto()
    COINCIDED = auto()
    NONE = auto()


@dataclass(frozen=True, slots=True)
class Episode:
    """One run of a shortage.

    Attributes:
        timeline: The node's measurements.
        resource: What ran short.
        shortage: All its runs in the timeline.
        usage: The result of `ResourceModel.usage`.
        steps: This run, and one step on each side.
        calm: The last steps before it without a shortage.
        reference: If the timeline lacks those, each pod's symptoms without the shortage, shape (n_pods, 1).
        is_harmful: In which of `steps` the victims under examination suffered, once they are known.
    """

    timeline: NodeTimeline
    resource: ResourceModel
    shortage: Shortage
    usage: Floats
    steps: slice
    calm: Ints
    reference: Symptoms | None = None
    is_harmful: Mask | None = None

    def for_victims(self, harms: Sequence[PodHarm]) -> Episode:
        """Return the episode with `is_harmful`. The lack of an amount ends a pod at once, so its exit counts too."""
        is_harmful = np.logical_or.reduce([harm.steps for harm in harms])
        if self.resource.is_amount:
            casualties = [casualty for harm in harms for casualty in harm.casualties]
            is_harmful |= mark_casualties(self.timeline, casualties)[self.steps]
        return replace(self, is_harmful=is_harmful)

    @property
    def acute(self) -> Ints:
        """The steps of the shortage in which the victims suffered, or else all of them."""
        is_acute = self.shortage.steps[self.steps]
        if self.is_harmful is not None and (self.is_harmful & is_acute).any():
            is_acute = self.is_harmful & is_acute
        return np.flatnonzero(is_acute) + int(self.steps.start)

    @property
    def start(self) -> float:
        """The start of `steps` in epoch seconds."""
        return self.timeline.start + int(self.steps.start) * self.timeline.step_s

    @property
    def end(self) -> float:
        """The end of `steps` in epoch seconds."""
        return self.timeline.start + int(self.steps.stop) * self.timeline.step_s


@dataclass(slots=True)
class PodHarm:
    """What one pod suffered in an episode. Masks cover `Episode.steps`, and are false if there was no such harm."""

    row: int
    slow: Mask
    failing: Mask
    unresponsive: Mask
    waiting: Mask
    casualties: list[Casualty] = field(default_factory=list)
    is_linked: bool = False

    @property
    def steps(self) -> Mask:
        """When it suffered in any of these ways."""
        return self.slow | self.failing | self.unresponsive | self.waiting


@dataclass(frozen=True, slots=True)
class Symptoms:
    """The measurements that show harm, shape (n_pods, n_steps). `failed_probes` is a number for each step."""

    latency: Floats
    error_share: Floats
    failed_probes: Floats
    wait: Floats

    @classmethod
    def measure(cls, timeline: NodeTimeline, resource: ResourceModel) -> Symptoms:
        """Derive them from a timeline."""
        requests = timeline[PodSeries.REQUESTS]
        failed = timeline[PodSeries.FAILED_REQUESTS]
        probes = timeline[PodSeries.FAILED_LIVENESS] + timeline[PodSeries.FAILED_READINESS]
        wait = timeline[resource.wait] if resource.wait else np.full(requests.shape, np.nan)
        if resource.name is SharedResource.MEMORY:  # A pod without its cache mostly waits for the disk.
            wait = np.fmax(wait, timeline[PodSeries.IO_WAIT])
        latency = divide(timeline[PodSeries.REQUEST_TIME], requests)
        return cls(latency, divide(failed, failed + requests), probes * timeline.step_s, wait)

    def select_calm(self, episode: Episode) -> Symptoms:
        """Return the values with which an episode is compared. A new pod has those of its predecessor."""
        predecessors = _find_predecessors(episode)
        rows = [predecessors.get(row, row) for row in range(len(self.wait))]
        measured = (self.latency, self.error_share, self.failed_probes, self.wait)
        return episode.reference or Symptoms(*(values[:, episode.calm][rows] for values in measured))

    def estimate_usual(self, episode: Episode, later_calm: Ints) -> Symptoms:
        """Return `Episode.reference` for a shortage whose start was not seen.

        The calm steps after it are the best evidence. Otherwise a pod should not fail or wait, and should be as fast
        as its replicas on the nodes that were not short.
        """
        of_peers = quantile(episode.timeline[PodSeries.PEER_LATENCY][:, episode.steps], 0.5)
        latency = first_known(quantile(self.latency[:, later_calm], 0.5), of_peers)
        others = (self.error_share, self.failed_probes, self.wait)
        usual = [latency, *(np.nan_to_num(quantile(values[:, later_calm], 0.5)) for values in others)]
        return Symptoms(*(values[:, np.newaxis] for values in usual))

    def without_failures(self, steps: Mask, calm: Ints) -> Symptoms:
        """Leave out the failed requests and probes of the `steps` of other incidents, shape (n_pods, n_steps).

        If such an incident lasted through all `calm` steps, failures above its highest share in them are kept.
        """
        level = np.where(steps[:, calm].all(axis=1), highest(self.error_share[:, calm]), np.nan)
        excess = np.maximum(self.error_share - level[:, np.newaxis], 0.0)
        return replace(
            self,
            error_share=np.where(steps, excess, self.error_share),
            failed_probes=np.where(steps, np.nan, self.failed_probes),
        )


def find_harm(episode: Episode, symptoms: Symptoms, casualties: Sequence[Casualty], explained: Mask) -> list[PodHarm]:
    """Return the pods that the shortage harmed or may have harmed.

    Args:
        episode: The shortage.
        symptoms: The pods' measurements.
        casualties: The exits that no incident explains yet, in time order.
        explained: When another incident explains a pod's harm, shape (n_pods, n_steps).
    """
    masks = find_suffering(episode, symptoms, explained)
    first = bisect_left(casualties, episode.start - LOOP_GAP_S, key=attrgetter("at"))
    stop = bisect_left(casualties, episode.end + SKEW_S, key=attrgetter("at"))
    nearby = casualties[first:stop]
    rows = {*list_true(masks.any(axis=(0, 2))), *(casualty.row for casualty in nearby)}
    predecessors = {} if episode.reference else _find_predecessors(episode)
    pods = episode.timeline.pods
    harms: dict[int, PodHarm] = {}
    for row in sorted(rows, key=lambda row: (row in predecessors, _is_too_new(episode, row), row)):
        exits = [casualty for casualty in nearby if casualty.row == row]
        if sum(casualty.at < episode.start for casualty in exits) >= _LOOP_EXITS:
            # A crash loop explains a pod's symptoms and restarts, but not its eviction.
            masks[:, row] = False
            exits = [casualty for casualty in exits if casualty.kind.harm is HarmKind.EVICTION]
            if not exits:
                continue
        recent = [casualty for casualty in exits if casualty.at >= episode.start - PROBE_DELAY_S]
        harm = _keep_linked(episode, symptoms, PodHarm(row, *masks[:, row]), recent)
        earlier = next((each for each in harms.values() if pods[each.row].workload == pods[row].workload), None)
        if row in predecessors and earlier:
            harm = _inherit_symptoms(PodHarm(row, *masks[:, row]), earlier)
        if starved := _list_starved_exits(episode, symptoms, recent, harm):
            harm.casualties += starved
            harm.is_linked = True
        for casualty in recent:
            if episode.start <= casualty.at < episode.end and casualty in episode.shortage.casualties:
                harm.casualties.append(casualty)
                harm.is_linked |= casualty not in episode.shortage.doubtful
        if harm.casualties or harm.steps.any():
            harms[row] = harm
    return list(harms.values())


def _list_starved_exits(
    episode: Episode, symptoms: Symptoms, exits: Sequence[Casualty], harm: PodHarm
) -> list[Casualty]:
    """Return the stops after failed probes of a pod that came with the shortage, has settled, and waited severely."""
    timeline = episode.timeline
    stops = [each for each in exits if each.kind is ExitKind.FAILED_PROBE and episode.start <= each.at < episode.end]
    if not stops or harm.casualties or episode.shortage.exposed is not None:
        return []
    is_new = flag_new_pods(episode)
    if not is_new[harm.row] or is_new.all() or not _waited_severely(episode, symptoms, harm.row):
        return []
    started_at = timeline.times[np.isfinite(timeline[PodSeries.CPU][harm.row]).argmax()]
    return [each for each in stops if each.at - started_at >= SETTLED_S]


def _find_predecessors(episode: Episode) -> dict[int, int]:
    """Map the row of each new pod to that of an older pod of its workload, if the node had one."""
    is_new = flag_new_pods(episode)
    pods = episode.timeline.pods
    older = {pods[row].workload: row for row in list_true(~is_new)}
    return {row: older[pods[row].workload] for row in list_true(is_new) if pods[row].workload in older}


def _inherit_symptoms(harm: PodHarm, predecessor: PodHarm) -> PodHarm:
    """Keep a new pod's symptoms of the kinds that its predecessor had. Probes also fail at an ordinary start."""
    return PodHarm(
        harm.row,
        slow=harm.slow & predecessor.slow.any(),
        failing=harm.failing & predecessor.failing.any(),
        unresponsive=np.zeros_like(harm.unresponsive),
        waiting=harm.waiting & predecessor.waiting.any(),
    )


def find_suffering(episode: Episode, symptoms: Symptoms, explained: Mask) -> Mask:
    """Compare each pod with its calm steps. Return the masks of `PodHarm`, shape (4, n_pods, n_episode_steps)."""
    timeline = episode.timeline
    steps = episode.steps
    min_s = MIN_HARM_S if episode.shortage.exposed is None else _MIN_EXPOSED_HARM_S
    min_steps = timeline.count_steps(min_s)
    calm = symptoms.select_calm(episode)

    def exceeds(
        values: Floats, usual: Floats, factor: float, rise: Floats | float, ignored: Mask = explained
    ) -> Mask:
        threshold = np.maximum(factor * quantile(usual, 0.5) + rise, quantile(usual, 0.75))
        return np.asarray((values[:, steps] > threshold[:, np.newaxis]) & ~ignored[:, steps])

    def require(mask: Mask, amounts: Floats | float, minimum: float) -> Mask:
        is_enough = np.nansum(mask * amounts, axis=1, keepdims=True).round() >= minimum
        return np.asarray(mask & is_enough)

    def count_failures(during: slice | Ints) -> Floats:
        answers = timeline[PodSeries.REQUESTS][:, during] + timeline[PodSeries.FAILED_REQUESTS][:, during]
        return np.nan_to_num(symptoms.error_share[:, during]) * answers * timeline.step_s

    def lasting(mask: Mask) -> Mask:
        # Keep the runs of `min_steps`, because scattered steps of a long episode are noise.
        is_broken = widen(np.pad(~mask, ((0, 0), (0, 1)), constant_values=True), min_steps - 1, 0)[:, :-1]
        return widen(~is_broken, 0, min_steps - 1)

    requests = timeline[PodSeries.REQUESTS][:, steps] * timeline.step_s
    is_slower = exceeds(symptoms.latency, calm.latency, SLOW, 0) & episode.resource.can_delay
    if episode.resource.wait is None:  # Nothing shows that it delays a pod, so measured waiting takes precedence.
        is_slower &= ~_is_delayed_by_cpu(episode, symptoms, calm)
    slow = require(lasting(is_slower), requests, _MIN_REQUESTS)
    usual_failures = np.nan_to_num(mean(count_failures(episode.calm)))
    added_failures = count_failures(steps) - 2 * usual_failures[:, np.newaxis]
    # A shortage that refuses requests has all the failures that no other incident has counted.
    ignored = np.zeros_like(explained) if episode.resource.wait is None else explained
    fails_more = exceeds(symptoms.error_share, calm.error_share, 1, MIN_RISE, ignored)
    failing = require(fails_more, added_failures, _MIN_FAILURES)
    failing &= np.nansum(added_failures, axis=1, keepdims=True) > 0
    unresponsive = require(
        exceeds(symptoms.failed_probes, calm.failed_probes, 1, 0), symptoms.failed_probes[:, steps], _MIN_FAILURES
    )
    waiting = lasting(exceeds(symptoms.wait, calm.wait, SLOW, _find_clear_wait(episode)))
    # If a pod's requests show no harm, only severe waiting counts, and only if it is long next to their time.
    looks_fine = np.isfinite(symptoms.latency[:, steps]).any(axis=1) & ~(slow | failing | unresponsive).any(axis=1)
    if episode.reference:  # Requests cannot look fine if their usual latency is unknown.
        looks_fine &= np.isfinite(episode.reference.latency[:, 0])
    is_negligible = symptoms.wait[:, steps] < _EXPLAINED_SHARE * timeline[PodSeries.REQUEST_TIME][:, steps]
    waiting[looks_fine] = lasting(exceeds(symptoms.wait, calm.wait, SLOW, SEVERE_WAIT) & ~is_negligible)[looks_fine]
    waiting[[row for row in list_true(waiting.any(axis=1)) if is_batch(timeline.pods[row].workload)]] = False
    return np.stack([slow, failing, unresponsive, waiting])


def _find_clear_wait(episode: Episode) -> Floats:
    """Return the added share of time from which each pod's waiting is harm.

    A pod that rarely runs rarely waits, so its waiting for a CPU is also compared with its CPU time.
    """
    running = mean(episode.timeline[PodSeries.CPU][:, episode.steps])
    if episode.resource.name is not SharedResource.CPU:
        return np.full(len(running), MIN_RISE)
    return np.asarray(np.fmin(MIN_RISE, (SLOW - 1) * np.maximum(running, IMPACT.min_running_share)))


def _is_delayed_by_cpu(episode: Episode, symptoms: Symptoms, calm: Symptoms) -> Mask:
    """Flag the steps of an episode in which added waiting for a CPU explains the added request time."""
    wait = episode.timeline[PodSeries.CPU_WAIT]
    added_wait = wait[:, episode.steps] - np.nan_to_num(mean(wait[:, episode.calm]))[:, np.newaxis]
    added_latency = symptoms.latency[:, episode.steps] - quantile(calm.latency, 0.5)[:, np.newaxis]
    added_time = added_latency * episode.timeline[PodSeries.REQUESTS][:, episode.steps]
    return np.asarray(added_wait >= np.maximum(_EXPLAINED_SHARE * added_time, MIN_RISE))


def _keep_linked(episode: Episode, symptoms: Symptoms, harm: PodHarm, exits: Sequence[Casualty]) -> PodHarm:
    """Return the symptoms that the shortage may have caused, with the exits to which they led."""
    other_exits = [each for each in exits if each not in episode.shortage.casualties]
    kinds = (ExitKind.FAILED_PROBE, ExitKind.LOST_NODE)
    stops = [each for each in other_exits if each.kind in kinds and each.at >= episode.start]
    link = _judge_symptoms(episode, symptoms, harm, has_own_exit=stops != other_exits)
    never = np.zeros_like(harm.slow)
    if link is _Link.NONE:
        return PodHarm(harm.row, never, never, never, never)
    harm = replace(harm, is_linked=link in (_Link.LACKED_RESOURCE, _Link.WAITED))
    if _explains_probes(episode, symptoms, harm, link):
        return replace(harm, casualties=stops)
    return replace(harm, unresponsive=never)


def _judge_symptoms(episode: Episode, symptoms: Symptoms, harm: PodHarm, *, has_own_exit: bool) -> _Link:
    """Apply the first rule that fits."""
    if not harm.steps.any():
        return _Link.NONE
    row = harm.row
    exposed = episode.shortage.exposed
    was_exposed = exposed is not None and (widen(exposed[row, episode.steps], 1, 1) & harm.steps).any()
    lacks_start = episode.reference is not None
    has_pressure = np.isfinite(symptoms.wait[row, episode.steps]).any()
    rules = {
        "its own exit explains them": (has_own_exit, _Link.NONE),
        "too new to have a usual state": (_is_too_new(episode, row) and not lacks_start, _Link.NONE),
        "known to have lacked the resource": (was_exposed, _Link.LACKED_RESOURCE),
        "known to have had the resource": (exposed is not None, _Link.NONE),
        "the start was not seen": (lacks_start, _judge_without_start(episode, symptoms, harm)),
        "its own limit or load": (_has_own_reason(episode, harm), _Link.NONE),
        "did not wait": (has_pressure and not _waited(episode, symptoms, harm), _Link.NONE),
        "as slow on other nodes": (has_pressure and _shares_slowness(episode, symptoms, harm), _Link.NONE),
        "waited for the node": (has_pressure and not may_wait_for_own_limit(episode, row), _Link.WAITED),
        "failed its probes only then": (
            not has_pressure and _fails_only_when_short(episode, symptoms, harm),
            _Link.COINCIDED,
        ),
        "also at other times or places": (not _follows_shortage(episode, symptoms, harm), _Link.NONE),
        "waited for the node or its limit": (has_pressure, _Link.MAY_HAVE_WAITED),
        "began and ended with the shortage": (True, _Link.COINCIDED),
    }
    return next(link for applies, link in rules.values() if applies)


def _is_too_new(episode: Episode, row: int) -> bool:
    """Return whether a pod lacks a usual state. One that has settled in an earlier shortage has its predecessor's."""
    if not flag_new_pods(episode)[row]:
        return False
    timeline = episode.timeline
    age = episode.steps.start - np.isfinite(timeline[PodSeries.CPU][row]).argmax()
    return bool(age < timeline.count_steps(SETTLED_S) or row not in _find_predecessors(episode))


def _judge_without_start(episode: Episode, symptoms: Symptoms, harm: PodHarm) -> _Link:
    """Judge a pod that has no earlier state, by its pressure and by `Episode.reference`."""
    row = harm.row
    wait = mean(symptoms.wait[row, episode.steps])
    n_measured = np.isfinite(symptoms.latency[row, episode.steps]).sum()
    is_slow = harm.slow.sum() > n_measured / 2
    has_failed = (harm.failing | harm.unresponsive).any()
    request_time = mean(episode.timeline[PodSeries.REQUEST_TIME][row, episode.steps])
    # Some waiting is usual. It is harm if it is long next to the time for which the pod ran.
    running_time = mean(episode.timeline[PodSeries.CPU][row, episode.steps])
    is_stretched = episode.resource.name is SharedResource.CPU and wait >= np.fmax(
        MIN_RISE, (SLOW - 1) * running_time
    )
    rules = {
        "its own limit": (_is_throttled(episode, row), _Link.NONE),
        "severe at any usual level": (_waited_severely(episode, symptoms, row), _Link.WAITED),
        "may always have failed": (has_failed and not is_slow, _Link.NONE),
        "did not wait": (wait < np.fmin(MIN_RISE, _EXPLAINED_SHARE * (1 - 1 / SLOW) * request_time), _Link.NONE),
        "waited for the node": (
            (is_slow or is_stretched) and wait > 0 and not may_wait_for_own_limit(episode, row),
            _Link.WAITED,
        ),
        "slower than without the shortage": (is_slow, _Link.COINCIDED),
        "nothing to compare with": (True, _Link.NONE),
    }
    return next(link for applies, link in rules.values() if applies)


def _explains_probes(episode: Episode, symptoms: Symptoms, harm: PodHarm, link: _Link) -> bool:
    """Return whether the shortage can have made a pod fail its probes."""
    just_before = episode.timeline.around(episode.start - SKEW_S / 2, SKEW_S / 2, 0)
    if (symptoms.failed_probes[harm.row, just_before] > 0).any():
        return False
    if link not in (_Link.WAITED, _Link.MAY_HAVE_WAITED):
        return True
    # A pod that hangs by itself is not runnable, so it does not wait.
    stalls = harm.unresponsive if harm.unresponsive.any() else harm.steps
    usual, during = _compare(episode, symptoms.wait[harm.row], stalls)
    is_severe = highest(symptoms.wait[harm.row, episode.steps][stalls]) >= SEVERE_WAIT
    return bool(is_severe or during >= SLOW * usual + MIN_RISE)


def may_wait_for_own_limit(episode: Episode, row: int) -> bool:
    """Return whether a pod has a limit whose throttling was not measured. The kernel counts that as waiting too."""
    throttling = episode.resource.own_limit
    if throttling is None or not episode.timeline.pods[row].has_cpu_limit:
        return False
    return not np.isfinite(episode.timeline[throttling][row, episode.steps]).any()


def flag_new_pods(episode: Episode) -> Mask:
    """Flag the pods that started too recently to have a usual state, shape (n_pods,)."""
    n_measured = np.isfinite(episode.timeline[PodSeries.CPU][:, episode.calm]).sum(axis=1)
    return np.asarray(n_measured < episode.timeline.count_steps(MIN_HARM_S))


def _compare(episode: Episode, values: Floats, during: Mask) -> tuple[float, float]:
    """Return the median of one pod's values in the calm steps, and their mean in some steps of the episode."""
    return float(quantile(values[episode.calm], 0.5)), float(mean(values[episode.steps][during]))


def _has_own_reason(episode: Episode, harm: PodHarm) -> bool:
    """Return whether a pod reached its own limit, or did much more work than before."""
    if episode.resource.own_limit:
        before, during = _compare(episode, episode.timeline[episode.resource.own_limit][harm.row], harm.steps)
        if during > before + _THROTTLING_RISE:
            return True
    before, during = _compare(episode, episode.usage[harm.row], harm.steps)
    return during > 2 * before + episode.resource.min_growth


def _flag_unthrottled(episode: Episode, row: int) -> Mask:
    """Flag the steps of an episode in which a pod's own limit held it back no more than usual."""
    if episode.resource.own_limit is None:
        return np.ones_like(episode.shortage.steps[episode.steps])
    throttling = episode.timeline[episode.resource.own_limit][row]
    return np.asarray(~(throttling[episode.steps] > quantile(throttling[episode.calm], 0.5) + _THROTTLING_RISE))


def _waited(episode: Episode, symptoms: Symptoms, harm: PodHarm) -> bool:
    """Return whether a pod's added waiting can explain its harm. The kernel counts throttling as waiting too."""
    is_unthrottled = _flag_unthrottled(episode, harm.row)
    before, during = _compare(episode, symptoms.wait[harm.row], harm.steps & is_unthrottled)
    if (harm.waiting & is_unthrottled).any() or during >= SLOW * before + _find_clear_wait(episode)[harm.row]:
        return True
    return during >= SLOW * before and during - before >= _EXPLAINED_SHARE * _measure_delay(episode, symptoms, harm)


def _measure_delay(episode: Episode, symptoms: Symptoms, harm: PodHarm) -> float:
    """Return the seconds of request time that a pod added in each second in which it was slow, or NaN."""
    usual_s, slow_s = _compare(episode, symptoms.latency[harm.row], harm.slow)
    _, request_rate = _compare(episode, episode.timeline[PodSeries.REQUESTS][harm.row], harm.slow)
    return request_rate * (slow_s - usual_s)


def _shares_slowness(episode: Episode, symptoms: Symptoms, harm: PodHarm) -> bool:
    """Return whether the replicas on other nodes were slow too, and the pod waited too little to explain its part."""
    before, during = _compare(episode, symptoms.wait[harm.row], harm.steps)
    is_slight = during - before < np.minimum(MIN_RISE, _EXPLAINED_SHARE * _measure_delay(episode, symptoms, harm))
    return bool(is_slight) and _is_slow_elsewhere(episode, symptoms, harm)


def _waited_severely(episode: Episode, symptoms: Symptoms, row: int) -> bool:
    """Return whether a pod's waiting is harm whatever its usual level, and is not due to its own limit."""
    if _is_throttled(episode, row):
        return False
    return bool(mean(symptoms.wait[row, episode.steps]) >= SEVERE_WAIT) and not may_wait_for_own_limit(episode, row)


def _is_throttled(episode: Episode, row: int) -> bool:
    throttling = episode.resource.own_limit
    return bool(throttling and mean(episode.timeline[throttling][row, episode.steps]) > MIN_RISE)


def _fails_only_when_short(episode: Episode, symptoms: Symptoms, harm: PodHarm) -> bool:
    """Return whether a pod that needs more than it requests failed probes in shortages, and at no other time.

    A restart ends the failures, so they cannot last through the shortage as a slowdown must.
    """
    row = harm.row
    is_unprotected = mean(episode.usage[row, episode.calm]) > episode.resource.request(episode.timeline.pods[row])
    looks_fine = np.isfinite(symptoms.latency[row, episode.steps]).any() and not harm.slow.any()
    fails_otherwise = (symptoms.failed_probes[row, ~widen(episode.shortage.steps, 1, 1)] > 0).any()
    return bool(harm.unresponsive.any() and is_unprotected and not looks_fine and not fails_otherwise)


def _follows_shortage(episode: Episode, symptoms: Symptoms, harm: PodHarm) -> bool:
    """Return whether harm lasted through much of the shortage, and occurred neither around it nor on other nodes."""
    timeline = episode.timeline
    is_short = episode.shortage.steps[episode.steps]
    if (harm.steps & is_short).sum() < is_short.sum() / 2:
        return False
    before = timeline.around(episode.start - timeline.step_s, SKEW_S, 0)
    first_after = episode.steps.stop + timeline.count_steps(SKEW_S / 2)
    after = slice(first_after, first_after + timeline.count_steps(SKEW_S))
    in_any_episode = widen(episode.shortage.steps, 1, 1)
    for values, mask in ((symptoms.latency, harm.slow), (symptoms.error_share, harm.failing)):
        usual, during = _compare(episode, values[harm.row], mask)
        for steps in (before, after):
            outside = values[harm.row, steps][~in_any_episode[steps]]
            if quantile(outside, 0.5) > (usual + during) / 2:
                return False
    return not _is_slow_elsewhere(episode, symptoms, harm)


def _is_slow_elsewhere(episode: Episode, symptoms: Symptoms, harm: PodHarm) -> bool:
    """Return whether the replicas on nodes that were not short had at least half of a pod's slowdown."""
    usual, during = _compare(episode, symptoms.latency[harm.row], harm.slow)
    # While all other nodes are short too, they excuse nothing.
    of_replicas = np.nan_to_num(episode.timeline[PodSeries.LATENCY_ELSEWHERE][harm.row], nan=1.0)
    usual_elsewhere, elsewhere = _compare(episode, of_replicas, harm.slow)
    return bool(elsewhere / np.fmax(usual_elsewhere, 1) >= (1 + divide(during, usual)) / 2)


def is_confirmed(episode: Episode, symptoms: Symptoms, harms: Sequence[PodHarm]) -> bool:
    """Return whether the harm is certain enough to accuse a neighbour of it."""
    pods = episode.timeline.pods
    suffering = {pods[harm.row].workload for harm in harms if harm.steps.any()}
    if any(harm.is_linked for harm in harms):
        # A pod waits for its own I/O on an idle disk too, so without calm times its waiting needs a second witness.
        has_only_waited = all(np.array_equal(harm.steps, harm.waiting) and not harm.slow.any() for harm in harms)
        may_be_usual = episode.reference is not None and episode.resource.name is SharedResource.DISK
        return not (may_be_usual and has_only_waited and len(suffering) == 1)
    usual_steps = episode.acute if episode.reference else episode.calm
    uses_resource = ~(mean(episode.usage[:, usual_steps]) == 0)
    is_measured = np.isfinite(symptoms.latency[:, usual_steps]).any(axis=1)
    at_risk = {pods[row].workload for row in list_true(is_measured & uses_resource)}
    if len(suffering) >= max(2, _WITNESS_SHARE * len(at_risk)):
        return True
    # The only service that uses a disk has no second victim. The kubelet's probes are then the second witness.
    is_only_user = suffering == at_risk and (is_measured & ~uses_resource).any()
    return bool(is_only_user and any(harm.unresponsive.any() for harm in harms))


def list_disruptions(timeline: NodeTimeline, casualties: Sequence[Casualty]) -> list[Disruption]:
    """Convert exits to records, in time order."""
    return sorted(
        Disruption(datetime.fromtimestamp(int(each.at), UTC), each.kind.harm, timeline.pods[each.row].name)
        for each in casualties
    )


def list_containers(timeline: NodeTimeline, casualties: Iterable[Casualty]) -> list[str]:
    """Return `IncidentVictim.containers`."""
    shared = [each for each in casualties if len(timeline.container_rss.get(timeline.pods[each.row].name, ())) > 1]
    return sorted({each.container for each in shared if is_valid_name(each.container)})


def describe_victim(episode: Episode, symptoms: Symptoms, harms: Sequence[PodHarm]) -> IncidentVictim:
    """Sum up the harm to the pods of one workload."""
    timeline = episode.timeline
    rows = [harm.row for harm in harms]
    slow = np.stack([harm.slow for harm in harms])
    failing = np.stack([harm.failing for harm in harms])
    unresponsive = np.stack([harm.unresponsive for harm in harms])
    waiting = np.stack([harm.waiting for harm in harms])
    requests = timeline[PodSeries.REQUESTS][rows, episode.steps] * timeline.step_s
    answers = requests + timeline[PodSeries.FAILED_REQUESTS][rows, episode.steps] * timeline.step_s
    calm = symptoms.select_calm(episode)

    def compare(values: Floats, calm_values: Floats, weights: Floats) -> tuple[tuple[float, float] | None, float]:
        """Return the weighted means before and during the harm, and the weighted sum of the difference."""
        total = float(np.nansum(weights))
        if not total:
            return None, 0.0
        usual = quantile(calm_values[rows], 0.5)
        before = float(np.nansum(usual[:, np.newaxis] * weights))
        during = float(np.nansum(values[rows, episode.steps] * weights))
        return (round(before / total, 6), round(during / total, 6)), during - before

    latency_s, _ = compare(symptoms.latency, calm.latency, slow * requests)
    added_s = symptoms.latency[rows, episode.steps] - quantile(calm.latency[rows], 0.5)[:, np.newaxis]
    error_share, failed_requests = compare(symptoms.error_share, calm.error_share, failing * answers)
    wait_share, wait_s = compare(symptoms.wait, calm.wait, np.where(waiting, timeline.step_s, 0.0))
    casualties = [casualty for harm in harms for casualty in harm.casualties]
    disruptions = list_disruptions(timeline, casualties)
    masks = {HarmKind.LATENCY: slow, HarmKind.ERRORS: failing | unresponsive, HarmKind.WAITING: waiting}
    kinds = {kind for kind, mask in masks.items() if mask.any()} | {each.harm for each in disruptions}
    sizes = timeline[PodSeries.LIFETIME_WRITES] if episode.resource.is_cumulative else episode.usage
    usage = highest(sizes[rows, : episode.steps.stop].ravel())
    return IncidentVictim(
        workload=timeline.pods[rows[0]].workload,
        harm=sorted(kinds, key=rank_harm),
        disruptions=disruptions,
        containers=list_containers(timeline, casualties),
        failed_liveness=bool(casualties) and all(casualty.failed_liveness for casualty in casualties),
        latency_s=latency_s,
        error_share=error_share,
        wait_share=wait_share,
        lost_cache=episode.resource.name is SharedResource.MEMORY and any(harm.steps.any() for harm in harms),
        slow_requests=round(float(np.nansum(slow * requests)), 1),
        delay_by_minute=_sum_by_minute(timeline.times[episode.steps], np.nansum(added_s * slow * requests, axis=0)),
        failed_requests=round(failed_requests),
        failed_probes=round(float(np.nansum(unresponsive * symptoms.failed_probes[rows, episode.steps]))),
        wait_s=round(wait_s, 3),
        usage=to_optional(usage),
        request=to_optional(episode.resource.request(timeline.pods[rows[0]])),
    )


def _sum_by_minute(times: Floats, amounts: Floats) -> dict[int, float]:
    """Sum the positive amounts of some steps, with three significant digits, by the start of their minute."""
    minutes, position = np.unique(times[amounts > 0] // 60 * 60, return_inverse=True)
    sums = np.bincount(position, amounts[amounts > 0])
    return {int(minute): float(f"{total:.3g}") for minute, total in zip(minutes, sums, strict=True)}
