"""The samplers of `joint_assignment`. Each activation depends on the previous ones, so NumPy cannot help."""

from typing import NamedTuple

import numpy as np

from featurestore.array_types import Floats, Ids, Ints, Mask
from featurestore.numeric.jit import jit

#: The rules by which a platform may choose among idle pods.
RULES = MOST_RECENT, LEAST_RECENT, OLDEST, NEWEST, FIXED_ORDER, RANDOM = range(6)

#: Probability that the platform departs from its rule.
_DEPARTURE = 0.02
#: Weights of choices that the records contradict. They are not zero, because records can be wrong or incomplete.
_BUSY_POD = 1e-5
_ENDED_POD = 1e-3
_COLD_ON_USED_POD = 1e-3
_WARM_ON_NEW_POD = 1e-2
_COLD_DESPITE_IDLE_POD = 0.2
#: Seconds by which even exact times may be off because of rounding.
ROUNDING_S = 0.002
#: If times are inexact, a pod becomes idle up to this many seconds before or after the recorded end.
_JITTER_S = 0.05
#: A rule sends runs of activations to one pod, so the rest of an interval is this many times as variable.
_RUN_LENGTH = 10.0


class Replay(NamedTuple):
    """The input of the samplers for n activations, p pods and s sampling intervals. Times are in seconds.

    Attributes:
        start: Start times, ascending, shape (n,).
        end: End times.
        length: The part of each duration that lies in the interval in which the activation started.
        cold: Whether each was a cold start.
        first_in_interval: The first activation of each interval, shape (s + 1,).
        first_candidate: Each activation's first entry in `candidate`, shape (n + 1,).
        candidate: The pods that may have served the activations.
        share: A rough probability of each entry of `candidate`.
        since: When each pod began to serve the function, shape (p,).
        until: When it ended.
        is_new: Whether it began after the beginning of the replay.
        target: Busy time according to the CPU samples, NaN if unknown, shape (s, p).
        variance: Its variance.
        step: Length of an interval.
        concurrent: Whether a pod may serve several activations at a time.
    """

    start: Floats
    end: Floats
    length: Floats
    cold: Mask
    first_in_interval: Ints
    first_candidate: Ints
    candidate: Ints
    share: Floats
    since: Floats
    until: Floats
    is_new: Mask
    target: Floats
    variance: Floats
    step: float
    concurrent: bool


@jit
def _likelihood(gap: float, variance: float) -> float:
    """Return the Student t density with three degrees of freedom, up to a factor, or 1 if the gap is unknown."""
    return 1.0 if np.isnan(gap) else (3.0 * variance / (3.0 * variance + gap * gap)) ** 2


@jit
def _weigh_candidates(
    replay: Replay, rule: int, i: int, order: Floats, free_at: Floats, until: Floats, prior: Floats
) -> None:
    """Fill `prior` with the probability that the rule sends activation i to each candidate, for each particle."""
    first = replay.first_candidate[i]
    n_candidates = replay.first_candidate[i + 1] - replay.first_candidate[i]
    start = replay.start[i]
    end = replay.end[i]
    cold = replay.cold[i]
    departure = 1.0 if rule == RANDOM else _DEPARTURE
    for particle in range(len(prior)):
        n_idle = 0
        favorite = -1
        highest_rank = -np.inf
        for k in range(n_candidates):
            pod = replay.candidate[first + k]
            if free_at[particle, pod] > start + ROUNDING_S and not replay.concurrent:
                prior[particle, k] = _BUSY_POD
            elif start >= until[particle, pod]:
                prior[particle, k] = 1.0  # The penalty for an ended pod follows below.
            elif free_at[particle, pod] == -np.inf:
                too_early = replay.since[pod] - start
                if cold:
                    prior[particle, k] = 1.0 / (1.0 + abs(too_early))
                else:
                    prior[particle, k] = _WARM_ON_NEW_POD / (1.0 + max(too_early, 0.0)) ** 2
            else:
                prior[particle, k] = -1.0
                n_idle += 1
                rank = order[pod]
                if rule < FIXED_ORDER:
                    rank = free_at[particle, pod] if rule < OLDEST else -replay.since[pod]
                    rank = -rank if rule in (LEAST_RECENT, NEWEST) else rank
                if rank > highest_rank:
                    favorite = k
                    highest_rank = rank
        for k in range(n_candidates):
            if prior[particle, k] < 0.0:
                by_rule = departure / n_idle + (1.0 - departure) * (k == favorite)
                prior[particle, k] = _COLD_ON_USED_POD if cold else by_rule
            elif cold and n_idle:
                prior[particle, k] *= _COLD_DESPITE_IDLE_POD
            if end > until[particle, replay.candidate[first + k]] + ROUNDING_S:
                prior[particle, k] *= _ENDED_POD


@jit
def _resample(weight: Floats, parent: Ids, free_at: Floats, load: Floats) -> None:
    """Replace the particles by a systematic sample, and record the parent of each. The weights have mean 1."""
    source = 0
    cumulative = weight[0]
    offset = np.random.random()
    for particle in range(len(weight)):
        while cumulative < particle + offset and source < len(weight) - 1:
            source += 1
            cumulative += weight[source]
        parent[particle] = source
    # Parents ascend, so these two passes never overwrite a particle that is still needed.
    for turn in range(2 * len(weight)):
        is_forward = turn < len(weight)
        particle = turn if is_forward else 2 * len(weight) - 1 - turn
        weight[particle] = 1.0
        if parent[particle] > particle if is_forward else parent[particle] < particle:
            for pod in range(free_at.shape[1]):
                free_at[particle, pod] = free_at[parent[particle], pod]
                load[particle, pod] = load[parent[particle], pod]


@jit
def filter_particles(
    replay: Replay, rule: int, is_exact: bool, until: Floats, order: Floats, seed: int, choices: Ids
) -> Floats:
    """Replay the activations under one rule with a particle filter.

    Within an interval, a particle is weighted by how well its pods' busy times can still reach their targets.

    Args:
        replay: The activations, pods and samples.
        rule: One of `RULES`.
        is_exact: Whether a pod becomes idle exactly at the recorded end of its activation.
        until: When each pod ended according to each particle, shape (n_particles, p).
        order: The rank of each pod in each interval under `FIXED_ORDER`, shape (s, p). The highest is preferred.
        seed: Seed of the random numbers.
        choices: Output: the pod of each activation in each particle, shape (n, n_particles).

    Returns:
        The log likelihood of each interval's records, up to a constant, shape (s,).
    """
    np.random.seed(seed)
    n_particles, n_pods = until.shape
    free_at = np.empty(until.shape)
    load = np.empty(until.shape)
    prior = np.empty(until.shape)
    parents = np.empty(choices.shape, np.int32)
    weight = np.empty(n_particles)
    gap = np.empty(n_pods)
    variance = np.empty(n_pods)
    for particle in range(n_particles):
        weight[particle] = 1.0
        for pod in range(n_pods):
            free_at[particle, pod] = -np.inf if replay.is_new[pod] else -np.random.random()
    dispersion = 1.0 if rule == RANDOM else _RUN_LENGTH
    log_likelihood = np.zeros(len(replay.target))
    jitter = 0.0 if is_exact else 2.0 * _JITTER_S

    for interval in range(len(replay.target)):
        first = replay.first_in_interval[interval]
        stop = replay.first_in_interval[interval + 1]
        if first == stop:
            continue
        # `gap` is the target minus the expected busy time of the remaining activations.
        for pod in range(n_pods):
            gap[pod] = replay.target[interval, pod]
            variance[pod] = replay.variance[interval, pod]
        for i in range(first, stop):
            for entry in range(replay.first_candidate[i], replay.first_candidate[i + 1]):
                gap[replay.candidate[entry]] -= replay.share[entry] * replay.length[i]
                variance[replay.candidate[entry]] += dispersion * replay.share[entry] * replay.length[i] ** 2
        for particle in range(n_particles):
            for pod in range(n_pods):
                load[particle, pod] = min(max(free_at[particle, pod] - interval * replay.step, 0.0), replay.step)
                weight[particle] *= _likelihood(gap[pod] - load[particle, pod], variance[pod])
            weight[particle] += 1e-200

        for i in range(first, stop):
            offset = replay.first_candidate[i]
            length = replay.length[i]
            n_candidates = replay.first_candidate[i + 1] - offset
            total = 0.0
            squares = 0.0
            _weigh_candidates(replay, rule, i, order[interval], free_at, until, prior)
            for k in range(n_candidates):
                pod = replay.candidate[offset + k]
                expected = replay.share[offset + k] * length
                remaining = max(variance[pod] - dispersion * expected * length, replay.variance[interval, pod])
                for particle in range(n_particles):
                    before = gap[pod] - load[particle, pod]
                    if_skipped = _likelihood(before + expected, remaining)
                    weight[particle] *= if_skipped / _likelihood(before, variance[pod])
                    prior[particle, k] *= _likelihood(before + expected - length, remaining) / if_skipped
                    prior[particle, k] += prior[particle, k - 1] if k else 0.0
                gap[pod] = gap[pod] + expected
                variance[pod] = remaining
            for particle in range(n_particles):
                cumulative = prior[particle, n_candidates - 1]
                threshold = cumulative * np.random.random()
                k = 0
                while k < n_candidates - 1 and prior[particle, k] < threshold:
                    k += 1
                choices[i, particle] = pod = replay.candidate[offset + k]
                idle_at = replay.end[i] + (jitter * (np.random.random() - 0.5) if jitter else 0.0)
                free_at[particle, pod] = max(free_at[particle, pod], idle_at)
                load[particle, pod] += length
                weight[particle] = weight[particle] * cumulative + 1e-250
                total += weight[particle]

            log_likelihood[interval] += np.log(total / n_particles)
            for particle in range(n_particles):
                weight[particle] *= n_particles / total
                squares += weight[particle] ** 2
                parents[i, particle] = particle
            if squares > 2 * n_particles or i == len(choices) - 1:
                _resample(weight, parents[i], free_at, load)

    # Replace the choices by those of each surviving particle's ancestors.
    ancestor = np.arange(n_particles)
    traced = np.empty(n_particles, np.int32)
    for i in range(len(choices) - 1, -1, -1):
        for particle in range(n_particles):
            ancestor[particle] = parents[i, ancestor[particle]]
            traced[particle] = choices[i, ancestor[particle]]
        for particle in range(n_particles):
            choices[i, particle] = traced[particle]
    return log_likelihood


@jit
def _add_busy_time(start: float, end: float, step: float, sign: float, busy: Floats) -> None:
    """Add an activation's duration, times `sign`, to the intervals in which it ran."""
    for interval in range(int(start / step), min(int(end / step) + 1, len(busy))):
        busy[interval] += sign * (min(end, (interval + 1) * step) - max(start, interval * step))


@jit
def swap_chains(replay: Replay, weight: Floats, pairs: Ints, seed: int, pod_of: Ids) -> None:
    """Update an assignment by Gibbs sampling, assuming that the platform chooses among idle pods at random.

    All assignments without a conflict are then equally likely before the CPU samples are considered. The activations
    of two pods form chains that are linked by overlaps (Kempe chains). Swapping the pods of a chain adds no conflict.

    Args:
        replay: The activations, pods and samples.
        weight: How well each activation fits each pod's lifetime, shape (n, p).
        pairs: The pairs of pods to visit, shape (k, 2).
        seed: Seed of the random numbers.
        pod_of: The pod of each activation, which is updated in place.
    """
    np.random.seed(seed)
    start = replay.start
    end = replay.end
    step = replay.step
    target = replay.target
    variance = replay.variance
    n_intervals, n_pods = target.shape
    load = np.zeros((n_pods, n_intervals))
    moved = np.zeros(n_intervals)
    members = np.empty(len(start), np.int64)
    for i in range(len(start)):
        _add_busy_time(start[i], end[i], step, 1.0, load[pod_of[i]])
    for pair in range(len(pairs)):
        a = pairs[pair, 0]
        b = pairs[pair, 1]
        n_members = 0
        stop = 0
        for i in range(len(start)):
            members[n_members] = i
            n_members += (pod_of[i] == a) | (pod_of[i] == b)
        while stop < n_members:
            first = stop
            chain_end = -np.inf
            odds = 1.0
            while stop == first or (
                stop < n_members and start[members[stop]] < chain_end - ROUNDING_S and not replay.concurrent
            ):
                i = members[stop]
                stop = stop + 1
                chain_end = max(chain_end, end[i])
                odds *= weight[i, a + b - pod_of[i]] / weight[i, pod_of[i]]
                _add_busy_time(start[i], end[i], step, 1.0 if pod_of[i] == a else -1.0, moved)
            intervals = range(int(start[members[first]] / step), min(int(chain_end / step) + 1, n_intervals))
            for interval in intervals:
                for pod, change in ((a, moved[interval]), (b, -moved[interval])):
                    gap = target[interval, pod] - load[pod, interval]
                    odds *= _likelihood(gap + change, variance[interval, pod])
                    odds /= _likelihood(gap, variance[interval, pod])
            is_swapped = np.random.random() * (1.0 + odds) < odds
            for interval in intervals:
                load[a, interval] -= is_swapped * moved[interval]
                load[b, interval] += is_swapped * moved[interval]
                moved[interval] = 0.0
            for member in range(first, stop if is_swapped else first):
                pod_of[members[member]] = a + b - pod_of[members[member]]
