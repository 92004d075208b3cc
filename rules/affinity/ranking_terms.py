"""Encodes a ranking of nodes as a few preferred node affinity terms.

Each term selects a tier, which is the set of nodes from some score upwards. A better node is in more tiers, so its
weights add up to more.
"""

import math
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Floats
from rules.affinity.node_terms import HOSTNAME, describe_by_hostname, describe_by_label
from rules.affinity.pod_terms import split_weight
from rules.framework.advice import Expression, PreferredNodeTerm
from rules.framework.result_combination import Combined, Scores
from rules.framework.score_scaling import PERCENT
from rules.view.node_arrays import Nodes
from rules.view.policy_settings import Policy

_INSTANCE_TYPE: Final = "node.kubernetes.io/instance-type"
#: Further terms would cost the scheduler more time than they are worth.
_MAX_TERMS: Final = 5
#: Number of name comparisons that the terms of one pod may cost, because kube-scheduler evaluates each term for
#: every node that it scores. A name in ``matchFields`` costs one, and half as much among several denied names. A
#: label costs `_LABEL_COST` comparisons plus one per value. A single label value is always allowed.
_COMPARISON_BUDGET: Final = 1300
_LABEL_COST: Final = 4
#: Accepted probability that the scheduler's sample of nodes contains none of the top nodes.
_MISS_PROBABILITY: Final = 0.05
#: If more than `_MANY_SCORED_NODES` are scored, a tier must gain at least this fraction of the best tier's gain. The
#: scheduler then avoids a few bad nodes by chance anyway.
_MIN_RELATIVE_GAIN: Final = 0.02
_MANY_SCORED_NODES: Final = 100
#: A term's weight is its tier's lead in percent of the first criterion, but at least this.
_MIN_WEIGHT: Final = 5


#: The number of best nodes in a tier, and the alternatives that select exactly those nodes.
_Tier = tuple[int, tuple[tuple[Expression, ...], ...]]


@dataclass(frozen=True, slots=True, eq=False)
class Ranking:
    """A ranking of nodes, expressed as preferred node affinity terms.

    Attributes:
        tiers: The preferred terms of each tier, best tier first.
        top: The nodes on which the pod is expected, best first: the best tier, or all allowed nodes if there is no
            term. In a large cluster it includes the next nodes, because the scheduler scores only a sample.
    """

    tiers: tuple[tuple[PreferredNodeTerm, ...], ...]
    top: npt.NDArray[np.intp]

    @property
    def terms(self) -> tuple[PreferredNodeTerm, ...]:
        """The terms for the patch. Terms that select the same node in several tiers are added up."""
        totals: Counter[tuple[Expression, ...]] = Counter()
        for tier in self.tiers:
            for term in tier:
                totals[term.expressions] += term.weight
        return tuple(
            PreferredNodeTerm(weight, expressions)
            for expressions, total in totals.items()
            for weight in split_weight(total)
        )


def prefer_node(name: str, weight: int) -> tuple[PreferredNodeTerm, ...]:
    """Return a tier of one node. The weight may exceed 100, because `Ranking.terms` splits it."""
    return (PreferredNodeTerm(weight, (Expression("metadata.name", "In", (name,), field=True),)),)


def encode_ranking(nodes: Nodes, combined: Combined, pace: Floats, policy: Policy) -> Ranking:
    """Convert node scores to preferred node affinity terms whose weights add up to more for a better node.

    A tier is selected by the instance type if its nodes are those with the best `pace`, the function's relative
    duration on each node. Any other label would only happen to separate the nodes, so other tiers are selected by
    name. They get no term if that needs more than `Policy.max_named_nodes` names or the comparison budget.
    """
    best = combined.order
    if not best.size:
        return Ranking((), best)
    scores = combined.sorted_scores
    budget = max(_COMPARISON_BUDGET // count_scored_nodes(len(nodes)), 1)
    max_names = min(policy.max_named_nodes, max(budget - _LABEL_COST, min(budget, _MAX_TERMS)))
    tiers: list[_Tier] = []
    for size in _tier_sizes(scores, max_names):
        inside, rest = np.split(best, [size])
        is_faster = _INSTANCE_TYPE in nodes.labels and pace[inside].max() < pace[rest].min()
        expressions = describe_by_label(nodes, [_INSTANCE_TYPE] * bool(is_faster), inside, rest, deny=True)
        if expressions := expressions or describe_by_hostname(nodes, inside, rest, max_names, deny=True):
            tiers.append((size, _cheapest_form(nodes, best, size, expressions)))
    if not tiers and scores[0] - scores[-1] >= PERCENT:  # Too many nodes tie to name them all, so some must do.
        size = min(max_names, int(np.count_nonzero(scores == scores[0])))
        if expressions := describe_by_hostname(nodes, best[:size], best[size:], max_names, deny=False):
            tiers.append((size, _cheapest_form(nodes, best, size, expressions)))
    min_top = (
        math.ceil(math.log(_MISS_PROBABILITY) / math.log1p(-sampled))
        if (sampled := count_scored_nodes(len(nodes)) / len(nodes)) < 1
        else 1
    )
    terms: list[tuple[PreferredNodeTerm, ...]] = []
    below = float(scores[-1])
    top = best
    for size, alternatives in _select_tiers(tiers, scores, len(nodes), budget):
        threshold = float(scores[size - 1])
        weight = min(100, max(_MIN_WEIGHT, round((threshold - below) / PERCENT)))
        terms.insert(0, tuple(PreferredNodeTerm(weight, expressions) for expressions in alternatives))
        below = threshold
        top = best[: max(size, min_top)]
    return Ranking(tuple(terms), top)


def _cheapest_form(
    nodes: Nodes, best: npt.NDArray[np.intp], size: int, expressions: tuple[Expression, ...]
) -> tuple[tuple[Expression, ...], ...]:
    """Rewrite a host name expression with ``matchFields`` where that is cheaper for the scheduler.

    A field selector holds one name. Denied names share one term, and each allowed name needs its own.
    """
    [expression] = expressions
    if expression.key != HOSTNAME or (expression.operator == "In" and size > _MAX_TERMS):
        return (expressions,)
    selected = best[:size] if expression.operator == "In" else best[size:]
    fields = (
        Expression("metadata.name", expression.operator, (name,), field=True)
        for name in sorted(map(nodes.names.__getitem__, selected.tolist()))
    )
    return tuple((field,) for field in fields) if expression.operator == "In" else (tuple(fields),)


def count_scored_nodes(nodes: int) -> int:
    """Return how many nodes kube-scheduler scores per pod with its default ``percentageOfNodesToScore``.

    See https://kubernetes.io/docs/concepts/scheduling-eviction/scheduler-perf-tuning/.
    """
    percent = max(50 - nodes // 125, 5)
    return nodes if nodes < 100 else max(nodes * percent // 100, 100)


def _select_tiers(tiers: Collection[_Tier], scores: Scores, nodes: int, budget: int) -> list[_Tier]:
    """Choose the tiers with the highest gain that fit the scheduler's cost budget, and return them largest first.

    A tier's gain is its mean score above the overall mean, times the probability that the scheduler samples one of
    its nodes.
    """
    sampled = count_scored_nodes(nodes) / max(nodes, 1)
    mean = np.add.reduce(scores) / len(scores)
    gain = {size: (np.add.reduce(scores[:size]) / size - mean) * (1.0 - (1.0 - sampled) ** size) for size, _ in tiers}
    selected: list[_Tier] = []
    terms = _MAX_TERMS
    min_gain = (
        _MIN_RELATIVE_GAIN * max(gain.values(), default=0.0)
        if count_scored_nodes(nodes) > _MANY_SCORED_NODES
        else 0.0
    )
    for tier in sorted(tiers, key=lambda tier: (-gain[tier[0]], tier[0])):
        cost = _cost(tier[1])
        count = len(tier[1])
        if gain[tier[0]] < min_gain:
            continue
        one_value = not selected and not tier[1][0][0].field and cost <= _LABEL_COST + 1
        if count <= terms and (cost <= budget or one_value):
            selected.append(tier)
            budget = budget - cost
            terms = terms - count
    return sorted(selected, key=lambda tier: -tier[0])


def _cost(alternatives: tuple[tuple[Expression, ...], ...]) -> int:
    """Estimate the scheduler's cost of evaluating node affinity terms, in node name comparisons."""
    first = alternatives[0]
    if not first[0].field:
        return _LABEL_COST + sum(len(expression.values) for expression in first)
    return len(alternatives) if first[0].operator == "In" else 1 + len(first) // 2


def _tier_sizes(scores: Scores, max_names: int) -> list[int]:
    """Return the sizes of the tiers for descending node scores, largest first.

    With few distinct scores, each one starts a tier. Otherwise the tiers end at the widest gaps, which separate nodes
    by interference or type, and at two ranks: after the best few nodes and before the worst few.
    """
    gaps = scores[:-1] - scores[1:]
    distinct = int(np.count_nonzero(gaps > 0))
    if distinct <= _MAX_TERMS:
        return [end + 1 for end in np.flatnonzero(gaps)[::-1].tolist()]
    few = max(min(max_names, len(scores) // 8), 1)
    above = [end for end, gap in enumerate(gaps[:few].tolist()) if gap]
    below = [end for end, gap in enumerate(gaps[-few:].tolist(), start=len(gaps) - few) if gap]
    ends = {
        above[-1] if above else int(np.argmax(gaps > 0)),
        below[0] if below else len(gaps) - 1 - int(np.argmax(gaps[::-1] > 0)),
    }
    for _ in range(_MAX_TERMS - 2):  # Among equal gaps, the first one wins.
        widest = int(gaps.argmax())
        ends.add(widest)
        gaps[widest] = 0.0
    return [end + 1 for end in sorted(ends, reverse=True)]
