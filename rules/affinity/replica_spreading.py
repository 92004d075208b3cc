"""Keeps the advisor's anti-affinity from concentrating a workload's replicas on a few nodes or in one zone.

kube-scheduler scales the inter-pod affinity score to its full range, however small the weights are. A single
preferred term therefore outweighs topology spreading, and every replica goes to the nodes that the term favours.

The remedy is a second term in the same score: anti-affinity among the replicas. Its weight is just high enough that

- the second replica does not join the first one, and
- a favoured node or zone gets at most ``maxSkew`` more replicas than another one.

No term is needed if there are enough favoured nodes, and the scheduler spreads the replicas over them by itself.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import numpy as np

from featurestore.array_types import Floats, Ints, Mask
from pipeline.objects.workloads import REVISION_LABELS, identify_workload, is_batch
from pipeline.records import Labels, SelectorRequirement
from rules.affinity.node_terms import HOSTNAME
from rules.affinity.pod_terms import split_weight
from rules.affinity.ranking_terms import count_scored_nodes
from rules.framework.advice import PodTerm, user_terms
from rules.framework.request import PendingPod, Request
from rules.framework.result_combination import Indices
from rules.view.node_arrays import Nodes
from rules.view.view import View
from rules.view.workloads import LabelSelector

ZONE: Final = "topology.kubernetes.io/zone"

#: The ``maxSkew`` of kube-scheduler's built-in default constraints.
_DEFAULT_MAX_SKEW: Final[Mapping[str, int]] = {HOSTNAME: 3, ZONE: 5}
#: Like the default constraints, a term counts only the replicas of the pod's own revision.
_REVISION_KEYS: Final = ("pod-template-hash", "rollouts-pod-template-hash")
#: Kinds whose pods the scheduler spreads even without a Service, and the kinds that create those.
#: Service is Knative's.
_SPREAD_KINDS: Final = frozenset(
    {"ReplicaSet", "ReplicationController", "StatefulSet", "Deployment", "Rollout", "Service"}
)
#: Labels that differ between the pods of one workload.
_PER_POD_LABELS: Final = REVISION_LABELS | {"statefulset.kubernetes.io/pod-name", "apps.kubernetes.io/pod-index"}

_PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"


@dataclass(frozen=True, slots=True)
class Spreading:
    """One way in which a pod's replicas should be spread.

    Attributes:
        selector: Selects the replicas.
        match_label_keys: Labels in which the replicas must also agree with the pod.
        topology_key: The node label whose values are the domains.
        max_skew: The accepted difference in the number of replicas between two domains.
        declared: Whether the pod asks for it, as opposed to the scheduler's default.
        is_scored: Whether the scheduler applies it by itself. It does not for an operator's pods without a Service.
    """

    selector: LabelSelector
    match_label_keys: tuple[str, ...]
    topology_key: str
    max_skew: int
    declared: bool
    is_scored: bool = True

    def count_replicas(self, pod: PendingPod, view: View) -> Ints:
        """Count the bound replicas on each node."""
        shared = ((key, pod.labels[key]) for key in self.match_label_keys if key in pod.labels)
        equal = (SelectorRequirement(key, "In", (value,)) for key, value in (*self.selector.labels, *shared))
        groups = view.pods.groups
        selected = groups.index.select_in_namespace((*equal, *self.selector.requirements), pod.namespace)
        return groups.count_by_node(selected, len(view.nodes))


def find_spreadings(request: Request, view: View, label_prefix: str) -> list[Spreading]:
    """Return how the replicas of a pod should be spread, whoever owns it. Batch work and single pods have none."""
    pod = request.pod
    selector = view.snapshot.workloads.selectors.get(request.identity.name)
    if selector is None and pod.owner_kind not in _SPREAD_KINDS:
        selector = _find_service(pod, view)
    if selector is None and pod.owner_kind:
        selector = _replica_selector(pod, label_prefix)
    workload = identify_workload(pod.namespace, pod.name, pod.labels, pod.owner_kind, pod.owner_name)
    defaults = []
    if selector is not None and not is_batch(workload.key):
        is_scored = _gets_default_spreading(pod, view)
        defaults = [
            Spreading(selector, _REVISION_KEYS, key, skew, declared=False, is_scored=is_scored)
            for key, skew in _DEFAULT_MAX_SKEW.items()
        ]
    return _add_declared(pod.manifest, defaults, label_prefix)


def _gets_default_spreading(pod: PendingPod, view: View) -> bool:
    """Return whether the scheduler knows the replicas of a pod, from its owner or from a Service."""
    return pod.owner_kind in _SPREAD_KINDS or _find_service(pod, view) is not None


def _find_service(pod: PendingPod, view: View) -> LabelSelector | None:
    """Return the selector by which the scheduler spreads a pod: the labels of all Services that select it."""
    selectors = view.memo.get_or_compute(
        ("services", pod.namespace),
        lambda: [labels.items() for (namespace, _), labels in view.services.items() if namespace == pod.namespace],
    )
    labels = dict(label for selector in selectors if selector <= pod.labels.items() for label in selector)
    is_own = any(key in _PER_POD_LABELS - REVISION_LABELS or value == pod.name for key, value in labels.items())
    return None if is_own else LabelSelector.parse({"matchLabels": labels})


class SpreadingWorth(NamedTuple):
    """What the scheduler does by itself to keep the replicas of a pod apart.

    Attributes:
        points: What the second replica loses in the zone of the first, or on its node if there is only one zone.
        separates_nodes: Whether it also keeps the replicas within a zone apart.
    """

    points: float
    separates_nodes: bool


def measure_spreading(pod: PendingPod, view: View, usable: Indices, label_prefix: str) -> SpreadingWorth:
    """Apply the score of the scheduler's plugin PodTopologySpread to the second replica of a pod."""
    zones = np.unique(view.nodes.domains(ZONE)[usable])
    n_domains = {HOSTNAME: min(len(usable), count_scored_nodes(len(view.nodes))), ZONE: int((zones >= 0).sum())}
    constraints = pod.spec.get("topologySpreadConstraints") or ()
    anti_affinity = pod.affinity.get("podAntiAffinity") or {}
    entries = user_terms(pod.manifest, "podAntiAffinity", _PREFERRED, label_prefix)
    preferred = (entry.get("podAffinityTerm") or {} for entry in entries)
    skews = {}
    if not constraints and _gets_default_spreading(pod, view):
        skews = dict(_DEFAULT_MAX_SKEW)
    firm_keys = set()
    for rule in (*constraints, *(anti_affinity.get(_REQUIRED) or ()), *preferred):
        spreading = _parse_declared(rule, pod.labels)
        if spreading is None or n_domains.get(spreading.topology_key, 0) < 2:
            continue
        if rule.get("whenUnsatisfiable") == "ScheduleAnyway":
            skews[spreading.topology_key] = spreading.max_skew
        elif spreading.max_skew == 1:
            firm_keys.add(spreading.topology_key)
    separates_nodes = HOSTNAME in skews or HOSTNAME in firm_keys
    steps = {key: math.log(n_domains[key] + 2) for key in skews if n_domains[key]}
    if not steps:  # Without a score, the terms would decide whether the replicas share a zone.
        is_firm = (ZONE if n_domains[ZONE] > 1 else HOSTNAME) in firm_keys
        return SpreadingWorth(math.inf if is_firm else 0.0, separates_nodes)
    elsewhere = sum(skews[key] - 1 for key in steps)
    same_zone = round(elsewhere + steps.get(ZONE, 0.0))
    same_node = round(elsewhere + sum(steps.values()))
    step = same_zone - elsewhere if n_domains[ZONE] > 1 else same_node - same_zone
    return SpreadingWorth(2 * math.ceil(100 * step / same_node), separates_nodes)


def _replica_selector(pod: PendingPod, label_prefix: str) -> LabelSelector | None:
    """Return a selector for a pod's replicas from its labels, for use if its owner's selector is unknown."""
    shared = {
        key: value
        for key, value in pod.labels.items()
        if key not in _PER_POD_LABELS and value != pod.name and not key.startswith(f"{label_prefix}/")
    }
    return LabelSelector.parse({"matchLabels": shared})


def _add_declared(pod: Mapping[str, Any], defaults: Sequence[Spreading], label_prefix: str) -> list[Spreading]:
    """Return the preferred spreading of a pod's replicas, with nodes before larger domains.

    A pod declares spreading with a topology spread constraint, or with preferred anti-affinity to itself. A default
    applies to each other topology key. Required constraints are omitted, because no preference can defeat them.
    """
    labels = (pod.get("metadata") or {}).get("labels") or {}
    by_key: dict[str, Spreading | None] = {default.topology_key: default for default in defaults}
    for entry in user_terms(pod, "podAntiAffinity", _PREFERRED, label_prefix):
        term = entry.get("podAffinityTerm") or {}
        from_gitops_patch = tuple(term.get("matchLabelKeys") or ()) == _REVISION_KEYS
        if not from_gitops_patch and (spreading := _parse_declared(term, labels)):
            by_key[spreading.topology_key] = spreading
    constraints = (pod.get("spec") or {}).get("topologySpreadConstraints") or ()
    for constraint in sorted(constraints, key=lambda entry: entry.get("whenUnsatisfiable") == "ScheduleAnyway"):
        if spreading := _parse_declared(constraint, labels):
            preferred = constraint.get("whenUnsatisfiable") == "ScheduleAnyway"
            by_key[spreading.topology_key] = spreading if preferred else None
    return sorted(filter(None, by_key.values()), key=lambda spreading: spreading.topology_key != HOSTNAME)


def has_own_preferences(pod: PendingPod, label_prefix: str, *, except_zones: bool = False) -> bool:
    """Return whether a pod has soft scheduling rules. `except_zones` ignores those that spread it over zones."""
    if any(user_terms(pod.manifest, kind, _PREFERRED, label_prefix) for kind in ("nodeAffinity", "podAffinity")):
        return True
    anti_affinity = user_terms(pod.manifest, "podAntiAffinity", _PREFERRED, label_prefix)
    constraints = pod.spec.get("topologySpreadConstraints") or ()
    rules = [entry.get("podAffinityTerm") or {} for entry in anti_affinity]
    rules += [entry for entry in constraints if entry.get("whenUnsatisfiable") == "ScheduleAnyway"]
    if not except_zones:
        return bool(rules)
    return not all(rule.get("topologyKey") == ZONE and _parse_declared(rule, pod.labels) for rule in rules)


def _parse_declared(rule: Mapping[str, Any], labels: Labels) -> Spreading | None:
    """Parse a topology spread constraint or an anti-affinity term. Return None unless it selects the pod itself."""
    selector = LabelSelector.parse(rule.get("labelSelector"))
    if selector is None or not selector.matches(labels) or not rule.get("topologyKey"):
        return None
    match_label_keys = tuple(rule.get("matchLabelKeys") or ())
    return Spreading(selector, match_label_keys, rule["topologyKey"], max(rule.get("maxSkew") or 1, 1), True)


def current_weights(
    spreadings: Sequence[Spreading], penalties: Floats, allowed: Mask, nodes: Nodes, minimums: Sequence[int]
) -> list[int]:
    """Compute the weight that each spreading needs in the cluster as it is now. Zero means that no term is needed.

    `penalties` sums the weights of the advisor's terms over the pods on each node, and `allowed` marks the nodes on
    which the pod can run; both have shape (n_nodes,). `minimums` holds the lowest weight of each spreading.
    """
    weights: list[int] = []
    for spreading, minimum in zip(spreadings, minimums, strict=True):
        costs = _lowest_by_domain(spreading.topology_key, penalties, allowed, nodes)
        weight = _needed_weight(spreading, costs, sum(weights)) if len(costs) > 1 else 0
        if not spreading.declared and len(costs) == np.count_nonzero(allowed):
            weight -= sum(weights)  # Each zone has a single node, so the term for nodes already does part of this.
        weights.append(max(weight, minimum))
    return weights


def _needed_weight(spreading: Spreading, costs: Floats, inner_weight: int) -> int:
    """Return the weight for domains with these ascending costs. `inner_weight` is that of the smaller domains.

    The scheduler also applies the terms of running pods to the new pod, which doubles a cost if they have any.
    """
    if spreading.declared:
        gap = 2 * (costs[-1] - costs[0] + inner_weight)
    elif spreading.topology_key == HOSTNAME:
        gap = 2 * (costs[(len(costs) - 1) // 2] - costs[0])  # The better half of the nodes is enough.
        if not spreading.is_scored:
            # Without a term, all replicas could take the favoured node with the fewest requests.
            gap = max(gap, costs[-1] - costs[0])
    else:
        gap = costs[-1] - costs[0]
    return max(_weight(2 * (costs[1] - costs[0]), 1), _weight(gap, spreading.max_skew))


def static_weights(spreadings: Sequence[Spreading], penalty: int, n_nodes: int | None) -> list[int]:
    """Compute the weight of each spreading for a patch that must keep working while pods move.

    `penalty` is the largest weight among the patch's other terms. `n_nodes` is the number of nodes on which the pods
    can run, or None if it is unknown.
    """
    weights: list[int] = []
    for spreading in spreadings:
        if spreading.declared:
            # A zone that has a free node costs nothing, so only a node's skew is certain to be at risk.
            at_risk = spreading.topology_key == HOSTNAME
            weights.append(_weight(2 * penalty if at_risk else penalty + 2 * sum(weights), spreading.max_skew))
        elif spreading.topology_key != HOSTNAME:
            weights.append(0)
        else:
            # With two nodes, avoiding one of them would leave nothing to spread over.
            weights.append(_weight(2 * penalty, 1) if n_nodes == 2 else _weight(penalty, spreading.max_skew))
    return weights


def spreading_terms(spreadings: Sequence[Spreading], weights: Sequence[int]) -> Iterator[PodTerm]:
    """Yield preferred anti-affinity terms among the replicas whose weights add up to the given ones."""
    for spreading, total in zip(spreadings, weights, strict=True):
        # The API server rejects a key that occurs both in the selector and in matchLabelKeys.
        keys = tuple(key for key in spreading.match_label_keys if key not in spreading.selector.keys)
        for weight in split_weight(total):
            yield PodTerm.avoiding(spreading.selector, spreading.topology_key, weight, keys=keys)


def _weight(gap: float, max_skew: int) -> int:
    """Return the weight at which `max_skew` replicas, but no fewer, outweigh a difference in cost.

    Each replica counts twice, through its own term and through that of the new pod.
    """
    if gap <= 0:
        return 0
    if max_skew == 1:
        return int(gap) + 1
    # Always rounding up would bring one replica fewer so close to the gap that topology spreading tips the balance.
    return max(round(gap / (2 * max_skew - 1)), int(gap / (2 * max_skew)) + 1)


def _lowest_by_domain(topology_key: str, penalties: Floats, allowed: Mask, nodes: Nodes) -> Floats:
    """Return the lowest penalty among the allowed nodes of each topology domain, in ascending order."""
    if topology_key == HOSTNAME:
        return np.sort(penalties[allowed])
    domains = nodes.domains(topology_key)
    counted = allowed & (domains >= 0)
    lowest = np.full(int(domains.max(initial=-1)) + 1, np.inf)
    np.minimum.at(lowest, domains[counted], penalties[counted])
    return np.sort(lowest[np.isfinite(lowest)])
