"""JIT kernels that find the pod of each activation. See `attribution` for the rules."""

from typing import NamedTuple

from featurestore.array_types import OPEN_END, Floats, Ids, Ints
from featurestore.features.pod_usage_samples import PodSamples
from featurestore.numeric.jit import jit
from featurestore.schemas import AMBIGUOUS, EXACT, INFERRED, NODE

#: Nothing is inferred if the busiest candidate used fewer cores than this on average.
_MIN_BUSY_CORES = 0.01
#: A pod that used less than this share of an activation's CPU cost cannot have served it.
_MIN_COST_SHARE = 0.5


class PodLifetimes(NamedTuple):
    """The lifetime and node of each pod. Times are in microseconds.

    Attributes:
        started: When the pod started.
        labelled: When the pod was assigned to its function.
        ended: When the pod ended, or `OPEN_END`.
        node: Node code.
    """

    started: Ints
    labelled: Ints
    ended: Ints
    node: Ids


class Matches(NamedTuple):
    """The pod and node that were found for each activation, and the method that found them.

    Attributes:
        method: Index into `ATTRIBUTION_METHODS`.
        pod: Index into `PodLifetimes`, or -1 if the pod is uncertain.
        node: Node code, or -1 if the node is uncertain.
        skew: Smallest clock skew that explains the match, in microseconds.
    """

    method: Ints
    pod: Ints
    node: Ints
    skew: Ints


@jit
def _find_busiest(
    samples: PodSamples, candidates: Ints, n_candidates: int, start: int, end: int, cost_share: Floats
) -> int:
    """Find which of the pods that may have run an activation had the highest mean CPU usage at the time.

    Return its position in `candidates`, or -1 if the samples are inconclusive.

    Also fill `cost_share` with each pod's CPU time, divided by the least CPU time that the activation can have
    needed (the highest mean usage times its duration). A low ratio shows that the pod did not run the activation.
    """
    busiest, highest_rate = -1, -1.0
    for position in range(n_candidates):
        sample, stop = samples.offsets[candidates[position]], samples.offsets[candidates[position] + 1]
        high = stop
        while sample < high:  # Binary search for the first sample that ends after the start.
            middle = (sample + high) // 2
            if samples.end[middle] > start:
                high = middle
            else:
                sample = middle + 1
        cpu_time, sampled_time, covered_until = 0.0, 0, start
        while sample < stop and samples.begin[sample] <= covered_until and samples.begin[sample] < end:
            cpu_time += samples.value[sample] * (samples.end[sample] - samples.begin[sample])
            sampled_time += samples.end[sample] - samples.begin[sample]
            covered_until = samples.end[sample]
            sample += 1
        if sampled_time == 0 or covered_until < end:
            return -1
        cost_share[position] = cpu_time
        if cpu_time / sampled_time > highest_rate:
            busiest, highest_rate = position, cpu_time / sampled_time
    if highest_rate < _MIN_BUSY_CORES:
        return -1
    for position in range(n_candidates):
        cost_share[position] = cost_share[position] / (highest_rate * (end - start)) if end > start else 1.0
    return busiest


@jit
def match_group(
    activations: Ints,
    start: Ints,
    ready: Ints,
    end: Ints,
    group_pods: Ints,
    pods: PodLifetimes,
    samples: PodSamples,
    max_skew: int,
    alive: Ints,
    candidates: Ints,
    cost_share: Floats,
    matches: Matches,
) -> None:
    """Find the pod and node of each activation of one function (or pod name) from the pods' lifetimes.

    Args:
        activations: The group's activations, in order of `ready`.
        start: Start times of all activations in microseconds.
        ready: Times at which their initialisation ended.
        end: Their end times.
        group_pods: The group's pods, in order of `PodLifetimes.labelled`.
        pods: Lifetimes of all pods.
        samples: CPU usage of all pods.
        max_skew: Tolerated clock skew in microseconds.
        alive: Work space with one element per pod.
        candidates: Work space with one element per pod.
        cost_share: Work space with one element per pod.
        matches: Output. Activations without a candidate are left unchanged.
    """
    n_seen = n_alive = 0
    for row in range(len(activations)):
        i = activations[row]
        while n_seen < len(group_pods) and pods.labelled[group_pods[n_seen]] - max_skew <= ready[i]:
            alive[n_alive] = group_pods[n_seen]
            n_alive += 1
            n_seen += 1

        n_remaining = n_candidates = 0
        min_skew = max_skew + 1
        for position in range(n_alive):
            pod = alive[position]
            has_ended = pods.ended[pod] != OPEN_END
            if has_ended and ready[i] - pods.ended[pod] > max_skew:
                continue  # The pod cannot match any later activation either.
            alive[n_remaining] = pod
            n_remaining += 1
            skew = max(0, pods.started[pod] - start[i], pods.labelled[pod] - ready[i])
            if has_ended and end[i] - pods.ended[pod] > skew:
                skew = end[i] - pods.ended[pod]
            if skew > max_skew or (min_skew == 0 and skew > 0):
                continue
            if skew < min_skew:
                min_skew = skew
                if skew == 0:
                    n_candidates = 0  # A pod that needs no skew replaces all that need some.
            candidates[n_candidates] = pod
            n_candidates += 1
        n_alive = n_remaining
        if n_candidates == 0:
            continue

        matches.skew[i] = min_skew
        best, one_pod, one_node = candidates[0], n_candidates == 1, True
        for position in range(n_candidates):
            one_node = one_node and pods.node[candidates[position]] == pods.node[best]
        method = EXACT if one_pod else NODE
        if not one_node:
            busiest = _find_busiest(samples, candidates, n_candidates, start[i], end[i], cost_share)
            if busiest >= 0:
                best, one_pod, one_node = candidates[busiest], True, True
                for position in range(n_candidates):
                    if position != busiest and cost_share[position] >= _MIN_COST_SHARE:
                        one_pod = False
                        one_node = one_node and pods.node[candidates[position]] == pods.node[best]
            method = INFERRED if one_node else AMBIGUOUS
        matches.method[i] = method
        matches.pod[i] = best if one_pod else -1
        matches.node[i] = pods.node[best] if one_node else -1
