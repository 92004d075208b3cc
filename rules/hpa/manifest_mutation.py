"""Write the resources and node labels that hardware intents require into manifests and pod specs.

Changes are all-or-nothing and idempotent.
"""

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from pipeline.records import POD_TEMPLATE_PATHS
from rules.hpa import resource_quantities
from rules.hpa.model import PodConsumer
from rules.hpa.requirement_merging import (
    ConsumerRequirement,
    MergedWorkload,
    PodRequirements,
    build_workload,
    merge_requirements,
)
from rules.hpa.resource_quantities import Contradiction
from rules.view.labels import matches_label

_REQUESTS: Final = "requests"
_LIMITS: Final = "limits"
GrantedRequirements = Callable[[MergedWorkload], Iterable[ConsumerRequirement]]


def check_pod_spec(spec: Mapping[str, Any], requirements: PodRequirements, owner: str) -> None:
    """Raise `Contradiction` if the requirements conflict with a pod spec. `owner` prefixes the message."""
    names = [str(container.get("name")) for container in iter_containers(spec)]
    for name in requirements.containers:
        if name not in names:
            is_init = any(container.get("name") == name for container in spec.get("initContainers") or ())
            problem = f"{name!r} is an init container" if is_init else f"no container {name!r}"
            raise Contradiction(f"{owner}: {problem}; the containers are {', '.join(names) or 'none'}")
    for container in iter_containers(spec):
        for resource, (request, limit) in requirements.containers.get(str(container.get("name")), {}).items():
            _check_limit(container, resource, request, limit, owner)
    selector = spec.get("nodeSelector") or {}
    for key, value in requirements.labels.items():
        if key in selector and selector[key] != value:
            raise Contradiction(f"{owner}: nodeSelector {key} is {selector[key]!r} but an intent requires {value!r}")
        if not _affinity_allows(spec, key, value):
            raise Contradiction(f"{owner}: its required node affinity forbids {key}={value}")


def _check_limit(
    container: Mapping[str, Any], resource: str, request: int, intent_limit: int | None, owner: str
) -> None:
    if intent_limit is not None:
        return
    limit = ((container.get("resources") or {}).get(_LIMITS) or {}).get(resource)
    location = f"{owner}: container {container.get('name')}: resources.limits.{resource}"
    if limit is not None and resource_quantities.parse_manifest_quantity(resource, limit, location) < request:
        raise Contradiction(
            f"{location} {limit} is less than the request of {resource_quantities.format_amount(resource, request)}"
        )


def mutate_pod_spec(
    spec: MutableMapping[str, Any], requirements: PodRequirements, make_scalar: Callable[[str], str] = str
) -> None:
    """Write requirements into a pod spec that has passed `check_pod_spec`.

    Amounts that are already correct keep their spelling. Node labels are added to `nodeSelector`.
    """
    containers = _unshare(spec, "containers") if requirements.containers else []
    for index, container in enumerate(containers):
        bounds = requirements.containers.get(str(container.get("name"))) if isinstance(container, Mapping) else None
        if not bounds:
            continue
        resources = _unshare(_unshare(containers, index), "resources")
        for section in (_REQUESTS, _LIMITS):
            _set_resources(resources, section, bounds, f"container {container.get('name')}", make_scalar)
    if requirements.labels:
        selector = _unshare(spec, "nodeSelector")
        for key, value in requirements.labels.items():
            if selector.get(key) != value:
                selector[key] = make_scalar(value)


def _unshare(parent: Any, key: Any) -> Any:
    """Replace `parent[key]` with a shallow copy, or a new mapping if it is missing, and return it.

    YAML aliases make several places refer to one object, and a change must affect only one of them.
    """
    original = parent.get(key) if isinstance(parent, Mapping) else parent[key]
    parent[key] = duplicate = {} if original is None else copy.copy(original)
    return duplicate


def iter_containers(spec: Mapping[str, Any]) -> Iterator[MutableMapping[str, Any]]:
    """Yield the containers of a pod spec, excluding init containers."""
    containers = spec.get("containers")
    yield from (
        (container for container in containers if isinstance(container, MutableMapping))
        if isinstance(containers, list)
        else ()
    )


def _set_resources(
    resources: MutableMapping[str, Any],
    section: str,
    bounds: Mapping[str, tuple[int, int | None]],
    container: str,
    make_scalar: Callable[[str], str],
) -> None:
    selected = {name: request if section == _REQUESTS else limit for name, (request, limit) in bounds.items()}
    to_write = {name: amount for name, amount in selected.items() if amount is not None}
    if not to_write:
        return
    current = _unshare(resources, section)
    for name, amount in to_write.items():
        location = f"{container}: resources.{section}.{name}"
        if (
            name not in current
            or resource_quantities.parse_manifest_quantity(name, current[name], location) != amount
        ):
            current[name] = make_scalar(resource_quantities.format_amount(name, amount))


def _affinity_allows(spec: Mapping[str, Any], key: str, value: str) -> bool:
    """Return whether the pod's required node affinity admits nodes with this label."""
    node = (spec.get("affinity") or {}).get("nodeAffinity") or {}
    required = node.get("requiredDuringSchedulingIgnoredDuringExecution")
    if not required:
        return True
    terms = required.get("nodeSelectorTerms") or []
    return any(
        all(
            matches_label(str(expression.get("operator")), expression.get("values") or [], value)
            for expression in _expressions_for_key(term, key)
        )
        for term in terms
    )


def _expressions_for_key(term: Mapping[str, Any] | None, key: str) -> Iterator[Mapping[str, Any]]:
    return (expression for expression in (term or {}).get("matchExpressions") or [] if expression.get("key") == key)


def pod_warnings(spec: Mapping[str, Any], requirements: PodRequirements, owner: str) -> Iterator[str]:
    """Yield warnings about the QoS class, exclusive cores and huge pages of a modified pod spec."""
    guaranteed = _is_guaranteed(spec)
    for container in iter_containers(spec):
        name = str(container.get("name"))
        bounds = requirements.containers.get(name, {})
        if any(resource.startswith("hugepages-") for resource in bounds) and not (
            container_resources(container, _REQUESTS).keys() & {"cpu", "memory"}
        ):
            yield f"{owner}: container {name}: huge pages need a request of cpu or memory in the same container"
        request, limit = bounds.get("cpu", (0, None))
        if not request or request != limit or request % 1000:
            continue
        if not guaranteed:
            yield (
                f"{owner}: container {name}: exclusive cores not granted: the pod's QoS class is not Guaranteed, "
                "which needs equal requests and limits of cpu and memory in every container"
            )
    if guaranteed and requirements.containers:
        shared = [
            str(container.get("name")) for container in iter_containers(spec)
            if requirements.containers.get(str(container.get("name")), {}).get("cpu", (0, None))[0] % 1000
        ]  # fmt: skip
        for name in shared:
            yield f"{owner}: container {name}: cpu is fractional, so the container runs in the shared pool of cores"


def _is_guaranteed(spec: Mapping[str, Any]) -> bool:
    """Return whether the pod is Guaranteed (https://kubernetes.io/docs/concepts/workloads/pods/pod-qos/)."""
    containers = [
        *iter_containers(spec),
        *(container for container in spec.get("initContainers") or [] if isinstance(container, Mapping)),
    ]
    return bool(containers) and all(_has_equal_limits(container) for container in containers)


def _has_equal_limits(container: Mapping[str, Any]) -> bool:
    limits = container_resources(container, _LIMITS)
    requests = {**limits, **container_resources(container, _REQUESTS)}
    return all(limits.get(name, 0) > 0 and requests[name] == limits[name] for name in ("cpu", "memory"))


def container_resources(container: Mapping[str, Any], section: str) -> dict[str, int]:
    """Return a container's `requests` or `limits` in millicores, bytes or items."""
    quantities = (container.get("resources") or {}).get(section) or {}
    return {
        name: resource_quantities.parse_manifest_quantity(
            name, amount, f"container {container.get('name')}: resources.{section}.{name}"
        )
        for name, amount in quantities.items()
        if amount is not None
    }


@dataclass(frozen=True, slots=True, eq=False)
class MutationResult:
    """Modified copies of the manifests, in input order, and any warnings."""

    manifests: tuple[Any, ...]
    warnings: tuple[str, ...]


def mutate_manifests(
    manifests: Sequence[Any],
    consumers: Iterable[PodConsumer],
    cluster: str,
    granted: GrantedRequirements,
    make_scalar: Callable[[str], str] = str,
) -> MutationResult:
    """Return copies of the manifests with the required resources and node labels written into their pod specs.

    Mappings and lists keep their types, so a round-trip YAML parser preserves comments and formatting.

    Args:
        manifests: Decoded documents. They are not modified.
        consumers: The hardware requirements, each set naming an object or container in the manifests.
        cluster: Name of the target cluster, for error messages.
        granted: Returns the optional requirements of a workload that the cluster satisfies.
        make_scalar: Wraps each string that is written, for example to quote it.

    Raises:
        Contradiction: If a consumer's object is missing or conflicts with its requirements.
        BadInput: If a manifest contains an invalid quantity.
    """
    changed = copy.deepcopy(list(manifests))
    objects = [entry for document in changed for entry in iter_objects(document)]
    by_object: dict[int, list[PodConsumer]] = {}
    for consumer in consumers:
        if consumer.requirements:
            by_object.setdefault(_find_object(objects, consumer, cluster), []).append(consumer)
    warnings: list[str] = []
    for index, object_consumers in sorted(by_object.items()):
        warnings += _mutate_object(objects[index], object_consumers, granted, make_scalar)
    return MutationResult(tuple(changed), tuple(warnings))


def iter_objects(document: Any) -> Iterator[MutableMapping[str, Any]]:
    """Yield the Kubernetes objects in a document, expanding lists and skipping other values."""
    if isinstance(document, list):
        for item in document:
            yield from iter_objects(item)
    elif isinstance(document, MutableMapping):
        items = document.get("items")
        if isinstance(items, list) and str(document.get("kind", "List")).endswith("List"):
            yield from iter_objects(items)
        else:
            yield document


def _find_object(objects: Sequence[Mapping[str, Any]], consumer: PodConsumer, cluster: str) -> int:
    matches = [index for index, candidate in enumerate(objects) if _is_target(candidate, consumer)]
    if len(matches) == 1:
        return matches[0]
    problem = "is not in the manifests" if not matches else "appears more than once in the manifests"
    raise Contradiction(
        f"{consumer.kind} {consumer.object} of application {consumer.app} for cluster {cluster} {problem} "
        f"(consumer {consumer.name})"
    )


def _is_target(manifest: Mapping[str, Any], consumer: PodConsumer) -> bool:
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
    consumers: Sequence[PodConsumer],
    granted: GrantedRequirements,
    make_scalar: Callable[[str], str],
) -> Iterator[str]:
    first = consumers[0]
    owner = f"{first.kind} {first.object}"
    apps = ", ".join(sorted({consumer.app for consumer in consumers}))
    workload = build_workload(apps, first.kind, first.namespace, first.object, consumers)
    spec = _pod_spec(manifest, owner)
    requirements = merge_requirements((*workload.mandatory, *granted(workload)))
    check_pod_spec(spec, requirements, owner)
    mutate_pod_spec(spec, requirements, make_scalar)
    yield from pod_warnings(spec, requirements, owner)
    replicas = (manifest.get("spec") or {}).get("replicas")
    if isinstance(replicas, int) and replicas > workload.replicas:
        yield (
            f"{owner}: has {replicas} replicas, but capacity was checked for {workload.replicas}; "
            "set spec.consumer.replicas"
        )


def _pod_spec(manifest: MutableMapping[str, Any], owner: str) -> MutableMapping[str, Any]:
    kind = str(manifest.get("kind"))
    if kind != "Pod" and kind not in POD_TEMPLATE_PATHS:
        raise Contradiction(
            f"{owner}: kind {kind} is not supported; supported kinds are Pod, {', '.join(POD_TEMPLATE_PATHS)}"
        )
    path = (*POD_TEMPLATE_PATHS.get(kind, ()), "spec")
    current = manifest
    for step in path:
        if not isinstance(current.get(step), MutableMapping):
            raise Contradiction(f"{owner}: {'.'.join(path)}: missing or not an object")
        current = _unshare(current, step)
    return current
