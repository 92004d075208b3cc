"""Submit, reconcile and cancel stream jobs."""

import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

import msgspec
import structlog

from jobs.hosts import cluster_transaction, inputs
from jobs.hosts.cluster_transaction import MANAGED_BY_LABEL, MANAGER_NAME, Transaction
from jobs.hosts.inputs import ClusterState
from jobs.hosts.submit import JobEvaluation, evaluate_job, stranded_pes
from jobs.regions import kubernetes_resources
from jobs.regions.job_file_submission import apply_job
from jobs.regions.kubernetes_resources import JOB_LABEL
from jobs.streams import processing_elements
from jobs.streams.job_file import JobDefinition, parse_definition
from jobs.streams.processing_elements import Element, create_object, delete_object, list_objects, pod_path
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput, ColocationError, PermanentError, SourceError, TemporaryError
from rules.framework.advice import Json
from rules.hosts.model import Conflict, PeId, make_conflict
from rules.hosts.plan import release_actions
from rules.hosts.pod_manifests import build_manifest
from rules.hosts.pod_rules import PodRules
from rules.regions.resource_serialization import API_VERSION

_MAX_ATTEMPTS: Final = 5
_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Options:
    """The current time, the time limit of the placement search, and whether nodes may be labelled and tainted."""

    now: datetime
    time_limit: timedelta
    change_nodes: bool


class Outcome(NamedTuple):
    """The placement or rejection of a job, and how many pods were launched and nodes changed."""

    evaluation: JobEvaluation
    pods: int = 0
    nodes: int = 0


class ReconcileResult(NamedTuple):
    """The result of reconciling one job. `outcome` is ok, changed, refused or failed."""

    job: str
    namespace: str
    outcome: str
    pods: int = 0
    nodes: int = 0
    why: str = ""


class Removal(NamedTuple):
    """An object that was deleted, or a node that was released."""

    kind: str
    name: str
    outcome: str = "deleted"


def find_job(client: KubernetesClient, name: str, namespace: str | None = None) -> Json | None:
    """Return a Job resource, or None. Without a namespace, all are searched.

    Raises:
        BadInput: If several namespaces have a job of this name.
    """
    path = kubernetes_resources.jobs_path(namespace) if namespace else kubernetes_resources.ALL_JOBS_PATH
    jobs = list_objects(client, path, field_selector=f"metadata.name={name}")
    if len(jobs) > 1:
        raise BadInput(f"--namespace: specify one of {', '.join(job['metadata']['namespace'] for job in jobs)}")
    return jobs[0] if jobs else None


def find_namespace(client: KubernetesClient, name: str) -> str | None:
    """Return the namespace of a job, or of the objects that an interrupted cancellation left behind.

    Raises:
        BadInput: If several namespaces have such objects.
    """
    if resource := find_job(client, name):
        return str(resource["metadata"]["namespace"])
    for path in (kubernetes_resources.ALL_PES_PATH, "/api/v1/pods", cluster_transaction.ALL_HOST_POOLS_PATH):
        leftovers = list_objects(client, path, label_selector=f"{JOB_LABEL}={name}")
        namespaces = sorted({str(item["metadata"]["namespace"]) for item in leftovers})
        if len(namespaces) > 1:
            raise BadInput(f"--namespace: specify one of {', '.join(namespaces)}")
        if namespaces:
            return namespaces[0]
    return None


def submit(
    client: KubernetesClient, definition: JobDefinition, options: Options, *, dry_run: bool = False
) -> Outcome:
    """Create all objects of a job, or none. Submitting the same job again only repairs it.

    Args:
        client: Kubernetes client.
        definition: The job.
        options: Limits and permissions.
        dry_run: Check everything, but create nothing.

    Returns:
        The outcome. The evaluation of a rejected job has no plan and lists all reasons.

    Raises:
        SourceError: If a request fails. The objects of a new job are then removed again.
    """
    job = definition.job
    state = inputs.fetch_cluster_state(client)
    existing = find_job(client, job.name, job.namespace)
    evaluation = evaluate_job(job, state, options.time_limit)
    problems = [
        *definition.problems,
        *_name_problems(client, definition, existing, state),
        *_placement_problems(evaluation, state, options),
        *_api_problems(client, definition, evaluation, is_new=existing is None),
    ]
    if problems:
        return Outcome(JobEvaluation(job, None, conflicts=tuple(problems)))
    if dry_run:
        return Outcome(evaluation)
    resource = _store_job(client, definition, existing)
    try:
        outcome = _synchronize(client, definition, resource, options, (evaluation, state))
        if outcome.evaluation.plan is not None:
            _create_regions(client, definition, resource)
        elif existing is None:
            _roll_back(client, job.name, job.namespace)
    except BaseException:
        if existing is None:
            _roll_back(client, job.name, job.namespace)
        raise
    return outcome


def _store_job(client: KubernetesClient, definition: JobDefinition, existing: Json | None) -> Json:
    """Create the Job resource with the label that `reconcile` selects, or adopt one from ``regions apply``."""
    path, metadata = kubernetes_resources.jobs_path(definition.job.namespace), definition.resource["metadata"]
    labels = {**(metadata.get("labels") or {}), MANAGED_BY_LABEL: MANAGER_NAME}
    if existing is None:
        return create_object(client, path, {**definition.resource, "metadata": {**metadata, "labels": labels}})
    patch = msgspec.json.encode({"metadata": {"labels": labels}})
    client.send("PATCH", f"{path}/{definition.job.name}", patch, "application/merge-patch+json")
    return existing


def _roll_back(client: KubernetesClient, name: str, namespace: str) -> None:
    try:
        cancel(client, name, namespace, grace_seconds=0)
    except ColocationError as error:
        _log.error("could not remove a partly created job; run colocate streams cancel", job=name, error=str(error))


def _name_problems(
    client: KubernetesClient, definition: JobDefinition, existing: Json | None, state: ClusterState
) -> Iterator[Conflict]:
    job = definition.job
    if existing is not None and existing["spec"] != definition.resource["spec"]:
        message = f"job {job.name} exists with another definition; run colocate streams cancel {job.name} first"
        yield make_conflict("name-in-use", (), (), message)
    running = {(pod.job, pod.namespace) for pod in state.pods if kubernetes_resources.PE_LABEL in pod.labels}
    if existing is None and (job.name, job.namespace) in running:
        # A rollback or a later cancellation would delete these pods too.
        message = f"pods of another job named {job.name} exist; rename this job, or run colocate streams cancel first"
        yield make_conflict("name-in-use", (), (), message)
    if others := _other_namespaces(client, job.name, job.namespace, state):
        message = f"job {job.name} exists in namespace {min(others)}; job names must be unique in the cluster"
        yield make_conflict("name-in-use", (), (), message)


def _other_namespaces(client: KubernetesClient, name: str, namespace: str, state: ClusterState) -> set[str]:
    """Return the other namespaces with a job of this name. Node labels and taints cannot tell such jobs apart."""
    jobs = list_objects(client, kubernetes_resources.ALL_JOBS_PATH, field_selector=f"metadata.name={name}")
    namespaces = {job["metadata"]["namespace"] for job in jobs} | {
        pod.namespace for pod in state.pods if pod.job == name
    }
    return namespaces - {namespace}


def _placement_problems(evaluation: JobEvaluation, state: ClusterState, options: Options) -> Iterator[Conflict]:
    yield from evaluation.conflicts
    if not options.change_nodes and evaluation.pending_actions(state):
        pools = ", ".join(pool.description for pool in evaluation.job.pools.values() if pool.sized)
        message = f"{pools or 'the job'}: node labels or taints must change; pass --change-nodes"
        yield make_conflict("node-changes-not-allowed", (), (), message)


def _api_problems(
    client: KubernetesClient, definition: JobDefinition, evaluation: JobEvaluation, *, is_new: bool
) -> Iterator[Conflict]:
    """Let the API server validate the objects that a job still needs in a dry run, and yield its objections."""
    job = definition.job
    jobs_path = kubernetes_resources.jobs_path(job.namespace)
    if is_new and (message := _objection(client, jobs_path, definition.resource)):
        yield make_conflict("rejected-by-api-server", (), (), message)
        return
    manifests = evaluation.pods_by_pe if evaluation.plan is not None else {}
    # A Job resource from `regions apply` has no PEs yet.
    created = {} if is_new else processing_elements.list_elements(client, job.namespace, job.name)
    for pe in job.pes:
        if pe.id in created or not (pe.template.get("spec") or {}).get("containers"):
            continue
        pod = manifests.get(pe.id) or build_manifest(job, pe, PodRules({}))
        objects = [(kubernetes_resources.pods_path(job.namespace), pod)]
        if is_new and isinstance(pe.id, int) and definition.regions_of(pe.id):
            service = processing_elements.build_service(job.name, pe.id)
            objects.append((kubernetes_resources.services_path(job.namespace), service))
        for path, manifest in objects:
            if message := _objection(client, path, manifest):
                yield make_conflict("rejected-by-api-server", [pe], (), message)


def _objection(client: KubernetesClient, path: str, manifest: Mapping[str, Any]) -> str:
    """Return why the API server would not create an object, or "" if it would."""
    try:
        client.send("POST", path, msgspec.json.encode(manifest), dryRun="All")
    except PermanentError as error:
        if error.reason == "status_404" and manifest["kind"] == "Job" and 'namespaces "' not in str(error):
            return "the stream job CRDs are not installed; run kubectl apply -f deploy/regions/crds.yaml"
        return str(error)
    return ""


def _synchronize(
    client: KubernetesClient,
    definition: JobDefinition,
    resource: Json,
    options: Options,
    first_attempt: tuple[JobEvaluation, ClusterState] | None = None,
) -> Outcome:
    """Place a job in the current cluster, and bring its nodes, pools, PEs and pods in line with that placement."""
    for attempt in range(1, _MAX_ATTEMPTS + 1):
        if attempt == 1 and first_attempt is not None:
            evaluation, state = first_attempt
        else:
            state = inputs.fetch_cluster_state(client)
            evaluation = evaluate_job(definition.job, state, options.time_limit)
        problems = tuple(_placement_problems(evaluation, state, options))
        if problems or evaluation.plan is None:
            return Outcome(replace(evaluation, plan=None, conflicts=problems))
        nodes = cluster_transaction.node_changes(client, evaluation.pending_actions(state), state)
        pools = cluster_transaction.host_pool_changes(client, evaluation.plan) if definition.job.pools else None
        try:
            Transaction().apply([*nodes, *(pools or ())])
        except TemporaryError as error:
            if error.reason != "changed" or attempt == _MAX_ATTEMPTS:
                raise
            continue
        return Outcome(evaluation, _launch_pods(client, definition, resource, evaluation, state, options), len(nodes))
    raise AssertionError("unreachable")


def _launch_pods(
    client: KubernetesClient,
    definition: JobDefinition,
    resource: Json,
    evaluation: JobEvaluation,
    state: ClusterState,
    options: Options,
) -> int:
    """Give each PE the planned manifest, launch those without a usable pod, and return their number."""
    job, manifests = definition.job, evaluation.pods_by_pe
    assert evaluation.plan is not None
    order = [int(pe) for pe in evaluation.plan.creation_order]
    elements = processing_elements.list_elements(client, job.namespace, job.name)
    for pe in order:
        desired = processing_elements.build_element(job.name, pe, definition.regions_of(pe), manifests[pe])
        if pe in elements:
            elements[pe] = processing_elements.store_manifest(client, elements[pe], desired)
        else:
            path = kubernetes_resources.pes_path(job.namespace)
            elements[pe] = Element(_create_owned(client, path, desired, resource))
    pods: dict[PeId, Mapping[str, Any]] = {pe: pod for pe in order if (pod := elements[pe].pod) is not None}
    ready = {host.node.name for host in state.nodes if host.node.ready}
    for pe in order:
        for pod in elements[pe].pods:  # No kubelet would confirm their deletion, and they attract colocated pods.
            if pod["spec"].get("nodeName") and pod["spec"]["nodeName"] not in ready:
                delete_object(client, pod_path(pod), 0)
    for stranded in stranded_pes(evaluation, pods, state):
        delete_object(client, pod_path(pods[stranded]))
        elements[int(stranded)] = Element(elements[int(stranded)].resource)
    return sum(processing_elements.maintain(client, elements[pe], options.now) for pe in order)


def _create_owned(client: KubernetesClient, path: str, manifest: Json, job: Json) -> Json:
    """Create an object that belongs to a Job resource, or return the object if it exists."""
    metadata = {**manifest["metadata"], "ownerReferences": [processing_elements.owner_reference(job, "Job")]}
    try:
        return create_object(client, path, {**manifest, "metadata": metadata})
    except SourceError as error:
        if error.reason != "status_409":
            raise
    return msgspec.json.decode(client.get(f"{path}/{metadata['name']}"), type=dict[str, Any])


def _create_regions(client: KubernetesClient, definition: JobDefinition, resource: Json) -> None:
    job, regions = definition.job, definition.regions
    if regions is None:
        return
    for pe in sorted({pe for region in regions.regions.values() for pe in region.pes_in_region}):
        service = processing_elements.build_service(job.name, pe)
        _create_owned(client, kubernetes_resources.services_path(job.namespace), service, resource)
    list(apply_job(client, regions, job.namespace))


def reconcile(client: KubernetesClient, options: Options) -> Iterator[ReconcileResult]:
    """Place every submitted job again, and replace its missing and stranded pods.

    A job that no longer fits the cluster is left unchanged.
    """
    selector = f"{MANAGED_BY_LABEL}={MANAGER_NAME}"
    for resource in list_objects(client, kubernetes_resources.ALL_JOBS_PATH, label_selector=selector):
        name, namespace = resource["metadata"]["name"], resource["metadata"]["namespace"]
        try:
            definition = parse_definition({**resource, "apiVersion": API_VERSION}, f"job {name}")
            if definition.problems:
                raise BadInput(definition.problems[0].message)
            if find_job(client, name, namespace) is None:
                continue
            evaluation, pods, nodes = _synchronize(client, definition, resource, options)
            if (pods or nodes) and find_job(client, name, namespace) is None:  # It was cancelled meanwhile.
                list(_release_nodes(client, name, namespace))
        except ColocationError as error:
            yield ReconcileResult(name, namespace, "failed", why=str(error))
            continue
        why = "; ".join(conflict.message for conflict in evaluation.conflicts)
        yield ReconcileResult(
            name, namespace, "refused" if why else "changed" if pods or nodes else "ok", pods, nodes, why
        )


def cancel(client: KubernetesClient, name: str, namespace: str, grace_seconds: int) -> list[Removal]:
    """Delete all objects of a job, and remove its labels and taints from the nodes. This can be repeated.

    Args:
        client: Kubernetes client.
        name: Name of the job.
        namespace: Namespace of the job.
        grace_seconds: How long its pods may take to stop before they are deleted by force.
    """
    selector, operator = f"{JOB_LABEL}={name}", kubernetes_resources.operator_name(name)
    removed = []

    def remove(kind: str, path: str, object_name: str, grace: int | None = None) -> None:
        if delete_object(client, f"{path}/{object_name}", grace):
            removed.append(Removal(kind, object_name))

    def list_own(kind: str, path: str) -> list[Json]:
        return [item for item in list_objects(client, path, label_selector=selector) if _is_part_of_job(kind, item)]

    remove("Job", kubernetes_resources.jobs_path(namespace), name)
    for kind, path in (  # Whatever would recreate an object is deleted before it.
        ("ConsistentRegionOperator", kubernetes_resources.operators_path(namespace)),
        ("Deployment", kubernetes_resources.deployments_path(namespace)),
        ("ProcessingElement", kubernetes_resources.pes_path(namespace)),
        ("ConsistentRegion", kubernetes_resources.regions_path(namespace)),
        ("Service", kubernetes_resources.services_path(namespace)),
    ):
        for item in list_own(kind, path):
            remove(kind, path, item["metadata"]["name"])
    pods_path = kubernetes_resources.pods_path(namespace)
    for pod in list_own("Pod", pods_path):
        remove("Pod", pods_path, pod["metadata"]["name"], grace_seconds)
    deadline = time.monotonic() + grace_seconds
    while (remaining := list_own("Pod", pods_path)) and time.monotonic() < deadline:
        time.sleep(0.2)
    for pod in remaining:
        delete_object(client, pod_path(pod), 0)
    remove("Lease", kubernetes_resources.leases_path(namespace), operator)
    return [*removed, *_release_nodes(client, name, namespace)]


def _is_part_of_job(kind: str, item: Json) -> bool:
    """Tell a job's objects from a user's own Deployments, Services and their pods, which may have the job's label."""
    metadata = item["metadata"]
    owners = [owner["apiVersion"] for owner in metadata.get("ownerReferences") or ()]
    if kind in ("Deployment", "Service"):
        return API_VERSION in owners
    if kind == "Pod" and owners and API_VERSION not in owners:
        return bool(metadata["labels"].get("svc") == "consistent-region-operator")
    return True


def _release_nodes(client: KubernetesClient, name: str, namespace: str) -> Iterator[Removal]:
    """Delete a job's HostPools, and remove its node labels and taints unless another namespace uses its name."""
    for pool in cluster_transaction.list_host_pools(client, namespace, name) or ():
        if delete_object(client, f"{cluster_transaction.host_pools_path(namespace)}/{pool}"):
            yield Removal("HostPool", pool)
    for attempt in range(1, _MAX_ATTEMPTS + 1):
        state = inputs.fetch_cluster_state(client)
        actions = release_actions(name, (host.node for host in state.nodes))
        if not actions or _other_namespaces(client, name, namespace, state):
            return
        try:
            for action, change in zip(actions, cluster_transaction.node_changes(client, actions, state), strict=True):
                change.apply(False)
                yield Removal("Node", action.name, "released")
        except TemporaryError as error:
            if error.reason != "changed" or attempt == _MAX_ATTEMPTS:
                raise
