"""Rule ``interference``: adds anti-affinity between a pod and the pods that slow it or that it slows.

Other workloads, such as Deployments, are treated like functions whose pods are always busy. Terms select them by
their owner's selector, and are never required. A slowdown that only follows the load of the node gets no
term, because the pod would merely trade one neighbour for another.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Final, NamedTuple

import numpy as np

from featurestore.array_types import Floats, Mask
from featurestore.records.verdicts import PRESSURES, Signal
from pipeline.records import Labels
from rules.affinity.pod_terms import (
    DISTINCT_HARM_RATIO,
    anti_affinity_terms,
    bare_action_values,
    explain_unprotected,
    find_term_obstacle,
    harms_to_weights,
    has_replicas,
    workload_term,
)
from rules.framework.advice import (
    Advice,
    EncodedTerm,
    Expression,
    PodTerm,
    PreferredNodeTerm,
    RuleReason,
    Term,
)
from rules.framework.function_identity import OPENWHISK_POD_LABEL
from rules.framework.message_formatting import describe_evidence, explain_preferred_only
from rules.framework.request import Request
from rules.framework.trial_role import not_held_out
from rules.plugins.anti_affinity_effects import allowed_nodes, leaves_node_for
from rules.plugins.co_runner_lookup import FunctionPairs, get_pairs
from rules.plugins.factor_slowdowns import get_traits
from rules.view.function_arrays import ABSENT_NODE_TYPE, ALL_NODE_TYPES, MEDIUM, namespace_of
from rules.view.labels import is_hashed
from rules.view.pod_groups import Label
from rules.view.policy_settings import Policy
from rules.view.view import View

NAME = "interference"

#: With more pods or nodes than this, the rule adds as few terms as possible. kube-scheduler compares every preferred
#: term with every running pod, which takes about 0.6 microseconds per comparison.
_LARGE_CLUSTER: Final = 250

#: In a large cluster, functions share a term unless their harms differ by this factor.
_LARGE_CLUSTER_HARM_RATIO: Final = 2.0

#: Why a pair in `SnapshotIndex.load_pairs` gets no term, as a clause.
FOLLOWS_LOAD: Final = "the harm follows the load of the node, whichever pod causes that load"


class ConfidentPair(NamedTuple):
    """A slowdown between two functions that is certain and large enough to justify anti-affinity.

    `row` is its row in the pair table, `cost` is the slowdown weighted by the victim's importance, and `other` is the
    function to avoid.
    """

    row: int
    cost: float
    other: int


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class InterferenceProfile:
    """The slowdowns that one function suffers and causes, and the resulting anti-affinity terms.

    None of this depends on where pods run, so it is cached across pod changes.

    Attributes:
        cost_weights: Each pair's weight, from the victim's importance and the ratio of durations.
        weighted_cost: Each pair's cost times that weight.
        confident: The pairs that produce terms and explanations, most costly first.
        withheld: The workloads of the pairs that get no term because of `FOLLOWS_LOAD`.
        weights: The weight of the anti-affinity to each function or workload that the terms can select.
        mutual_weights: The same, or the weight of the other side's term against this function if that is higher.
        terms: The preferred anti-affinity terms, each with the action name labels that it selects, if any.
    """

    pairs: FunctionPairs
    cost_weights: Floats
    weighted_cost: Floats
    confident: tuple[ConfidentPair, ...]
    withheld: tuple[int, ...]
    weights: Mapping[int, int]
    mutual_weights: Mapping[int, int]
    terms: tuple[tuple[EncodedTerm, frozenset[Label]], ...]


def avoid_interference(request: Request, view: View, policy: Policy) -> Advice:
    """Add anti-affinity to the functions and workloads that interfere with the pod, in either direction.

    The anti-affinity is required only in mode ``require``, for a strict function (goal Performance and importance
    High), and if enough nodes remain.
    """
    function = request.identity.function
    if function < 0:
        return Advice(NAME)
    profile = get_profile(request, view, policy)
    if not len(profile.pairs.rows):
        return Advice(NAME)

    return _advise(request, view, policy, profile)


def _advise(
    request: Request, view: View, policy: Policy, profile: InterferenceProfile, notes: Sequence[RuleReason] = ()
) -> Advice:
    function = request.identity.function
    may_name_nodes = request.is_bare_function and not request.static
    unlabelled = _find_unlabelled(profile.weights, view, policy) if may_name_nodes else {}
    node_terms = tuple(_avoid_nodes(unlabelled, profile.weights, view, policy))
    preferred = (*_useful_terms(profile.terms, view, policy), *node_terms)
    terms = preferred
    candidates = None
    if excluded := _functions_to_exclude(request, view, profile.pairs, policy):
        names_by_restriction: dict[tuple[Expression, ...], list[str]] = defaultdict(list)
        for other in excluded:
            names_by_restriction[_trial_restriction(other, request, view, policy)].append(view.functions.names[other])
        required = tuple(
            _restrict(term, restriction)
            for restriction, names in names_by_restriction.items()
            for term in anti_affinity_terms(
                names,
                policy,
                weight=None,
                all_namespaces=_may_cross_namespaces(request, policy),
                function_exists=view.functions.index.__contains__,
            )
        )
        remaining = {other: weight for other, weight in profile.weights.items() if other not in excluded}
        terms = (
            *required,
            *_useful_terms(_preferred_terms(request, view, remaining, policy), view, policy),
            *node_terms,
        )
        candidates = allowed_nodes(excluded, required, request, view, policy)

    def reasons() -> Iterator[RuleReason]:
        for pair in profile.confident:
            evidence = view.pairs.evidence(pair.row)
            aggressor = view.pairs.aggressor[pair.row]
            is_from_windows = view.pairs.signal_of[pair.row] > 0 and view.functions.is_workload[aggressor]
            per_pod = bool(is_from_windows or not view.functions.runs_functions[aggressor])
            yield RuleReason(NAME, describe_evidence(evidence, per_pod=per_pod), evidence)
        for other in dict.fromkeys(pair.other for pair in profile.confident):
            if obstacle := _explain_unselectable(other, request, view, policy):
                yield RuleReason("no_term", obstacle)
        if profile.withheld:
            names = ", ".join(view.functions.names[other] for other in profile.withheld[: policy.max_pairs])
            yield RuleReason("no_term", f"no term avoids {names}, because {FOLLOWS_LOAD}")
        yield from explain_preferred_only(NAME, request, bool(profile.weights), bool(excluded))
        for other, counts in unlabelled.items():
            nodes = ", ".join(view.nodes.names[node] for node in np.flatnonzero(counts)[: policy.max_named_nodes])
            name = view.functions.names[other]
            yield RuleReason(NAME, f"no label selects the pods of {name} on {nodes}, so node affinity avoids them")
        yield from notes

    def list_present(node: int) -> list[int]:
        return [other for other in profile.weights if node in view.pods.running.for_function(other).node]

    @cache
    def encoded_weights() -> Floats | None:
        totals = _sum_over_pods({other: -weight for other, weight in profile.weights.items()}, view, policy)
        for other, counts in unlabelled.items():
            assert totals is not None
            totals += view.nodes.sum_by_domain(policy.topology_key, profile.weights[other] * counts)
        return totals

    def accepting(node: int) -> Advice | None:
        accepted = list_present(node)
        if not accepted:
            return None
        weights = {other: weight for other, weight in profile.weights.items() if other not in accepted}
        reduced = replace(profile, weights=weights, terms=_preferred_terms(request, view, weights, policy))
        names = ", ".join(view.functions.names[other] for other in accepted)
        message = f"no term avoids {names}, because {view.nodes.names[node]} is the best node even with their pods"
        return _advise(request, view, policy, reduced, [RuleReason("patch", message)])

    return Advice(
        NAME,
        candidates,
        terms=terms,
        reasons=reasons,
        hard=False,
        fallback_terms=preferred,
        penalties=lambda: _sum_over_pods(
            {other: weight for other, weight in profile.mutual_weights.items() if other != function}, view, policy
        ),
        encoded_weights=encoded_weights,
        accepting=accepting,
        details=lambda: {"avoided": [view.functions.names[other] for other in profile.weights]},
    )


def _find_unlabelled(functions: Iterable[int], view: View, policy: Policy) -> dict[int, Floats]:
    """Count, by node, the pods of those functions that have neither OpenWhisk's labels nor the advisor's."""
    groups = _group_unlabelled(view, policy)
    counts = {}
    for function in functions:
        if members := groups.get(view.functions.names[function]):
            selected = np.zeros(len(view.pods.groups.index), dtype=np.bool_)
            selected[members] = True
            # A name may have passed to another function's pod since the snapshot.
            nodes = view.pods.running.for_function(function).node
            counts[function] = np.zeros(len(view.nodes))
            counts[function][nodes] = view.pods.groups.count_by_node(selected, len(view.nodes))[nodes]
    return {function: by_node for function, by_node in counts.items() if by_node.any()}


def _group_unlabelled(view: View, policy: Policy) -> Mapping[str, list[int]]:
    """Return the pod groups without a function label, by function. OpenWhisk labels each pod with its name."""
    keys = (policy.function_labels[1], policy.key("function"))
    index = view.pods.groups.index

    def extract(labels: Labels) -> Label | None:
        is_unlabelled = OPENWHISK_POD_LABEL in labels and labels.keys().isdisjoint(keys)
        return ("name", labels.get("name", "")) if is_unlabelled else None

    def compute() -> Mapping[str, list[int]]:
        groups = defaultdict(list)
        for (_, name), group in index.extract_labels(("unlabelled", *keys), extract):
            groups[view.snapshot.resolver.function_by_name(index.namespaces[group], name)].append(group)
        return groups

    return index.memo.get_or_compute(("unlabelled", *keys), compute)


def _avoid_nodes(
    unlabelled: Mapping[int, Floats], weights: Mapping[int, int], view: View, policy: Policy
) -> Iterator[PreferredNodeTerm]:
    """Yield one term for each function, which prefers the nodes without its unlabelled pods."""
    for other, counts in unlabelled.items():
        names = (view.nodes.names[node] for node in np.flatnonzero(counts)[: policy.max_named_nodes])
        expressions = tuple(Expression("metadata.name", "NotIn", (name,), field=True) for name in names)
        yield PreferredNodeTerm(weights[other], expressions)


def get_profile(request: Request, view: View, policy: Policy) -> InterferenceProfile:
    """Return the slowdowns that the pod's function suffers and causes, and its anti-affinity terms (cached)."""
    key = (
        request.identity.function,
        request.constraints.importance,
        _may_cross_namespaces(request, policy),
        request.static,
        request.trial.spares_held_out,
        request.pod.namespace if view.snapshot.workloads.names else None,
        policy.pair_terms_key,
        _is_large_cluster(view),
        _advises_all(request, policy),
        view.pods.exempt,
    )
    return view.pairs.memo.get_or_compute(key, lambda: _build_profile(request, view, policy))


def fallback_labels(view: View, policy: Policy) -> frozenset[Label]:
    """Return the labels that identify running pods whose function label does not hold a full function name.

    These are OpenWhisk's action label on a pod without the advisor's label, such as a former prewarm pod, and the
    advisor's label with a bare action, on a pod whose OpenWhisk namespace was unknown at admission.
    """
    action_key = policy.function_labels[1]
    function_key = policy.key("function")

    def extract(labels: Labels) -> Label | None:
        value = labels.get(function_key)
        if value is None:
            return (action_key, labels[action_key]) if action_key in labels else None
        return None if is_hashed(value) else (function_key, value)

    key = ("fallback labels", action_key, function_key)
    return view.memo.get_or_compute(key, lambda: view.pods.groups.extract_labels(key, extract))


def _is_large_cluster(view: View) -> bool:
    return len(view.nodes) > _LARGE_CLUSTER or bool(view.pods.requested.pods.sum() > _LARGE_CLUSTER)


def _is_withheld(view: View, pair: ConfidentPair) -> bool:
    table = view.pairs
    names = (table.names[table.victim[pair.row]], table.names[table.aggressor[pair.row]])
    return names in view.snapshot.load_pairs


def _build_profile(request: Request, view: View, policy: Policy) -> InterferenceProfile:
    function = request.identity.function
    pairs = get_pairs(view, function)
    as_victim = slice(pairs.victim_count)
    importance = view.functions.importance[pairs.other] / MEDIUM
    importance[as_victim] = request.constraints.importance / MEDIUM
    cost = pairs.cost * importance
    confident = [
        ConfidentPair(int(pairs.rows[i]), float(cost[i]), int(pairs.other[i]))
        for i in np.flatnonzero(is_confident(view, pairs, policy))
    ]
    confident.sort(key=lambda pair: (-pair.cost, pair.row))
    withheld = [pair.other for pair in confident if _is_withheld(view, pair)]
    confident = [pair for pair in confident if not _is_withheld(view, pair)]
    selectable = (pair for pair in confident if not _explain_unselectable(pair.other, request, view, policy))
    harms = _group_harms(list(selectable)[: policy.max_pairs], function, view)
    weights = harms_to_weights(harms)
    repelling = (pair for pair in confident if _may_repel(pair.other, request, view, policy))
    cost_weights = importance * _duration_ratios(view, pairs, function)
    cost_weights[as_victim][pairs.other[as_victim] == function] *= 2.0  # Two pods of one function slow each other.
    return InterferenceProfile(
        pairs=pairs,
        cost_weights=cost_weights,
        weighted_cost=pairs.cost * cost_weights,
        confident=tuple(confident[: policy.max_pairs]),
        withheld=tuple(other for other in dict.fromkeys(withheld) if other not in weights),
        weights=weights,
        # The other side's weight is highest if this function is all that it avoids.
        mutual_weights={
            other: max(weights.get(other, 0), *harms_to_weights({other: harm}).values())
            for other, harm in (_group_harms(repelling, function, view) | harms).items()
        },
        terms=_preferred_terms(request, view, weights, policy),
    )


def is_confident(view: View, pairs: FunctionPairs, policy: Policy) -> Mask:
    """Return a mask of the found pairs whose slowdown is large enough to justify anti-affinity.

    Estimates for a node type that the cluster no longer has are excluded.
    """
    table = view.pairs
    rows = pairs.rows
    confident: Mask = (
        table.found[rows] & (table.weight[rows] >= policy.min_slowdown) & (table.type_of[rows] != ABSENT_NODE_TYPE)
    )
    return confident


def _duration_ratios(view: View, pairs: FunctionPairs, function: int) -> Floats:
    """Return the function's duration divided by the victim's for each pair. It is 1 if either counts in pods."""
    duration_ms = get_traits(view).duration_ms
    counts_pods = view.functions.counts_pods
    is_per_pod = (view.pairs.signal_of[pairs.rows] > 0) & view.functions.is_workload[pairs.other]
    is_per_pod |= counts_pods[function] | counts_pods[pairs.other]
    ratios = np.where(is_per_pod, 1.0, duration_ms[function] / duration_ms[pairs.other])
    ratios[: pairs.victim_count] = 1.0
    return ratios


def _functions_to_exclude(request: Request, view: View, pairs: FunctionPairs, policy: Policy) -> list[int]:
    """Return the functions that the pod must avoid through required, not merely preferred, anti-affinity.

    A required term applies on every node, so the slowdown must hold for all node types.
    It must not rest on pressure. The victim must have declared the goal Performance and the importance High.
    The term also keeps later pods of the other function away, so a node must remain for them.
    """
    if request.mode != "require" or not request.constraints.strict:
        return []
    all_types = (view.pairs.type_of[pairs.rows] == ALL_NODE_TYPES) | (len(view.nodes.types) == 1)
    strict_victim = (np.arange(len(pairs.rows)) < pairs.victim_count) | view.functions.strict[pairs.other]
    selected = is_confident(view, pairs, policy) & all_types & strict_victim
    from_latency = np.array([signal not in (*PRESSURES, Signal.INCIDENTS) for signal in view.pairs.signals])
    selected &= from_latency[view.pairs.signal_of[pairs.rows]] & ~view.functions.is_workload[pairs.other]
    others = sorted(set(pairs.other[selected].tolist()))
    return [other for other in others if leaves_node_for(other, request, view, policy)]


def _may_cross_namespaces(request: Request, policy: Policy) -> bool:
    return policy.may_cross_namespaces(request.pod.namespace)


def _explain_unselectable(other: int, request: Request, view: View, policy: Policy) -> str:
    """Return why no term can select the pods of a function or workload, or an empty string if one can."""
    if not view.functions.is_workload[other]:
        return ""
    name = view.functions.names[other]
    # Whoever commits a static patch can review the namespaces that it names.
    namespace = namespace_of(name) if request.static else request.pod.namespace
    workloads = view.snapshot.workloads
    home = namespace_of(name)
    obstacle, _ = find_term_obstacle(namespace, name, (home,), workloads, policy, is_applied=not request.static)
    if obstacle or request.static or other == request.identity.function or not has_replicas(name, workloads):
        return obstacle
    is_unprotected = name in view.pods.exempt or (home == namespace and not _advises_all(request, policy))
    return explain_unprotected(name) if is_unprotected else ""


def _advises_all(request: Request, policy: Policy) -> bool:
    """Return whether the pod's neighbours in its namespace get advice if it does. It may have opted in alone."""
    has_opted_in = policy.key("mode") in request.pod.annotations and request.trial.arm is None
    return not has_opted_in or policy.advises(request.pod.namespace)


def _may_repel(other: int, request: Request, view: View, policy: Policy) -> bool:
    """Return whether the pods of a function or workload may have a term against this pod's workload."""
    if request.static or request.identity.name not in view.snapshot.workloads.selectors:
        return False
    if not view.functions.is_workload[other]:
        return True
    home = namespace_of(view.functions.names[other])
    return home == request.pod.namespace or policy.may_cross_namespaces(home)


def _group_harms(pairs: Iterable[ConfidentPair], function: int, view: View) -> dict[int, float]:
    """Return the harm of sharing a node with each function or workload, which is the cost in both directions.

    Each workload needs its own term. Functions of similar harm get their mean, so that they can share one.
    """
    harms: dict[int, float] = defaultdict(float)
    for pair in pairs:
        harms[pair.other] += 2.0 * pair.cost if pair.other == function else pair.cost
    ratio = _LARGE_CLUSTER_HARM_RATIO if _is_large_cluster(view) else DISTINCT_HARM_RATIO
    groups: list[list[int]] = []
    for other in sorted((other for other in harms if not view.functions.is_workload[other]), key=harms.__getitem__):
        if not groups or harms[other] >= ratio * harms[groups[-1][0]]:
            groups.append([])
        groups[-1].append(other)
    for group in groups:
        harms |= dict.fromkeys(group, sum(harms[other] for other in group) / len(group))
    return harms


def _preferred_terms(
    request: Request, view: View, weights: Mapping[int, int], policy: Policy
) -> tuple[tuple[EncodedTerm, frozenset[Label]], ...]:
    """Build the preferred anti-affinity terms: first against workloads, then against functions, heaviest first."""
    terms: list[tuple[EncodedTerm, frozenset[Label]]] = []
    functions: dict[tuple[int, tuple[Expression, ...]], list[str]] = defaultdict(list)
    for other, weight in sorted(weights.items(), key=lambda item: -item[1]):
        name = view.functions.names[other]
        restriction = _trial_restriction(other, request, view, policy)
        if view.functions.is_workload[other]:
            term = workload_term(name, view.snapshot.workloads.selectors[name], request.pod.namespace, weight, policy)
            if not request.static and has_replicas(name, view.snapshot.workloads):  # Its next pods may opt out.
                restriction += (Expression(policy.key("ignore"), "DoesNotExist"),)
            terms.append((_restrict(term, restriction).encoded, frozenset()))
        else:
            functions[weight, restriction].append(name)
    for (weight, restriction), names in functions.items():
        selecting = anti_affinity_terms(
            names,
            policy,
            weight=weight,
            all_namespaces=_may_cross_namespaces(request, policy),
            function_exists=view.functions.index.__contains__,
            split_bare=_is_large_cluster(view),
        )
        terms += (
            (_restrict(term, restriction).encoded, _term_labels(term, bare_action_values(names), policy))
            for term in selecting
        )
    return tuple(terms)


def _trial_restriction(other: int, request: Request, view: View, policy: Policy) -> tuple[Expression, ...]:
    """Return what to add to a term against another workload, so that the term does not protect held-out pods.

    Only a term against a victim of the pod needs it. The pod still avoids held-out pods that merely slow it down.
    """
    if not request.trial.spares_held_out:
        return ()
    pairs = get_pairs(view, request.identity.function)
    victims = pairs.other[pairs.victim_count :][is_confident(view, pairs, policy)[pairs.victim_count :]]
    return (not_held_out(policy),) if other == request.identity.function or other in victims else ()


def _restrict(term: PodTerm, restriction: tuple[Expression, ...]) -> PodTerm:
    return replace(term, expressions=(*term.expressions, *restriction)) if restriction else term


def _sum_over_pods(weights: Mapping[int, int], view: View, policy: Policy) -> Floats | None:
    """Sum the weight of each function or workload over its pods in each node's topology domain."""
    if not weights:
        return None
    totals = np.zeros(len(view.nodes))
    for other, weight in weights.items():
        pods = view.pods.running.for_function(other)
        totals[pods.node] += weight * pods.pods
    return view.nodes.sum_by_domain(policy.topology_key, totals)


def _term_labels(term: PodTerm, bare_actions: tuple[str, ...], policy: Policy) -> frozenset[Label]:
    """Return the `fallback_labels` that an anti-affinity term selects.

    The result is empty if the term selects full function names (``namespace/action``), or action names that were
    hashed and so look like full names.
    """
    action_key = policy.function_labels[1]
    function_key = policy.key("function")
    for expression in term.expressions:
        selects_bare = expression.key == function_key and expression.values == bare_actions
        if expression.key == action_key or (selects_bare and not any(map(is_hashed, bare_actions))):
            return frozenset((expression.key, value) for value in expression.values)
    return frozenset()


def _useful_terms(
    terms: Iterable[tuple[EncodedTerm, frozenset[Label]]], view: View, policy: Policy
) -> tuple[Term, ...]:
    """In a large cluster, save scheduler time by dropping terms that select an action name label that no pod has."""
    return tuple(
        term
        for term, labels in terms
        if not labels or not _is_large_cluster(view) or not fallback_labels(view, policy).isdisjoint(labels)
    )
