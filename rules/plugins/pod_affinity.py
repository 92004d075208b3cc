"""Where the scheduler would let the pod go by rules about other pods: its own, and those of pods that run.

As kube-scheduler reads them: of required affinity a running pod counts only if it meets all of the terms at once; a
pod that meets its own terms may be the first of its kind; required anti-affinity holds in both directions; topology
spread compares a domain with the emptiest one. Nothing is written into the pod, the scheduler knows.
"""

from collections.abc import Callable, Iterator

import numpy as np

from pipeline.records import Labels, PodSelection, SpreadConstraint
from rules.framework.advice import Advice, Reason, empty_advice
from rules.framework.candidates import Candidates, Mask
from rules.framework.request import Request
from rules.plugins.hardware import require_hardware
from rules.plugins.node_affinity import filter_node_affinity
from rules.plugins.schedulable import tolerated_nodes
from rules.view.pod_groups import matches_pod
from rules.view.policy import Policy
from rules.view.view import View

NAME = "pod_rules"


def filter_pod_affinity(request: Request, view: View, policy: Policy) -> Advice:
    """Allow the nodes on which no required rule about other pods is broken."""
    if not (
        request.pod_affinity
        or request.pod_anti_affinity
        or request.spread
        or view.pod_groups.groups.anti_affinity_keys
    ):
        return empty_advice(NAME)
    labels = labels_at_scheduling(request, policy)
    mask = np.ones(len(view.nodes), dtype=np.bool_)
    reasons = []
    checks: tuple[tuple[str, Callable[[], Mask]], ...] = (
        ("the pod's own affinity to other pods", lambda: _affinity_mask(request, labels, view)),
        ("the pod's own anti-affinity", lambda: _anti_affinity_mask(request, view)),
        ("anti-affinity of pods that run", lambda: _existing_anti_affinity_mask(request, labels, view)),
        ("the pod's own topology spread", lambda: _spread_mask(request, labels, view, policy)),
    )
    for name, check in checks:
        allowed = check()
        if not allowed.all():
            said = f"{name} admits {np.count_nonzero(allowed)} of {len(view.nodes)} nodes"
            reasons.append(Reason(NAME, said))
            mask &= allowed
    return Advice(NAME, Candidates.from_mask(mask), reasons=lambda: reasons) if reasons else empty_advice(NAME)


def labels_at_scheduling(request: Request, policy: Policy) -> Labels:
    """Return the labels that the pod will have when it is scheduled."""
    ours = {policy.key("function"), policy.key("workflow")}
    kept = {key: value for key, value in request.labels.items() if key not in ours}
    return {**kept, **{key: value for key, value in request.advisor_labels(policy).items() if value is not None}}


def _affinity_mask(request: Request, labels: Labels, view: View) -> Mask:
    allowed = np.ones(len(view.nodes), dtype=np.bool_)
    if not request.pod_affinity:
        return allowed
    kinds = np.logical_and.reduce([view.pod_groups.groups.select(term) for term in request.pod_affinity])
    there = view.pod_groups.count_by_node(kinds, len(view.nodes))
    scopes = view.pod_groups.groups.namespace_labels
    first = not there.any() and all(
        matches_pod(term, request.namespace, labels, scopes) for term in request.pod_affinity
    )
    for term in request.pod_affinity:
        key = term.topology_key
        allowed &= view.nodes.domains(key) >= 0 if first else view.nodes.expand_to_domains(key, there > 0)
    return allowed


def _anti_affinity_mask(request: Request, view: View) -> Mask:
    allowed = np.ones(len(view.nodes), dtype=np.bool_)
    for term in request.pod_anti_affinity:
        there = view.pod_groups.count_by_node(view.pod_groups.groups.select(term), len(view.nodes))
        allowed &= ~view.nodes.expand_to_domains(term.topology_key, there > 0)
    return allowed


def _existing_anti_affinity_mask(request: Request, labels: Labels, view: View) -> Mask:
    allowed = np.ones(len(view.nodes), dtype=np.bool_)
    kinds = view.pod_groups.groups
    seen = tuple(sorted((key, labels[key]) for key in kinds.anti_affinity_keys if key in labels))
    by_domain = kinds.memo.get_or_compute(
        ("against", request.namespace, seen), lambda: _groups_rejecting(request.namespace, labels, view)
    )
    for topology_key, averse in by_domain.items():
        there = view.pod_groups.count_by_node(averse, len(view.nodes))
        allowed &= ~view.nodes.expand_to_domains(topology_key, there > 0)
    return allowed


def _groups_rejecting(namespace: str, labels: Labels, view: View) -> dict[str, Mask]:
    """Return by topology key the kinds that will not have a pod of *namespace* with *labels* in their domain."""
    kinds = view.pod_groups.groups
    verdicts: dict[PodSelection, bool] = {}
    found: dict[str, Mask] = {}
    for number in kinds.with_anti_affinity():
        for term in kinds.anti_affinity[number]:
            verdict = verdicts.get(term)
            if verdict is None:
                verdict = verdicts[term] = matches_pod(term, namespace, labels, kinds.namespace_labels)
            if verdict:
                mask = found.setdefault(term.topology_key, np.zeros(len(kinds), dtype=np.bool_))
                mask[number] = True
    return found


def _spread_mask(request: Request, labels: Labels, view: View, policy: Policy) -> Mask:
    allowed = np.ones(len(view.nodes), dtype=np.bool_)
    if not request.spread:
        return allowed
    keyed = np.logical_and.reduce([view.nodes.domains(each.topology_key) >= 0 for each in request.spread])
    for each in request.spread:
        eligible = keyed & np.logical_and.reduce([*_spread_eligibility(each, request, view, policy), keyed])
        kinds = view.pod_groups.groups.select_in_namespace(each.requirements, request.namespace)
        there = np.where(eligible, view.pod_groups.count_by_node(kinds, len(view.nodes)), 0)
        domains = view.nodes.domains(each.topology_key)
        size = int(domains.max(initial=-1)) + 1
        pods = np.bincount(domains[eligible], there[eligible], size)
        open_ = np.bincount(domains[eligible], minlength=size) > 0
        fewest = pods[open_].min(initial=np.inf) if np.count_nonzero(open_) >= each.min_domains else 0.0
        itself = matches_pod(PodSelection(each.requirements, "", (request.namespace,)), request.namespace, labels)
        fits = pods + itself - (fewest if np.isfinite(fewest) else 0.0) <= each.max_skew
        allowed &= (domains >= 0) & fits[domains] if size else np.zeros(len(view.nodes), dtype=np.bool_)
    return allowed


def _spread_eligibility(spread: SpreadConstraint, request: Request, view: View, policy: Policy) -> Iterator[Mask]:
    """Yield what keeps nodes from counting as places for the pod; what it needs of hardware is node affinity too."""
    if spread.honors_affinity:
        for rule in (filter_node_affinity, require_hardware):
            candidates = rule(request, view, policy).candidates
            if candidates is not None:
                yield candidates.mask()
    if spread.honors_taints:
        yield tolerated_nodes(view.nodes, request.tolerations)
