"""A short label expression for a set of nodes: a label that tells it from the others, names where none does.

A need that nothing but names tells, of too many nodes to name: the best of them are named.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import prod
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Ids, Mask
from rules.affinity.selectors import expressions_mask
from rules.framework.advice import Expression, Operator, RequiredNodeSet, RequiredNodeTerm
from rules.framework.candidates import Candidates
from rules.view.nodes import LabelColumn, Nodes

HOSTNAME: Final = "kubernetes.io/hostname"
#: A label with more values than this names nodes rather than kinds of nodes.
_MAX_CATEGORY_VALUES: Final = 64
#: So many labels together tell what none tells alone.
_MAX_COVER_LABELS: Final = 3
#: So many nodes of either side are compared before all are: most labels do not tell even these apart.
_SAMPLE_SIZE: Final = 8

Numbers = npt.NDArray[np.intp]


def describe_nodes(
    nodes: Nodes, wanted: Mask, care: Mask, limit: int | None, *, deny: bool = True
) -> tuple[Expression, ...] | None:
    """Return expressions that hold, among the nodes of *care*, for exactly those of *wanted*, as `part` does."""
    return describe_subset(nodes, np.flatnonzero(wanted & care), np.flatnonzero(care & ~wanted), limit, deny=deny)


def describe_subset(
    nodes: Nodes, wanted: Numbers, rest: Numbers, limit: int | None, *, deny: bool = True
) -> tuple[Expression, ...] | None:
    """Return expressions that hold for the nodes *wanted* and not for *rest*; of others they may say anything.

    One label's values if that suffices, In or NotIn by which is shorter; else the host names of *wanted* or, where
    fewer, of the rest. Without *deny* only forms that no node outside of *wanted* will ever meet by lacking a label.
    None if more than *limit* names were needed, or a node to be named has no such label.
    """
    [(_, found)] = describe_prefixes(nodes, np.concatenate((wanted, rest)), [len(wanted)], limit, deny=deny)
    return found


def describe_prefixes(
    nodes: Nodes, ordered: Numbers, sizes: Sequence[int], limit: int | None, *, deny: bool = True
) -> Iterator[tuple[int, tuple[Expression, ...] | None]]:
    """Yield for each of *sizes* what tells so many first nodes of *ordered* from its others, as `part` does."""
    keys, codes = nodes.memo.get_or_compute("kinds", lambda: _category_labels(nodes))
    for size, apart in zip(sizes, _sample_separating_labels(codes, ordered, sizes), strict=True):
        wanted, rest = ordered[:size], ordered[size:]
        if not size:
            yield size, None
            continue
        best = None
        if telling := [key for key, told in zip(keys, apart, strict=True) if told]:
            best = _describe_by_label(nodes, telling, wanted, rest, deny)
        yield size, best if best is not None else _describe_by_hostname(nodes, wanted, rest, limit, deny)


def cover_with_labels(nodes: Nodes, wanted: Mask, rest: Mask) -> tuple[list[tuple[Expression, ...]], Mask]:
    """Return alternatives, one label's values each, that hold for many of *wanted* and for none of *rest*.

    What none of them holds for is returned too. Labels are taken in turn, each time the one that tells most of what
    is left, at most `_COVERS` of them.
    """
    told: list[tuple[Expression, ...]] = []
    left, outside = wanted, np.flatnonzero(rest)
    keys, _ = nodes.memo.get_or_compute("kinds", lambda: _category_labels(nodes))
    while left.any() and len(told) < _MAX_COVER_LABELS:
        best: tuple[int, Expression, Mask] | None = None
        ids = np.flatnonzero(left)
        for key in keys:
            column = nodes.labels[key]
            pure = _occurring_values(column, ids)[1:] & ~_occurring_values(column, outside)[1:]
            values = tuple(sorted(column.values[code] for code in np.flatnonzero(pure).tolist()))
            held = column.isin(values) & left if values else None
            if held is not None and (count := int(np.count_nonzero(held))) > (best[0] if best else 0):
                best = count, Expression(key, "In", values), held
        if best is None:
            break
        told.append((best[1],))
        left = left & ~best[2]
    return told, left


def _category_labels(nodes: Nodes) -> tuple[tuple[str, ...], Ids]:
    """Return the keys, in order, of labels that name kinds of nodes, and a row of codes for each."""
    keys = tuple(
        key
        for key in sorted(nodes.labels)
        if key != HOSTNAME and len(nodes.labels[key].values) <= _MAX_CATEGORY_VALUES
    )
    codes = np.array([nodes.labels[key].codes for key in keys], dtype=np.int32).reshape(len(keys), len(nodes))
    return keys, codes


def _sample_separating_labels(codes: Ids, ordered: Numbers, sizes: Sequence[int]) -> Iterator[list[bool]]:
    """Yield for each of *sizes* which rows of *codes* may tell the first nodes from the others; by a sample."""
    steps = range(_SAMPLE_SIZE)
    places = []
    for size in sizes:
        behind = len(ordered) - size
        places += [step * size // _SAMPLE_SIZE for step in steps]
        places += [size + step * behind // _SAMPLE_SIZE for step in steps] if behind else []
    seen = codes.take(ordered.take(places), axis=1).tolist()
    at = 0
    for size in sizes:
        middle, end = at + _SAMPLE_SIZE, at + _SAMPLE_SIZE * (2 if size < len(ordered) else 1)
        yield [set(row[at:middle]).isdisjoint(row[middle:end]) for row in seen]
        at = end


def _describe_by_label(
    nodes: Nodes, keys: Iterable[str], wanted: Numbers, rest: Numbers, deny: bool
) -> tuple[Expression, ...] | None:
    best: Expression | None = None
    for key in keys:
        column = nodes.labels[key]
        inside, outside = (_occurring_values(column, ids) for ids in (wanted, rest))
        if (inside & outside).any():
            continue
        forms: tuple[tuple[Operator, Mask], ...] = (("In", inside), ("NotIn", outside))
        for operator, occurring in forms if deny else forms[:1]:
            if occurring[0] or not occurring.any():
                continue
            values = tuple(sorted(column.values[code - 1] for code in np.flatnonzero(occurring).tolist()))
            if best is None or len(values) < len(best.values):
                best = Expression(key, operator, values)
    return None if best is None else (best,)


def _occurring_values(column: LabelColumn, where: Numbers) -> Mask:
    """Return whether some node of *where* lacks the label (first), and has each of its values."""
    return np.bincount(column.codes[where] + 1, minlength=len(column.values) + 1) > 0


def _describe_by_hostname(
    nodes: Nodes, wanted: Numbers, rest: Numbers, limit: int | None, deny: bool
) -> tuple[Expression, ...] | None:
    column = nodes.labels.get(HOSTNAME)
    allow = not deny or not rest.size or len(wanted) <= len(rest)
    named = wanted if allow else rest
    if column is None or (limit is not None and len(named) > limit):
        return None
    by_name, ranks = nodes.memo.get_or_compute("ranks", lambda: _value_ranks(column))
    found = np.sort(ranks[named])
    if found[0] < 0:
        return None
    values = tuple(map(by_name.__getitem__, found.tolist()))
    return (Expression(HOSTNAME, "In" if allow else "NotIn", values),)


def _value_ranks(column: LabelColumn) -> tuple[list[str], Ids]:
    """Return the values in order, and for each node the place of its value among them, -1 without the label."""
    rank = np.empty(len(column.values) + 1, dtype=np.int32)
    order = sorted(range(len(column.values)), key=column.values.__getitem__)
    rank[order] = np.arange(len(order), dtype=np.int32)
    rank[-1] = -1
    return [column.values[code] for code in order], rank[column.codes]


#: So many required node terms of our own, multiplied out, at most.
_MAX_REQUIRED_TERMS: Final = 64

NumbersNaming = npt.NDArray[np.intp]


def is_implied(need: RequiredNodeSet, nodes: Nodes, own: Candidates | None, affinity: Mapping[str, Any]) -> bool:
    """Whether the pod's own rules name nodes, such as an earlier run did, all of which meet *need*.

    *own* are the nodes that its rules admit, *affinity* is its node affinity. Labels that happen to admit only such
    nodes now may be on others later.
    """
    terms = (affinity.get("requiredDuringSchedulingIgnoredDuringExecution") or {}).get("nodeSelectorTerms") or []
    if own is None or not len(own) or not all(_names_nodes(term or {}) for term in terms) or not terms:
        return False
    lacking = ~need.nodes
    for expressions in need.alternatives:
        lacking &= ~expressions_mask(nodes, expressions)
    return not (own.mask() & lacking).any()


def _names_nodes(term: Mapping[str, Any]) -> bool:
    asked = [*(term.get("matchExpressions") or []), *(term.get("matchFields") or [])]
    return any(each.get("key") in (HOSTNAME, "metadata.name") and each.get("operator") == "In" for each in asked)


def limit_required_terms(
    needs: Sequence[RequiredNodeTerm], nodes: Nodes, best: NumbersNaming, limit: int
) -> Sequence[RequiredNodeTerm]:
    """Return *needs*, or fewer alternatives that are within them where multiplied out they would be too many terms.

    One need alone may have as many as it likes, such as the nodes of a stream job's pool. Beyond, the *best* nodes
    that meet all of them are named, at most *limit*; where none does, the first alternative of each is what the pod
    waits for.
    """
    counts = [len(need.alternatives) for need in needs]
    if prod(counts) <= max(_MAX_REQUIRED_TERMS, *counts, 0):
        return needs
    meeting = np.ones(len(nodes), dtype=np.bool_)
    for need in needs:
        meeting &= np.logical_or.reduce([expressions_mask(nodes, expressions) for expressions in need.alternatives])
    if meeting.any():
        return (name_best_nodes(RequiredNodeSet(meeting), nodes, best, (), limit),)
    return tuple(RequiredNodeTerm(need.alternatives[:1]) for need in needs)


def name_best_nodes(
    need: RequiredNodeSet, nodes: Nodes, best: NumbersNaming, admitted: Iterable[Mask], limit: int
) -> RequiredNodeTerm:
    """Return *need* with at most *limit* names: those of its nodes that come first in *best*.

    Where none is among the best, some of what all of *admitted* allow are named, and the pod waits for these, unless
    an alternative holds somewhere: then that is all it asks for.
    """
    chosen = best[need.nodes[best]][:limit]
    if not chosen.size and not (need.alternatives and best.size):
        mask = need.nodes.copy()
        for each in admitted:
            mask &= each
        chosen = np.flatnonzero(mask if mask.any() else need.nodes)[:limit]
    return (
        RequiredNodeTerm((*need.alternatives, *_name_expressions(nodes, chosen)))
        if chosen.size
        else RequiredNodeTerm(need.alternatives)
    )


def _name_expressions(nodes: Nodes, chosen: NumbersNaming) -> tuple[tuple[Expression, ...], ...]:
    """Name the nodes *chosen* by their label; where one lacks it, each in a field, which holds one name only."""
    labels = [nodes.label(HOSTNAME, number) for number in chosen.tolist()]
    if all(labels):
        return ((Expression(HOSTNAME, "In", tuple(sorted(filter(None, labels)))),),)
    names = sorted(nodes.names[number] for number in chosen.tolist())
    return tuple((Expression("metadata.name", "In", (name,), field=True),) for name in names)
