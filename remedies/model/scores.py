"""The scores of the default profile of kube-scheduler 1.34 to 1.36, for rollouts and for the forecast.

They are those of TaintToleration, NodeAffinity, InterPodAffinity, PodTopologySpread, NodeResourcesFit and
NodeResourcesBalancedAllocation. The last axis of each array has the nodes. Other axes hold independent clusters.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
from msgspec import structs

from featurestore.array_types import Floats, Ints, Mask
from remedies.model.patches import read_mapping
from rules.affinity.node_selector_matching import term_mask
from rules.affinity.node_terms import HOSTNAME
from rules.affinity.replica_spreading import ZONE
from rules.framework.advice import Json
from rules.plugins.schedulable import Tolerations, untolerated_taints
from rules.view.node_arrays import Nodes

PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
#: Scores that differ by at most this many points count as a tie, because the model rounds differently.
NEAR_TIE: Final = 3
#: The scheduler's default topology spread: the largest skew for each key, and the kinds whose pods get it.
DEFAULT_SKEWS: Final = {HOSTNAME: 3, ZONE: 5}
SPREAD_KINDS: Final = ("Deployment", "StatefulSet", "ReplicaSet", "Rollout")
#: From this version on, the scheduler rates how a pod changes a node's balance (Kubernetes pull request 135573).
_FIRST_WITH_BALANCE_CHANGE: Final = 36


def score_nodes(
    feasible: Mask,
    *,
    free_shares: Sequence[Floats],
    requested_shares: Sequence[Floats],
    minor_version: int,
    node_affinity: Floats,
    soft_taints: Floats,
    spread_cost: Floats | None = None,
    pod_affinity: Floats | None = None,
) -> Floats:
    """Return the weighted sum of the plugins' scores for one pod. It is minus infinity where the pod is not feasible.

    Args:
        feasible: The nodes that pass the filters. Each cluster must have one.
        free_shares: For CPU and for memory, the share that is left after the pod.
        requested_shares: The shares that the pod itself requests.
        minor_version: See `ClusterState.minor_version`.
        node_affinity: The result of `weigh_node_affinity`.
        soft_taints: The result of `count_soft_taints`.
        spread_cost: The sum of `weigh_spread` over the pod's preferred constraints, if it has any.
        pod_affinity: The sum of the signed weights of the preferred terms that apply on each node, if any.
    """
    scores = 2 * _normalise(node_affinity, feasible)
    scores -= 3 * _normalise(soft_taints, feasible)
    if free_shares:
        least_allocated = (free_shares[0] + free_shares[-1]) / 2
        imbalance = free_shares[0] - free_shares[-1]
        balanced = 1 - np.abs(imbalance) / 2
        if minor_version >= _FIRST_WITH_BALANCE_CHANGE:
            balanced_before = 1 - np.abs(imbalance + requested_shares[0] - requested_shares[-1]) / 2
            balanced = 0.75 + (balanced - balanced_before) / 2
        scores += np.floor(100 * least_allocated + 100 * balanced)
    if pod_affinity is not None:
        scores += 2 * _normalise(pod_affinity - _find_lowest(pod_affinity, feasible), feasible)
    if spread_cost is not None:
        cost = np.round(spread_cost)
        highest = _find_highest(cost, feasible)
        scores += 2 * np.floor(100 * (highest + _find_lowest(cost, feasible) - cost) / highest)
    return np.where(feasible, scores, -np.inf)


def weigh_spread(replicas: Floats, n_domains: Ints | int, max_skew: int) -> Floats:
    """Return one constraint's cost, given the replicas in each node's domain and the number of feasible domains."""
    cost: Floats = replicas * np.log(n_domains + 2) + max_skew - 1
    return cost


def weigh_node_affinity(nodes: Nodes, pod: Json) -> Floats:
    """Return the sum of the weights of the pod's preferred terms that each node matches."""
    affinity = read_mapping(pod, "spec", "affinity", "nodeAffinity")
    weights = np.zeros(len(nodes))
    for term in affinity.get(PREFERRED) or ():
        weights += term["weight"] * term_mask(nodes, term["preference"])
    return weights


def count_soft_taints(nodes: Nodes, tolerations: Tolerations) -> Floats:
    """Return the number of each node's PreferNoSchedule taints that a pod does not tolerate."""
    # The filter's own test skips this effect, so both sides are given another one.
    relevant = [each for each in tolerations if each.get("effect") in (None, "", "PreferNoSchedule")]
    for_any_effect = tuple({**each, "effect": ""} for each in relevant)
    counts = []
    for taints in nodes.taints:
        soft = [structs.replace(taint, effect="NoSchedule") for taint in taints if taint.effect == "PreferNoSchedule"]
        counts.append(len(untolerated_taints(soft, for_any_effect)))
    return np.array(counts, float)[nodes.taint_of]


def _normalise(scores: Floats, feasible: Mask) -> Floats:
    return np.floor(100 * scores / _find_highest(scores, feasible))


def _find_highest(scores: Floats, feasible: Mask) -> Floats:
    highest: Floats = np.where(feasible, scores, 1).max(axis=-1, keepdims=True, initial=1)
    return highest


def _find_lowest(scores: Floats, feasible: Mask) -> Floats:
    lowest: Floats = np.where(feasible, scores, np.inf).min(axis=-1, keepdims=True)
    return lowest
