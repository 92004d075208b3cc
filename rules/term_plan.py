"""Chooses the terms of a pod's patch from the advice of the rules.

The bare pod of a function has no replicas, so its terms express the whole ranking. Any other pod only avoids costly
nodes, with terms that the scheduler's own aims can outweigh.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from featurestore.array_types import Floats, Ints, Mask
from pipeline.formats import join_names
from rules.affinity.avoidance_terms import LIMITS, NodeCosts, avoid_costly_nodes
from rules.affinity.node_terms import is_implied, limit_required_terms, name_best_nodes, uses_node_names
from rules.affinity.patch_agreement import (
    Agreement,
    PodBurst,
    overrules_terms,
    pod_terms_suffice,
    reconcile,
    sum_node_weights,
    sum_pod_weights,
)
from rules.affinity.ranking_terms import Ranking, encode_ranking
from rules.affinity.recommendation_warnings import uses_karpenter
from rules.affinity.replica_spreading import (
    Spreading,
    current_weights,
    find_spreadings,
    has_own_preferences,
    spreading_terms,
    static_weights,
)
from rules.framework.advice import (
    Advice,
    EncodedTerm,
    PodTerm,
    PreferredNodeTerm,
    RequiredNodeSet,
    RequiredNodeTerm,
    ResolvedTerm,
    RuleReason,
    Term,
    is_required,
)
from rules.framework.request import Request
from rules.framework.result_combination import Combined
from rules.framework.scheduler_model import uses_another_scheduler
from rules.framework.score_scaling import PERCENT
from rules.plugins.no_history import NAME as NO_HISTORY_RULE
from rules.plugins.node_type_factors import get_node_type_factors
from rules.plugins.schedulable import find_discouraged
from rules.registry import RULES
from rules.runner_interface import SkipCause
from rules.view.policy_settings import Policy
from rules.view.view import View

#: The categories of the rules whose terms apply in mode declared.
_DECLARED: Final = ("scheduler_check", "user_specified")
_MAX_NAMES: Final = 3


@dataclass(frozen=True, slots=True, eq=False)
class RuleOutcome:
    """The advice of all rules for one pod, and its combination."""

    advice_by_rule: Mapping[str, Advice]
    combined: Combined
    skipped: Mapping[str, SkipCause]
    notes: tuple[RuleReason, ...]

    @property
    def satisfiable(self) -> bool:
        """Whether a node remains. Without any data about nodes, the pod is given the benefit of the doubt."""
        return bool(self.combined.order.size) or not self.combined.allowed.size

    @property
    def requirements_unmet(self) -> bool:
        """Whether a user-specified requirement excludes every remaining node."""
        return any(RULES[name].category == "user_specified" for name in self.combined.emptied_by)

    @property
    def risk_levels(self) -> Ints:
        """Each node's level of risk, shape (n_nodes,)."""
        findings = self.advice_by_rule.get("findings")
        if findings is None or findings.risk_levels is None:
            return np.zeros(len(self.combined.scores), np.int64)
        return findings.risk_levels


@dataclass(frozen=True, slots=True, eq=False)
class TermPlan:
    """The terms to add to a pod, the ranking that agrees with them, and explanations as in `Evaluation`."""

    terms: tuple[ResolvedTerm, ...]
    agreement: Agreement
    notes: tuple[RuleReason, ...] = ()
    steering: str = ""
    obstacle: str = ""


def accept_best_node(request: Request, outcome: RuleOutcome, view: View, policy: Policy) -> RuleOutcome:
    """Leave out the terms that would keep the pod from a node that is clearly the best."""
    if not outcome.combined.order.size:
        return outcome
    changed = {}
    advice = outcome.advice_by_rule.get("interference")
    if advice is not None and _outweighs_terms(request, outcome, advice, view, policy):
        changed[advice.rule] = advice.accepting(int(outcome.combined.order[0])) or advice
    isolation = outcome.advice_by_rule.get(NO_HISTORY_RULE)
    terms = [term for term in isolation.terms if isinstance(term, PodTerm)] if isolation else []
    if isolation and terms and _leads_to_risk(request, outcome, sum_pod_weights(terms, request, view)):
        changed[isolation.rule] = replace(isolation, terms=(), penalties=lambda: None)
    return replace(outcome, advice_by_rule={**outcome.advice_by_rule, **changed})


def _leads_to_risk(request: Request, outcome: RuleOutcome, pod_weights: Floats) -> bool:
    """Return whether all nodes that some pod terms favour most have a worse risk than the best node."""
    order = outcome.combined.order
    levels = outcome.risk_levels[order]
    is_favoured = pod_weights[order] == pod_weights[order].max()
    return bool(levels[is_favoured].min() > levels[0]) and not request.static


def _outweighs_terms(request: Request, outcome: RuleOutcome, advice: Advice, view: View, policy: Policy) -> bool:
    """Return whether the pod should join its aggressors on the best node: to avoid a risk, or for a large gain."""
    pod_weights = advice.encoded_weights()
    if pod_weights is not None and _leads_to_risk(request, outcome, pod_weights):
        return True
    if pod_weights is None or not request.is_bare_function:
        return False
    if _find_obstacle(request, outcome, view, policy) or uses_karpenter(view.nodes):  # No term could name that node.
        return False
    node_weights = sum_node_weights(
        (term for term in advice.terms if isinstance(term, PreferredNodeTerm)), view.nodes
    )
    is_burst = view.inputs.get(PodBurst) is not None
    if not overrules_terms(outcome.combined, pod_weights, node_weights, is_burst=is_burst):
        return False
    return not find_spreadings(request, view, policy.label_prefix)


def plan_terms(request: Request, outcome: RuleOutcome, view: View, policy: Policy, *, stale: bool) -> TermPlan:
    """Choose the terms of the patch: those of the rules, followed by those that steer the pod among the nodes."""
    proposed = [
        term
        for name, advice in outcome.advice_by_rule.items()
        if not outcome.requirements_unmet or RULES[name].category == "user_specified"
        if request.mode != "declared" or RULES[name].category in _DECLARED
        for term in (advice.fallback_terms if name in outcome.combined.relaxed else advice.terms)
        if is_required(term) or not (stale or (request.withheld_reason and RULES[name].category == "learned"))
    ]
    terms = tuple(_resolve_terms(proposed, request, outcome, view, policy))
    if uses_karpenter(view.nodes):  # Before version 1.5, it adds no node for a pod that merely prefers a node name.
        terms = tuple(term for term in terms if is_required(term) or not uses_node_names(term))
    obstacle = "the snapshot is too old" if stale else _find_obstacle(request, outcome, view, policy)
    plan = TermPlan(terms, Agreement(outcome.combined, Ranking((), outcome.combined.order[:0])), obstacle=obstacle)
    if request.withheld_reason and terms:
        return replace(
            plan, notes=(RuleReason("withheld", f"no advice is added, because {request.withheld_reason}"),)
        )
    if stale or not outcome.satisfiable or request.mode == "declared" or request.withheld_reason:
        return plan

    spreadings = find_spreadings(request, view, policy.label_prefix)
    if spreading := _spread_replicas(spreadings, request, outcome, terms, view):
        message = "anti-affinity among the replicas keeps them spread, even if some must run on a less suitable node"
        plan = replace(plan, terms=(*terms, *spreading), notes=(RuleReason("spreading", message),))
    if request.trial.withholds_learned_terms or not outcome.combined.order.size:
        return plan
    if request.is_bare_function and not spreadings:
        plan = _rank_nodes(plan, request, outcome, view, policy)
    else:
        plan = _avoid_nodes(plan, request, outcome, view, policy, spreadings)
    if plan.obstacle and plan.terms and not request.static:  # Without terms, the summary gives the reason.
        plan = replace(
            plan, notes=(*plan.notes, RuleReason("unranked", f"no node is named, because {plan.obstacle}"))
        )
    return plan


def _find_obstacle(request: Request, outcome: RuleOutcome, view: View, policy: Policy) -> str:
    """Return why the pod must get no learned node terms, or an empty string."""
    pod = request.pod
    is_capped = not request.is_bare_function
    obstacles = {
        "the mode is declared": request.mode == "declared",
        "a trial withholds the advice": request.trial.withholds_learned_terms,
        request.withheld_reason: bool(request.withheld_reason),
        "no node is known on which it can run": not outcome.combined.order.size,
        "a manifest outlives the present state of the cluster": request.static,
        "it names another scheduler, whose aims are unknown": uses_another_scheduler(pod.spec),
        "the scheduler packs nodes (advice.scheduler_packs)": policy.scheduler_packs,
        "the pod's own preferred affinity or spreading comes first": has_own_preferences(
            pod, policy.label_prefix, except_zones=is_capped
        ),
        "Karpenter may add no node for a pod that names nodes": is_capped and uses_karpenter(view.nodes),
    }
    return next((obstacle for obstacle, applies in obstacles.items() if applies), "")


def _avoid_nodes(
    plan: TermPlan, request: Request, outcome: RuleOutcome, view: View, policy: Policy, spreadings: list[Spreading]
) -> TermPlan:
    """Add the capped terms, and find the nodes on which the pod is expected."""
    combined = outcome.combined
    added_time = _sum_added_time(outcome)
    levels = outcome.risk_levels
    findings = outcome.advice_by_rule.get("findings")
    avoids_risk = findings is not None and findings.knows_workload and bool(np.ptp(levels[combined.order]))
    obstacle = plan.obstacle
    if not obstacle and any(isinstance(term, PreferredNodeTerm) for term in plan.terms):
        obstacle = "its declared preference for hardware or hosts comes first"
    if not obstacle and added_time is None and not avoids_risk:
        obstacle = "its CPU usage or the load of the nodes is not known"

    pod_weights = _sum_pod_weights(plan.terms, request, outcome, view)
    is_unattractive = find_discouraged(view.nodes, request.pod.tolerations) | view.nodes.is_short_of_memory
    penalties: dict[str, Floats | Mask] = {
        "the patch's terms against the pods there count first": -pod_weights,
        "the node is short of memory, or its taint discourages the pod": is_unattractive,
    }
    no_time = np.zeros(len(view.nodes))
    costs = NodeCosts(no_time if added_time is None else added_time, levels, pod_weights, penalties)
    avoidance = avoid_costly_nodes(
        request, view, combined, costs, spreadings, label_prefix=policy.label_prefix, may_name_nodes=not obstacle
    )
    names = [view.nodes.names[node] for node in avoidance.avoided]
    agreement = avoidance.agreement
    best = agreement.combined.order[0]
    if (plan.terms or avoidance.terms) and best not in agreement.ranking.top:
        message = (
            f"{view.nodes.names[best]} ranks first, but the scheduler will probably choose"
            f" {view.nodes.names[agreement.ranking.top[0]]}, because it spreads replicas and requests"
        )
        agreement = replace(agreement, notes=(RuleReason("patch", message),))
    return replace(
        plan,
        terms=(*plan.terms, *avoidance.terms),
        agreement=agreement,
        steering=f"avoid {join_names(names, _MAX_NAMES)} unless its own aims count for more" if names else "",
        obstacle=obstacle or avoidance.obstacle,
    )


def _sum_added_time(outcome: RuleOutcome) -> Floats | None:
    """Return the time that the pod adds on each node, or what stands for it. None means that it is unknown."""
    advice = outcome.advice_by_rule.get("added_time")
    added_time = None if advice is None else advice.added_time
    for rule in outcome.advice_by_rule.values():
        if rule.cap_shares is not None:
            penalty = LIMITS.full_grade * rule.cap_shares(outcome.combined.order)
            added_time = penalty if added_time is None else added_time + penalty
    return added_time


def _rank_nodes(plan: TermPlan, request: Request, outcome: RuleOutcome, view: View, policy: Policy) -> TermPlan:
    """Express the ranking as node terms if nothing prevents that, and make it agree with the patch's other terms."""
    combined = outcome.combined
    scores = combined.sorted_scores
    pod_weights = _sum_pod_weights(plan.terms, request, outcome, view)
    obstacle = plan.obstacle
    avoids_pods = any(advice.encoded_weights() is not None for advice in outcome.advice_by_rule.values())
    if avoids_pods and view.inputs.get(PodBurst) is not None and pod_terms_suffice(combined, pod_weights):
        obstacle = obstacle or "the terms against pods suffice, and follow a burst of new pods more closely"
    if obstacle:
        ranking = Ranking((), combined.order[: np.count_nonzero(scores >= scores[0] - PERCENT)])
    else:
        function = request.identity.function
        pace = (
            get_node_type_factors(function, view)[view.nodes.type_of] if function >= 0 else np.ones(len(view.nodes))
        )
        ranking = encode_ranking(view.nodes, combined, pace, policy)
    may_name_nodes = not obstacle and not uses_karpenter(view.nodes)
    if not may_name_nodes:
        ranking = replace(ranking, tiers=tuple(tier for tier in ranking.tiers if not uses_node_names(tier[0])))

    declared = (advice for name, advice in outcome.advice_by_rule.items() if RULES[name].category != "learned")
    agreement = reconcile(
        combined,
        ranking,
        view.nodes,
        node_terms=[term for term in plan.terms if isinstance(term, PreferredNodeTerm)],
        pod_weights=pod_weights,
        may_name_nodes=may_name_nodes,
        may_override=all(is_required(term) for advice in declared for term in advice.terms),
    )
    plan = replace(plan, terms=(*plan.terms, *agreement.ranking.terms), agreement=agreement, obstacle=obstacle)
    if not agreement.ranking.terms:
        is_even = scores[0] - scores[-1] < PERCENT
        cause = "the nodes that it can use are about equally good" if is_even else "no term can select the best nodes"
        return replace(plan, obstacle=obstacle or cause)
    return replace(plan, steering=f"prefer {view.nodes.names[agreement.combined.order[0]]}")


def _sum_pod_weights(terms: Sequence[ResolvedTerm], request: Request, outcome: RuleOutcome, view: View) -> Floats:
    encoded = (advice.encoded_weights() for advice in outcome.advice_by_rule.values())
    return sum((weights for weights in encoded if weights is not None), sum_pod_weights(terms, request, view))


def _spread_replicas(
    spreadings: Sequence[Spreading],
    request: Request,
    outcome: RuleOutcome,
    terms: Sequence[ResolvedTerm],
    view: View,
) -> tuple[PodTerm, ...]:
    """Return the terms that keep the pod's replicas spread despite the other terms."""
    combined = outcome.combined
    by_rule = [advice.penalties() for advice in outcome.advice_by_rule.values()] if spreadings else []
    penalties = [penalty for penalty in by_rule if penalty is not None]
    if not penalties:
        return ()
    minimums = [0] * len(spreadings)
    if request.static:
        minimums = static_weights(spreadings, _heaviest_anti_affinity(terms), len(combined.order) or None)
    weights = current_weights(spreadings, np.sum(penalties, axis=0), combined.allowed, view.nodes, minimums)
    return tuple(spreading_terms(spreadings, weights))


def _heaviest_anti_affinity(terms: Iterable[ResolvedTerm]) -> int:
    encoded = (term.encoded if isinstance(term, PodTerm) else term for term in terms)
    preferred = (term for term in encoded if isinstance(term, EncodedTerm) and term.target == "anti_preferred")
    return max((term.json["weight"] for term in preferred), default=0)


def _resolve_terms(
    terms: Iterable[Term], request: Request, outcome: RuleOutcome, view: View, policy: Policy
) -> Iterator[ResolvedTerm]:
    """Turn the affinity terms that the rules propose into terms that can be written into the pod.

    A required set of nodes becomes a list of the names of its best nodes, and the number of required node affinity
    terms is limited. All nodes of the set are named if the pod might be unable to use the best ones.
    """
    best = outcome.combined.order
    limit = policy.max_named_nodes
    if request.pod.unmodelled or request.static:
        best = np.arange(len(view.nodes))
        limit = len(view.nodes)
    user_filters = {
        name: advice.candidates
        for name, advice in outcome.advice_by_rule.items()
        if RULES[name].category == "user_specified" and advice.candidates is not None
    }
    node_affinity = request.pod.affinity.get("nodeAffinity") or {}
    required = []
    for term in terms:
        if isinstance(term, RequiredNodeTerm):
            required.append(term)
        elif not isinstance(term, RequiredNodeSet):
            yield term
        elif not is_implied(term, view.nodes, user_filters.get("own"), node_affinity):
            required.append(name_best_nodes(term, view.nodes, best, user_filters.values(), limit))
    unique = tuple(dict.fromkeys(required))
    yield from limit_required_terms(unique, view.nodes, best, limit)
