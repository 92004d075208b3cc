"""Find the autoscalers of a workload, and compute the settings that they need for a new CPU request."""

from collections.abc import Mapping
from typing import Final

from pipeline.formats import format_cores
from pipeline.workload_names import WorkloadName
from remedies.model.cluster import Cluster
from remedies.model.patches import apply_patch, read_mapping
from remedies.model.pod_cpu import WHOLE_POD, Amounts, read_settings
from rules.framework.advice import Json

HORIZONTAL: Final = "horizontalpodautoscalers"
VERTICAL: Final = "verticalpodautoscalers"


def list_horizontal(cluster: Cluster, workload: str) -> list[Json]:
    """Return a workload's HorizontalPodAutoscalers, including those that KEDA creates."""
    return _list_by_target(cluster, workload, HORIZONTAL, "scaleTargetRef")


def scales_out(cluster: Cluster, workload: str) -> bool:
    """Return whether an autoscaler decides the number of a workload's pods."""
    scales_itself = WorkloadName.parse(workload).kind in ("scaledjob", "service")  # KEDA and Knative
    return scales_itself or bool(list_horizontal(cluster, workload))


def count_max_replicas(cluster: Cluster, workload: str) -> int:
    """Return the most pods that a workload can scale to."""
    counts = [len(cluster.pods_of(workload))]
    counts += [each["spec"].get("maxReplicas", 0) for each in list_horizontal(cluster, workload)]
    return max(counts)


def read_threshold(metric: Json, spec: Json) -> float | None:
    """Return the CPU usage in cores at which a utilisation target adds pods with this spec.

    It is None for any other metric, and 0 if the autoscaler ignores the target because a request is missing.
    """
    source = read_mapping(metric, _find_source_key(metric))
    percent: int | None = read_mapping(source, "target").get("averageUtilization")
    if source.get("name") != "cpu" or not percent:
        return None
    settings = read_settings(spec)
    subject = source.get("container", WHOLE_POD)
    if subject == WHOLE_POD and subject not in settings:
        requests = [cpu.request for cpu in settings.values()]
    else:
        requests = [settings.get(subject, Amounts()).request]
    if not all(requests):
        return 0.0
    return max(sum(requests) * percent / 100, 0.001)


def scales_by_utilization(autoscaler: Json, resource: str) -> bool:
    """Return whether a HorizontalPodAutoscaler has a target that is relative to the request for a resource."""
    sources = (read_mapping(metric, _find_source_key(metric)) for metric in autoscaler["spec"].get("metrics") or ())
    return any(
        each.get("name") == resource and "averageUtilization" in read_mapping(each, "target") for each in sources
    )


def find_moved_thresholds(autoscaler: Json, old_spec: Json, new_spec: Json) -> dict[int, float]:
    """Return the old value of each threshold that a new spec would change, by the position of its metric."""
    moved = {}
    for position, metric in enumerate(autoscaler["spec"].get("metrics") or ()):
        threshold = read_threshold(metric, old_spec)
        if threshold is not None and threshold != read_threshold(metric, new_spec):
            moved[position] = threshold
    return moved


def convert_threshold(metric: Json, spec: Json, cores: float) -> float:
    """Return the percentage at which a utilisation target adds pods with this spec at a usage of `cores`."""
    return read_utilization(metric) * cores / (read_threshold(metric, spec) or 0.0)


def read_utilization(metric: Json) -> int:
    """Return the percentage of a utilisation target."""
    percent: int = metric[_find_source_key(metric)]["target"]["averageUtilization"]
    return percent


def replace_targets(autoscaler: Json, targets: Mapping[int, Json]) -> Json:
    """Return a patch that sets new targets, which are given by the position of their metric."""
    metrics = list(autoscaler["spec"]["metrics"])
    for position, target in targets.items():
        metric = metrics[position]
        key = _find_source_key(metric)
        metrics[position] = {**metric, key: {**metric[key], "target": target}}
    return {"spec": {"metrics": metrics}}


def find_vertical(cluster: Cluster, workload: str, container: str, resource: str = "cpu") -> Json | None:
    """Return the VerticalPodAutoscaler that sets a container's request in new pods, if there is one."""
    for autoscaler in _list_by_target(cluster, workload, VERTICAL, "targetRef"):
        update_mode = read_mapping(autoscaler, "spec", "updatePolicy").get("updateMode")
        policy = read_container_policy(autoscaler, container)
        is_off = "Off" in (update_mode, policy.get("mode"))
        if not is_off and resource in policy.get("controlledResources", ["cpu", "memory"]):
            return autoscaler
    return None


def has_vertical_updates(cluster: Cluster, workload: str) -> bool:
    """Return whether a VerticalPodAutoscaler has marked a pod of the workload. That needs no further permission."""
    return any("vpaUpdates" in pod.record.annotations for pod in cluster.pods_of(workload))


def read_container_policy(autoscaler: Json, container: str) -> Json:
    """Return the policy of a VerticalPodAutoscaler that applies to a container."""
    policies = _index_container_policies(autoscaler)
    return policies.get(container) or policies.get("*", {})


def raise_minimum(autoscaler: Json, container: str, cores: float) -> Json:
    """Return a patch that makes a VerticalPodAutoscaler request at least `cores` for a container."""
    policies = _index_container_policies(autoscaler)
    minimum = {"containerName": container, "minAllowed": {"cpu": format_cores(cores)}}
    policies[container] = apply_patch(read_container_policy(autoscaler, container), minimum)
    return {"spec": {"resourcePolicy": {"containerPolicies": list(policies.values())}}}


def _index_container_policies(autoscaler: Json) -> dict[str, Json]:
    resource_policy = read_mapping(autoscaler, "spec", "resourcePolicy")
    policies = resource_policy.get("containerPolicies") or ()
    return {policy.get("containerName"): policy for policy in policies}


def _find_source_key(metric: Json) -> str:
    if "containerResource" in metric:
        return "containerResource"
    return "resource"


def _list_by_target(cluster: Cluster, workload: str, plural: str, field: str) -> list[Json]:
    """Return the autoscalers that target a workload or the custom resource that owns it."""
    _, kind, name = WorkloadName.parse(workload)
    owners = read_mapping(cluster.controller(workload), "metadata").get("ownerReferences") or ()
    targets = [(kind, name), *map(_identify, owners)]
    autoscalers = cluster.list_policies(plural, workload)
    return [each for each in autoscalers if _identify(read_mapping(each, "spec", field)) in targets]


def _identify(reference: Json) -> tuple[str, str]:
    return reference.get("kind", "").lower(), reference.get("name", "")
