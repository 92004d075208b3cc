"""The pods that hold a node, by what selectors see of them: namespace, labels, and whom they will not have beside.

Pods that are alike in these are of one kind, and rows count the pods of a kind on a node: a change of the cluster
adds rows, and copies nothing but them.
"""

from array import array
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Final

import numpy as np
import numpy.typing as npt

from pipeline.records import Labels, Pod, PodSelection, Requirement
from rules.framework.candidates import Ids, Mask
from rules.view.memo import Memo

Label = tuple[str, str]
#: Makes of a pod's labels the one that tells what is asked, None where none does.
LabelExtractor = Callable[[Labels], Label | None]
GroupKey = tuple[str, frozenset[tuple[str, str]], tuple[PodSelection, ...]]
Counts = npt.NDArray[np.int64]

#: Kubernetes labels every namespace with its name.
NAMESPACE_NAME_LABEL: Final = "kubernetes.io/metadata.name"
#: The labels of namespaces, as far as they are known.
NamespaceLabels = Mapping[str, Labels]
_NO_NAMESPACES: Final[NamespaceLabels] = MappingProxyType({})
#: Rows and kinds beyond twice as many as there need to be, and this, are laid out anew.
_COMPACTION_SLACK: Final = 1000


@dataclass(frozen=True, slots=True, eq=False)
class GroupIndex:
    """The distinct kinds of pods, each with its number in *index*; *memo* keeps what follows from them alone.

    *apart* are the pods that a kind will not have beside it, *shunned* the label keys by which all kinds say so, and
    "" where some kind says it of any pod. *scopes* are the labels of namespaces. *telling* keeps what was `told_by`,
    of which only new kinds are asked where some come: pods that are labelled with their own names are a kind each.
    """

    namespaces: tuple[str, ...]
    labels: tuple[Labels, ...]
    anti_affinity: tuple[tuple[PodSelection, ...], ...]
    index: Mapping[GroupKey, int]
    anti_affinity_keys: frozenset[str] = frozenset()
    namespace_labels: NamespaceLabels = field(default_factory=lambda: _NO_NAMESPACES)
    memo: Memo = field(default_factory=Memo)
    extracted: dict[Hashable, tuple[LabelExtractor, tuple[tuple[Label, int], ...]]] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.namespaces)

    def select(self, selection: PodSelection) -> Mask:
        """Return which kinds *selection* speaks of."""
        return self.memo.get_or_compute(selection, lambda: self._select(selection))

    def select_in_namespace(self, requirements: tuple[Requirement, ...] | None, namespace: str) -> Mask:
        """Return which kinds of *namespace* meet *requirements*."""
        return self.select(PodSelection(requirements, "", (namespace,)))

    def extract_labels(self, name: Hashable, told: LabelExtractor) -> tuple[tuple[Label, int], ...]:
        """Return of each kind the label that *told* makes of its labels, where it does, and the kind's number.

        It is kept under *name*.
        """
        kept = self.extracted.get(name)
        if kept is None:
            kept = self.extracted[name] = told, _extract_labels(told, self.labels, 0)
        return kept[1]

    def with_anti_affinity(self) -> tuple[int, ...]:
        """Return the kinds that will not have some pods beside them."""
        return self.memo.get_or_compute(
            "averse", lambda: tuple(number for number, terms in enumerate(self.anti_affinity) if terms)
        )

    def _select(self, selection: PodSelection) -> Mask:
        mask: Mask = np.fromiter(
            (matches_namespace(selection, each, self.namespace_labels) for each in self.namespaces),
            dtype=np.bool_,
            count=len(self),
        )
        if selection.requirements is None:
            return np.zeros(len(self), dtype=np.bool_)
        for requirement in selection.requirements:
            mask &= self._match_requirement(requirement)
        return mask

    def _match_requirement(self, requirement: Requirement) -> Mask:
        return self.memo.get_or_compute(
            requirement,
            lambda: np.fromiter(
                (matches_requirement(requirement, each) for each in self.labels), dtype=np.bool_, count=len(self)
            ),
        )


@dataclass(frozen=True, slots=True, eq=False)
class PodGroups:
    """Rows: so many pods (*count*, of either sign) of the *kind* on the *node*, both by number.

    *aversions* is another object once a pod that will not have some others beside it has come or gone.
    """

    groups: GroupIndex
    kind: Ids
    node: Ids
    count: Ids
    aversions: object = field(default_factory=object)

    def count_by_node(self, kinds: Mask, nodes: int) -> Counts:
        """Return how many pods of *kinds* each of so many *nodes* has."""
        rows = kinds[self.kind]
        return np.bincount(self.node[rows], self.count[rows], nodes).astype(np.int64)

    def extract_labels(self, name: Hashable, told: LabelExtractor) -> frozenset[Label]:
        """Return the labels that `Kinds.told_by` tells of the pods."""
        listed = self.groups.extract_labels(name, told)
        if not listed:
            return frozenset()
        there = np.bincount(self.kind, self.count, len(self.groups)) > 0
        return frozenset(label for label, number in listed if there[number])


def matches_requirement(requirement: Requirement, labels: Labels) -> bool:
    """Whether *labels* meet one requirement; an unknown operator is met by none."""
    value = labels.get(requirement.key)
    match requirement.operator:
        case "In":
            return value is not None and value in requirement.values
        case "NotIn":
            return value is None or value not in requirement.values
        case "Exists":
            return value is not None
        case "DoesNotExist":
            return value is None
    return False


def matches_namespace(selection: PodSelection, namespace: str, scopes: NamespaceLabels = _NO_NAMESPACES) -> bool:
    """Whether *selection* speaks of the pods of *namespace*, by its labels in *scopes*.

    Of a namespace whose labels are not known, all but the name is taken as met: passing over a node that nothing
    forbids costs less than waiting for one that something does.
    """
    if namespace in selection.namespaces:
        return True
    wanted = selection.namespace_requirements
    if wanted is None:
        return False
    known = scopes.get(namespace)
    labels = {NAMESPACE_NAME_LABEL: namespace, **(known or {})}
    return all(
        matches_requirement(each, labels) for each in wanted if known is not None or each.key == NAMESPACE_NAME_LABEL
    )


def matches_pod(
    selection: PodSelection, namespace: str, labels: Labels, scopes: NamespaceLabels = _NO_NAMESPACES
) -> bool:
    """Whether *selection* speaks of a pod with *labels* in *namespace*."""
    return (
        selection.requirements is not None
        and matches_namespace(selection, namespace, scopes)
        and all(matches_requirement(each, labels) for each in selection.requirements)
    )


def with_namespace_labels(before: PodGroups, scopes: NamespaceLabels) -> PodGroups:
    """Return *before* with the labels of namespaces as they are now."""
    if scopes == before.groups.namespace_labels:
        return before
    return replace(before, groups=replace(before.groups, namespace_labels=scopes, memo=Memo()))


def group_pods(pods: Iterable[Pod], nodes: Mapping[str, int]) -> PodGroups:
    """Lay out the *pods*, on known *nodes* alone."""
    none = GroupIndex((), (), (), {})
    empty = np.zeros(0, dtype=np.int32)
    return apply_pod_changes(PodGroups(none, empty, empty, empty), ((1, pod) for pod in pods), nodes)


def group_pod_rows(
    namespace: tuple[Sequence[str], Ids], labels: tuple[Sequence[Labels], Ids], node: Ids
) -> PodGroups:
    """Lay out a pod for each row: names and their codes, label sets and their codes, and nodes (-1: not known)."""
    at = slice(None) if (node >= 0).all() else np.flatnonzero(node >= 0)
    width = max(len(labels[0]), 1)
    cells, kind = np.unique(namespace[1][at].astype(np.int64) * width + labels[1][at], return_inverse=True)
    found = [(namespace[0][cell // width], labels[0][cell % width]) for cell in cells.tolist()]
    kinds = GroupIndex(
        tuple(name for name, _ in found),
        tuple(carried for _, carried in found),
        ((),) * len(found),
        {(name, frozenset(carried.items()), ()): number for number, (name, carried) in enumerate(found)},
    )
    return PodGroups(kinds, kind.astype(np.int32), node[at], np.broadcast_to(np.int32(1), kind.shape))


def apply_pod_changes(before: PodGroups, steps: Iterable[tuple[int, Pod]], nodes: Mapping[str, int]) -> PodGroups:
    """Return *before* with one pod more (1) or less (-1) for each of *steps*."""
    kinds = before.groups
    fresh: dict[GroupKey, int] = {}
    found = array("i")  # a list of tuples takes long to become columns, and no other thread runs meanwhile
    labels: list[Labels] = []
    aversions = before.aversions
    for sign, pod in steps:
        node = nodes.get(pod.node, -1)
        if node < 0:
            continue
        if pod.anti_affinity:
            aversions = object()
        kind = (pod.namespace, frozenset(pod.labels.items()), pod.anti_affinity)
        number = kinds.index.get(kind, -1)
        if number < 0:
            number = fresh.get(kind, -1)
        if number < 0:
            number = fresh[kind] = len(kinds) + len(fresh)
            labels.append(pod.labels)
        found.extend((number, node, sign))
    if not found:
        return before
    more = np.frombuffer(found, dtype=np.intc).astype(np.int32, copy=False).reshape(-1, 3)
    if fresh:
        kinds = _extend_index(kinds, fresh, labels)
    columns = [
        np.concatenate((getattr(before, name), more[:, column]))
        for column, name in enumerate(("kind", "node", "count"))
    ]
    after = PodGroups(kinds, columns[0], columns[1], columns[2], aversions)
    return _compact(after) if len(after.kind) > 2 * int(after.count.sum()) + _COMPACTION_SLACK else after


def _extend_index(kinds: GroupIndex, fresh: Mapping[GroupKey, int], labels: Sequence[Labels]) -> GroupIndex:
    return GroupIndex(
        (*kinds.namespaces, *(namespace for namespace, _, _ in fresh)),
        (*kinds.labels, *labels),
        (*kinds.anti_affinity, *(apart for _, _, apart in fresh)),
        {**kinds.index, **fresh},
        kinds.anti_affinity_keys | _anti_affinity_keys(apart for _, _, apart in fresh),
        kinds.namespace_labels,
        extracted={
            name: (told, found + _extract_labels(told, labels, len(kinds)))
            for name, (told, found) in list(kinds.extracted.items())
        },
    )


def _extract_labels(told: LabelExtractor, labels: Iterable[Labels], first: int) -> tuple[tuple[Label, int], ...]:
    """Return what *told* makes of the *labels* of each kind, of which the *first* has this number."""
    return tuple((label, number) for number, each in enumerate(labels, first) if (label := told(each)) is not None)


def _anti_affinity_keys(apart: Iterable[tuple[PodSelection, ...]]) -> frozenset[str]:
    keys = set()
    for terms in apart:
        for term in terms:
            keys.update([each.key for each in term.requirements or ()] or [""])
    return frozenset(keys)


def _compact(old: PodGroups) -> PodGroups:
    """Add up rows of one kind and node, and forget kinds without a pod."""
    size = int(old.node.max(initial=0)) + 1
    cells, row = np.unique(old.kind.astype(np.int64) * size + old.node, return_inverse=True)
    count = np.bincount(row, old.count, len(cells)).astype(np.int32)
    there = count > 0
    kind, node = np.divmod(cells[there], size)
    left, renumbered = np.unique(kind, return_inverse=True)
    numbers = left.tolist()
    kinds = old.groups
    by_number = {number: key for key, number in kinds.index.items()}
    return PodGroups(
        GroupIndex(
            tuple(kinds.namespaces[each] for each in numbers),
            tuple(kinds.labels[each] for each in numbers),
            tuple(kinds.anti_affinity[each] for each in numbers),
            {by_number[each]: number for number, each in enumerate(numbers)},
            _anti_affinity_keys(kinds.anti_affinity[each] for each in numbers),
            kinds.namespace_labels,
        ),
        renumbered.astype(np.int32),
        node.astype(np.int32),
        count[there],
        old.aversions,
    )
