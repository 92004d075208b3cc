"""Evaluates Kubernetes node selectors on all nodes at once."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from featurestore.array_types import Mask
from rules.framework.advice import Expression
from rules.view.labels import matches_label
from rules.view.node_arrays import Nodes


def expression_mask(nodes: Nodes, key: str, operator: str, values: Sequence[str]) -> Mask:
    """Return a mask of the nodes that meet one label requirement."""
    without_label = matches_label(operator, values, None)
    column = nodes.labels.get(key)
    if column is None:
        return np.full(len(nodes), without_label)
    # Find the label values whose result differs from that of a missing label. For In and NotIn, only the listed
    # values can differ, which avoids a scan of thousands of host names.
    if operator in ("In", "NotIn"):
        differing = values
    else:
        differing = [value for value in column.values if matches_label(operator, values, value) != without_label]
    return ~column.isin(differing) if without_label else column.isin(differing)


def expressions_mask(nodes: Nodes, expressions: Iterable[Expression]) -> Mask:
    """Return a mask of the nodes that meet all of the expressions."""
    mask = np.ones(len(nodes), dtype=np.bool_)
    for expression in expressions:
        evaluate = _field_mask if expression.field else expression_mask
        mask &= evaluate(nodes, expression.key, expression.operator, expression.values)
    return mask


def term_mask(nodes: Nodes, term: Mapping[str, Any] | None) -> Mask:
    """Return a mask of the nodes that match one nodeSelectorTerm. An empty term matches no node."""
    requirements = [
        (evaluate, requirement)
        for part, evaluate in (("matchExpressions", expression_mask), ("matchFields", _field_mask))
        for requirement in (term or {}).get(part) or []
    ]
    mask = np.full(len(nodes), bool(requirements))
    for evaluate, requirement in requirements:
        values = [str(value) for value in requirement.get("values") or []]
        mask &= evaluate(nodes, str(requirement.get("key")), str(requirement.get("operator")), values)
    return mask


def required_mask(nodes: Nodes, affinity: Mapping[str, Any]) -> Mask:
    """Return a mask of the nodes that match the required part of a node affinity, or all nodes if it has none."""
    required = affinity.get("requiredDuringSchedulingIgnoredDuringExecution")
    if required is None:
        return np.ones(len(nodes), dtype=np.bool_)
    mask = np.zeros(len(nodes), dtype=np.bool_)
    for term in required.get("nodeSelectorTerms") or []:
        mask |= term_mask(nodes, term)
    return mask


def selector_mask(nodes: Nodes, selector: Mapping[str, str]) -> Mask:
    """Return a mask of the nodes that have every label of a nodeSelector."""
    return expressions_mask(nodes, (Expression(key, "In", (str(value),)) for key, value in selector.items()))


def _field_mask(nodes: Nodes, key: str, operator: str, values: Sequence[str]) -> Mask:
    """Evaluate a ``matchFields`` requirement. Kubernetes supports only ``metadata.name`` with In and NotIn."""
    named = np.zeros(len(nodes), dtype=np.bool_)
    if key != "metadata.name" or operator not in ("In", "NotIn"):
        return named
    named[[nodes.index[name] for name in values if name in nodes.index]] = True
    return named if operator == "In" else ~named
