"""Predicts the effects of required anti-affinity to functions, on the pod that carries it and on later pods."""

from collections.abc import Iterable

import numpy as np

from featurestore.array_types import Mask
from pipeline.records import Labels, PodSelection, SelectorRequirement
from rules.framework.advice import PodTerm
from rules.framework.request import Request
from rules.plugins.pod_affinity_filter import accepted_by_running_pods
from rules.plugins.schedulable import tolerated_nodes
from rules.view.function_arrays import action_of, namespace_of
from rules.view.labels import label_value
from rules.view.pod_groups import GroupIndex, Label, matches_pod
from rules.view.policy_settings import Policy
from rules.view.view import View


def allowed_nodes(
    functions: Iterable[int], terms: Iterable[PodTerm], request: Request, view: View, policy: Policy
) -> Mask:
    """Return a mask of the nodes that required anti-affinity terms against some functions leave to a pod.

    The scheduler goes by labels, which may also match other pods, such as those of an action with the same name in
    another package. The functions' assumed pods count too, although the scheduler has not bound them yet.
    """
    groups = view.pods.groups
    occupied = _nodes_of(functions, view)
    for term in terms:
        occupied |= groups.count_by_node(_select(term, request.pod.namespace, groups.index), len(view.nodes)) > 0
    return ~view.nodes.expand_to_domains(policy.topology_key, occupied)


def leaves_node_for(function: int, request: Request, view: View, policy: Policy) -> bool:
    """Return whether later pods of a function still have a node after this pod, which rejects them, is placed."""
    nodes = view.nodes
    name = view.functions.names[function]
    labels = dict(zip(policy.function_labels, (namespace_of(name), action_of(name)), strict=True))
    labels[policy.key("function")] = label_value(name)
    # Admitted pods of the same function probably carry the same terms.
    taken = nodes.expand_to_domains(policy.topology_key, _nodes_of((request.identity.function,), view))
    remaining = nodes.ready & nodes.schedulable & tolerated_nodes(nodes, ()) & ~taken
    remaining &= accepted_by_running_pods(request.pod.namespace, labels, view)
    if (remaining & _nodes_of((function,), view)).any():
        return True  # The pod cannot join the function on that node.
    domains = nodes.domains(policy.topology_key)[remaining]
    return bool(domains.size) and bool(domains.min() < 0 or domains.min() < domains.max())


def _nodes_of(functions: Iterable[int], view: View) -> Mask:
    occupied = np.zeros(len(view.nodes), dtype=np.bool_)
    for function in functions:
        occupied[view.pods.running.for_function(function).node] = True
    return occupied


def _select(term: PodTerm, namespace: str, index: GroupIndex) -> Mask:
    """Return a mask of the pod groups that a term matches. Its first expression must list the values of a label.

    There can be as many groups as pods, so only those with one of these values are tested.
    """
    key = term.expressions[0].key
    values = frozenset(term.expressions[0].values)
    requirements = tuple(SelectorRequirement(entry.key, entry.operator, entry.values) for entry in term.expressions)
    selection = PodSelection(requirements, term.topology_key, (namespace,), () if term.all_namespaces else None)

    def extract(labels: Labels) -> Label | None:
        return (key, labels[key]) if key in labels else None

    def compute() -> Mask:
        mask = np.zeros(len(index), dtype=np.bool_)
        for (_, value), group in index.extract_labels(("label", key), extract):
            if value in values:
                mask[group] = matches_pod(selection, index.namespaces[group], index.labels[group])
        return mask

    return index.memo.get_or_compute(selection, compute)
