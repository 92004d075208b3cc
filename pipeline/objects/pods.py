"""Pods: what the scheduler counts for one, who owns it, and when it lived.

Which other pods a pod's required affinity, anti-affinity and topology spread speak of.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

import msgspec

from pipeline.errors import BadInput
from pipeline.objects import wire
from pipeline.records import Labels, Pod, PodSelection, Requirement, SpreadConstraint


def parse_required_affinity(
    given: wire.Affinity | None, namespace: str, labels: Labels
) -> tuple[tuple[PodSelection, ...], tuple[PodSelection, ...]]:
    """Return the required affinity and anti-affinity terms of a pod with *labels* in *namespace*."""
    if given is None:
        return (), ()
    beside, apart = (
        _required_terms(each, namespace, labels) for each in (given.pod_affinity, given.pod_anti_affinity)
    )
    return beside, apart


def parse_spread_constraints(given: Iterable[wire.SpreadConstraint], labels: Labels) -> Iterator[SpreadConstraint]:
    """Yield the constraints that the scheduler must keep, not those that it only scores by."""
    for each in given:
        if each.when_unsatisfiable in (None, "DoNotSchedule"):
            yield SpreadConstraint(
                requirements=_requirements(each.label_selector, labels, each.match_label_keys),
                topology_key=each.topology_key or "",
                max_skew=each.max_skew or 1,
                min_domains=each.min_domains or 1,
                honors_affinity=each.node_affinity_policy != "Ignore",
                honors_taints=each.node_taints_policy == "Honor",
            )


def _required_terms(given: wire.PodTerms | None, namespace: str, labels: Labels) -> tuple[PodSelection, ...]:
    required = given.required_during_scheduling_ignored_during_execution if given is not None else None
    return tuple(_selection(term, namespace, labels) for term in required or ())


def _selection(term: wire.PodTerm, namespace: str, labels: Labels) -> PodSelection:
    """A term that names no namespaces in any way speaks of the pod's own."""
    named = tuple(term.namespaces or ())
    selector = term.namespace_selector
    return PodSelection(
        requirements=_requirements(term.label_selector, labels, term.match_label_keys, term.mismatch_label_keys),
        topology_key=term.topology_key or "",
        namespaces=named if named or selector is not None else (namespace,),
        namespace_requirements=_requirements(selector, {}),
    )


def _requirements(
    selector: wire.Selector | None,
    labels: Labels,
    same: Iterable[str] | None = None,
    other: Iterable[str] | None = None,
) -> tuple[Requirement, ...] | None:
    """Return what *selector* requires; of the keys *same* also the pod's own values, of *other* none of these."""
    if selector is None:
        return None
    return (
        *(Requirement(key, "In", (value,)) for key, value in sorted((selector.match_labels or {}).items())),
        *(
            Requirement(each.key, each.operator, tuple(each.values or ()))
            for each in selector.match_expressions or ()
        ),
        *(
            Requirement(key, operator, (labels[key],))
            for operator, keys in (("In", same), ("NotIn", other))
            for key in keys or ()
            if key in labels
        ),
    )


#: ``Pod.created`` of a pod that does not exist yet: a manifest, or one under admission.
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

_DECODER = msgspec.json.Decoder(wire.WirePod)
_NO_RESOURCES = wire.Resources()


def parse_pod(raw: bytes | msgspec.Raw) -> Pod:
    """Read one pod of a list, a watch event or an admission request."""
    return _to_record(wire.decode(_DECODER, "pod", raw))


def pod_from_mapping(mapping: Mapping[str, Any]) -> Pod:
    """Read one pod that is decoded already, as from YAML."""
    return _to_record(wire.convert(wire.WirePod, "pod", mapping))


def _to_record(given: wire.WirePod) -> Pod:
    meta = given.metadata or wire.Meta()
    spec = given.spec or wire.PodSpec()
    status = given.status or wire.PodStatus()
    namespace, name = meta.namespace or "", meta.name or meta.generate_name or ""
    try:
        requests = _requests(spec)
        limits = _limits(spec)
    except BadInput as error:
        raise BadInput(f"pod {namespace}/{name}: {error}") from None
    phase = status.phase or "Pending"
    owner = _controller(meta.owner_references)
    labels = meta.labels or {}
    beside, apart = parse_required_affinity(spec.affinity, namespace, labels)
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
        created=wire.to_utc(meta.creation_timestamp) or EPOCH,
        started=wire.to_utc(status.start_time),
        ended=_end_time(status) if phase in ("Succeeded", "Failed") else None,
        owner_kind=owner.kind or "",
        owner_name=owner.name or "",
        tolerations=tuple(spec.tolerations or ()),
        priority=spec.priority or 0,
        affinity=beside,
        anti_affinity=apart,
        spread=tuple(parse_spread_constraints(spec.topology_spread_constraints or (), labels)),
    )


def _controller(owners: list[wire.Owner] | None) -> wire.Owner:
    """The owner that manages the pod, else the first one (old pods do not mark it)."""
    for owner in owners or ():
        if owner.controller:
            return owner
    return owners[0] if owners else wire.Owner()


def _end_time(status: wire.PodStatus) -> datetime | None:
    """When the last container finished; of a pod that never ran one (evicted), its last change of condition."""
    finished = [
        each.state.terminated.finished_at
        for each in status.container_statuses or ()
        if each.state and each.state.terminated and each.state.terminated.finished_at
    ]
    changes = [each.last_transition_time for each in status.conditions or () if each.last_transition_time]
    return wire.to_utc(max(finished or changes, default=None))


def _requests(spec: wire.PodSpec) -> dict[str, float]:
    """What the scheduler counts; a container's limit stands for a request that it does not make."""
    own = (spec.resources or _NO_RESOURCES).requests
    total = _effective_total(spec, _container_requests)
    if own:
        total.update(wire.parse_amounts("spec.resources.requests", own))
    return _add(total, wire.parse_amounts("spec.overhead", spec.overhead))


def _limits(spec: wire.PodSpec) -> dict[str, float]:
    """The pod's limits, a resource that some container may use without limit left out."""
    each = [_container_limits("spec.containers", one) for one in spec.containers or ()]
    bounded = set.intersection(*(set(one) for one in each)) if each else set()
    total = {name: amount for name, amount in _effective_total(spec, _container_limits).items() if name in bounded}
    total.update(wire.parse_amounts("spec.resources.limits", (spec.resources or _NO_RESOURCES).limits))
    overhead = wire.parse_amounts("spec.overhead", spec.overhead)
    return _add(total, {name: amount for name, amount in overhead.items() if name in total})


def _container_requests(where: str, container: wire.Container) -> dict[str, float]:
    given = container.resources
    if given is None:
        return {}
    field = f"{where}[{container.name}].resources"
    return {
        **wire.parse_amounts(f"{field}.limits", given.limits),
        **wire.parse_amounts(f"{field}.requests", given.requests),
    }


def _container_limits(where: str, container: wire.Container) -> dict[str, float]:
    if container.resources is None:
        return {}
    return wire.parse_amounts(f"{where}[{container.name}].resources.limits", container.resources.limits)


def _effective_total(
    spec: wire.PodSpec, needs: Callable[[str, wire.Container], dict[str, float]]
) -> dict[str, float]:
    """Containers and sidecars together, or the largest step of the initialisation, resource by resource.

    A sidecar is an init container with restartPolicy Always: it runs on from its turn, so a later init container
    runs beside it (Kubernetes enhancement 753).
    """
    running: dict[str, float] = {}
    for container in spec.containers or ():
        _add(running, needs("spec.containers", container))
    if not spec.init_containers:
        return running
    sidecars: dict[str, float] = {}
    peak: dict[str, float] = {}
    for container in spec.init_containers:
        own = needs("spec.initContainers", container)
        if container.restart_policy == "Always":
            _add(sidecars, own)
            step = sidecars
        else:
            step = _add(dict(own), sidecars)
        for name, amount in step.items():
            peak[name] = max(peak.get(name, 0.0), amount)
    _add(running, sidecars)
    for name, amount in peak.items():
        running[name] = max(running.get(name, 0.0), amount)
    return running


def _add(total: dict[str, float], more: Mapping[str, float]) -> dict[str, float]:
    for name, amount in more.items():
        total[name] = total.get(name, 0.0) + amount
    return total
