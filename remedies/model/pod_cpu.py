"""Read and change the CPU requests and limits in the ``spec`` of a pod. Amounts are in cores."""

import math
from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from pipeline.errors import BadInput
from pipeline.formats import format_cores
from pipeline.objects import pod_from_mapping
from pipeline.objects.quantity import parse_amount
from rules.framework.advice import Json

#: Takes the place of a container's name for pod-level resources.
WHOLE_POD: Final = ""
CONTAINER_LISTS: Final = ("containers", "initContainers")

_FRACTIONS: Final = (0.025, 0.05, 0.1, 0.15, 0.2, 0.25, 0.3, 0.35, 0.4, 0.5, 0.6, 0.8)
#: The values that the plan proposes for requests and limits.
ROUND_VALUES: Final = (*_FRACTIONS, 1, 1.5, 2, 3, 4, 5, 6, 8, 10, 12, 16, 24, 32)


class Qos(StrEnum):
    """The quality-of-service class of a pod."""

    GUARANTEED = "Guaranteed"
    BURSTABLE = "Burstable"
    BEST_EFFORT = "BestEffort"


class Amounts(NamedTuple):
    """A request and a limit. Each is 0 if there is none."""

    request: float = 0.0
    limit: float = 0.0


def round_up(cores: float) -> float:
    """Return the next round value."""
    for value in ROUND_VALUES:
        if value >= cores:
            return value
    return math.ceil(cores)


def read_amount(quantities: Mapping[str, object] | None, key: str = "cpu") -> float:
    """Return one quantity of a mapping, or 0 if it is missing or absurd, such as 1e999."""
    if not quantities:
        return 0.0
    try:
        return parse_amount(key, quantities.get(key, 0))
    except BadInput:
        return 0.0


def read_amounts(holder: Json, resource: str = "cpu") -> Amounts:
    """Read the ``resources`` of a container or of a pod's spec. A missing request defaults to the limit."""
    resources = holder.get("resources") or {}
    requests = resources.get("requests") or {}
    limit = read_amount(resources.get("limits"), resource)
    if resource not in requests:
        return Amounts(limit, limit)
    return Amounts(read_amount(requests, resource), limit)


def list_containers(spec: Json) -> list[Json]:
    """Return all containers, including the init containers."""
    return [container for key in CONTAINER_LISTS for container in spec.get(key) or ()]


def listens(spec: Json) -> bool:
    """Return whether a pod may answer requests, because it has a port or a readiness probe."""
    return any(each.get("ports") or each.get("readinessProbe") for each in list_containers(spec))


def read_running(spec: Json) -> dict[str, Amounts]:
    """Return the CPU of the containers that keep running, including native sidecars, by name."""
    containers = list(spec.get("containers") or ())
    for container in spec.get("initContainers") or ():
        if container.get("restartPolicy") == "Always":
            containers.append(container)  # noqa: PERF401
    return {container["name"]: read_amounts(container) for container in containers}


def read_total(spec: Json, resource: str = "cpu") -> Amounts:
    """Return the request that the scheduler and the kernel see, without overhead, and the limit of the whole pod."""
    pod = pod_from_mapping({"spec": {**spec, "overhead": None}})
    request = pod.requests.get(resource, 0.0)
    limit = pod.limits.get(resource, 0.0)
    return Amounts(round(request, 3), round(limit, 3))


def read_settings(spec: Json) -> dict[str, Amounts]:
    """Return the result of `read_running`, and the pod-level CPU under `WHOLE_POD` if the pod sets any."""
    settings = read_running(spec)
    pod_level = read_amounts(spec)
    if any(pod_level):
        settings[WHOLE_POD] = Amounts(read_total(spec).request, pod_level.limit)
    return settings


def classify_qos(spec: Json) -> Qos:
    """Return the class that the API server assigns. Pod-level resources replace those of the containers."""
    amounts = []
    for resource in ("cpu", "memory"):
        if spec.get("resources"):
            request = read_total(spec, resource).request
            amounts.append(Amounts(request, read_amounts(spec, resource).limit))
        else:
            amounts += [read_amounts(container, resource) for container in list_containers(spec)]
    if not any(request or limit for request, limit in amounts):
        return Qos.BEST_EFFORT
    if all(0 < request == limit for request, limit in amounts):
        return Qos.GUARANTEED
    return Qos.BURSTABLE


def may_have_exclusive_cores(spec: Json, container: str) -> bool:
    """Return whether the kubelet's static CPU policy, which the API does not show, would pin a container."""
    if container == WHOLE_POD or classify_qos(spec) is not Qos.GUARANTEED:
        return False
    request = read_running(spec)[container].request
    return request >= 1 and request % 1 == 0


def reads_own_request(spec: Json) -> bool:
    """Return whether the downward API passes a CPU request to the program, for example as ``GOMAXPROCS``."""
    references = []
    for container in list_containers(spec):
        references += [variable.get("valueFrom") or {} for variable in container.get("env") or ()]
    for volume in spec.get("volumes") or ():
        projected = volume.get("projected") or {}
        for source in projected.get("sources") or [volume]:
            downward_api = source.get("downwardAPI") or {}
            references += downward_api.get("items") or ()
    fields = [reference.get("resourceFieldRef") or {} for reference in references]
    return any(field.get("resource") == "requests.cpu" for field in fields)


def build_cpu_patch(spec: Json, settings: Mapping[str, Amounts]) -> Json:
    """Return a strategic merge patch for a pod that applies `settings`, which are like those of `read_settings`."""
    patch: Json = {}
    if WHOLE_POD in settings:
        patch["resources"] = _format_resources(settings[WHOLE_POD])
    for key in CONTAINER_LISTS:
        for container in spec.get(key) or ():
            name = container["name"]
            if name in settings:
                resources = _format_resources(settings[name])
                patch.setdefault(key, []).append({"name": name, "resources": resources})
    return {"spec": patch}


def _format_resources(cpu: Amounts) -> Json:
    # The request is always written, because a missing one would follow the limit.
    resources = {"requests": {"cpu": format_cores(cpu.request)}}
    if cpu.limit:
        resources["limits"] = {"cpu": format_cores(cpu.limit)}
    return resources
