"""The one way in which a pod is changed: what the user wrote stays, ours is added, and a second run changes nothing.

Required node terms are ORed and the expressions in one are ANDed, so our need is ANDed into each of the user's terms;
an added term would weaken their rule. A term without any requirement matches nothing and stays as it is: with ours in
it it would begin to match. Preferred terms go behind the user's own.

Terms to the affinity that Kubernetes reads: what is to be added to a pod, in plain JSON values.

Whether a pod that is asked about once more still has what it was given, though other nodes are the best by now.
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
    """*alternatives* is an OR of required node terms; of the others most are lists of terms. *node* "" sets none."""

    alternatives: tuple[Json, ...] = ()
    node_preferred: tuple[EncodedTerm, ...] = ()
    pod_required: tuple[EncodedTerm, ...] = ()
    pod_preferred: tuple[EncodedTerm, ...] = ()
    anti_required: tuple[EncodedTerm, ...] = ()
    anti_preferred: tuple[EncodedTerm, ...] = ()
    labels: dict[str, str | None] = field(default_factory=dict)
    tolerations: tuple[Json, ...] = ()
    node: str = ""


def collect_additions(terms: Iterable[ResolvedTerm], labels: dict[str, str | None]) -> Additions:
    """Sort *terms* into the lists of an affinity, each once; *labels* are the pod's own to set, None to remove."""
    needs: list[RequiredNodeTerm] = []
    fields: list[PodFields] = []
    lists: dict[str, list[EncodedTerm]] = {}
    prints: set[str] = set()
    for term in terms:
        if isinstance(term, RequiredNodeTerm):
            needs.append(term)
            continue
        if isinstance(term, PodFields):
            fields.append(term)
            continue
        rendered = term if isinstance(term, EncodedTerm) else term.encoded
        found = lists.setdefault(rendered.target, [])
        if rendered.fingerprint not in prints or rendered not in found:
            prints.add(rendered.fingerprint)
            found.append(rendered)
    return Additions(
        alternatives=_expand_alternatives(dict.fromkeys(needs)),
        labels={**labels, **{key: value for each in fields for key, value in each.labels.items()}},
        tolerations=tuple(toleration for each in fields for toleration in each.tolerations),
        node=next((each.node for each in fields if each.node), ""),
        **{name: tuple(found) for name, found in lists.items()},
    )


def _expand_alternatives(needs: Iterable[RequiredNodeTerm]) -> tuple[Json, ...]:
    """Multiply out: every need has to hold, each by one of its alternatives."""
    combined = [
        tuple(dict.fromkeys(expression for alternative in chosen for expression in alternative))
        for chosen in product(*(need.alternatives for need in needs))
    ]
    return tuple(node_term(chosen) for chosen in dict.fromkeys(combined) if chosen)


_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
_PARTS: Final = ("matchExpressions", "matchFields")
#: Where in an affinity the lists of `Additions` belong.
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
    """Return *pod* with *added* in it; *pod* itself is not changed.

    The annotation ``{prefix}/applied`` holds the fingerprints of what was added, by which a later run takes its own
    earlier terms out again; ``{prefix}/decision`` names the decision, ``{prefix}/expected`` the nodes on one of which
    the pod is *expected*: both are kept where the run changes nothing. With *raw* our terms stand in it as JSON text,
    which is quicker, and good for encoding alone. *prefix* None leaves no note: what is added is the pod's own from
    then on.
    """
    metadata, spec = _copy_field(pod, "metadata"), _copy_field(pod, "spec")
    annotations, labels = _copy_field(metadata, "annotations"), _copy_field(metadata, "labels")
    earlier = frozenset(str(annotations.get(f"{prefix}/applied", "")).split(",")) - {""}
    affinity, ours = _merge_affinity(_copy_field(spec, "affinity"), added, earlier, raw)
    for key, value in added.labels.items():
        if value is None:
            labels.pop(key, None)
        else:
            labels[key] = value
    if prefix is None:
        pass
    elif ours or any(added.labels.values()) or added.alternatives:
        annotations[f"{prefix}/applied"] = ",".join(ours)
        annotations.setdefault(f"{prefix}/decision", decision)
        if expected:
            annotations.setdefault(f"{prefix}/expected", expected)
    else:
        for note in ("applied", "decision", "expected"):
            annotations.pop(f"{prefix}/{note}", None)
    merged = dict(pod)
    _set_field(metadata, "labels", labels)
    _set_field(metadata, "annotations", annotations)
    _set_field(spec, "affinity", affinity)
    if more := [each for each in added.tolerations if each not in (spec.get("tolerations") or [])]:
        spec["tolerations"] = [*(spec.get("tolerations") or []), *more]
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
    """Return the merged affinity, and the fingerprints of our terms in it."""
    ours: list[str] = []
    if added.alternatives:
        node = _copy_field(affinity, "nodeAffinity")
        node[_REQUIRED] = _merge_required(node.get(_REQUIRED), added.alternatives)
        affinity["nodeAffinity"] = node
    for kind, strength, name in _LISTS:
        wanted: Sequence[EncodedTerm] = getattr(added, name)
        part = _copy_field(affinity, kind)
        standing: list[Json] = part.get(strength) or []
        if not wanted and not standing:
            continue
        kept = [term for term in standing if not earlier or fingerprint(term) not in earlier]
        new = [each for each in wanted if not kept or each.json not in kept]
        prints = [each.fingerprint for each in new]
        ours += prints
        if standing and sorted(map(fingerprint, standing)) == sorted([*map(fingerprint, kept), *prints]):
            continue  # all there already, wherever others have put theirs since
        if kept or new:
            part[strength] = [*kept, *(each.raw if raw else each.json for each in new)]
        else:
            del part[strength]
        _set_field(affinity, kind, part)
    return affinity, ours


def _merge_required(standing: Mapping[str, Any] | None, ours: Sequence[Json]) -> Json:
    """Return the user's required node terms, each with each of our alternatives."""
    if standing is None:
        return {"nodeSelectorTerms": [dict(each) for each in ours]}
    terms: list[Any] = []
    for term in standing.get("nodeSelectorTerms") or []:
        own = {part: (term or {}).get(part) or [] for part in _PARTS}
        if not any(own.values()) or any(
            all(each in own[part] for part, wanted in alternative.items() for each in wanted) for alternative in ours
        ):
            terms.append(term)
            continue
        terms += [{**term, **_conjoin(own, alternative)} for alternative in ours]
    return {**standing, "nodeSelectorTerms": terms}


def _conjoin(own: Mapping[str, Sequence[Json]], ours: Mapping[str, Sequence[Json]]) -> Json:
    """Return the parts of a node term that asks for all that *own* and *ours* ask for."""
    return {part: [*own[part], *(each for each in wanted if each not in own[part])] for part, wanted in ours.items()}


def _copy_field(parent: Mapping[str, Any], key: str) -> Json:
    return dict(parent.get(key) or {})


def _set_field(parent: Json, key: str, value: Json) -> None:
    """Set *key*, but leave out an empty object where there was none."""
    if value or parent.get(key):
        parent[key] = value


_REQUIRED_REPEATED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_PREFERRED_REPEATED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
_VOLATILE_PATHS: Final = ("/spec/affinity", "/metadata/annotations")


def still_has_applied_terms(
    pod: Mapping[str, Any], affinity: Mapping[str, Any], patch: Iterable[Mapping[str, Any]], prefix: str
) -> bool:
    """Whether *pod* holds every term that its annotations say it was given, and what is stated now anyway.

    *affinity* is what it would become by *patch*. What nodes have to have, labels, and all but the affinity must not
    differ; wishes and rules about other pods may, since these follow a cluster that changes from pod to pod.
    """
    metadata = pod.get("metadata") or {}
    given = str((metadata.get("annotations") or {}).get(f"{prefix}/applied", ""))
    if not given or not all(each["path"].startswith(_VOLATILE_PATHS) for each in patch):
        return False
    own = (pod.get("spec") or {}).get("affinity") or {}
    if _required_node_affinity(own) != _required_node_affinity(affinity):
        return False
    standing = {
        fingerprint(term)
        for kind in ("nodeAffinity", "podAffinity", "podAntiAffinity")
        for strength in (_REQUIRED_REPEATED, _PREFERRED_REPEATED)
        if (kind, strength) != ("nodeAffinity", _REQUIRED_REPEATED)
        for term in (own.get(kind) or {}).get(strength) or []
    }
    return standing.issuperset(given.split(","))


def _required_node_affinity(affinity: Mapping[str, Any]) -> object:
    return (affinity.get("nodeAffinity") or {}).get(_REQUIRED_REPEATED)
