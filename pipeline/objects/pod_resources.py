"""A pod's total resource requests and limits, in cores, bytes or items.

The requests follow ``PodRequests`` in k8s.io/component-helpers of Kubernetes 1.34, with the options that
kube-scheduler uses. The API server's defaults are applied first, so that a manifest gives the same result as the pod
that is created from it. Values that admission plugins add, such as those of a LimitRange, are not known.
"""

import math
from collections.abc import Callable, Mapping
from typing import NamedTuple

from pipeline.objects import api_structs
from pipeline.objects.api_structs import Container, PodSpec, PodStatus, Resources

_NO_RESOURCES = Resources()

#: Returns the amounts of one container, given the path of its list for error messages.
_ContainerAmounts = Callable[[str, Container], dict[str, float]]


class IndirectResources(NamedTuple):
    """The requests and limits that a pod has other than through its regular containers.

    Attributes:
        added: The cores that its sidecars and its overhead add to theirs.
        minimum: The total cores, if another init container or the pod's own request decides it, or else 0.
        has_resources: Whether an init container or the pod as a whole has a request or limit for CPU or memory.
        memory_request: The total in bytes if the pod as a whole has resources, or else 0.
        cpu_limit: The limit of the pod as a whole, or 0. kube-state-metrics has no series for it.
        memory_limit: The same in bytes.
    """

    added: float = 0.0
    minimum: float = 0.0
    has_resources: bool = False
    memory_request: float = 0.0
    cpu_limit: float = 0.0
    memory_limit: float = 0.0


def find_indirect_resources(spec: PodSpec) -> IndirectResources:
    """Split off what the regular containers omit. Raises `BadInput` like `total_requests`."""

    def count_cores(part: PodSpec) -> float:
        return total_requests(part, PodStatus()).get("cpu", 0.0)

    sidecars = [each for each in spec.init_containers or () if each.restart_policy == "Always"]
    added = count_cores(PodSpec(containers=sidecars, overhead=spec.overhead))
    running = added + count_cores(PodSpec(containers=spec.containers))
    total = count_cores(spec)
    minimum = 0.0 if math.isclose(total, running) else total
    if spec.resources is None:
        return IndirectResources(added, minimum, _has_resources(spec))
    memory = total_requests(spec, PodStatus()).get("memory", 0.0)
    limits = _parse("spec.resources.limits", spec.resources.limits)
    return IndirectResources(
        added, minimum, _has_resources(spec), memory, limits.get("cpu", 0.0), limits.get("memory", 0.0)
    )


def _has_resources(spec: PodSpec) -> bool:
    containers = spec.init_containers or ()
    for resources in filter(None, (spec.resources, *(container.resources for container in containers))):
        for quantities in (resources.requests, resources.limits):
            amounts = _parse("resources", quantities)
            if amounts.get("cpu") or amounts.get("memory"):
                return True
    return False


def total_requests(spec: PodSpec, status: PodStatus) -> dict[str, float]:
    """Compute the resources that the scheduler reserves for a pod.

    Raises:
        BadInput: If a quantity is invalid. The message names the field.
    """
    total = _aggregate(spec, _with_resizes(status))
    if spec.resources is not None:
        # A pod-level limit is the default request if no container has one. Huge pages always equal their limit.
        limits = _parse("spec.resources.limits", spec.resources.limits)
        pod_level = {name: limits[name] for name in limits if name not in total or name.startswith("hugepages-")}
        pod_level |= _parse("spec.resources.requests", spec.resources.requests)
        total |= {name: amount for name, amount in pod_level.items() if _is_pod_level_resource(name)}
    return _add(total, _parse("spec.overhead", spec.overhead))


def total_limits(spec: PodSpec) -> dict[str, float]:
    """Compute a pod's limits, omitting resources that at least one container does not limit.

    Raises:
        BadInput: If a quantity is invalid. The message names the field.
    """
    per_container = [_container_limits("spec.containers", entry) for entry in spec.containers or ()]
    bounded = set.intersection(*(set(entry) for entry in per_container)) if per_container else set()
    total = {name: amount for name, amount in _aggregate(spec, _container_limits).items() if name in bounded}
    total.update(_parse("spec.resources.limits", (spec.resources or _NO_RESOURCES).limits))
    overhead = _parse("spec.overhead", spec.overhead)
    return _add(total, {name: amount for name, amount in overhead.items() if name in total})


def _is_pod_level_resource(name: str) -> bool:
    return name in ("cpu", "memory") or name.startswith("hugepages-")


def _with_resizes(status: PodStatus) -> _ContainerAmounts:
    """Return a function for the requests that a container holds, which differ from its spec during a resize."""
    statuses = (*(status.container_statuses or ()), *(status.init_container_statuses or ()))
    by_name = {entry.name: entry for entry in statuses if entry.resources is not None}
    if not by_name:
        return _container_requests
    infeasible = any(
        entry.type == "PodResizePending" and entry.reason == "Infeasible" for entry in status.conditions or ()
    )

    def held(where: str, container: Container) -> dict[str, float]:
        requests = _container_requests(where, container)
        reported = by_name.pop(container.name, None)  # Before validation, many containers can share a name.
        is_resizable = where == "spec.containers" or container.restart_policy == "Always"
        if reported is None or reported.resources is None or not is_resizable:
            return requests
        field = f"status.containerStatuses[{container.name}]"
        actual = _parse(f"{field}.resources.requests", reported.resources.requests)
        _raise_to(actual, _parse(f"{field}.allocatedResources", reported.allocated_resources))
        return actual if infeasible else _raise_to(actual, requests)

    return held


def _container_requests(where: str, container: Container) -> dict[str, float]:
    """Return the requests in a container's spec. A limit is the default for a missing request."""
    if container.resources is None:
        return {}
    requests = _parse(f"{where}[{container.name}].resources.requests", container.resources.requests)
    return _container_limits(where, container) | requests


def _container_limits(where: str, container: Container) -> dict[str, float]:
    if container.resources is None:
        return {}
    return _parse(f"{where}[{container.name}].resources.limits", container.resources.limits)


def _aggregate(spec: PodSpec, amounts_of: _ContainerAmounts) -> dict[str, float]:
    """Total a pod's requests or limits: the larger of its containers' sum and the peak of its init containers.

    A sidecar is an init container with restartPolicy Always. It keeps running once started, so it adds to later init
    containers and to the regular containers (KEP-753).
    """
    running: dict[str, float] = {}
    for container in spec.containers or ():
        _add(running, amounts_of("spec.containers", container))
    sidecars: dict[str, float] = {}
    peak: dict[str, float] = {}
    for container in spec.init_containers or ():
        amounts = amounts_of("spec.initContainers", container)
        if container.restart_policy == "Always":
            _add(sidecars, amounts)
        else:
            # The final sum covers the sidecars' other resources. Repeating them here would take quadratic time.
            _raise_to(peak, {name: amount + sidecars.get(name, 0.0) for name, amount in amounts.items()})
    return _raise_to(_add(running, sidecars), peak)


def _parse(field: str, quantities: api_structs.Amounts) -> dict[str, float]:
    """Parse quantities, and round CPU up to whole millicores as the API server does."""
    amounts = api_structs.parse_amounts(field, quantities)
    if 0 < amounts.get("cpu", 0.0) < 1e9:
        amounts["cpu"] = max(math.ceil(amounts["cpu"] * 1000.0 - 1e-6), 1) / 1000.0
    return amounts


def _add(total: dict[str, float], more: Mapping[str, float]) -> dict[str, float]:
    for name, amount in more.items():
        total[name] = total.get(name, 0.0) + amount
    return total


def _raise_to(total: dict[str, float], minimums: Mapping[str, float]) -> dict[str, float]:
    for name, amount in minimums.items():
        total[name] = max(total.get(name, 0.0), amount)
    return total
