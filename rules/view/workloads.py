"""The workloads that are not functions: their label selectors, and the lookup of a pod's workload.

The rules index such a workload like a function, under its name ``namespace/kind/name``. They select its pods with its
owner's selector instead of a function label.
"""

from collections.abc import Container, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from featurestore.records.subjects import Subjects, has_platform_label
from pipeline.objects import api_structs
from pipeline.objects.workloads import KINDS, Workload, identify_workload
from pipeline.records import Labels, SelectorRequirement
from pipeline.workload_names import WorkloadName
from rules.view.labels import is_valid_label_value
from rules.view.pod_groups import matches_requirement


@dataclass(frozen=True, slots=True)
class LabelSelector:
    """A Kubernetes label selector: its ``matchLabels`` as sorted pairs, and its ``matchExpressions``."""

    labels: tuple[tuple[str, str], ...] = ()
    requirements: tuple[SelectorRequirement, ...] = ()

    @classmethod
    def parse(cls, selector: str | Mapping[str, Any] | None) -> LabelSelector | None:
        """Parse a selector from JSON text or a mapping. Return None if it is missing, malformed or empty."""
        try:
            decoded = msgspec.json.decode(selector) if isinstance(selector, str) else selector
            wire = msgspec.convert(decoded, api_structs.Selector)
        except msgspec.MsgspecError:
            return None
        labels = tuple(sorted((wire.match_labels or {}).items()))
        requirements = tuple(
            SelectorRequirement(entry.key, entry.operator, tuple(entry.values or ()))
            for entry in wire.match_expressions or ()
        )
        # An invalid value would make the API server reject each pod that gets a term with this selector.
        values = (*(value for _, value in labels), *(value for entry in requirements for value in entry.values))
        return (
            cls(labels, requirements) if (labels or requirements) and all(map(is_valid_label_value, values)) else None
        )

    @property
    def keys(self) -> frozenset[str]:
        """The label keys that the selector reads."""
        return frozenset((*(key for key, _ in self.labels), *(entry.key for entry in self.requirements)))

    def matches(self, labels: Labels) -> bool:
        """Return whether the selector matches a pod with these labels."""
        return all(labels.get(key) == value for key, value in self.labels) and all(
            matches_requirement(requirement, labels) for requirement in self.requirements
        )


def parse_workload_name(name: str) -> Workload | None:
    """Split ``namespace/kind/name``. Return None for another form. An unusual kind stays in lower case."""
    parts = WorkloadName.parse(name)
    if not parts.kind:
        return None
    return Workload(parts.namespace, KINDS.get(parts.kind, parts.kind), parts.name)


class Workloads:
    """The workloads that the model knows, other than functions with bare pods.

    Attributes:
        names: The workloads' names.
        selectors: The selector of each workload for which the Kubernetes API provided one.
        subjects: The functions that the workloads run.
        declared: The functions that are known only from an imported profile.
    """

    def __init__(
        self,
        names: frozenset[str],
        selectors: Mapping[str, LabelSelector],
        subjects: Subjects | None = None,
        declared: frozenset[str] = frozenset(),
    ) -> None:
        self.names = names
        self.selectors = selectors
        self.subjects = subjects or Subjects()
        self.declared = declared
        self._by_label: dict[tuple[str, str, str], list[str]] = {}
        for name, selector in selectors.items():
            if selector.labels:
                self._by_label.setdefault((WorkloadName.parse(name).namespace, *selector.labels[0]), []).append(name)

    def find(self, namespace: str, pod: str, labels: Labels, owner_kind: str = "", owner_name: str = "") -> str:
        """Return a pod's known workload, its imported profile or its new function's workload, or an empty string.

        The name follows from the pod's owner, so it is always in the pod's namespace. Selectors decide if the pod has
        no owner, or if the top owner is a custom resource, which the pod does not name.
        """
        is_function = has_platform_label(labels)
        if not (self.names or self.declared or is_function):
            return ""
        workload = identify_workload(namespace, pod, labels, owner_kind, owner_name)
        if workload.key in self.names:
            return workload.key
        for name in (workload.key, f"{namespace}/{workload.name}"):
            if name in self.declared:
                return name
        excluded_kinds: Container[str] = KINDS if owner_kind else ()
        matches = [
            candidate
            for key, value in labels.items()
            for candidate in self._by_label.get((namespace, key, value), ())
            if WorkloadName.parse(candidate).kind not in excluded_kinds and self.selectors[candidate].matches(labels)
        ]
        if len(matches) == 1:
            return matches[0]
        return workload.key if is_function and workload.kind in KINDS.values() else ""
