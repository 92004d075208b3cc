"""JIT kernel that finds the pod of each activation. See `matching` for the rules."""

from typing import NamedTuple

from featurestore.array_types import OPEN_END, Ids, Ints
from featurestore.numeric.jit import jit
from featurestore.schemas import AMBIGUOUS, EXACT, NODE


class PodLifetimes(NamedTuple):
    """The lifetime and node of each pod. Times are in microseconds.

    Attributes:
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
def match_group(
    activations: Ints,
    start: Ints,
    ready: Ints,
    end: Ints,
    group_pods: Ints,
    pods: PodLifetimes,
    max_skew: int,
    alive: Ints,
    candidates: Ints,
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
        max_skew: Tolerated clock skew in microseconds.
        alive: Work space with one element per pod.
        candidates: Work space with one element per pod.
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
        # A cold start is the first activation of a new pod, whose recorded start can easily be a little later.
        is_warm = ready[i] == start[i]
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
            if skew > max_skew or (is_warm and min_skew == 0 and skew > 0):
                continue
            if skew < min_skew:
                min_skew = skew
                if is_warm and skew == 0:
                    n_candidates = 0  # A pod that needs no skew replaces all that need some.
            candidates[n_candidates] = pod
            n_candidates += 1
        n_alive = n_remaining
        if n_candidates == 0:
            continue

        matches.skew[i] = min_skew
        best = candidates[0]
        one_pod = n_candidates == 1
        one_node = True
        for position in range(n_candidates):
            one_node = one_node and pods.node[candidates[position]] == pods.node[best]
        if one_pod:
            matches.method[i] = EXACT
        elif one_node:
            matches.method[i] = NODE
        else:
            matches.method[i] = AMBIGUOUS
        matches.pod[i] = best if one_pod else -1
        matches.node[i] = pods.node[best] if one_node else -1
