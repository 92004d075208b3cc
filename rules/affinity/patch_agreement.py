"""Makes the patch and the ranking of a function's bare pod agree on the best node.

The two can differ. The ranking knows how busy each pod is, how fast each node type is, and which slowdowns are
uncertain. Pod affinity terms only count pods, and some of them serve other goals, such as spreading replicas.

The patch agrees with the ranking if no node gets more than the best-ranked one by either of two measures:

- The sum of the weights of the node terms that it matches, and of the pod terms once for each matching pod.
- kube-scheduler's score, which scales node affinity and inter-pod affinity to equal ranges before it adds them.

If the best node is clearly better although it has an aggressor, the terms against that aggressor are left out
(`overrules_terms`). Node affinity cannot outweigh them, because after scaling the two would cancel.

If they still disagree, the node terms are strengthened where that is safe and worthwhile. Otherwise the ranking
changes, so that it shows what the scheduler will do.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import numpy as np

from featurestore.array_types import Floats
from pipeline.records import PodSelection, SelectorRequirement
from rules.affinity.node_selector_matching import expressions_mask
from rules.affinity.pod_terms import MAX_TOTAL_WEIGHT
from rules.affinity.ranking_terms import Ranking, prefer_node
from rules.framework.advice import PodTerm, PreferredNodeTerm, ResolvedTerm, RuleReason
from rules.framework.request import Request
from rules.framework.result_combination import Combined, Indices
from rules.framework.score_scaling import PERCENT
from rules.view.node_arrays import Nodes
from rules.view.view import View

#: A node that leads by less is not worth overriding the anti-affinity against its pods, which may become busy.
_MIN_LEAD: Final = PERCENT
#: While pods are created rapidly, a smaller lead is not worth node terms, which may already be out of date.
_MIN_LEAD_IN_BURST: Final = 5 * PERCENT
_TOLERANCE: Final = 1e-9


class PodBurst:
    """Marks, in `View.inputs`, that pods are created faster than the view can follow."""


@dataclass(frozen=True, slots=True, eq=False)
class Agreement:
    """A ranking, and node terms with which the patch agrees with it.

    Attributes:
        combined: The ranked nodes.
        ranking: The node terms, and the nodes on which the pod is expected.
        demotions: By node index, why a node ranks lower than the rules' scores would put it, as a clause.
        notes: Explanations of what was changed.
    """

    combined: Combined
    ranking: Ranking
    demotions: Mapping[int, str] = field(default_factory=dict)
    notes: tuple[RuleReason, ...] = ()


def sum_pod_weights(terms: Iterable[ResolvedTerm], request: Request, view: View) -> Floats:
    """Sum the preferred `PodTerm` weights over each node's pods, shape (n_nodes,). Anti-affinity is negative."""
    weights = np.zeros(len(view.nodes))
    groups = view.pods.groups
    for term in dict.fromkeys(term for term in terms if isinstance(term, PodTerm)):
        if term.weight is not None:
            counts = groups.count_by_node(groups.index.select(_to_selection(term, request)), len(weights))
            by_node = (counts * (-term.weight if term.anti else term.weight)).astype(np.float64)
            weights += view.nodes.sum_by_domain(term.topology_key, by_node)
    return weights


def pod_terms_suffice(combined: Combined, pod_weights: Floats) -> bool:
    """Return whether every node that the pod terms favour most is nearly as good as the best-ranked node.

    The scheduler evaluates pod terms against the live cluster. In a burst, node terms would then only draw pods to
    nodes that other new pods have already filled.
    """
    by_pods = pod_weights.take(combined.order)
    scores = combined.sorted_scores
    return bool(scores[0] - scores[by_pods == by_pods.max()].min() < _MIN_LEAD_IN_BURST)


def overrules_terms(combined: Combined, pod_weights: Floats, node_weights: Floats, *, is_burst: bool) -> bool:
    """Return whether the terms against the aggressors on the best node must go. Weights have shape (n_nodes,).

    They must if it clearly leads the nodes that the terms favour, or if only node terms make it their favourite.
    """
    favourite = (pod_weights + node_weights).take(combined.order).argmax()
    if not favourite:
        return bool(pod_weights.take(combined.order).argmax())
    lead = combined.sorted_scores[0] - combined.sorted_scores[favourite]
    return bool(lead >= (_MIN_LEAD_IN_BURST if is_burst else _MIN_LEAD))


def sum_node_weights(terms: Iterable[PreferredNodeTerm], nodes: Nodes) -> Floats:
    """Sum the weights of the terms that each node matches, shape (n_nodes,)."""
    weights = np.zeros(len(nodes))
    for term in dict.fromkeys(terms):  # The patch has equal terms only once.
        weights += term.weight * expressions_mask(nodes, term.expressions)
    return weights


def reconcile(
    combined: Combined,
    ranking: Ranking,
    nodes: Nodes,
    *,
    node_terms: Sequence[PreferredNodeTerm],
    pod_weights: Floats,
    may_name_nodes: bool,
    may_override: bool,
) -> Agreement:
    """Change the ranking's node terms, or else the ranking, until the patch favours the best-ranked node.

    Args:
        combined: The ranked nodes. There must be at least one.
        ranking: The terms that express this ranking, if the pod gets any.
        nodes: All nodes.
        node_terms: The patch's other preferred node terms.
        pod_weights: The sum of the patch's preferred pod terms on each node, shape (n_nodes,).
        may_name_nodes: Whether a term for a single node may be added.
        may_override: Whether that term may change the scheduler's choice. It must not defeat a user's preference.
    """
    order = combined.order
    scores = combined.sorted_scores
    by_pods = pod_weights.take(order)
    if not node_terms and by_pods[0] == by_pods.max():
        return Agreement(combined, ranking)  # The ranking's own terms never give a worse node more.

    def weigh(candidate: Ranking) -> tuple[Indices, Floats]:
        """Return the positions in the ranking of the scheduler's choices, and each node's sum of weights."""
        by_nodes = sum_node_weights((*node_terms, *candidate.terms), nodes).take(order)
        return _find_scheduler_choices(by_nodes, by_pods), by_nodes + by_pods

    original = ranking
    choices, totals = weigh(ranking)
    if may_name_nodes and may_override and scores[0] - scores[choices[0]] >= _MIN_LEAD:
        while choices[0]:  # Ends at the latest when only the best node has a term, and so the full node score.
            ranking = _narrow(ranking, nodes.names[order[0]])
            choices, totals = weigh(ranking)

    if np.ptp(by_pods[choices]):  # The node terms cancel the pod terms, which would leave the choice to chance.
        favoured = nodes.names[order[by_pods.argmax()]]
        ranking = replace(ranking, tiers=(prefer_node(favoured, 1),) if may_name_nodes else ())
        choices, totals = weigh(ranking)

    missing = int(totals.max() - totals[choices[0]])
    if missing > MAX_TOTAL_WEIGHT:
        ranking = replace(ranking, tiers=())
        choices, totals = weigh(ranking)
    elif missing and may_name_nodes:
        ranking = replace(ranking, tiers=(prefer_node(nodes.names[order[choices[0]]], missing), *ranking.tiers))
        choices, totals = weigh(ranking)

    first = int(choices[0])
    if not first and ranking is original:
        return Agreement(combined, ranking)
    ranking = replace(ranking, top=order[choices[scores[choices] >= scores[first] - PERCENT]])
    note = RuleReason("patch", _explain(nodes.names[order[0]], nodes.names[order[first]], totals[0], totals[first]))
    cause = f"the patch's terms make the scheduler prefer {nodes.names[order[first]]}"
    return Agreement(_promote(combined, first), ranking, dict.fromkeys(order[:first].tolist(), cause), (note,))


def _to_selection(term: PodTerm, request: Request) -> PodSelection:
    labels = request.pod.labels
    equal = (*term.labels, *((key, labels[key]) for key in term.match_label_keys if key in labels))
    requirements = (
        *(SelectorRequirement(key, "In", (value,)) for key, value in equal),
        *(SelectorRequirement(entry.key, entry.operator, entry.values) for entry in term.expressions),
    )
    everywhere = term.all_namespaces and not term.namespace
    return PodSelection(requirements, "", (term.namespace or request.pod.namespace,), () if everywhere else None)


def _find_scheduler_choices(by_nodes: Floats, by_pods: Floats) -> Indices:
    """Return the positions with the highest affinity score in kube-scheduler, ascending.

    The plugin NodeAffinity divides by the highest sum, and InterPodAffinity maps the lowest sum to 0 and the highest
    to 1. By default, both have the same weight.
    """
    scores = by_nodes / max(by_nodes.max(), 1.0) + (by_pods - by_pods.min()) / max(np.ptp(by_pods), 1.0)
    return np.flatnonzero(scores >= scores.max() - _TOLERANCE)


def _narrow(ranking: Ranking, best: str) -> Ranking:
    """Drop the terms of the widest tier, so that the better ones count more. In the end, prefer only one node."""
    return replace(ranking, tiers=ranking.tiers[:-1] or (prefer_node(best, 1),))


def _promote(combined: Combined, position: int) -> Combined:
    """Rank one node first, and lower the scores of the nodes that it passes to just below its own."""
    if not position:
        return combined
    order = combined.order.copy()
    scores = combined.scores.copy()
    promoted = combined.order[position]
    passed = combined.order[:position]
    scores[passed] = scores[promoted]
    scores[promoted] += 1.0
    order[0] = promoted
    order[1 : position + 1] = passed
    return replace(combined, order=order, scores=scores, sorted_scores=scores.take(order))


def _explain(best: str, chosen: str, best_total: float, chosen_total: float) -> str:
    if chosen == best:
        return (
            f"the node affinity for {best} is raised to make up for the pod terms, which count pods but ignore how"
            " busy they are and how fast the node is"
        )
    return (
        f"{best} would rank first, but the patch's weights add up to {best_total:.0f} there and to"
        f" {chosen_total:.0f} on {chosen}, so the scheduler prefers {chosen}"
    )
