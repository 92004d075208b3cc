"""Finds when a node ran out of memory.

Full memory alone is normal. It is a shortage only when the kernel or the kubelet takes memory back: by dropping cache
that a pod needs, by a kill, or by an eviction. The samples usually miss the peak.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

import numpy as np

from diagnosis.incidents.lifecycle.exits import EXHAUSTED, SKEW_S, Casualty, ExitKind, find_running
from diagnosis.incidents.lifecycle.rollouts import remove_overlaps
from diagnosis.incidents.shortages.detection import SEVERE_WAIT, Shortage, measure_io
from diagnosis.incidents.steps import (
    divide,
    extend_while,
    fill_forward,
    first_known,
    highest,
    quantile,
    trailing_max,
    widen,
)
from featurestore.array_types import Floats, Ints, Mask
from pipeline.node_timeline import NodeSeries, NodeTimeline, PodSeries

#: Shares of a node's memory or of a limit: from which a peak between samples is plausible, and from which it is full.
NEARLY_FULL: Final = 0.8
FULL: Final = 0.9
#: A pod has lost its cache if it lacks this share, and this many bytes, of what it had within `_CACHE_MEMORY_S`.
_LOST_CACHE_SHARE: Final = 0.2
_MIN_LOST_CACHE: Final = 16 * 2**20
_CACHE_MEMORY_S: Final = 3600
#: A rate has surged if it exceeds this multiple of its lowest decile by a minimum.
_SURGE: Final = 3
_MIN_FAULTS: Final = 2
MIN_THRASHING_FAULTS: Final = 50
_MIN_READ_BYTES: Final = 2**18
_MIN_WAIT: Final = 0.05
#: A container reads its program and its data for this long after it starts.
_WARM_UP_S: Final = 120
#: Kills of one pod that are at most this far apart are a crash loop.
LOOP_S: Final = 600
#: cAdvisor's samples lag, so only those from this many steps after a kill are sure to include it.
_LAG_STEPS: Final = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryEvidence:
    """The memory of a pod and of its node around an exit. The defaults mean that there is no evidence.

    Attributes:
        is_at_limit: The container was seen at its own limit then.
        has_been_at_limit: The pod's peak shows that the container has reached its limit, now or earlier.
        was_below_limit: The container's own limit cannot have killed it.
        fullness: The highest used share of the node's memory around the exit.
        held_share: The share that cannot be reclaimed.
        next_held_share: The same after one more step of its steepest rise.
        has_witness: Another pod starved or was killed then, or the node reported memory pressure.
        follows_release: The node had been full, but a sample from before the exit shows that this was over.
        is_fresh: The samples from after the kill have not arrived yet.
        reports_peak: Those samples will show whether it reached its limit.
    """

    is_at_limit: bool = False
    has_been_at_limit: bool = False
    was_below_limit: bool = False
    fullness: float = np.nan
    held_share: float = np.nan
    next_held_share: float = np.nan
    has_witness: bool = False
    follows_release: bool = False
    is_fresh: bool = False
    reports_peak: bool = False


def measure_held(timeline: NodeTimeline) -> Floats:
    """Return the memory of each pod that the kernel cannot reclaim, including spikes between samples.

    The working set without active files is preferred, because the RSS lacks tmpfs and shared memory.
    """
    working_set = timeline[PodSeries.WORKING_SET]
    held = first_known(working_set - timeline[PodSeries.ACTIVE_FILES], timeline[PodSeries.RSS], working_set)
    peak = timeline[PodSeries.PEAK_MEMORY]
    is_new_peak = np.diff(peak, prepend=np.nan) > 0
    spike = peak - trailing_max(timeline[PodSeries.CACHE], 1)
    return np.asarray(np.fmax(held, np.where(is_new_peak & (FULL * spike > held), spike, np.nan)).clip(min=0))


def measure_charged(timeline: NodeTimeline) -> Floats:
    """Return the memory of each pod including its cache."""
    return np.asarray(np.fmax(timeline[PodSeries.RSS] + timeline[PodSeries.CACHE], timeline[PodSeries.WORKING_SET]))


def measure_machine(timeline: NodeTimeline) -> Floats:
    """Return the memory in use on the whole machine."""
    return timeline[NodeSeries.MEMORY_TOTAL] - timeline[NodeSeries.MEMORY_AVAILABLE]


def is_machine_full(timeline: NodeTimeline, steps: slice) -> bool:
    """Return whether the machine was nearly full in some steps or just before them."""
    share = divide(measure_machine(timeline), timeline[NodeSeries.MEMORY_TOTAL])
    first = max(steps.start - timeline.count_steps(SKEW_S), 0)
    return bool(highest(share[first : steps.stop]) >= NEARLY_FULL)


def measure_capacity(timeline: NodeTimeline) -> Floats:
    """Return the memory that the pods can use."""
    return first_known(timeline[NodeSeries.ALLOCATABLE], timeline[NodeSeries.MEMORY_TOTAL])


def measure_usable(timeline: NodeTimeline, calm: Ints, steps: slice) -> float:
    """Return what the system left for the pods before a shortage, or NaN unless it is clearly below the capacity."""
    held = np.nansum(measure_held(timeline), axis=0)
    usable = quantile((held + timeline[NodeSeries.MEMORY_AVAILABLE])[calm], 0.5)
    return float(usable) if usable < FULL * highest(measure_capacity(timeline)[steps]) else np.nan


def measure_fullness(timeline: NodeTimeline, usage: Floats) -> Floats:
    """Apply `measure_used_share` to each pod's usage, shape (n_pods, n_steps)."""
    # Each pod is sampled at its own times, so a victim can have shrunk before the culprit is seen to have grown.
    return measure_used_share(timeline, np.nansum(remove_overlaps(timeline, trailing_max(usage, 1)), axis=0))


def measure_used_share(timeline: NodeTimeline, total: Floats) -> Floats:
    """Return the pods' `total` as a share of their memory, or the machine's used share if that is higher."""
    of_machine = divide(measure_machine(timeline), timeline[NodeSeries.MEMORY_TOTAL])
    return np.asarray(np.fmax(divide(total, measure_capacity(timeline)), of_machine))


def find_memory_shortage(timeline: NodeTimeline, casualties: Sequence[Casualty]) -> Shortage:
    """Find when pods lost their cache, or waited, because the node lacked memory."""
    if not timeline.pod_series:
        return Shortage(np.zeros(timeline.n_steps, bool))
    held = measure_held(timeline)
    fullness = measure_fullness(timeline, np.fmax(held, timeline[PodSeries.WORKING_SET]))
    is_starved = _find_starved(timeline, casualties, held, fullness)
    return Shortage(np.logical_or.reduce(is_starved), exposed=is_starved)


def gather_evidence(
    timeline: NodeTimeline, casualties: Sequence[Casualty], is_starved: Mask | None
) -> dict[Casualty, MemoryEvidence]:
    """Describe each exit that a lack of memory can cause, given `Shortage.exposed`."""
    kinds = (ExitKind.KILL, ExitKind.MEMORY_EVICTION, ExitKind.UNEXPLAINED_EVICTION, ExitKind.LOST_NODE)
    exits = [each for each in casualties if each.kind in kinds]
    if not exits:
        return {}
    held = measure_held(timeline)
    fullness = measure_fullness(timeline, np.fmax(held, timeline[PodSeries.WORKING_SET]))
    unreclaimable = measure_fullness(timeline, held)
    if is_starved is None:
        is_starved = np.zeros(held.shape, bool)
    evidence = {each: MemoryEvidence(is_at_limit=True) for each in exits if reached_own_limit(timeline, each, held)}
    exits = [each for each in exits if each not in evidence]
    for position, casualty in enumerate(exits):
        nearby = exits[max(position - len(timeline.pods), 0) : position + len(timeline.pods)]
        steps = select_lead_up(timeline, casualty, exits)
        level = float(highest(fullness[steps]))
        steepest_rise = np.fmax(highest(np.diff(unreclaimable[steps])), 0)
        others_starved = np.delete(is_starved[:, steps], casualty.row, axis=0).any()
        others_died = level >= FULL and _has_other_kill(timeline, casualty, nearby)
        has_pressure = (timeline[NodeSeries.MEMORY_PRESSURE][steps] > 0).any()
        # The condition stays for five minutes after a shortage, so it says little about a kill at that time.
        if casualty.kind is ExitKind.KILL and level < NEARLY_FULL:
            has_pressure &= timeline[NodeSeries.MEMORY_PRESSURE][max(steps.start - 1, 0)] != 1
            others_starved &= not is_starved[:, max(steps.start - 1, 0)].any()
        evidence[casualty] = MemoryEvidence(
            has_been_at_limit=has_been_at_limit(timeline, casualty, held),
            was_below_limit=_was_below_limit(timeline, casualty),
            fullness=level,
            held_share=float(highest(unreclaimable[steps])),
            next_held_share=float(highest(unreclaimable[steps]) + steepest_rise),
            has_witness=bool(others_starved or others_died or has_pressure),
            follows_release=_follows_release(timeline, casualty, nearby, held, steps),
            is_fresh=is_fresh_kill(timeline, casualty),
            reports_peak=bool(highest(timeline[PodSeries.PEAK_MEMORY][casualty.row, steps]) > 0),
        )
    return evidence


def select_lead_up(timeline: NodeTimeline, casualty: Casualty, exits: Sequence[Casualty]) -> slice:
    """Return the steps that led to an exit, given all exits in time order.

    If an earlier exit has freed memory, they begin when the samples show that.
    """
    steps = timeline.around(casualty.at, SKEW_S, timeline.step_s)
    lag_s = max(SKEW_S / 2, _LAG_STEPS * timeline.step_s)
    n_earlier = bisect_left(exits, casualty.at - lag_s, key=attrgetter("at"))
    if not n_earlier or exits[n_earlier - 1].row == casualty.row:
        return steps
    return slice(max(steps.start, timeline.find_step(exits[n_earlier - 1].at + lag_s)), steps.stop)


def _follows_release(
    timeline: NodeTimeline, casualty: Casualty, exits: Sequence[Casualty], held: Floats, lead_up: slice
) -> bool:
    """Return `MemoryEvidence.follows_release`. What an exit freed does not count, because reports can be late."""
    steps = slice(max(lead_up.start - 1, 0), lead_up.stop)
    usage = held[:, steps].copy()
    exited = [each.row for each in exits if abs(each.at - casualty.at) <= SKEW_S]
    usage[exited] = highest(usage[exited])[:, np.newaxis]
    total = np.full(timeline.n_steps, np.nan)
    total[steps] = np.nansum(usage, axis=0)
    share = measure_used_share(timeline, total)
    last_before = max(timeline.find_step(casualty.at) - 1, steps.start)
    was_full = highest(share[steps.start : last_before]) >= FULL
    return bool(was_full and 0 < highest(share[last_before : steps.stop]) < NEARLY_FULL)


def is_fresh_kill(timeline: NodeTimeline, casualty: Casualty) -> bool:
    """Return whether the timeline ends before a pod has reported again after its kill."""
    steps = timeline.around(casualty.at, 0, SKEW_S)
    if casualty.kind is not ExitKind.KILL or steps.stop <= timeline.n_steps:
        return False
    return not np.isfinite(timeline[PodSeries.WORKING_SET][casualty.row, steps][_LAG_STEPS:]).any()


def reached_own_limit(timeline: NodeTimeline, casualty: Casualty, held: Floats) -> bool:
    """Return whether a killed container was seen at its limit."""
    pod = timeline.as_of(casualty.at).pods[casualty.row]
    if casualty.kind is not ExitKind.KILL:
        return False
    steps = timeline.around(casualty.at, SKEW_S, SKEW_S / 2)
    if pod.memory_limit > casualty.memory_limit:  # The pod's usage includes that of other containers.
        rss = timeline.container_rss.get(pod.name, {}).get(casualty.container)
        return rss is not None and bool(highest(rss[steps]) >= FULL * casualty.memory_limit)
    peak = timeline[PodSeries.PEAK_MEMORY][casualty.row, steps]
    new_peaks = peak[1:][np.diff(peak) > 0]
    if (new_peaks >= EXHAUSTED * casualty.memory_limit).any():
        return True
    is_close = highest(held[casualty.row, steps]) >= FULL * casualty.memory_limit
    return bool(is_close) and not _was_below_limit(timeline, casualty)


def has_been_at_limit(timeline: NodeTimeline, casualty: Casualty, held: Floats) -> bool:
    """Like `reached_own_limit`, but an old peak counts too. A second kill at one limit sets no new peak."""
    if casualty.kind is not ExitKind.KILL or not np.isfinite(casualty.memory_limit):
        return False
    steps = timeline.around(casualty.at, SKEW_S, SKEW_S)
    containers = timeline.container_rss.get(timeline.pods[casualty.row].name, {})
    others = [quantile(rss[steps], 0.5) for name, rss in containers.items() if name != casualty.container]
    peak = highest(timeline[PodSeries.PEAK_MEMORY][casualty.row, steps]) - np.nansum(others)
    # The peak includes cache, with which a pod that reads files is always at its limit.
    peak -= np.nan_to_num(quantile(timeline[PodSeries.CACHE][casualty.row, steps], 0))
    return bool(peak >= FULL * casualty.memory_limit) or reached_own_limit(timeline, casualty, held)


def _was_below_limit(timeline: NodeTimeline, casualty: Casualty) -> bool:
    """Return whether a kill cannot be due to the container's limit: it has none, or its pod never held as much."""
    if casualty.kind is not ExitKind.KILL:
        return False
    peaks = timeline[PodSeries.PEAK_MEMORY][casualty.row, timeline.around(casualty.at, 0, SKEW_S)]
    peak_afterwards = highest(peaks[_LAG_STEPS:])
    return bool(casualty.memory_limit == np.inf or 0 < peak_afterwards < FULL * casualty.memory_limit)


def _has_other_kill(timeline: NodeTimeline, casualty: Casualty, exits: Sequence[Casualty]) -> bool:
    """Return whether another workload, which is not in a crash loop, was killed at the same time."""
    workload = timeline.pods[casualty.row].workload
    others = [each for each in exits if each.kind is ExitKind.KILL and timeline.pods[each.row].workload != workload]
    looping = {each.row for each in others if SKEW_S < casualty.at - each.at <= LOOP_S}
    return any(abs(each.at - casualty.at) <= SKEW_S and each.row not in looping for each in others)


def _find_starved(timeline: NodeTimeline, casualties: Sequence[Casualty], held: Floats, fullness: Floats) -> Mask:
    """Return when each pod read its files again, or waited for memory, because of the node and not its own limit."""
    charged = measure_charged(timeline)
    cache = timeline[PodSeries.CACHE]
    n_steps = timeline.count_steps(_CACHE_MEMORY_S)
    former_cache = trailing_max(cache, n_steps)
    lost = former_cache - cache
    has_lost = _is_clearly_less(cache, former_cache)
    faults = timeline[PodSeries.MAJOR_FAULTS]
    reads = measure_io(timeline, PodSeries.READ_BYTES)
    reads_again = _surges(faults, _MIN_FAULTS) | _surges(reads, _MIN_READ_BYTES)
    if not timeline.has(PodSeries.READ_BYTES):  # read() causes no major faults, so only the latency shows it.
        reads_again |= _surges(divide(timeline[PodSeries.REQUEST_TIME], timeline[PodSeries.REQUESTS]), 0)

    is_reclaiming = measure_fullness(timeline, charged) >= FULL
    if not timeline.has(NodeSeries.ALLOCATABLE):  # The machine's memory is only an upper bound.
        total = np.nansum(fill_forward(held), axis=0)
        growth = total + trailing_max(-total, timeline.count_steps(SKEW_S))
        is_reclaiming |= (has_lost & (np.diff(lost, prepend=0) >= _MIN_LOST_CACHE) & (growth >= lost)).any(axis=0)
    skew = timeline.count_steps(SKEW_S)
    needs_cache = widen(reads_again, 1, 1) & widen(is_reclaiming, 1, skew)
    # Only a recent loss starts a shortage, which then lasts until the pod has its cache back or stops reading.
    is_onset = has_lost & np.diff(has_lost, prepend=False)
    cache_before_loss = fill_forward(np.where(is_onset, former_cache, np.nan))
    still_misses = needs_cache & _is_clearly_less(cache, cache_before_loss)
    misses_cache = extend_while(has_lost & needs_cache, still_misses)
    is_thrashing = _surges(timeline[PodSeries.MEMORY_WAIT], _MIN_WAIT) | _surges(faults, MIN_THRASHING_FAULTS)
    is_thrashing |= timeline[PodSeries.MEMORY_WAIT] >= SEVERE_WAIT
    is_starved = misses_cache | (is_thrashing & widen(fullness >= FULL, 1, 1))

    limits = np.array([pod.memory_limit for pod in timeline.pods])
    is_at_limit = charged >= FULL * limits[:, np.newaxis]
    for resize in timeline.resizes:
        later = slice(timeline.find_step(resize.at), None)
        is_at_limit[resize.row, later] = charged[resize.row, later] >= FULL * resize.pod.memory_limit
    is_starting = ~np.logical_or.accumulate(find_running(timeline), axis=1)
    for casualty in casualties:
        if casualty.kind is not ExitKind.LOST_NODE:
            is_starting[casualty.row, timeline.find_step(casualty.at)] = True
    return np.asarray(is_starved & ~is_at_limit & ~widen(is_starting, 1, timeline.count_steps(_WARM_UP_S)))


def has_regained_cache(timeline: NodeTimeline, step: int) -> Mask:
    """Return when each pod had clearly more cache than at one step."""
    cache = timeline[PodSeries.CACHE]
    return _is_clearly_less(cache[:, [step]], cache)


def _is_clearly_less(cache: Floats, other: Floats) -> Mask:
    return np.asarray(other - cache >= np.maximum(_LOST_CACHE_SHARE * other, _MIN_LOST_CACHE))


def _surges(rates: Floats, minimum: float) -> Mask:
    usual = quantile(rates, 0.1)
    return rates > _SURGE * usual[:, np.newaxis] + minimum
