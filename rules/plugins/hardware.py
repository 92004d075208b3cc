"""Hardware that the function needs, and hardware that it would like.

What an extra resource of a workflow means: which nodes have it, and which rules hold a pod to them.

A key is looked for among node labels whatever its case, and among allocatable resources as the part after ``/``.
``true`` (or the word) is had by a label value yes, true, 1 or present, or by a positive amount; ``false`` by neither.
A number or a quantity is had by an equal label value or at least that amount (bare memory in MB), none of it where
that is 0 and no label says 0; any other text by an equal label value, whatever its case. What cannot be a label is
asked for by the label that stands for it: `rules.view.labels.label_value`, under the product's prefix if it is the key.

Nodes that have an amount are told by a label, else by several, what is left by their names. Where these are too many
for one pod, the best of them are named: fewer nodes than have it, but never one that has not.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

import numpy as np

from pipeline.errors import BadInput
from rules.affinity.node_terms import HOSTNAME, cover_with_labels, describe_nodes
from rules.framework.advice import (
    Advice,
    Expression,
    PreferredNodeTerm,
    Reason,
    RequiredNodeSet,
    RequiredNodeTerm,
    Term,
    empty_advice,
)
from rules.framework.candidates import Candidates, Mask
from rules.framework.request import Request
from rules.framework.scoring import grades_to_scores
from rules.hpa import amounts
from rules.view.labels import is_valid_label_key, is_valid_label_value, label_value
from rules.view.nodes import Nodes
from rules.view.policy import Policy
from rules.view.view import View

Scalar = bool | int | float | str

_YES = ("yes", "true", "1", "present")
_NO = ("no", "false", "absent")
#: A need that no label tells names at most so many nodes: a scheduler may read all of them for every node.
_MAX_NAMED_NODES: Final = 200
_MEGABYTE: Final = 2**20


@dataclass(frozen=True, slots=True, eq=False)
class ResourceMatch:
    """One extra resource on the nodes: *have* says where it is, *needs* how a pod demands it, all of them.

    *amounts* is what a pod may request instead, any one of it: the least by resource, where *needs* rest on names.
    """

    description: str
    mask: Mask
    terms: tuple[RequiredNodeTerm | RequiredNodeSet, ...]
    amounts: Mapping[str, float]

    def is_requested(self, requests: Mapping[str, float]) -> bool:
        """Whether a pod with *requests* is held by the scheduler itself to nodes with the amount."""
        return any(requests.get(name, 0.0) >= least for name, least in self.amounts.items())


def match_resources(nodes: Nodes, extra: Mapping[str, Scalar], policy: Policy) -> Iterator[ResourceMatch]:
    """Yield each resource of *extra* in order of its key."""
    for key in sorted(extra):
        label = _label_key(key, policy)
        value = _normalize(extra[key])
        yield nodes.memo.get_or_compute(
            ("need", label, repr(value)), partial(_match_resource, nodes, key, label, value)
        )


def _label_key(key: str, policy: Policy) -> str:
    """Return the label that *key* means where no node has one; prefixes of labels are in lower case."""
    prefix, slash, name = key.rpartition("/")
    spelled = f"{prefix.lower()}{slash}{name}"
    return spelled if is_valid_label_key(spelled) else policy.key(label_value(key))


def _normalize(value: Scalar) -> Scalar:
    word = value.strip().lower() if isinstance(value, str) else value
    if word in ("true", "yes", "present") or value is True:
        return True
    if word in _NO or value is False:
        return False
    return value


def _match_resource(nodes: Nodes, key: str, label: str, value: Scalar) -> ResourceMatch:
    spelled = nodes.labels_lower.get(label.lower(), ())
    if value is False:
        return _match_absent(nodes, key, label, spelled)
    if _to_string(value) == "0" and not any("0" in nodes.labels[each].index for each in spelled):
        return _match_absent(nodes, key, label, spelled)
    return _match_present(nodes, key, label, spelled, value)


def _match_present(nodes: Nodes, key: str, label: str, spelled: tuple[str, ...], value: Scalar) -> ResourceMatch:
    have = np.zeros(len(nodes), dtype=np.bool_)
    alternatives: list[tuple[Expression, ...]] = []
    for each in spelled:
        column = nodes.labels[each]
        values = tuple(sorted(said for said in column.values if _label_matches(said, value)))
        if values:
            alternatives.append((Expression(each, "In", values),))
            have |= column.isin(values)
    least = _minimum_amounts(nodes, key, value)
    counted = _nodes_with_amount(nodes, least) & ~have
    have |= counted
    named: list[RequiredNodeSet] = []
    if counted.any():
        told, left = _describe_nodes(nodes, counted, ~have)
        alternatives += told
        if left is not None:
            named.append(RequiredNodeSet(left, tuple(alternatives)))
    if not have.any():
        asked = "true" if value is True else _to_string(value)
        asked = asked if is_valid_label_value(asked) else label_value(asked)
        alternatives.append((Expression(spelled[0] if spelled else label, "In", (asked,)),))
    needs = tuple(named) or (RequiredNodeTerm(tuple(alternatives)),)
    return ResourceMatch(
        key if value is True else f"{key} {_to_string(value)}", have, needs, least if _uses_node_names(needs) else {}
    )


def _describe_nodes(nodes: Nodes, wanted: Mask, rest: Mask) -> tuple[list[tuple[Expression, ...]], Mask | None]:
    """Return alternatives for *wanted*, none of which holds for *rest*, and what none of them tells."""
    whole = describe_nodes(nodes, wanted, wanted | rest, 0, deny=False)
    if whole is not None:
        return [whole], None
    told, left = cover_with_labels(nodes, wanted, rest)
    if not left.any():
        return told, None
    names = describe_nodes(nodes, left, left | rest, _MAX_NAMED_NODES, deny=False)
    return ([*told, names], None) if names is not None else (told, left)


def _match_absent(nodes: Nodes, key: str, label: str, spelled: tuple[str, ...]) -> ResourceMatch:
    """All of the expressions have to hold: none of the labels says yes, and no amount is there."""
    expressions: list[Expression] = []
    free = np.ones(len(nodes), dtype=np.bool_)
    for each in spelled:
        values = tuple(sorted(said for said in nodes.labels[each].values if said.lower() in _YES))
        if values:
            expressions.append(Expression(each, "NotIn", values))
            free &= ~nodes.labels[each].isin(values)
    counted = _nodes_with_amount(nodes, _minimum_amounts(nodes, key, True)) & free
    named: list[RequiredNodeSet] = []
    if counted.any():
        told = describe_nodes(nodes, free & ~counted, free, _MAX_NAMED_NODES)
        expressions.extend(told or ())
        free = free & ~counted
        if told is None and free.any():
            named.append(RequiredNodeSet(free))
    if not expressions:
        expressions.append(Expression(label, "NotIn", ("true",)))
    return ResourceMatch(f"no {key}", free, (RequiredNodeTerm((tuple(expressions),)), *named), {})


def _label_matches(label: str, value: Scalar) -> bool:
    if value is True:
        return label.lower() in _YES
    text = _to_string(value)
    return label.lower() == text.lower() or (not is_valid_label_value(text) and label == label_value(text))


def _to_string(value: Scalar) -> str:
    return f"{value:g}" if isinstance(value, float) else str(value)


def _minimum_amounts(nodes: Nodes, key: str, value: Scalar) -> dict[str, float]:
    """Return by allocatable resource that *key* may mean the amount of it that *value* asks for."""
    found = {}
    for name in nodes.allocatable:
        if key.lower() in (name.lower(), name.rpartition("/")[2].lower()):
            least = 1e-9 if value is True else _parse_amount(name, value)
            if least is not None:
                found[name] = least
    return found


def _parse_amount(resource: str, value: Scalar) -> float | None:
    """Return *value* of *resource* in cores, bytes or items; None where it is no amount."""
    text = _to_string(value).strip()
    try:
        amount = amounts.parse_manifest_quantity(resource, text, resource) / (1000.0 if resource == "cpu" else 1.0)
    except BadInput:
        return None
    bare = resource == "memory" and text.replace(".", "", 1).isdecimal()
    return amount * _MEGABYTE if bare else amount


def _nodes_with_amount(nodes: Nodes, least: Mapping[str, float]) -> Mask:
    """Return which nodes have one of these amounts."""
    mask = np.zeros(len(nodes), dtype=np.bool_)
    for name, amount in least.items():
        mask |= (nodes.allocatable[name] >= amount) & (nodes.allocatable[name] > 0)
    return mask


def _uses_node_names(needs: tuple[RequiredNodeTerm | RequiredNodeSet, ...]) -> bool:
    return any(
        isinstance(need, RequiredNodeSet) or any(each.key == HOSTNAME for one in need.alternatives for each in one)
        for need in needs
    )


_PREFERRED_WEIGHT = 50


def require_hardware(request: Request, view: View, policy: Policy) -> Advice:
    """Require every one of the workflow's extraResources."""
    if not request.required_resources:
        return empty_advice("hardware")
    mask = np.ones(len(view.nodes), dtype=np.bool_)
    terms: list[Term] = []
    reasons = []
    for found in match_resources(view.nodes, request.required_resources, policy):
        mask &= found.mask
        have = int(np.count_nonzero(found.mask))
        said = f"{request.function_name or 'the pod'} needs {found.description}: {have} of {len(view.nodes)} nodes have it"
        if found.is_requested(request.requests):
            said += "; the pod requests it, which the scheduler holds it to"
        else:
            terms += found.terms
            if any(isinstance(need, RequiredNodeSet) for need in found.terms):
                said += f"; no label tells which: the best {policy.named} are named at most"
        reasons.append(Reason("hardware", said))
    return Advice("hardware", Candidates.from_mask(mask), terms=tuple(terms), reasons=lambda: reasons)


def prefer_hardware(request: Request, view: View, policy: Policy) -> Advice:
    """Prefer each of the workflow's preferredResources."""
    if not request.preferred_resources:
        return empty_advice("preferred_hardware")
    grades = np.zeros(len(view.nodes))
    terms: list[Term] = []
    reasons = []
    for found in match_resources(view.nodes, request.preferred_resources, policy):
        grades += found.mask / len(request.preferred_resources)
        for need in found.terms:
            terms += [PreferredNodeTerm(_PREFERRED_WEIGHT, expressions) for expressions in need.alternatives]
        have = int(np.count_nonzero(found.mask))
        reasons.append(
            Reason("preferred_hardware", f"would like {found.description}: {have} of {len(view.nodes)} nodes have it")
        )
    scores = grades_to_scores("wishes", grades, share=0.4)
    return Advice("preferred_hardware", scores=scores, terms=tuple(terms), reasons=lambda: reasons)
