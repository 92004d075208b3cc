"""Parsing of pods: effective resource requests, owner, lifetime and required scheduling constraints."""

from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

import msgspec

from pipeline.errors import BadInput
from pipeline.objects import api_structs
from pipeline.objects.pod_resources import total_limits, total_requests
from pipeline.records import Labels, Pod, PodSelection, SelectorRequirement, SpreadConstraint

#: Value of `Pod.created` for a pod that does not exist yet, such as a manifest or a pod under admission.
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
#: Each condition of a rule is compared with all pods, so one pod could otherwise stall every other's advice.
MAX_CONDITIONS = 1000

_DECODER = msgspec.json.Decoder(api_structs.WirePod)


def parse_pod(raw: bytes | msgspec.Raw) -> Pod:
    """Parse a pod from JSON. Raises `BadInput` if it is malformed."""
    return _to_record(api_structs.decode(_DECODER, "pod", raw))


def pod_from_mapping(mapping: Mapping[str, Any]) -> Pod:
    """Parse a pod from a decoded mapping, such as a YAML document. Raises `BadInput` if it is malformed."""
    return _to_record(api_structs.convert(api_structs.WirePod, "pod", mapping))


def _to_record(pod: api_structs.WirePod) -> Pod:
    meta = pod.metadata or api_structs.Meta()
    spec = pod.spec or api_structs.PodSpec()
    status = pod.status or api_structs.PodStatus()
    namespace = meta.namespace or ""
    name = meta.name or meta.generate_name or ""
    try:
        requests = total_requests(spec, status)
        limits = total_limits(spec)
    except BadInput as error:
        raise BadInput(f"pod {namespace}/{name}: {error}") from None
    phase = status.phase or "Pending"
    owner = _controller(meta.owner_references)
    labels = meta.labels or {}
    affinity, anti_affinity = parse_required_affinity(spec.affinity, namespace, labels)
    spread = tuple(parse_spread_constraints(spec.topology_spread_constraints or (), labels))
    return Pod(
        namespace=namespace,
        name=name,
        uid=meta.uid or "",
        node=spec.node_name or "",
        phase=phase,
        labels=labels,
        annotations=meta.annotations or {},
        requests=requests,
        limits=limits,
        created=api_structs.to_utc(meta.creation_timestamp) or EPOCH,
        started=api_structs.to_utc(status.start_time or _binding_time(status)),
        ended=_end_time(status) if phase in ("Succeeded", "Failed") else None,
        owner_kind=owner.kind or "",
        owner_name=owner.name or "",
        tolerations=tuple(spec.tolerations or ()),
        priority=spec.priority or 0,
        affinity=affinity,
        anti_affinity=anti_affinity,
        spread=() if is_excessive(spread) else spread,
    )


def _controller(owners: list[api_structs.Owner] | None) -> api_structs.Owner:
    """Return the controlling owner, or else the first owner, because old pods do not mark the controller."""
    for owner in owners or ():
        if owner.controller:
            return owner
    return owners[0] if owners else api_structs.Owner()


def _binding_time(status: api_structs.PodStatus) -> datetime | None:
    """Return when the pod was bound to a node, which can be long after its creation."""
    for entry in status.conditions or ():
        if entry.type == "PodScheduled" and entry.status == "True":
            return entry.last_transition_time
    return None


def _end_time(status: api_structs.PodStatus) -> datetime | None:
    """Return when the last container finished, or the last condition change if no container ran."""
    finished = [
        entry.state.terminated.finished_at
        for entry in status.container_statuses or ()
        if entry.state and entry.state.terminated and entry.state.terminated.finished_at
    ]
    changes = [entry.last_transition_time for entry in status.conditions or () if entry.last_transition_time]
    return api_structs.to_utc(max(finished or changes, default=None))


def is_excessive(rules: Iterable[PodSelection | SpreadConstraint]) -> bool:
    """Return whether some rules of one pod have more than `MAX_CONDITIONS`, and must be ignored."""
    count = 0
    for rule in rules:
        count += 1 + len(rule.requirements or ())
        if isinstance(rule, PodSelection):
            count += len(rule.namespace_requirements or ())
    return count > MAX_CONDITIONS


def parse_required_affinity(
    spec: api_structs.Affinity | None, namespace: str, labels: Labels
) -> tuple[tuple[PodSelection, ...], tuple[PodSelection, ...]]:
    """Return the required affinity terms and anti-affinity terms of a pod."""
    if spec is None:
        return (), ()
    affinity, anti_affinity = (
        _required_terms(terms, namespace, labels) for terms in (spec.pod_affinity, spec.pod_anti_affinity)
    )
    return affinity, anti_affinity


def parse_preferred_affinity(
    affinity: Mapping[str, Any], namespace: str, labels: Labels
) -> Iterator[tuple[int, PodSelection]]:
    """Yield the preferred pod affinity terms in ``spec.affinity``. The weights of anti-affinity are negative."""
    for kind, sign in (("podAffinity", 1), ("podAntiAffinity", -1)):
        for entry in (affinity.get(kind) or {}).get("preferredDuringSchedulingIgnoredDuringExecution") or ():
            term = api_structs.convert(api_structs.ApiPodTerm, "pod", entry.get("podAffinityTerm"))
            yield sign * entry.get("weight", 0), _selection(term, namespace, labels)


def parse_spread_constraints(
    constraints: Iterable[api_structs.ApiSpreadConstraint], labels: Labels
) -> Iterator[SpreadConstraint]:
    """Yield the topology spread constraints that are required (``DoNotSchedule``)."""
    for constraint in constraints:
        if constraint.when_unsatisfiable in (None, "DoNotSchedule"):
            yield SpreadConstraint(
                requirements=_requirements(constraint.label_selector, labels, constraint.match_label_keys),
                topology_key=constraint.topology_key or "",
                max_skew=constraint.max_skew or 1,
                min_domains=constraint.min_domains or 1,
                honors_affinity=constraint.node_affinity_policy != "Ignore",
                honors_taints=constraint.node_taints_policy == "Honor",
            )


def _required_terms(terms: api_structs.PodTerms | None, namespace: str, labels: Labels) -> tuple[PodSelection, ...]:
    required = terms.required_during_scheduling_ignored_during_execution if terms is not None else None
    selections = tuple(_selection(term, namespace, labels) for term in required or ())
    return () if is_excessive(selections) else selections


def _selection(term: api_structs.ApiPodTerm, namespace: str, labels: Labels) -> PodSelection:
    """Convert a pod affinity term. Without namespaces or a namespace selector, it applies to the pod's namespace."""
    named = tuple(term.namespaces or ())
    selector = term.namespace_selector
    return PodSelection(
        requirements=_requirements(term.label_selector, labels, term.match_label_keys, term.mismatch_label_keys),
        topology_key=term.topology_key or "",
        namespaces=named if named or selector is not None else (namespace,),
        namespace_requirements=_requirements(selector, {}),
    )


def _requirements(
    selector: api_structs.Selector | None,
    labels: Labels,
    match_keys: Iterable[str] | None = None,
    mismatch_keys: Iterable[str] | None = None,
) -> tuple[SelectorRequirement, ...] | None:
    """Convert a label selector to a tuple of requirements, including ``matchLabelKeys`` and ``mismatchLabelKeys``."""
    if selector is None:
        return None
    return (
        *(SelectorRequirement(key, "In", (value,)) for key, value in sorted((selector.match_labels or {}).items())),
        *(
            SelectorRequirement(expression.key, expression.operator, tuple(expression.values or ()))
            for expression in selector.match_expressions or ()
        ),
        *(
            SelectorRequirement(key, operator, (labels[key],))
            for operator, keys in (("In", match_keys), ("NotIn", mismatch_keys))
            for key in dict.fromkeys(keys or ())
            if key in labels
        ),
    )
