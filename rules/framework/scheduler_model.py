"""The limits of the advisor's model of kube-scheduler.

A learned term may be required only if the advisor knows that the pod still has a node. It models these filter plugins
of kube-scheduler 1.34: NodeUnschedulable, NodeName, TaintToleration, NodeAffinity, NodeResourcesFit, and the required
anti-affinity of running pods in InterPodAffinity. This module detects the pods that use anything else.

The pod's own required inter-pod affinity and topology spread are modelled well enough to rank nodes. They are listed
here as well, because they depend on replicas that are admitted but not yet bound.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from rules.framework.advice import user_terms

#: Fields of a volume that no filter plugin reads. Any other volume source concerns VolumeBinding, VolumeZone,
#: VolumeRestrictions or NodeVolumeLimits, or is unknown.
_NEUTRAL_VOLUME_FIELDS: Final = frozenset(
    {"name", "configMap", "secret", "projected", "downwardAPI", "emptyDir", "hostPath", "image", "nfs"}
)
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
#: The labels and annotations that put a pod into a group. Kueue may add its group's name only after this webhook.
_GANG_KEYS: Final = frozenset(
    {
        "kueue.x-k8s.io/pod-group-name",
        "kueue.x-k8s.io/queue-name",
        "kueue.x-k8s.io/managed",
        "scheduling.x-k8s.io/pod-group",  # The coscheduling plugin.
        "pod-group.scheduling.sigs.k8s.io",
        "pod-group.scheduling.sigs.k8s.io/name",
        "scheduling.k8s.io/group-name",  # Volcano.
        "scheduling.volcano.sh/group-name",
        "gang.scheduling.koordinator.sh/name",
        "yunikorn.apache.org/task-group-name",
        "pod-group-name",  # The KAI Scheduler.
    }
)


def find_unmodelled_constraints(pod: Mapping[str, Any], label_prefix: str) -> tuple[str, ...]:
    """Return a phrase, such as "a host port", for each constraint of a pod that the advisor does not model.

    The pod must have passed `rules.framework.pod_schema.validate_pod_schema`. `label_prefix` is that of the advisor's
    annotations, which identify the terms that it added earlier.
    """
    return tuple(_find(pod, pod.get("spec") or {}, label_prefix))


def has_unmodelled_volume(volumes: Iterable[Mapping[str, object]]) -> bool:
    """Return whether any of a pod's volumes is of a type that can restrict its nodes."""
    return not all(map(_NEUTRAL_VOLUME_FIELDS.issuperset, volumes))


def is_in_gang(pod: Mapping[str, Any]) -> bool:
    """Return whether Kueue or a gang scheduler places the pod together with others."""
    metadata = pod.get("metadata") or {}
    spec = pod.get("spec") or {}
    keys = (*(metadata.get("labels") or ()), *(metadata.get("annotations") or ()))
    return bool(spec.get("schedulingGroup") or spec.get("workloadRef")) or not _GANG_KEYS.isdisjoint(keys)


def uses_another_scheduler(spec: Mapping[str, Any]) -> bool:
    """Return whether a pod's spec names a scheduler whose scores are unknown."""
    return spec.get("schedulerName") not in (None, "", "default-scheduler")


def _find(pod: Mapping[str, Any], spec: Mapping[str, Any], label_prefix: str) -> Iterator[str]:
    containers = (*(spec.get("containers") or ()), *(spec.get("initContainers") or ()))
    # With hostNetwork, the API server copies each containerPort to hostPort.
    ports = (port for container in containers for port in container.get("ports") or ())
    if any(spec.get("hostNetwork") or port.get("hostPort") for port in ports):
        yield "a host port"
    if has_unmodelled_volume(spec.get("volumes") or ()):
        yield "a volume that may be tied to nodes"
    if spec.get("resourceClaims"):
        yield "a resource claim"
    if uses_another_scheduler(spec):
        yield "another scheduler"
    if is_in_gang(pod):
        yield "a gang"
    if spec.get("schedulingGates"):
        yield "a scheduling gate"
    if spec.get("runtimeClassName"):
        yield "a runtime class"
    if any(user_terms(pod, kind, _REQUIRED, label_prefix) for kind in ("podAffinity", "podAntiAffinity")):
        yield "required affinity or anti-affinity to other pods"
    spread = spec.get("topologySpreadConstraints") or ()
    if any(constraint.get("whenUnsatisfiable") != "ScheduleAnyway" for constraint in spread):
        yield "a required topology spread constraint"
