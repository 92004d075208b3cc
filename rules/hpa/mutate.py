"""The action on manifests: what intents ask for is written into the objects that they name, all of it or nothing.

The action on one pod specification: what its containers request, where it may run; all of it or nothing.
"""

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from pipeline.records import POD_TEMPLATE_PATHS
from rules.hpa import amounts
from rules.hpa.amounts import Contradiction
from rules.hpa.model import Consumer
from rules.hpa.requirements import ConsumerRequirement, PodRequirements, Workload, build_workload, merge_requirements

_REQUESTS: Final = "requests"
_LIMITS: Final = "limits"


def check_pod_spec(spec: Mapping[str, Any], needs: PodRequirements, what: str) -> None:
    """Raise `Contradiction` where *needs* cannot be written into the pod *spec* of *what*."""
    names = [str(each.get("name")) for each in iter_containers(spec)]
    for name in needs.containers:
        if name not in names:
            initial = any(each.get("name") == name for each in spec.get("initContainers") or ())
            why = f"{name!r} only initialises the pod" if initial else f"no container {name!r}"
            raise Contradiction(f"{what}: {why}; there are {', '.join(names) or 'none'}")
    for each in iter_containers(spec):
        for resource, (least, most) in needs.containers.get(str(each.get("name")), {}).items():
            _check_limit(each, resource, least, most, what)
    standing = spec.get("nodeSelector") or {}
    for key, value in needs.labels.items():
        if key in standing and standing[key] != value:
            raise Contradiction(f"{what}: nodeSelector {key} is {standing[key]!r} and has to be {value!r}")
        if not _affinity_allows(spec, key, value):
            raise Contradiction(f"{what}: its required node affinity forbids {key}={value}")


def _check_limit(container: Mapping[str, Any], resource: str, least: int, most: int | None, what: str) -> None:
    if most is not None:
        return
    limit = ((container.get("resources") or {}).get(_LIMITS) or {}).get(resource)
    where = f"{what}: container {container.get('name')}: resources.limits.{resource}"
    if limit is not None and amounts.parse_manifest_quantity(resource, limit, where) < least:
        raise Contradiction(f"{where} {limit} is less than the request of {amounts.format_amount(resource, least)}")


def mutate_pod_spec(spec: MutableMapping[str, Any], needs: PodRequirements, text: Callable[[str], str] = str) -> None:
    """Write *needs* into the pod *spec*, which `check` found possible; amounts that stand already are left alone.

    Node labels go into the nodeSelector, and what else is there stays as it is. A second time changes nothing. *text*
    makes the values that are written.
    """
    listed = _unshare(spec, "containers") if needs.containers else []
    for number, each in enumerate(listed):
        wanted = needs.containers.get(str(each.get("name"))) if isinstance(each, Mapping) else None
        if not wanted:
            continue
        resources = _unshare(_unshare(listed, number), "resources")
        for side in (_REQUESTS, _LIMITS):
            _set_resources(resources, side, wanted, f"container {each.get('name')}", text)
    if needs.labels:
        selector = _unshare(spec, "nodeSelector")
        for key, value in needs.labels.items():
            if selector.get(key) != value:
                selector[key] = text(value)


def _unshare(parent: Any, key: Any) -> Any:
    """Give *parent* a mapping or list of its own at *key* and return it.

    What stands there may be shared: aliases of YAML stand for one object in several places. Where nothing stands, a
    mapping is begun.
    """
    there = parent.get(key) if isinstance(parent, Mapping) else parent[key]
    parent[key] = found = {} if there is None else copy.copy(there)
    return found


def iter_containers(spec: Mapping[str, Any]) -> Iterator[MutableMapping[str, Any]]:
    """Yield the containers of a pod *spec*, but for those that initialise it."""
    found = spec.get("containers")
    yield from (each for each in found if isinstance(each, MutableMapping)) if isinstance(found, list) else ()


def _set_resources(
    resources: MutableMapping[str, Any],
    side: str,
    wanted: Mapping[str, tuple[int, int | None]],
    container: str,
    text: Callable[[str], str],
) -> None:
    both = {name: least if side == _REQUESTS else most for name, (least, most) in wanted.items()}
    asked = {name: counted for name, counted in both.items() if counted is not None}
    if not asked:
        return
    standing = _unshare(resources, side)
    for name, counted in asked.items():
        where = f"{container}: resources.{side}.{name}"
        if name not in standing or amounts.parse_manifest_quantity(name, standing[name], where) != counted:
            standing[name] = text(amounts.format_amount(name, counted))


def _affinity_allows(spec: Mapping[str, Any], key: str, value: str) -> bool:
    """Whether some required node term lets the pod onto nodes that carry the label."""
    node = (spec.get("affinity") or {}).get("nodeAffinity") or {}
    required = node.get("requiredDuringSchedulingIgnoredDuringExecution")
    if not required:
        return True
    terms = required.get("nodeSelectorTerms") or []
    return any(all(_holds(each, value) for each in _expressions_for_key(term, key)) for term in terms)


def _expressions_for_key(term: Mapping[str, Any] | None, key: str) -> Iterator[Mapping[str, Any]]:
    return (each for each in (term or {}).get("matchExpressions") or [] if each.get("key") == key)


def _holds(expression: Mapping[str, Any], value: str) -> bool:
    values = expression.get("values") or []
    match expression.get("operator"):
        case "In":
            return value in values
        case "NotIn":
            return value not in values
        case "DoesNotExist":
            return False
        case _:
            return True


def pod_warnings(spec: Mapping[str, Any], needs: PodRequirements, what: str) -> Iterator[str]:
    """Yield what is to be said of a changed pod *spec*: its class of service, exclusive cores, huge pages."""
    guaranteed = _is_guaranteed(spec)
    for each in iter_containers(spec):
        name = str(each.get("name"))
        wanted = needs.containers.get(name, {})
        if any(resource.startswith("hugepages-") for resource in wanted) and not (
            container_resources(each, _REQUESTS).keys() & {"cpu", "memory"}
        ):
            yield f"{what}: container {name}: huge pages need a request of cpu or memory in the same container"
        least, most = wanted.get("cpu", (0, None))
        if not least or least != most or least % 1000:
            continue
        if not guaranteed:
            yield (
                f"{what}: container {name}: exclusive cores not granted: the pod is not of class Guaranteed, which "
                "needs equal requests and limits of cpu and memory in every container"
            )
    if guaranteed and needs.containers:
        shared = [
            str(each.get("name")) for each in iter_containers(spec)
            if needs.containers.get(str(each.get("name")), {}).get("cpu", (0, None))[0] % 1000
        ]  # fmt: skip
        for name in shared:
            yield f"{what}: container {name}: cpu is no whole number: Guaranteed, but from the shared pool of cores"


def gets_exclusive_cores(spec: Mapping[str, Any], container: str) -> bool:
    """Whether a kubelet that pins cores (CPU manager, static policy) would give *container* cores of its own."""
    for each in iter_containers(spec):
        if each.get("name") == container:
            cpu = container_resources(each, _REQUESTS).get("cpu", 0)
            return _is_guaranteed(spec) and cpu > 0 and cpu % 1000 == 0
    return False


def _is_guaranteed(spec: Mapping[str, Any]) -> bool:
    """https://kubernetes.io/docs/concepts/workloads/pods/pod-qos/: equal cpu and memory in every container."""
    every = [
        *iter_containers(spec),
        *(each for each in spec.get("initContainers") or [] if isinstance(each, Mapping)),
    ]
    return bool(every) and all(_has_equal_limits(each) for each in every)


def _has_equal_limits(container: Mapping[str, Any]) -> bool:
    limits = container_resources(container, _LIMITS)
    requests = {**limits, **container_resources(container, _REQUESTS)}
    return all(limits.get(name, 0) > 0 and requests[name] == limits[name] for name in ("cpu", "memory"))


def container_resources(container: Mapping[str, Any], side: str) -> dict[str, int]:
    """Return what a container states on one *side*, ``requests`` or ``limits``."""
    given = (container.get("resources") or {}).get(side) or {}
    return {
        name: amounts.parse_manifest_quantity(
            name, amount, f"container {container.get('name')}: resources.{side}.{name}"
        )
        for name, amount in given.items()
        if amount is not None
    }


GrantedRequirements = Callable[[Workload], Iterable[ConsumerRequirement]]


@dataclass(frozen=True, slots=True, eq=False)
class MutationResult:
    """The changed copies of the manifests, in their order, and what is to be said of them."""

    manifests: tuple[Any, ...]
    warnings: tuple[str, ...]


def mutate_manifests(
    manifests: Sequence[Any],
    consumers: Iterable[Consumer],
    cluster: str,
    granted: GrantedRequirements,
    make_scalar: Callable[[str], str] = str,
) -> MutationResult:
    """Return *manifests* for *cluster* with what *consumers* need; *chosen* says which wishes the cluster has.

    Mappings and lists are copied as what they are and changed in place, so that a reader's own kinds keep what they
    remember of the text; *text* makes the values that are written. Raises `Contradiction` where a consumer's object
    is not there or cannot be changed so, and `BadInput` for a quantity of a manifest that is none; the given
    manifests are never changed.
    """
    changed = copy.deepcopy(list(manifests))
    objects = [each for document in changed for each in iter_objects(document)]
    by_object: dict[int, list[Consumer]] = {}
    for consumer in consumers:
        if consumer.requirements:
            by_object.setdefault(_find_object(objects, consumer, cluster), []).append(consumer)
    warnings: list[str] = []
    for number, found in sorted(by_object.items()):
        warnings += _mutate_object(objects[number], found, granted, make_scalar)
    return MutationResult(tuple(changed), tuple(warnings))


def iter_objects(document: Any) -> Iterator[MutableMapping[str, Any]]:
    """Yield the objects of a document; lists are opened, what is no object is passed over."""
    if isinstance(document, list):
        for each in document:
            yield from iter_objects(each)
    elif isinstance(document, MutableMapping):
        items = document.get("items")
        if isinstance(items, list) and str(document.get("kind", "List")).endswith("List"):
            yield from iter_objects(items)
        else:
            yield document


def _find_object(objects: Sequence[Mapping[str, Any]], consumer: Consumer, cluster: str) -> int:
    found = [number for number, each in enumerate(objects) if _is_target(each, consumer)]
    if len(found) == 1:
        return found[0]
    why = "is not among the manifests" if not found else "stands more than once among the manifests"
    raise Contradiction(
        f"{consumer.kind} {consumer.object} of application {consumer.app} for cluster {cluster} {why} "
        f"(consumer {consumer.name})"
    )


def _is_target(manifest: Mapping[str, Any], consumer: Consumer) -> bool:
    metadata = manifest.get("metadata")
    if not isinstance(metadata, Mapping):
        return False
    namespace = metadata.get("namespace")
    return (
        manifest.get("kind") == consumer.kind
        and metadata.get("name") == consumer.object
        and (not namespace or not consumer.namespace or namespace == consumer.namespace)
    )


def _mutate_object(
    manifest: MutableMapping[str, Any],
    consumers: Sequence[Consumer],
    chosen: GrantedRequirements,
    text: Callable[[str], str],
) -> Iterator[str]:
    first = consumers[0]
    what = f"{first.kind} {first.object}"
    apps = ", ".join(sorted({each.app for each in consumers}))
    load = build_workload(apps, first.kind, first.namespace, first.object, consumers)
    spec = _pod_spec(manifest, what)
    wanted = merge_requirements((*load.mandatory, *chosen(load)))
    check_pod_spec(spec, wanted, what)
    mutate_pod_spec(spec, wanted, text)
    yield from pod_warnings(spec, wanted, what)
    replicas = (manifest.get("spec") or {}).get("replicas")
    if isinstance(replicas, int) and replicas > load.replicas:
        yield f"{what}: has {replicas} replicas, while room is looked for {load.replicas} (spec.consumer.replicas)"


def _pod_spec(manifest: MutableMapping[str, Any], what: str) -> MutableMapping[str, Any]:
    kind = str(manifest.get("kind"))
    if kind != "Pod" and kind not in POD_TEMPLATE_PATHS:
        raise Contradiction(
            f"{what}: kind {kind} has no pods that are known; there are Pod, {', '.join(POD_TEMPLATE_PATHS)}"
        )
    path = (*POD_TEMPLATE_PATHS.get(kind, ()), "spec")
    found = manifest
    for step in path:
        if not isinstance(found.get(step), MutableMapping):
            raise Contradiction(f"{what}: {'.'.join(path)}: missing or no object")
        found = _unshare(found, step)
    return found
