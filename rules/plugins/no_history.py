"""Rule ``unknown``: places a function that has no history alone, so that it can be measured.

If no node is empty, it prefers functions that use other resources. An empty node has the grade 1, and any other node
``0.99 / (1 + contention)``. The contention sums, over the node's functions and weighted by their concurrency, the
product of both usage levels for CPU, memory, network and disk (low 0, medium or unknown 0.5, high 1). It adds the
slowdowns that each of them causes in a typical neighbour and suffers from one, from their interference profiles. If
the function's own class is known, the nodes with a *conflict* come last: those with a noisy function if it is
sensitive, and those with a sensitive one if it is noisy.

The rule is the same on every platform. A bare pod's terms express the whole ranking. A pod with replicas gets
only the capped terms of `rules.affinity.avoidance_terms`.
"""

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from featurestore.array_types import Floats, Mask
from featurestore.records.interference_classes import (
    MIN_SCORE,
    SIDES,
    InterferenceClass,
    describe_profile,
    expand_class,
)
from rules.affinity.recommendation_warnings import uses_karpenter
from rules.affinity.replica_spreading import has_own_preferences
from rules.framework.advice import Advice, Expression, NodeMetric, PodTerm, RuleReason, Term
from rules.framework.request import Request
from rules.framework.result_combination import Indices
from rules.framework.scheduler_model import uses_another_scheduler
from rules.framework.score_scaling import grades_to_scores
from rules.plugins.factor_slowdowns import sum_over_activations
from rules.view.cpu_work import MIN_WINDOWS
from rules.view.function_arrays import LEVELS, RESOURCES, Functions
from rules.view.policy_settings import Policy
from rules.view.view import View

NAME = "unknown"
_WEIGHT = 50
#: The share of the cap that a node loses for having any function, and at most without a conflict.
_OCCUPIED_SHARE = 1 / 2
_CROWDED_SHARE = 2 / 3


class _Occupancy(NamedTuple):
    """The functions on each node, as a new function sees them.

    Attributes:
        costs: The contention plus the `slowdowns`.
        defies_pod_terms: Whether terms against all of OpenWhisk's pods would misrank the nodes. They count each pod
            alike, whatever its class, and miss the pods of other platforms.
    """

    pod_counts: Floats
    slowdowns: Floats
    costs: Floats
    has_conflict: Mask
    scores: Floats
    defies_pod_terms: bool

    def to_cap_shares(self, usable: Indices) -> Floats:
        """Return the share of the cap that each node loses against the best usable one. A cost of 1 is the whole."""
        is_last = self.has_conflict & ~self.has_conflict[usable].all()
        costs = self.costs + _OCCUPIED_SHARE * (self.pod_counts > 0)
        excess = costs - costs[usable][~is_last[usable]].min()
        return np.where(is_last, 1.0, np.clip(excess, 0.0, _CROWDED_SHARE if is_last[usable].any() else 1.0))


def has_history(function: int, view: View) -> bool:
    """Return whether the snapshot has past activations, durations or slowdown estimates for a function."""
    if function < 0:
        return False
    medians = view.latency.medians.rows_of(function)
    if view.functions.activations[function] > 0 or medians.stop > medians.start:
        return True
    rows = np.concatenate((view.pairs.rows_as_victim(function), view.pairs.rows_as_aggressor(function)))
    return bool(view.pairs.usable[rows].any())


def score_no_history(request: Request, view: View, policy: Policy) -> Advice:
    """For a function with no history, prefer empty nodes, then nodes whose functions use other resources than it."""
    if not _is_new_function(request, view):
        return Advice(NAME)
    levels = _usage_levels(request, view)
    demand = np.array([levels.get(resource, 1) / 2.0 for resource in RESOURCES])
    own_class = view.snapshot.profiles.get(request.identity.name, {}).get("interference_class", "")
    key = (NAME, *demand.tolist(), own_class, request.identity.function if own_class else -1)
    occupancy = view.memo.get_or_compute(
        key, lambda: _survey_nodes(view, demand, own_class, request.identity.function)
    )
    pod_counts, slowdowns = occupancy.pod_counts, occupancy.slowdowns
    function = request.identity.name or "the pod's function"
    message = f"{function} has no history yet and should run alone, so empty nodes come first"
    if levels:
        profile = ", ".join(f"{resource} {LEVELS[levels[resource]]}" for resource in RESOURCES if resource in levels)
        message += f", then nodes whose functions complement its profile ({profile})"
    reasons = [RuleReason(NAME, message)]
    if slowdowns.any():
        reasons.append(RuleReason(NAME, "nodes whose functions are noisy or sensitive rank lower"))
    if function in view.snapshot.profiles:
        reasons.append(RuleReason(NAME, f"{function} is {describe_profile(view.snapshot.profiles[function])}"))
    packs = policy.scheduler_packs or uses_another_scheduler(request.pod.spec)  # It may keep empty nodes empty.
    advice = Advice(
        NAME,
        scores=occupancy.scores,
        reasons=lambda: reasons,
        node_metrics=lambda nodes: (_pod_count_metric(pod_counts[nodes]), _slowdown_metric(slowdowns[nodes])),
        cap_shares=occupancy.to_cap_shares,
    )
    if request.identity.is_function_workload or not (request.is_bare_function or request.static):
        return advice
    if occupancy.defies_pod_terms and _may_name_nodes(request, view, policy):
        return replace(advice, cap_shares=None)
    return replace(
        advice,
        terms=() if packs else _isolation_terms(request, policy),
        penalties=lambda: _WEIGHT * _without_own_pods(pod_counts, request.identity.function, view),
        cap_shares=None,
    )


def _may_name_nodes(request: Request, view: View, policy: Policy) -> bool:
    """Return whether node terms can express the whole ranking, so that the pod needs no terms against pods."""
    is_restricted = (
        request.static or uses_karpenter(view.nodes) or has_own_preferences(request.pod, policy.label_prefix)
    )
    return request.is_bare_function and not is_restricted


def _is_new_function(request: Request, view: View) -> bool:
    """A workload's measured CPU usage counts as a history too, unless that would leave its class without effect."""
    identity = request.identity
    if not (identity.is_function or identity.is_function_workload) or has_history(identity.function, view):
        return False
    cpu = view.pods.cpu
    if identity.is_function or identity.function < 0 or cpu is None or identity.name in view.snapshot.profiles:
        return True
    return bool(cpu.windows[cpu.find_row(identity.function)] < MIN_WINDOWS)


def _without_own_pods(pod_counts: Floats, function: int, view: View) -> Floats:
    if function < 0:
        return pod_counts
    own = view.pods.running.for_function(function)
    return pod_counts - np.bincount(own.node, own.pods, len(pod_counts))


def _usage_levels(request: Request, view: View) -> dict[str, int]:
    """Return how heavily the function uses each resource, from 0 (low) to 2 (high), as declared or else predicted."""
    if request.constraints.profile or request.identity.function < 0:
        return dict(request.constraints.profile)
    predicted = view.functions.levels[request.identity.function].tolist()
    return {resource: level for resource, level in zip(RESOURCES, predicted, strict=True) if level >= 0}


def _survey_nodes(view: View, demand: Floats, own_class: str, own: int) -> _Occupancy:
    function, entries = view.pods.running.flatten()
    is_function = view.functions.runs_functions[function]
    pod_counts = np.bincount(entries.node, entries.pods * is_function, len(view.nodes)).astype(np.float64)
    overlap = (_demands_of(view.functions)[function] @ demand) * is_function
    contention = np.bincount(entries.node, entries.concurrency * overlap, len(view.nodes))
    [slowdowns] = sum_over_activations(view, _typical_slowdowns(view) * view.functions.runs_functions)
    is_opponent = _find_opponents(view, own_class)[function] & is_function & (function != own)
    has_conflict = np.bincount(entries.node, is_opponent, len(view.nodes)) > 0
    costs = contention + slowdowns
    ordered = costs + has_conflict * (costs.max(initial=0.0) + 1.0)
    grades = np.where(pod_counts == 0, 1.0, 0.99 / (1.0 + ordered))
    defies_pod_terms = bool(has_conflict.any() or (is_function & view.functions.is_workload[function]).any())
    scores = grades_to_scores("interference", grades)
    return _Occupancy(pod_counts, slowdowns, costs, has_conflict, scores, defies_pod_terms)


def _find_opponents(view: View, own_class: str) -> Mask:
    """Flag the functions that would slow down a function of this class, or be slowed down by it."""
    classes: set[str] = set()
    for side, opposite in zip(SIDES, reversed(SIDES), strict=True):
        if own_class in expand_class(side):
            classes.update(expand_class(opposite))
    is_opponent = np.zeros(len(view.functions), np.bool_)
    for name, profile in view.snapshot.profiles.items() if classes else ():
        if name in view.functions.index:
            is_opponent[view.functions.index[name]] = profile["interference_class"] in classes
    return is_opponent


def _typical_slowdowns(view: View) -> Floats:
    """Return the slowdown that each noisy or sensitive function causes, plus the slowdown that it suffers."""
    slowdowns = np.zeros(len(view.functions))
    for name, profile in view.snapshot.profiles.items():
        if name in view.functions.index and profile["interference_class"] != InterferenceClass.NEUTRAL:
            for side, column in zip(SIDES, ("slowdown_caused", "slowdown_suffered"), strict=True):
                # A predicted or imported class may have no measured slowdown.
                is_high = profile["interference_class"] in (side, InterferenceClass.BOTH)
                slowdowns[view.functions.index[name]] += max(profile[column] or 0.0, MIN_SCORE * is_high)
    return slowdowns


def _demands_of(functions: Functions) -> Floats:
    """Return each function's CPU, memory, network and disk usage from 0 to 1, shape (n_functions, 4).

    If only a function's dominant resource is known, it gets 1 for that resource and 0 for the others.
    """
    has_level = functions.levels >= 0
    demands = np.where(has_level, functions.levels / 2.0, 0.5)
    only_dominant = np.flatnonzero(~has_level.any(axis=1) & (functions.dominant >= 0))
    demands[only_dominant] = np.eye(len(RESOURCES))[functions.dominant[only_dominant]]
    return demands


def _pod_count_metric(pod_counts: Floats) -> NodeMetric:
    return NodeMetric(
        lambda count: f"runs {count:.0f} function {'pod' if count == 1 else 'pods'}",
        np.where(pod_counts > 0, pod_counts, np.nan),
    )


def _slowdown_metric(slowdowns: Floats) -> NodeMetric:
    return NodeMetric(
        lambda total: f"runs noisy or sensitive functions (typical slowdowns add up to {_format_percent(total)})",
        np.where(slowdowns > 0, slowdowns, np.nan),
    )


def _format_percent(share: float) -> str:
    return f"{100 * share:.0f} %" if share >= 0.01 else "under 1 %"


def _isolation_terms(request: Request, policy: Policy) -> tuple[Term, ...]:
    """Return preferred anti-affinity to all pods with the advisor's function label, or else OpenWhisk's."""
    function_key = policy.key("function")
    action_key = policy.function_labels[1]
    all_namespaces = policy.may_cross_namespaces(request.pod.namespace)
    selectors = (
        (Expression(function_key, "Exists"),),
        (Expression(action_key, "Exists"), Expression(function_key, "DoesNotExist")),
    )
    return tuple(PodTerm(True, selector, policy.topology_key, _WEIGHT, all_namespaces) for selector in selectors)
