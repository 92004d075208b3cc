"""Identification of the workload that a pod belongs to, and of the labels that select a workload's pods.

A workload is a pod's top owner, named ``namespace/kind/name`` with the kind in lower case. The search for the top
owner stops at a Deployment, StatefulSet, DaemonSet or CronJob, even if an operator created it. Those objects hold the
pod template and the selector, and the webhook, which sees only the pod, arrives at the same name as the collectors.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from pipeline.records import Labels, Pod

KNATIVE_SERVICE_LABEL: Final = "serving.knative.dev/service"

#: Labels whose values change with each revision or run of a workload.
REVISION_LABELS: Final = frozenset(
    {
        "pod-template-hash",
        "pod-template-generation",
        "controller-revision-hash",
        "rollouts-pod-template-hash",
        "controller-uid",
        "batch.kubernetes.io/controller-uid",
        "serving.knative.dev/revision",
        "serving.knative.dev/revisionUID",
    }
)

#: Labels of a pod template that change with each release.
_RELEASE_LABELS: Final = frozenset({"app.kubernetes.io/version", "helm.sh/chart", "chart", "version"})

_TOP_KINDS: Final = frozenset({"Deployment", "StatefulSet", "DaemonSet", "CronJob"})
_MAX_OWNER_DEPTH: Final = 8

#: The kind that owns a ReplicaSet, by the label that holds the hash in the ReplicaSet's name.
_HASH_LABELS: Final = {"pod-template-hash": "Deployment", "rollouts-pod-template-hash": "Rollout"}

#: Kubernetes generates names from these characters, which exclude vowels and the digits 0, 1 and 3.
_GENERATED = "[bcdfghjklmnpqrstvwxz2456789]"
#: A CronJob appends the scheduled time in minutes since 1970. The range excludes dates such as 20260131.
_SCHEDULED_JOB: Final = re.compile(r"(.+)-(?:2[6-9]|[34][0-9])[0-9]{6}")
_HASHED_REPLICA_SET: Final = re.compile(r"(.+)-[4-9bcdf]{6,10}")
_KNATIVE_DEPLOYMENT: Final = re.compile(r"(.+)-[0-9]{5}-deployment")
_GENERATED_POD: Final = re.compile(rf"(.+)-{_GENERATED}{{5}}")
#: Kubernetes shortens a long prefix to 58 characters, which cuts into the hash and removes the dash after it.
_TRUNCATED_POD: Final = re.compile(rf"(?=.{{63}}$)(.+)-[4-9bcdf]{{1,10}}{_GENERATED}{{5}}")
_ORDINAL_POD: Final = re.compile(r"(.+)-(?:0|[1-9][0-9]{0,2})")


class Workload(NamedTuple):
    """A reference to a workload or another owner of pods. `kind` is spelled as in the Kubernetes API."""

    namespace: str
    kind: str
    name: str

    @property
    def key(self) -> str:
        """The name used in tables and reports, such as ``shop/deployment/checkout``."""
        return f"{self.namespace}/{self.kind.lower()}/{self.name}"


#: The controller of each known object, or None for an object that is known to have no controller.
Owners = Mapping[Workload, Workload | None]


def identify_workload(
    namespace: str,
    name: str,
    labels: Labels,
    owner_kind: str = "",
    owner_name: str = "",
    owners: Owners | None = None,
) -> Workload:
    """Return the workload of a pod or pod template.

    Args:
        namespace: Namespace of the pod.
        name: Name of the pod. A pod without a controller is a workload of its own, of the kind ``Pod``.
        labels: Labels of the pod. May be empty if they are unknown.
        owner_kind: Kind of the pod's controller. For a template, the kind of the object that contains it.
        owner_name: Name of that object.
        owners: Controllers of intermediate owners, such as ReplicaSets and Jobs. The controller of an object that is
            not listed is derived from the object's name and the pod's labels.
    """
    if service := labels.get(KNATIVE_SERVICE_LABEL):
        return Workload(namespace, "Service", service)
    if not owner_kind or not owner_name or owner_kind == "Node":  # a static pod is owned by its node
        return Workload(namespace, "Pod", name)
    workload = Workload(namespace, owner_kind, owner_name)
    for _ in range(_MAX_OWNER_DEPTH):
        if workload.kind in _TOP_KINDS:
            break
        owner = owners[workload] if owners and workload in owners else _derive_owner(workload, labels)
        if owner is None:
            break
        workload = owner
    if not labels and workload.kind == "Deployment" and (revision := _KNATIVE_DEPLOYMENT.fullmatch(workload.name)):
        return Workload(namespace, "Service", revision[1])
    return workload


def workload_of_pod(pod: Pod, owners: Owners | None = None) -> Workload:
    """Return the workload of a parsed pod. See `identify_workload`."""
    return identify_workload(pod.namespace, pod.name, pod.labels, pod.owner_kind, pod.owner_name, owners)


def guess_workload(namespace: str, pod: str, known: Mapping[tuple[str, str], Workload] | None = None) -> Workload:
    """Guess the workload of a pod of which only the name is known.

    The `known` workloads, by namespace and name, decide between kinds that name their pods alike.

    Returns:
        The workload. Its kind is ``Controller`` if the name fits both a DaemonSet and a Job, and ``Pod`` if the name
        does not look generated.
    """
    known = known or {}
    if generated := _GENERATED_POD.fullmatch(pod):
        prefix = generated[1]
        if (namespace, prefix) in known:
            return known[namespace, prefix]
        for kind, pattern in (("CronJob", _SCHEDULED_JOB), ("Deployment", _HASHED_REPLICA_SET)):
            if owner := pattern.fullmatch(prefix):
                existing = known.get((namespace, owner[1]))
                if existing is not None and existing.kind == "Rollout":
                    return existing
                return identify_workload(namespace, pod, {}, kind, owner[1])
        return Workload(namespace, "Controller", prefix)
    if truncated := _TRUNCATED_POD.fullmatch(pod):
        return identify_workload(namespace, pod, {}, "Deployment", truncated[1])
    if ordinal := _ORDINAL_POD.fullmatch(pod):
        return Workload(namespace, "StatefulSet", ordinal[1])
    return Workload(namespace, "Pod", pod)


def _derive_owner(owned: Workload, labels: Labels) -> Workload | None:
    """Derive the controller of a ReplicaSet or Job from the naming conventions of Kubernetes."""
    if owned.kind == "Job" and (scheduled := _SCHEDULED_JOB.fullmatch(owned.name)):
        return Workload(owned.namespace, "CronJob", scheduled[1])
    if owned.kind == "ReplicaSet":
        for label, kind in _HASH_LABELS.items():
            if label in labels and owned.name.endswith(suffix := f"-{labels[label]}"):
                return Workload(owned.namespace, kind, owned.name.removesuffix(suffix))
        if not labels and (hashed := _HASHED_REPLICA_SET.fullmatch(owned.name)):
            return Workload(owned.namespace, "Deployment", hashed[1])
    return None


def stable_selector(workload: Workload, spec: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return a ``LabelSelector`` that matches the pods of all revisions and runs of a workload.

    `spec` is that of the workload's object, or of one of its ReplicaSets. The result is None if no label identifies
    the pods. It is never empty, because an empty selector matches every pod.
    """
    if workload.kind == "Service":
        return {"matchLabels": {KNATIVE_SERVICE_LABEL: workload.name}}
    if workload.kind == "CronJob":  # it has no selector, and those of its Jobs differ for each run
        labels = read_template_labels(_mapping_at(spec, "jobTemplate", "spec"))
        selector: Mapping[str, Any] = {
            "matchLabels": {key: value for key, value in labels.items() if key not in _RELEASE_LABELS}
        }
    elif workload.kind == "ReplicationController":
        selector = {"matchLabels": _mapping_at(spec, "selector")}
    elif workload.kind == "Job" and not spec.get("manualSelector"):
        selector = {"matchLabels": {"job-name": workload.name}}
    else:
        selector = _mapping_at(spec, "selector")
    stable = {
        "matchLabels": {
            key: value for key, value in _mapping_at(selector, "matchLabels").items() if key not in REVISION_LABELS
        },
        "matchExpressions": [
            expression
            for expression in selector.get("matchExpressions") or ()
            if isinstance(expression, Mapping) and expression.get("key") not in REVISION_LABELS
        ],
    }
    return {field: value for field, value in stable.items() if value} or None


def read_template_labels(spec: Mapping[str, Any]) -> Labels:
    """Return the labels of the pod template in a controller's ``spec``."""
    return _mapping_at(spec, "template", "metadata", "labels")


def restrict_to_jobs(selector: dict[str, Any], other_pods: Iterable[Labels]) -> dict[str, Any]:
    """Limit a CronJob's selector to the pods of Jobs if it would match any of `other_pods`.

    Helm charts often give a CronJob the same labels as the Deployments of the release.
    """
    if any(selector["matchLabels"].items() <= labels.items() for labels in other_pods):
        return {**selector, "matchExpressions": [{"key": "job-name", "operator": "Exists"}]}
    return selector


def _mapping_at(document: Mapping[str, Any], *path: str) -> Mapping[str, Any]:
    """Return the mapping at a path of keys, or an empty one if there is none."""
    for key in path:
        child = document.get(key)
        document = child if isinstance(child, Mapping) else {}
    return document
