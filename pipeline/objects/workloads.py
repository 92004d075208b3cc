"""Identification of the workload that a pod belongs to, and of the labels that select a workload's pods.

A workload is a pod's top owner, named ``namespace/kind/name`` with the kind in lower case. The search for the top
owner stops at a Deployment, StatefulSet, DaemonSet or CronJob, even if an operator created it. Those objects hold the
pod template and the selector, and the webhook, which sees only the pod, arrives at the same name as the collectors.

Jobs, bare pods and custom resources such as Argo Workflows get a new name for each *run*. The generated parts of the
name are left out, so that all runs form one workload: ``build-x7k2p`` and ``build-9dnjj`` are both ``build``.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from pipeline.records import Labels, Pod
from pipeline.workload_names import UNIDENTIFIED_ACTIONS, WorkloadName, respell_kind, respell_name

KNATIVE_SERVICE_LABEL: Final = "serving.knative.dev/service"

#: The kind of a pod that the kubelet runs from a file, such as etcd. Unlike other bare pods, it is a service.
STATIC_POD: Final = "StaticPod"
#: The labels that name the CI runner, workflow template or DAG of a run, and the kind of workload that they define.
_RUN_TEMPLATE_LABELS: Final = {
    "actions.github.com/scale-set-name": "EphemeralRunner",
    "manager.runner.gitlab.com/name": "Runner",
    "workflows.argoproj.io/cron-workflow": "Workflow",
    "workflows.argoproj.io/workflow-template": "Workflow",
    "workflows.argoproj.io/cluster-workflow-template": "Workflow",
    "tekton.dev/pipeline": "PipelineRun",
    "dag_id": "DagRun",
}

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
#: Objects of these kinds are not runs, and have a selector of their own.
LONG_RUNNING_KINDS: Final = (
    "Deployment",
    "StatefulSet",
    "DaemonSet",
    "ReplicaSet",
    "ReplicationController",
    "Service",
    "Rollout",
)
#: The usual kinds of workloads as the API spells them, by their spelling in a workload's name.
KINDS: Final = {kind.lower(): kind for kind in (*LONG_RUNNING_KINDS, "Job", "CronJob", "Pod")}
#: The kinds that a short name omits, besides those of batch workloads. Any other might be a function's package.
_OMITTED_KINDS: Final = frozenset(KINDS) - {"replicationcontroller"} | {STATIC_POD.lower()}
_MAX_OWNER_DEPTH: Final = 8

#: The kind that owns a ReplicaSet, by the label that holds the hash in the ReplicaSet's name.
_HASH_LABELS: Final = {"pod-template-hash": "Deployment", "rollouts-pod-template-hash": "Rollout"}

#: Kubernetes generates names from these characters, which exclude vowels and the digits 0, 1 and 3.
_GENERATED = "[bcdfghjklmnpqrstvwxz2456789]"
#: A CronJob appends the scheduled time in minutes since 1970. The range excludes dates such as 20260131.
_MINUTE = "(?:2[6-9]|[34][0-9])[0-9]{6}"
_SCHEDULED_JOB: Final = re.compile(rf"(.+)-{_MINUTE}")
#: The prefix of the pods of a Job with a generated name. An indexed Job appends the pod's index.
_GENERATED_JOB: Final = re.compile(rf"(.+-(?:{_MINUTE}|{_GENERATED}{{5}}))(?:-[0-9]+)?")
_HASHED_REPLICA_SET: Final = re.compile(r"(.+)-[4-9bcdf]{6,10}")
_KNATIVE_DEPLOYMENT: Final = re.compile(r"(.+)-[0-9]{5}-deployment")
_GENERATED_POD: Final = re.compile(rf"(.+)-{_GENERATED}{{5}}")
#: Kubernetes shortens a long prefix to 58 characters, which cuts into the hash and removes the dash after it.
_TRUNCATED_POD: Final = re.compile(rf"(?=.{{63}}$)(.+)-([4-9bcdf]{{1,10}}){_GENERATED}{{5}}")
_ORDINAL_POD: Final = re.compile(r"(.+)-(?:0|[1-9][0-9]{0,2})")
_SPARK_POD: Final = re.compile(r"(.+-[0-9a-f]{10,})-(?:driver|exec-[0-9]+)")
#: GitLab names a job's pod after the runner's token, the project and a slot.
_GITLAB_POD: Final = re.compile(r"(runner-[-a-z0-9]+?)-project-[0-9]+-concurrent-[0-9]+.*")
#: The kubelet appends the node's name to that of a static pod.
_CONTROL_PLANE_POD: Final = re.compile(r"(?:etcd|kube-apiserver|kube-controller-manager|kube-scheduler)-.+")
#: Generated parts of a run's name, after the first part.
_RUN_ID: Final = re.compile(
    rf"""[-.](?:
        [0-9a-f]{{8}}(?:-[0-9a-f]{{4}}){{3}}-[0-9a-f]{{12}}                 # UUID
        | 20[0-9]{{2}}(?:-?[0-9]{{2}}){{2}}(?:[-t][0-9]{{2}}(?:-?[0-9]{{2}}){{1,2}}z?)?  # date and time
        | [0-9]{{4,}}                                                       # timestamp or build number
        | (?=[a-f]*[0-9])[0-9a-f]{{7,}}                                     # hash
        | (?!https|pgsql|smtps|nfsv4){_GENERATED}{{5}}                      # metadata.generateName
    )(?=[-.]|$)""",
    re.VERBOSE,
)
#: Airflow ends a pod's name with eight random letters and digits.
_RANDOM_SUFFIX: Final = re.compile(r"-(?=[a-z]*[0-9]+[a-z]|[a-z0-9]*[^aeiouy-]{5})[a-z0-9]{8}$")
#: The kinds of runs, as they are spelled in the name of a workload.
_RUN_KIND: Final = re.compile(r"pod|controller|workflow|build|(?!cronjob).*(job|run|runner|application)")
#: Labels that differ between the runs or the pods of a workload, or that its framework gives to all workloads.
_RUN_LABEL: Final = re.compile(
    r".*(job-name|job-completion-index|managed-by|uid|UID|[-_]id|[-_]number|[-_]index|[-_]date|[-_]version|Run)"
    r"|workflows.argoproj.io/(completed|workflow)|spark-(role|app-selector|exec-.*)|airflow-worker|kubernetes_.*"
    r"|sparkoperator.k8s.io/(app-name|launched-by.*|mutated-by.*)|tekton.dev/memberOf"
)
_NAME: Final = re.compile(r"[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?")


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


def is_valid_name(name: str) -> bool:
    """Return whether Kubernetes would accept this name for a pod or node."""
    return _NAME.fullmatch(name) is not None


def is_valid_owner(kind: str, name: str) -> bool:
    """Return whether an owner can exist. The API server accepts any text in an owner reference."""
    imitates_kind = KINDS.get(kind.lower(), kind) != kind
    return not imitates_kind and is_valid_name(kind.lower()) and is_valid_name(name)


def group_runs(workload: Workload) -> Workload:
    """Return the workload that comprises all runs like this one. Other workloads are returned unchanged."""
    namespace, kind, name = workload
    if kind in (*LONG_RUNNING_KINDS, "CronJob", STATIC_POD):
        return workload
    if kind.lower() == "pod":
        if spark := _SPARK_POD.fullmatch(name):
            kind = "SparkApplication"
            name = spark[1]
        if job := _GITLAB_POD.fullmatch(name):
            return Workload(namespace, kind, job[1])
        name = _RANDOM_SUFFIX.sub("", _RUN_ID.sub("", name))
    return Workload(namespace, kind, _RUN_ID.sub("", name))


def group_run_names(workload: str) -> str:
    """Apply `respell_kind` to an imported ``namespace/kind/name``, and `group_runs` to a run."""
    parts = WorkloadName.parse(workload)
    if parts.name == UNIDENTIFIED_ACTIONS:
        return respell_name(workload)
    if parts.kind and workload.count("/") == 2:
        parts = parts._replace(kind=respell_kind(parts.kind))
        workload = Workload(*parts).key
    return group_runs(Workload(*parts)).key if _RUN_KIND.fullmatch(parts.kind) else workload


def is_batch(workload: str) -> bool:
    """Return whether a name of the form ``namespace/kind/name`` has the kind of work that finishes."""
    kind = WorkloadName.parse(workload).kind
    return kind == "cronjob" or _RUN_KIND.fullmatch(kind) is not None


def omit_kind(workload: str) -> str:
    """Return the short name of a workload, without regard to other workloads of that name."""
    name = WorkloadName.parse(workload)
    if name.kind in _OMITTED_KINDS or is_batch(workload):
        return name.without_kind
    return workload


def read_template_hash(pod: str) -> str:
    """Return the hash of the pod template in the name of a ReplicaSet's pod, or "" for any other pod.

    If the Deployment has a name of 48 to 56 characters, only the start of the hash remains.
    A longer name leaves nothing of it.
    """
    name = pod.rpartition("/")[2]
    generated = _GENERATED_POD.fullmatch(name)
    if generated and _HASHED_REPLICA_SET.fullmatch(generated[1]):
        return generated[1].rpartition("-")[2]
    truncated = _TRUNCATED_POD.fullmatch(name)
    return truncated[2] if truncated else ""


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
    if owner_kind == "Node":
        return Workload(namespace, STATIC_POD, name)
    if not is_valid_owner(owner_kind, owner_name):
        owner_kind = "Pod"
        owner_name = name.rstrip("-")
    elif owner_kind == "Pod" and owner_name.endswith("-driver") and "-exec-" in name:
        owner_kind = "SparkApplication"
        owner_name = owner_name.removesuffix("-driver")
    workload = Workload(namespace, owner_kind, owner_name)
    for _ in range(_MAX_OWNER_DEPTH):
        if workload.kind in _TOP_KINDS:
            break
        owner = owners[workload] if owners and workload in owners else _derive_owner(workload, labels)
        if owner is None or not is_valid_owner(owner.kind, owner.name):
            break
        workload = owner
    if workload.kind not in (*LONG_RUNNING_KINDS, "CronJob") and (template := _find_run_template(namespace, labels)):
        return template
    if not labels and workload.kind == "Deployment" and (revision := _KNATIVE_DEPLOYMENT.fullmatch(workload.name)):
        return Workload(namespace, "Service", revision[1])
    return group_runs(workload)


def _find_run_template(namespace: str, labels: Labels) -> Workload | None:
    """Return the CI runner, workflow template or DAG that a run's labels name."""
    for label, kind in _RUN_TEMPLATE_LABELS.items():
        name = labels.get(label, "").lower().replace("_", "-")
        if is_valid_name(name):
            return Workload(namespace, kind, name)
    return None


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
    if _SPARK_POD.fullmatch(pod):
        return identify_workload(namespace, pod, {})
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
        run = group_runs(Workload(namespace, "Controller", prefix))
        if run.name != prefix and (job := _GENERATED_JOB.fullmatch(prefix)):
            run = identify_workload(namespace, pod, {}, "Job", job[1])
        existing = known.get((namespace, run.name), run)
        return run if existing.kind in LONG_RUNNING_KINDS else existing
    if namespace == "kube-system" and _CONTROL_PLANE_POD.fullmatch(pod):
        return Workload(namespace, STATIC_POD, pod)
    if truncated := _TRUNCATED_POD.fullmatch(pod):
        return identify_workload(namespace, pod, {}, "Deployment", truncated[1])
    if ordinal := _ORDINAL_POD.fullmatch(pod):
        return Workload(namespace, "StatefulSet", ordinal[1])
    return identify_workload(namespace, pod, {})


def map_guesses_to_owners(pods: Mapping[tuple[str, str], str]) -> dict[str, str]:
    """Learn from the runs whose owner is known how to correct `guess_workload` for runs that have been deleted.

    Args:
        pods: The workload of each known pod, by namespace and name.

    Returns:
        The workload for each guess that stands for exactly one other workload of its namespace.
    """
    owners: dict[str, set[str]] = {}
    for (namespace, pod), workload in pods.items():
        if is_batch(workload) and workload.startswith(f"{namespace}/"):
            guess = guess_workload(namespace, pod).key
            if guess != workload and is_batch(guess):
                owners.setdefault(guess, set()).add(workload)
    return {guess: names.pop() for guess, names in owners.items() if len(names) == 1}


def map_owners_to_templates(
    owners: Mapping[tuple[str, str], Workload], labelled: Mapping[tuple[str, str], str]
) -> dict[str, str]:
    """Like `map_guesses_to_owners`, given the workloads that pods have by their owner alone, and by their labels."""
    kinds = {kind.lower() for kind in _RUN_TEMPLATE_LABELS.values()}
    templates: dict[str, set[str]] = {}
    for pod, owner in owners.items():
        name = labelled.get(pod, owner.key)
        if name != owner.key and name.rpartition("/")[0] in {f"{owner.namespace}/{kind}" for kind in kinds}:
            templates.setdefault(owner.key, set()).add(name)
    return {owner: names.pop() for owner, names in templates.items() if len(names) == 1}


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


def derive_run_selector(runs: Sequence[Labels], others: Sequence[Labels]) -> dict[str, Any] | None:
    """Return a ``LabelSelector`` for the future pods of a workload, from the labels that its runs have in common.

    Args:
        runs: The labels of the workload's pods or pod templates.
        others: Those of all other workloads in the namespace.

    Returns:
        The selector, or None if no lasting labels tell the workload from the others.
    """
    common = {
        key: value
        for key, value in sorted(runs[0].items())
        if all(labels.get(key) == value for labels in runs)
        and key not in REVISION_LABELS | _RELEASE_LABELS
        and (key in ("dag_id", "task_id") or not _RUN_LABEL.fullmatch(key))
        and not (value.isdigit() or _RUN_ID.search(f"-{value.lower()}"))
    }
    rivals = [labels for labels in others if common.items() <= labels.items()]
    if common and not rivals:
        return {"matchLabels": common}
    # The pods of Jobs and Workflows have a label that names the run.
    for key in ("job-name", "workflows.argoproj.io/workflow", "spark-app-selector", "tekton.dev/taskRun"):
        if common and all(key in labels for labels in runs) and not any(key in labels for labels in rivals):
            return {"matchLabels": common, "matchExpressions": [{"key": key, "operator": "Exists"}]}
    return None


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
