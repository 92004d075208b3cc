"""The particle filter of `joint_assignment`. Each activation depends on the previous ones, so NumPy cannot help."""

from typing import NamedTuple

import numpy as np

from featurestore.array_types import Floats, Ids, Ints, Mask
from featurestore.numeric.jit import jit

#: The rules by which a platform may choose among idle pods. `BUSIEST` stands for any fixed order of the pods.
RULES = MOST_RECENT, LEAST_RECENT, OLDEST, NEWEST, BUSIEST, RANDOM = range(6)

#: Probability that the platform departs from its rule.
_DEPARTURE = 0.02
#: Weights of choices that the records contradict. They are not zero, because records can be incomplete.
_BUSY_POD, _COLD_ON_USED_POD, _WARM_ON_NEW_POD = 1e-5, 1e-3, 1e-2
#: Seconds by which consecutive activations of one pod may overlap because of rounding.
_ROUNDING_S = 0.002
#: A rule sends runs of activations to one pod, so the rest of an interval is this many times as variable.
_RUN_LENGTH = 10.0


class Replay(NamedTuple):
    """The input of the filter for n activations, p pods and s sampling intervals. Times are in seconds.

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
        is_new: Whether that was after the beginning of the replay.
        target: Busy time according to the CPU samples, NaN if unknown, shape (s, p).
        variance: Its variance.
        utilization: `target` as a share of the time for which the pod existed.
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
    is_new: Mask
    target: Floats
    variance: Floats
    utilization: Floats
    step: float
    concurrent: bool


@jit
def _likelihood(gap: float, variance: float) -> float:
    """Return the Student t density with three degrees of freedom, up to a factor, or 1 if the gap is unknown."""
    return 1.0 if np.isnan(gap) else 1.0 / (1.0 + gap * gap / (3.0 * variance)) ** 2


@jit
def _weigh_candidates(replay: Replay, rule: int, i: int, interval: int, free_at: Floats, prior: Floats) -> None:
    """Fill `prior` with the probability that the rule sends activation i to each of its candidates."""
    first, n_candidates = replay.first_candidate[i], replay.first_candidate[i + 1] - replay.first_candidate[i]
    n_idle, favorite, highest_rank = 0, -1, -np.inf
    for k in range(n_candidates):
        pod = replay.candidate[first + k]
        is_unused = free_at[pod] == -np.inf
        if free_at[pod] > replay.start[i] + _ROUNDING_S and not replay.concurrent:
            prior[k] = _BUSY_POD
        elif replay.cold[i]:
            prior[k] = 1.0 / (1.0 + abs(replay.start[i] - replay.since[pod])) if is_unused else _COLD_ON_USED_POD
        elif is_unused:
            prior[k] = _WARM_ON_NEW_POD
        else:
            prior[k] = -1.0
            n_idle += 1
            rank = replay.utilization[interval, pod]
            if rule < BUSIEST:
                rank = free_at[pod] if rule < OLDEST else -replay.since[pod]
                rank = -rank if rule in (LEAST_RECENT, NEWEST) else rank
            if rank > highest_rank:
                favorite, highest_rank = k, rank
    departure = 1.0 if rule == RANDOM else _DEPARTURE
    for k in range(n_candidates):
        if prior[k] < 0.0:
            prior[k] = departure / n_idle + (1.0 - departure) * (k == favorite)


@jit
def _resample(weight: Floats, parent: Ids, free_at: Floats, load: Floats) -> None:
    """Replace the particles by a systematic sample, and record the parent of each. The weights have mean 1."""
    source, cumulative, offset = 0, weight[0], np.random.random()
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
def filter_particles(replay: Replay, rule: int, resample: bool, seed: int, choices: Ids) -> float:
    """Replay the activations under one rule, and return the log likelihood of the CPU samples, up to a constant.

    Within an interval, a particle is weighted by how well its pods' busy times can still reach their targets.

    Args:
        replay: The activations, pods and samples.
        rule: One of `RULES`.
        resample: Whether to resample. If not, the particles are independent and only guided by the samples.
        seed: Seed of the random numbers.
        choices: Output: the pod of each activation in each particle, shape (n, n_particles).
    """
    np.random.seed(seed)
    n_particles, n_pods = choices.shape[1], len(replay.since)
    free_at, load = np.empty((n_particles, n_pods)), np.empty((n_particles, n_pods))
    parents, weight, prior = np.empty(choices.shape, np.int32), np.empty(n_particles), np.empty(n_pods)
    gap, variance = np.empty(n_pods), np.empty(n_pods)
    for particle in range(n_particles):
        weight[particle] = 1.0
        for pod in range(n_pods):
            free_at[particle, pod] = -np.inf if replay.is_new[pod] else -np.random.random()
    dispersion, log_likelihood = 1.0 if rule == RANDOM else _RUN_LENGTH, 0.0

    for interval in range(len(replay.target)):
        first, stop = replay.first_in_interval[interval], replay.first_in_interval[interval + 1]
        if first == stop:
            continue
        # `gap` is the target minus the expected busy time of the remaining activations.
        for pod in range(n_pods):
            gap[pod], variance[pod] = replay.target[interval, pod], replay.variance[interval, pod]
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
            offset, length = replay.first_candidate[i], replay.length[i]
            n_candidates, total, squares = replay.first_candidate[i + 1] - offset, 0.0, 0.0
            for particle in range(n_particles):
                _weigh_candidates(replay, rule, i, interval, free_at[particle], prior)
                cumulative = 0.0
                for k in range(n_candidates):
                    pod, expected = replay.candidate[offset + k], replay.share[offset + k] * length
                    before = gap[pod] - load[particle, pod]
                    remaining = max(variance[pod] - dispersion * expected * length, replay.variance[interval, pod])
                    if_skipped = _likelihood(before + expected, remaining)
                    weight[particle] *= if_skipped / _likelihood(before, variance[pod])
                    cumulative += prior[k] * _likelihood(before + expected - length, remaining) / if_skipped
                    prior[k] = cumulative
                threshold, k = cumulative * np.random.random(), 0
                while k < n_candidates - 1 and prior[k] < threshold:
                    k += 1
                choices[i, particle] = pod = replay.candidate[offset + k]
                free_at[particle, pod] = max(free_at[particle, pod], replay.end[i])
                load[particle, pod] += length
                weight[particle] = weight[particle] * cumulative + 1e-250
                total += weight[particle]
            for entry in range(offset, offset + n_candidates):
                pod, expected = replay.candidate[entry], replay.share[entry] * length
                gap[pod] += expected
                variance[pod] = max(variance[pod] - dispersion * expected * length, replay.variance[interval, pod])

            log_likelihood += np.log(total / n_particles)
            for particle in range(n_particles):
                weight[particle] *= n_particles / total
                squares += weight[particle] ** 2
                parents[i, particle] = particle
            if resample and (squares > 2 * n_particles or i == stop - 1):
                _resample(weight, parents[i], free_at, load)

        # Replace the interval's choices by those of each surviving particle's ancestors.
        ancestor, traced = np.arange(n_particles), np.empty(n_particles, np.int32)
        for i in range(stop - 1, first - 1, -1):
            for particle in range(n_particles):
                ancestor[particle] = parents[i, ancestor[particle]]
                traced[particle] = choices[i, ancestor[particle]]
            for particle in range(n_particles):
                choices[i, particle] = traced[particle]
    return log_likelihood
