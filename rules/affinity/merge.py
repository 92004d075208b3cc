"""Merges the advisor's affinity terms into a pod. The user's terms are preserved, and a second merge changes nothing.

Required node terms are ORed, and the expressions within a term are ANDed. An extra term would weaken the user's
constraint, so our expressions are added to each of the user's terms. An empty term matches no node and stays empty.
Preferred terms are appended after the user's.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import Any, Final

from rules.framework.advice import (
    EncodedTerm,
    Json,
    PodFields,
    RequiredNodeTerm,
    ResolvedTerm,
    fingerprint,
    node_term,
)


@dataclass(frozen=True, slots=True)
class Additions:
    """The affinity terms, labels, tolerations and node name that the advisor adds to a pod.

    Attributes:
        alternatives: Required node terms, of which a node must match one.
        labels: Labels to set. None removes a label.
        annotations: Annotations to set. None removes an annotation.
        tolerations: Tolerations to append.
        node: The ``nodeName`` to set, or an empty string.
    """

    alternatives: tuple[Json, ...] = ()
    node_preferred: tuple[EncodedTerm, ...] = ()
    pod_required: tuple[EncodedTerm, ...] = ()
    pod_preferred: tuple[EncodedTerm, ...] = ()
    anti_required: tuple[EncodedTerm, ...] = ()
    anti_preferred: tuple[EncodedTerm, ...] = ()
    labels: dict[str, str | None] = field(default_factory=dict)
    annotations: dict[str, str | None] = field(default_factory=dict)
    tolerations: tuple[Json, ...] = ()
    node: str = ""


def collect_additions(
    terms: Iterable[ResolvedTerm], labels: dict[str, str | None], annotations: Mapping[str, str | None] | None = None
) -> Additions:
    """Group the rules' affinity terms by the pod field that they go into, and remove duplicates."""
    required: list[RequiredNodeTerm] = []
    fields: list[PodFields] = []
    lists: dict[str, list[EncodedTerm]] = {}
    fingerprints: set[str] = set()
    for term in terms:
        if isinstance(term, RequiredNodeTerm):
            required.append(term)
            continue
        if isinstance(term, PodFields):
            fields.append(term)
            continue
        encoded = term if isinstance(term, EncodedTerm) else term.encoded
        entries = lists.setdefault(encoded.target, [])
        if encoded.fingerprint not in fingerprints or encoded not in entries:
            fingerprints.add(encoded.fingerprint)
            entries.append(encoded)
    return Additions(
        alternatives=_expand_alternatives(dict.fromkeys(required)),
        labels={**labels, **{key: value for extra in fields for key, value in extra.labels.items()}},
        annotations=dict(annotations or {}),
        tolerations=tuple(toleration for extra in fields for toleration in extra.tolerations),
        node=next((extra.node for extra in fields if extra.node), ""),
        **{name: tuple(entries) for name, entries in lists.items()},
    )


def _expand_alternatives(terms: Iterable[RequiredNodeTerm]) -> tuple[Json, ...]:
    """Combine required node affinities into ``nodeSelectorTerms``: one per way to pick an alternative from each."""
    combined = [
        tuple(dict.fromkeys(expression for alternative in chosen for expression in alternative))
        for chosen in product(*(term.alternatives for term in terms))
    ]
    return tuple(node_term(chosen) for chosen in dict.fromkeys(combined) if chosen)


_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
_PARTS: Final = ("matchExpressions", "matchFields")
#: The location in a pod's affinity of each list in `Additions`.
_LISTS: Final = (
    ("nodeAffinity", _PREFERRED, "node_preferred"),
    ("podAffinity", _REQUIRED, "pod_required"),
    ("podAffinity", _PREFERRED, "pod_preferred"),
    ("podAntiAffinity", _REQUIRED, "anti_required"),
    ("podAntiAffinity", _PREFERRED, "anti_preferred"),
)


def merge_into_pod(
    pod: Mapping[str, Any],
    added: Additions,
    *,
    prefix: str | None,
    decision: str = "",
    expected: str = "",
    raw: bool = False,
) -> Json:
    """Return a copy of a pod with the advisor's affinity terms, labels and tolerations merged in.

    The annotation ``{prefix}/applied`` lists the fingerprints of the added terms, so that a later merge can replace
    them. ``{prefix}/decision`` (the decision ID) and ``{prefix}/expected`` (the comma-separated nodes on which the
    pod is expected) are updated only if the pod changes. If `prefix` is None, there are no annotations, and the terms
    count as the user's later.

    `raw` inserts the terms as pre-encoded JSON. This is faster, but the result can only be encoded.
    """
    metadata = _copy_field(pod, "metadata")
    spec = _copy_field(pod, "spec")
    annotations = _copy_field(metadata, "annotations")
    labels = _copy_field(metadata, "labels")
    earlier = frozenset(str(annotations.get(f"{prefix}/applied", "")).split(",")) - {""}
    affinity, fingerprints = _merge_affinity(_copy_field(spec, "affinity"), added, earlier, raw)
    for entries, changes in ((labels, added.labels), (annotations, added.annotations)):
        for key, value in changes.items():
            if value is None:
                entries.pop(key, None)
            else:
                entries[key] = value
    if prefix is None:
        pass
    elif fingerprints or any(added.labels.values()) or added.alternatives:
        annotations[f"{prefix}/applied"] = ",".join(fingerprints)
        annotations.setdefault(f"{prefix}/decision", decision)
        if expected:
            annotations.setdefault(f"{prefix}/expected", expected)
    else:
        for name in ("applied", "decision", "expected"):
            annotations.pop(f"{prefix}/{name}", None)
    merged = dict(pod)
    _set_field(metadata, "labels", labels)
    _set_field(metadata, "annotations", annotations)
    _set_field(spec, "affinity", affinity)
    if missing := [
        toleration for toleration in added.tolerations if toleration not in (spec.get("tolerations") or [])
    ]:
        spec["tolerations"] = [*(spec.get("tolerations") or []), *missing]
    if added.node:
        spec["nodeName"] = added.node
    _set_field(merged, "metadata", metadata)
    _set_field(merged, "spec", spec)
    if merged == pod:
        return merged
    if prefix is not None and f"{prefix}/decision" in annotations:
        annotations[f"{prefix}/decision"] = decision
        if expected:
            annotations[f"{prefix}/expected"] = expected
        else:
            annotations.pop(f"{prefix}/expected", None)
    return merged


def _merge_affinity(affinity: Json, added: Additions, earlier: frozenset[str], raw: bool) -> tuple[Json, list[str]]:
    """Return the merged affinity and the added terms' fingerprints. `earlier` has those of the previous merge."""
    applied: list[str] = []
    if added.alternatives:
        node = _copy_field(affinity, "nodeAffinity")
        node[_REQUIRED] = _merge_required(node.get(_REQUIRED), added.alternatives)
        affinity["nodeAffinity"] = node
    for kind, strength, name in _LISTS:
        wanted: Sequence[EncodedTerm] = getattr(added, name)
        part = _copy_field(affinity, kind)
        existing: list[Json] = part.get(strength) or []
        if not wanted and not existing:
            continue
        user_terms = [term for term in existing if not earlier or fingerprint(term) not in earlier]
        new = [added_term for added_term in wanted if not user_terms or added_term.json not in user_terms]
        fingerprints = [added_term.fingerprint for added_term in new]
        applied += fingerprints
        if existing and sorted(map(fingerprint, existing)) == sorted([*map(fingerprint, user_terms), *fingerprints]):
            continue  # The list has the same terms already, possibly in another order.
        if user_terms or new:
            part[strength] = [*user_terms, *(added_term.raw if raw else added_term.json for added_term in new)]
        else:
            del part[strength]
        _set_field(affinity, kind, part)
    return affinity, applied


def _merge_required(existing: Mapping[str, Any] | None, alternatives: Sequence[Json]) -> Json:
    """AND each of the user's required node terms with each of the advisor's `alternatives`."""
    if existing is None:
        return {"nodeSelectorTerms": [dict(item) for item in alternatives]}
    terms: list[Any] = []
    for term in existing.get("nodeSelectorTerms") or []:
        user_parts = {part: (term or {}).get(part) or [] for part in _PARTS}
        if not any(user_parts.values()) or any(
            all(item in user_parts[part] for part, wanted in alternative.items() for item in wanted)
            for alternative in alternatives
        ):
            terms.append(term)
            continue
        terms += [{**term, **_conjoin(user_parts, alternative)} for alternative in alternatives]
    return {**existing, "nodeSelectorTerms": terms}


def _conjoin(first: Mapping[str, Sequence[Json]], second: Mapping[str, Sequence[Json]]) -> Json:
    """Combine two node selector terms into one that has the expressions and fields of both."""
    return {
        part: [*first[part], *(item for item in wanted if item not in first[part])] for part, wanted in second.items()
    }


def _copy_field(parent: Mapping[str, Any], key: str) -> Json:
    return dict(parent.get(key) or {})


def _set_field(parent: Json, key: str, value: Json) -> None:
    """Set ``parent[key]`` to `value`, unless that would only add an empty JSON object to the pod."""
    if value or parent.get(key):
        parent[key] = value


_VOLATILE_PATHS: Final = ("/spec/affinity", "/metadata/annotations")


def still_has_applied_terms(
    pod: Mapping[str, Any], affinity: Mapping[str, Any], patch: Iterable[Mapping[str, Any]], prefix: str
) -> bool:
    """Return whether a pod that the webhook has already patched needs no new patch.

    The pod must still have every term in its ``applied`` annotation. The new `patch`, which would result in
    `affinity`, may differ in preferred terms and in pod affinity, which follow the changing cluster, but not in
    required node affinity, labels or other fields. It also must not drop required anti-affinity, which another
    webhook's change may have made unsafe.
    """
    metadata = pod.get("metadata") or {}
    applied = (metadata.get("annotations") or {}).get(f"{prefix}/applied")
    if applied is None or not all(operation["path"].startswith(_VOLATILE_PATHS) for operation in patch):
        return False
    current = (pod.get("spec") or {}).get("affinity") or {}
    if _required_node_affinity(current) != _required_node_affinity(affinity):
        return False
    if not set(_required_anti_affinity(current)) <= set(_required_anti_affinity(affinity)):
        return False
    present = {
        fingerprint(term)
        for kind in ("nodeAffinity", "podAffinity", "podAntiAffinity")
        for strength in (_REQUIRED, _PREFERRED)
        if (kind, strength) != ("nodeAffinity", _REQUIRED)
        for term in (current.get(kind) or {}).get(strength) or []
    }
    return present.issuperset(filter(None, applied.split(",")))


def _required_anti_affinity(affinity: Mapping[str, Any]) -> list[str]:
    return [fingerprint(term) for term in (affinity.get("podAntiAffinity") or {}).get(_REQUIRED) or []]


def _required_node_affinity(affinity: Mapping[str, Any]) -> object:
    return (affinity.get("nodeAffinity") or {}).get(_REQUIRED)
