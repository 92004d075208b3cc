"""Steers a pod away from costly nodes, with terms that are worth less than the scheduler's spreading.

kube-scheduler scales node affinity so that the most preferred node gets 200 points, whatever the weights are. The
weights here add up to 100, and one term matches every node. A node that a term of weight w leaves out therefore loses
2 w points, and no node loses more than the *cap*. A node never loses less than one that ranks higher.

The terms name the costly nodes, so a node that joins later loses nothing. If those are too many, one term names the
best nodes instead.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np

from featurestore.array_types import Floats, Ints, Mask
from rules.affinity.node_terms import HOSTNAME
from rules.affinity.patch_agreement import Agreement
from rules.affinity.ranking_terms import Ranking
from rules.affinity.replica_spreading import ZONE, Spreading, measure_spreading
from rules.framework.advice import Expression, Operator, PreferredNodeTerm
from rules.framework.request import Request
from rules.framework.result_combination import Combined, Indices
from rules.view.node_arrays import Nodes
from rules.view.view import View


class Limits(NamedTuple):
    """The numbers of the method.

    Attributes:
        grades: The number of steps from the best node to the cap.
        full_grade: A node gets the cap if it adds this much more time than the best, as a share of the pod's own.
        max_cap: The highest cap, in the scheduler's points.
        margin: The points by which the cap stays below the spreading, for the scheduler's rounding.
        few_replicas: Up to this number, the points that a node loses through its requests count towards the cap.
        first_pod_grade: A workload without pods avoids no node of a lower grade, which may have its image.
        max_names: A patch names all costly nodes, or else all good ones, if they are at most this many.
        sample_names: Otherwise it names this many of the best nodes. With good nodes, it names as many of the worst.
    """

    grades: int = 6
    full_grade: float = 0.6
    max_cap: float = 36.0
    margin: float = 4.0
    few_replicas: int = 3
    first_pod_grade: int = 3
    max_names: int = 100
    sample_names: int = 20


LIMITS: Final = Limits()
_TOTAL_WEIGHT: Final = 100
_POINTS_PER_WEIGHT: Final = 2
#: This also matches a node without any labels.
_EVERY_NODE: Final = Expression(HOSTNAME, "NotIn", ("no-such-node",))


class NodeCosts(NamedTuple):
    """A pod's costs on each node. All arrays have the shape (n_nodes,).

    Attributes:
        added_time: As a share of the pod's time alone.
        risk_levels: See `rules.framework.advice.RiskLevel`.
        pod_weights: The sum of the weights of the patch's pod terms.
        penalties: What else counts before the scores, as in `_demote`.
    """

    added_time: Floats
    risk_levels: Ints
    pod_weights: Floats
    penalties: Mapping[str, Floats | Mask]


class Avoidance(NamedTuple):
    """The terms for one pod.

    Attributes:
        avoided: The nodes that lose points, the costliest first.
        agreement: The ranking that the terms follow, and the nodes on which the pod is expected.
        obstacle: Why there are no terms, as a clause.
    """

    terms: tuple[PreferredNodeTerm, ...]
    avoided: Indices
    agreement: Agreement
    obstacle: str = ""


def avoid_costly_nodes(
    request: Request,
    view: View,
    combined: Combined,
    costs: NodeCosts,
    spreadings: list[Spreading],
    *,
    label_prefix: str,
    may_name_nodes: bool,
) -> Avoidance:
    """Grade the ranked nodes by their risks and the time that a pod adds there, and return one term for each grade.

    Args:
        request: The pod.
        view: The cluster.
        combined: The nodes that the pod can use, as the rules rank them. There must be at least one.
        costs: What the pod would meet there.
        spreadings: How the pod's replicas should be spread. It is empty for a pod without replicas.
        label_prefix: The prefix of the advisor's labels and annotations.
        may_name_nodes: If False, the result has no terms.
    """
    usable = combined.order
    replicas = np.zeros(len(view.nodes), np.int64)
    is_crowded = np.zeros(len(view.nodes), np.bool_)
    n_others = 0
    cap = LIMITS.max_cap
    if spreadings:
        replicas, n_others = _count_replicas(request, view, spreadings[0])
        worth = measure_spreading(request.pod, view, usable, label_prefix)
        cap = min(cap, worth.points - LIMITS.margin)
        if may_name_nodes and cap > 0 and not worth.separates_nodes:
            is_crowded = replicas > replicas[usable].min()
    penalties = {"the node has more of the pod's replicas than another": is_crowded, **costs.penalties}
    combined, demotions = _demote(combined, costs.risk_levels, penalties)
    order = combined.order
    request_points = _count_request_points(request, view.nodes, order)
    risk_ranks = np.unique(costs.risk_levels[order], return_inverse=True)[1]

    # Each step may remove the last grade, and then gives the reason.
    added_time = costs.added_time[order]
    grades = _grade(added_time - added_time.min())
    obstacle = "" if grades.any() else "no node that the pod can use adds much more time than the others"
    grades = _grade(np.maximum.accumulate(added_time) - added_time[0])
    if not grades.any():
        obstacle = obstacle or "the nodes that add less time rank lower for other reasons"
    if spreadings and not replicas.any() and not n_others:
        grades[grades < LIMITS.first_pod_grade] = 0
        if not grades.any():
            obstacle = (
                obstacle or "a workload without pods avoids only very costly nodes, since one may have its image"
            )
    if grades.any() or risk_ranks.any():
        grades = np.maximum.accumulate(np.where(is_crowded[order], LIMITS.grades, grades))
    highest_safe = LIMITS.grades - risk_ranks[-1]
    grades = np.where(risk_ranks > 0, highest_safe + risk_ranks, np.minimum(grades - grades[0], highest_safe))
    max_weight = int(max(cap, 0) // _POINTS_PER_WEIGHT) if may_name_nodes else 0
    if grades.any() and not max_weight:
        obstacle = "no Service or constraint is known to make the scheduler spread the replicas"
    if spreadings and cap > 0 and replicas.sum() < LIMITS.few_replicas and n_others <= LIMITS.few_replicas:
        grades = np.minimum(grades, _limit_grades(view.nodes, order, grades, request_points, cap))
        if not grades.any():
            obstacle = (
                obstacle or "the requests already count against the costly nodes, and more would gather replicas"
            )
    weights = np.rint(grades / LIMITS.grades * max_weight).astype(np.int64)
    for first in np.flatnonzero(np.diff(risk_ranks)) + 1:  # A risk never ties with a safer node.
        weights[first:] = np.maximum(weights[first:], min(weights[first - 1] + 1, max_weight))
    weights = _limit_names(weights)

    lost_points = _POINTS_PER_WEIGHT * weights + request_points
    lost_points += _count_repulsion_points(view.nodes, order, replicas, costs.pod_weights)
    likeliest = np.argsort(lost_points, kind="stable")
    expected = likeliest[: np.count_nonzero(lost_points <= lost_points.min() + 1)]
    agreement = Agreement(combined, Ranking((), order[expected]), demotions)
    if not weights.any():
        return Avoidance((), order[:0], agreement, obstacle or "the differences are too small for the capped terms")
    return Avoidance(_write_terms(view.nodes, order, weights), order[weights > 0][::-1], agreement)


def _demote(
    combined: Combined, tiers: Ints, penalties: Mapping[str, Floats | Mask]
) -> tuple[Combined, dict[int, str]]:
    """Sort the ranking by what counts before the scores, and lower the scores of the nodes that fall back.

    Args:
        combined: The ranked nodes.
        tiers: By node, a number that counts before all penalties. The lowest comes first.
        penalties: By node, in the order of their priority. Each key is a clause on why such a node ranks lower.

    Returns:
        The new ranking, and the clause for each node whose score was lowered.
    """
    keys = [key[combined.order] for key in (tiers, *penalties.values())]
    order = combined.order[np.lexsort(keys[::-1])]
    sorted_scores = np.minimum.accumulate(combined.scores[order])
    lowered = order[sorted_scores < combined.scores[order]]
    if not lowered.size:
        return replace(combined, order=order), {}
    causes: dict[int, str] = {}
    for cause, penalty in reversed(list(penalties.items())):
        causes |= dict.fromkeys(lowered[penalty[lowered] > penalty[order].min()].tolist(), cause)
    scores = combined.scores.copy()
    scores[order] = sorted_scores
    return replace(combined, order=order, scores=scores, sorted_scores=sorted_scores), causes


def _grade(excess: Floats) -> Floats:
    """Convert the time that a node adds beyond the best one to a grade, from 0."""
    return np.asarray(np.rint(LIMITS.grades * np.minimum(excess / LIMITS.full_grade, 1.0)))


def _limit_grades(nodes: Nodes, order: Indices, grades: Floats, request_points: Floats, cap: float) -> Floats:
    """Return the highest grade of each ranked node with which the next replicas of a small service stay apart.

    They need a few other nodes and zones that lose at most the cap, through their requests and the terms together.
    Those are the nodes that come closest to this condition, and no node that ranks above them may lose more.
    """
    candidates = np.argsort(np.maximum(request_points + cap * grades / LIMITS.grades, cap), kind="stable")
    _, first_of_zones = np.unique(nodes.domains(ZONE)[order[candidates]], return_index=True)
    few = slice(LIMITS.few_replicas)
    spared = candidates[np.concatenate((np.arange(len(order))[few], np.sort(first_of_zones)[few]))]
    limits = np.full(len(order), float(LIMITS.grades))
    limits[spared] = np.floor(LIMITS.grades * np.maximum(1 - request_points[spared] / cap, 0))
    return np.minimum.accumulate(limits[::-1])[::-1]


def _limit_names(weights: Ints) -> Ints:
    """If the ranked nodes with a weight are too many to name, give all but the best and the worst the same one."""
    n_costly = int(np.count_nonzero(weights))
    if n_costly <= LIMITS.max_names:
        return weights
    n_good = len(weights) - n_costly
    n_best = n_good if n_good <= LIMITS.max_names else LIMITS.sample_names
    limited = weights.copy()
    limited[n_best : -LIMITS.sample_names] = np.median(weights[n_good : -LIMITS.sample_names])
    return limited


def _count_replicas(request: Request, view: View, spreading: Spreading) -> tuple[Ints, int]:
    """Return the bound and assumed replicas of the pod's revision by node, and the number of its other replicas."""
    function = request.identity.function
    replicas = spreading.count_replicas(request.pod, view)
    if function < 0 and request.identity.name:  # An assumed pod of it would be in the view.
        return replicas, 0
    for (workload, node), count in view.pods.assumed.items():
        replicas[node] += count * (workload == function)
    return replicas, max(int(view.pods.running.for_function(function).pods.sum() - replicas.sum()), 0)


def _count_request_points(request: Request, nodes: Nodes, order: Indices) -> Floats:
    """Return the points by which each node trails the least requested one.

    Up to Kubernetes 1.35, the two scores for resources add up to the larger share. Later, mainly their mean counts.
    """
    shares = np.zeros((2, len(order)))
    for row, resource in enumerate(("cpu", "memory")):
        if resource in nodes.allocatable:
            left = nodes.free[resource][order] - request.pod.requests.get(resource, 0.0)
            shares[row] = 1 - left / np.maximum(nodes.allocatable[resource][order], 1e-9)
    larger = shares.max(axis=0)
    mean = shares.mean(axis=0)
    return np.asarray(100 * np.maximum(larger - larger.min(), mean - mean.min()))


def _count_repulsion_points(nodes: Nodes, order: Indices, replicas: Ints, pod_weights: Floats) -> Floats:
    """Estimate the points that each node loses through the default spreading and the pod terms."""
    crowding = 6 + 2 * (replicas + nodes.sum_by_domain(ZONE, replicas.astype(np.float64)))[order]
    repulsion = pod_weights[order].max() - pod_weights[order]
    return np.asarray(200 * (crowding / crowding.max() + repulsion / max(repulsion.max(), 1.0)))


def _write_terms(nodes: Nodes, order: Indices, weights: Ints) -> tuple[PreferredNodeTerm, ...]:
    """Write the terms with which each ranked node loses its weight. The weights ascend from 0."""

    def name_nodes(operator: Operator, weight: int) -> tuple[Expression, ...]:
        names = (nodes.label(HOSTNAME, node) or nodes.names[node] for node in order[weights == weight].tolist())
        return (Expression(HOSTNAME, operator, tuple(sorted(names))),)

    unnamed = 0
    terms = []
    if np.count_nonzero(weights) > LIMITS.max_names:
        unnamed = int(weights[weights > 0].min())
        terms.append(PreferredNodeTerm(unnamed, name_nodes("In", 0)))
    higher = np.unique(weights[weights > unnamed])[::-1].tolist()
    terms += [PreferredNodeTerm(weight - unnamed, name_nodes("NotIn", weight)) for weight in higher]
    return (PreferredNodeTerm(_TOTAL_WEIGHT - sum(term.weight for term in terms), (_EVERY_NODE,)), *terms)
