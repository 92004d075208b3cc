"""An independent, node-by-node implementation of the Kubernetes scheduler's affinity checks."""

from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from typing import Any

from pipeline.records import Node, Pod

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"


def matches_expression(expression: Mapping[str, Any], labels: Mapping[str, str]) -> bool:
    """Return whether labels meet one requirement, following the documentation of each operator."""
    key, values = expression["key"], expression.get("values") or []
    match expression["operator"]:
        case "In":
            return key in labels and labels[key] in values
        case "NotIn":
            return key not in labels or labels[key] not in values
        case "Exists":
            return key in labels
        case "DoesNotExist":
            return key not in labels
        case "Gt":
            return labels.get(key, "").lstrip("-").isdigit() and int(labels[key]) > int(values[0])
        case "Lt":
            return labels.get(key, "").lstrip("-").isdigit() and int(labels[key]) < int(values[0])
    raise AssertionError(f"operator {expression['operator']}")


def term_admits(term: Mapping[str, Any], node: Node) -> bool:
    expressions, fields = term.get("matchExpressions") or [], term.get("matchFields") or []
    if not expressions and not fields:
        return False
    named = {"metadata.name": node.name}
    return all(matches_expression(expression, node.labels) for expression in expressions) and all(
        matches_expression(expression, named) for expression in fields
    )


def admits(affinity: Mapping[str, Any], node: Node) -> bool:
    """Return whether the required node affinity allows the node."""
    required = (affinity.get("nodeAffinity") or {}).get(REQUIRED)
    return required is None or any(term_admits(term, node) for term in required["nodeSelectorTerms"])


def node_weight(affinity: Mapping[str, Any], node: Node) -> int:
    """Return the sum of the weights of the preferred node terms that the node matches."""
    terms = (affinity.get("nodeAffinity") or {}).get(PREFERRED) or []
    return sum(term["weight"] for term in terms if term_admits(term["preference"], node))


def selects(term: Mapping[str, Any], labels: Mapping[str, str]) -> bool:
    selector = term["labelSelector"]
    plain = all(labels.get(key) == value for key, value in (selector.get("matchLabels") or {}).items())
    return plain and all(
        matches_expression(expression, labels) for expression in selector.get("matchExpressions") or []
    )


def count_matching_pods(
    term: Mapping[str, Any], node: Node, nodes: Sequence[Node], pods: Iterable[Pod], namespace: str
) -> int:
    """Return the number of pods in the node's topology domain that a term selects."""
    key = term["topologyKey"]
    if key not in node.labels:
        return 0
    domain = {candidate.name for candidate in nodes if candidate.labels.get(key) == node.labels[key]}
    return sum(
        other_pod.node in domain
        and selects(term, other_pod.labels)
        and ("namespaceSelector" in term or other_pod.namespace == namespace)
        for other_pod in pods
    )


def may_run(pod: Mapping[str, Any], node: Node, nodes: Sequence[Node], pods: Sequence[Pod]) -> bool:
    """Return whether the pod's required affinity allows the node, ignoring its resources and state."""
    affinity, metadata = pod["spec"].get("affinity") or {}, pod["metadata"]
    labels, namespace = metadata.get("labels") or {}, metadata.get("namespace", "")
    if not admits(affinity, node):
        return False
    for term in (affinity.get("podAntiAffinity") or {}).get(REQUIRED) or []:
        if count_matching_pods(term, node, nodes, pods, namespace):
            return False
    terms = (affinity.get("podAffinity") or {}).get(REQUIRED) or []
    if all(count_matching_pods(term, node, nodes, pods, namespace) for term in terms):
        return True
    # The first pod of a group may run if no pod matches and it matches its own terms.
    anywhere = any(selects(term, other_pod.labels) for term in terms for other_pod in pods)
    return not anywhere and all(selects(term, labels) and term["topologyKey"] in node.labels for term in terms)


def term_matches_pod(term: Mapping[str, Any], labels: Mapping[str, str], pod_namespace: str, namespace: str) -> bool:
    """Return whether a term of a pod in `namespace` selects a pod with the labels in `pod_namespace`."""
    selector = term.get("namespaceSelector")
    named = term.get("namespaces") or []
    inside = pod_namespace in named or (pod_namespace == namespace if not named and selector is None else False)
    if selector is not None:
        name = {"kubernetes.io/metadata.name": pod_namespace}
        inside = inside or selects({"labelSelector": selector}, name)
    return inside and term.get("labelSelector") is not None and selects(term, labels)


def same_domain(first: Node, other: Node, key: str) -> bool:
    return key in first.labels and first.labels[key] == other.labels.get(key)


def pod_rules_admit(
    pod: Mapping[str, Any], node: Node, nodes: Sequence[Node], running: Sequence[tuple[Mapping[str, Any], Node]]
) -> bool:
    """Return whether the constraints between the pod and the running pods allow the node."""
    labels, namespace = pod["metadata"].get("labels") or {}, pod["metadata"]["namespace"]

    def required(manifest: Mapping[str, Any], kind: str) -> list[Mapping[str, Any]]:
        terms: list[Mapping[str, Any]] = ((manifest["spec"].get("affinity") or {}).get(kind) or {}).get(
            REQUIRED
        ) or []
        return terms

    def matches_other(term: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
        return term_matches_pod(
            term, other["metadata"].get("labels") or {}, other["metadata"]["namespace"], namespace
        )

    for term in required(pod, "podAntiAffinity"):
        if any(
            matches_other(term, other) and same_domain(node, where, term["topologyKey"]) for other, where in running
        ):
            return False
    for other, where in running:
        for term in required(other, "podAntiAffinity"):
            matches = term_matches_pod(term, labels, namespace, other["metadata"]["namespace"])
            if matches and same_domain(node, where, term["topologyKey"]):
                return False
    wanted = required(pod, "podAffinity")
    matching_nodes = [where for other, where in running if all(matches_other(term, other) for term in wanted)]
    if wanted and not matching_nodes and all(matches_other(term, pod) for term in wanted):
        if not all(term["topologyKey"] in node.labels for term in wanted):
            return False
    elif any(not any(same_domain(node, where, term["topologyKey"]) for where in matching_nodes) for term in wanted):
        return False
    return all(
        spread_admits(constraint, pod, node, nodes, running)
        for constraint in pod["spec"].get("topologySpreadConstraints") or []
    )


def spread_admits(
    constraint: Mapping[str, Any],
    pod: Mapping[str, Any],
    node: Node,
    nodes: Sequence[Node],
    running: Sequence[tuple[Mapping[str, Any], Node]],
) -> bool:
    """Return whether adding the pod to the node keeps within a constraint's maximum skew."""
    if constraint["whenUnsatisfiable"] != "DoNotSchedule":
        return True
    keys = [
        constraint["topologyKey"]
        for constraint in pod["spec"]["topologySpreadConstraints"]
        if constraint["whenUnsatisfiable"] == "DoNotSchedule"
    ]
    key, namespace = constraint["topologyKey"], pod["metadata"]["namespace"]
    if key not in node.labels:
        return False
    affinity = pod["spec"].get("affinity") or {}
    eligible = [
        candidate
        for candidate in nodes
        if all(other_key in candidate.labels for other_key in keys) and admits(affinity, candidate)
    ]
    counts = {candidate.labels[key]: 0 for candidate in eligible}
    for other, where in running:
        counted = where in eligible and other["metadata"]["namespace"] == namespace
        if counted and selects(constraint, other["metadata"].get("labels") or {}):
            counts[where.labels[key]] += 1
    fewest = min(counts.values(), default=0) if len(counts) >= constraint.get("minDomains", 1) else 0
    itself = selects(constraint, pod["metadata"].get("labels") or {})
    return counts.get(node.labels[key], 0) + itself - fewest <= constraint["maxSkew"]


def preference_score(pod: Mapping[str, Any], node: Node, nodes: Sequence[Node], pods: Sequence[Pod]) -> int:
    """Return the sum of the node and pod affinity weights for the node."""
    affinity = pod["spec"].get("affinity") or {}
    namespace = pod["metadata"].get("namespace", "")
    total = node_weight(affinity, node)
    for kind, sign in (("podAffinity", 1), ("podAntiAffinity", -1)):
        for term in (affinity.get(kind) or {}).get(PREFERRED) or []:
            total += (
                sign * term["weight"] * count_matching_pods(term["podAffinityTerm"], node, nodes, pods, namespace)
            )
    return total


def assert_patch_favours(
    best: str, pod: Mapping[str, Any], nodes: Sequence[Node], pods: Sequence[Pod], *, by_sum: bool = True
) -> None:
    """Assert that no node gets more than `best`, in the scheduler's normalised scores and in the sum of weights."""
    totals = {node.name: preference_score(pod, node, nodes, pods) for node in nodes}
    by_nodes = {node.name: node_weight(pod["spec"].get("affinity") or {}, node) for node in nodes}
    by_pods = {name: totals[name] - by_nodes[name] for name in totals}
    highest, low, high = max(by_nodes.values()), min(by_pods.values()), max(by_pods.values())
    scores = {
        name: Fraction(by_nodes[name], highest or 1) + Fraction(by_pods[name] - low, high - low or 1)
        for name in totals
    }
    assert scores[best] == max(scores.values()), (best, by_nodes, by_pods)
    assert not by_sum or totals[best] == max(totals.values()), (best, totals)
