"""Submit, reconcile and cancel stream jobs."""

import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import zip_longest
from typing import Any, Final, NamedTuple

import msgspec
import structlog

from jobs.streams import processing_elements
from jobs.streams.api_objects import (
    MANAGED_BY_LABEL,
    MANAGER_NAME,
    delete_object,
    ensure_object,
    get_object,
    list_objects,
    list_owned,
    list_visible,
    put_object,
    write_object,
)
from jobs.streams.hosts import inputs, pool_nodes
from jobs.streams.hosts.evaluation import SEARCH_TIME_LIMIT, JobEvaluation, evaluate_job, stranded_pes
from jobs.streams.hosts.inputs import HostState
from jobs.streams.job_file import JobDefinition, parse_resource
from jobs.streams.pod_security import restrict_pod
from jobs.streams.processing_elements import Element
from jobs.streams.regions import kubernetes_resources
from jobs.streams.regions.submission import apply_regions
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput, ColocationError, PermanentError, SourceError, TemporaryError
from rules.framework.advice import Json
from rules.hosts.model import Conflict, PeId, make_conflict
from rules.hosts.plan import release_actions
from rules.hosts.pod_manifests import build_manifest
from rules.hosts.pod_rules import PodRules
from rules.regions.resource_serialization import API_VERSION

_MAX_ATTEMPTS: Final = 5
_MAX_EVENT_MESSAGE_LENGTH: Final = 1024
#: What a job owns, in the order of deletion. Whatever would recreate an object comes before it.
_OWNED_RESOURCES: Final = {
    "ConsistentRegionOperator": api_paths.REGION_OPERATORS,
    "Deployment": api_paths.DEPLOYMENTS,
    "ProcessingElement": api_paths.PES,
    "ConsistentRegion": api_paths.REGIONS,
    "Service": api_paths.SERVICES,
    "HostPool": api_paths.HOST_POOLS,
    "Pod": api_paths.PODS,
}
_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Options:
    """The current time, the time limit of the placement search, and whether nodes may be labelled and tainted."""

    now: datetime
    time_limit: timedelta
    change_nodes: bool


class LaunchResult(NamedTuple):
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


def find_namespace(client: KubernetesClient, name: str) -> str:
    """Return the namespace of a job, or of what an interrupted cancellation left behind, or else ``default``.

    Raises:
        BadInput: If several namespaces have a job of this name.
    """
    selector = f"{kubernetes_resources.JOB_LABEL}={name}"
    for resource in (api_paths.STREAM_JOBS, api_paths.PES, api_paths.PODS, api_paths.HOST_POOLS):
        items = list_visible(client, resource, "default", label_selector=selector)
        namespaces = sorted({str(item["metadata"]["namespace"]) for item in items})
        if len(namespaces) > 1:
            raise BadInput(f"--namespace: specify one of {', '.join(namespaces)}")
        if namespaces:
            return namespaces[0]
    return "default"


def submit(
    client: KubernetesClient, definition: JobDefinition, options: Options, *, dry_run: bool = False
) -> LaunchResult:
    """Create all objects of a job, or none. Submitting a job again repairs it and updates its regions.

    Args:
        client: Kubernetes client.
        definition: The job.
        options: Limits and permissions.
        dry_run: Check everything, but create nothing.

    Returns:
        The outcome. The evaluation of a rejected job has no plan and lists all reasons, as does an Event.

    Raises:
        SourceError: If a request fails. The objects of a new job are then removed again.
    """
    job = definition.job
    state = inputs.fetch_cluster_state(client, job.namespace)
    existing = get_object(client, api_paths.STREAM_JOBS, job.namespace, job.name)
    evaluation = evaluate_job(job, state, options.time_limit)
    problems = [
        *definition.problems,
        *_name_problems(definition, existing, state),
        *_placement_problems(evaluation, state, options),
        *_api_problems(client, definition, evaluation, is_new=existing is None),
    ]
    if problems:
        if not dry_run:
            _record_rejection(client, existing or definition.resource, problems, options.now)
        return LaunchResult(JobEvaluation(job, None, conflicts=tuple(problems)))
    if dry_run:
        return LaunchResult(evaluation)
    resource = put_object(client, api_paths.STREAM_JOBS, definition.resource)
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


def _record_rejection(client: KubernetesClient, job: Json, problems: list[Conflict], now: datetime) -> None:
    """Create a ``SubmissionFailed`` Event about a Job resource, which need not exist."""
    metadata = job["metadata"]
    timestamp = now.strftime("%Y-%m-%dT%H:%M:%SZ")
    text = "; ".join(f"{problem.conflict}: {problem.message}" for problem in problems)
    identity = {key: metadata[key] for key in ("name", "namespace", "uid") if key in metadata}
    event = {
        "metadata": {"generateName": f"{metadata['name']}."},
        "involvedObject": {"apiVersion": API_VERSION, "kind": "Job", **identity},
        "reason": "SubmissionFailed",
        "type": "Warning",
        "message": text[:_MAX_EVENT_MESSAGE_LENGTH],
        "source": {"component": MANAGER_NAME},
        "firstTimestamp": timestamp,
        "lastTimestamp": timestamp,
        "count": 1,
    }
    with suppress(SourceError):  # The caller reports the reasons anyway.
        write_object(client, "POST", api_paths.EVENTS.path(metadata["namespace"]), event)


def _roll_back(client: KubernetesClient, name: str, namespace: str) -> None:
    try:
        cancel(client, name, namespace, grace_seconds=0)
    except ColocationError as error:
        _log.error("could not remove a partly created job; run colocate streams cancel", job=name, error=str(error))


def _name_problems(definition: JobDefinition, existing: Json | None, state: HostState) -> Iterator[Conflict]:
    job = definition.job
    if existing is not None:
        old = parse_resource(existing)
        if old.job != job or any(old.regions_of(pe.id) != definition.regions_of(pe.id) for pe in job.pes):
            message = f"job {job.name} exists with other PEs or pools; run colocate streams cancel {job.name} first"
            yield make_conflict("name-in-use", (), (), message)
    elif job.pes and any((pod.job, pod.namespace) == (job.name, job.namespace) for pod in state.pods):
        message = f"pods of another job named {job.name} exist; rename this job, or delete them first"
        yield make_conflict("name-in-use", (), (), message)


def _placement_problems(evaluation: JobEvaluation, state: HostState, options: Options) -> Iterator[Conflict]:
    yield from evaluation.conflicts
    job = evaluation.job
    pools = ", ".join(pool.description for pool in job.pools.values() if pool.sized)
    if pools and set(pool_nodes.node_owners(state, job.name).values()) - {job.namespace}:
        message = f"a job named {job.name} in another namespace has pools with a size; rename this job"
        yield make_conflict("name-in-use", (), (), message)
    elif not options.change_nodes and evaluation.pending_actions(state):
        message = (
            f"{pools}: node labels or taints must change; an administrator must submit the job with --change-nodes,"
            f" or add {job.namespace} to streams.pool_namespaces"
        )
        yield make_conflict("node-changes-not-allowed", (), (), message)


def _api_problems(
    client: KubernetesClient, definition: JobDefinition, evaluation: JobEvaluation, *, is_new: bool
) -> Iterator[Conflict]:
    """Let the API server validate the objects of a new job in a dry run, and yield its objections."""
    job = definition.job
    if not is_new:
        return
    if message := _objection(client, api_paths.STREAM_JOBS.path(job.namespace), definition.resource):
        yield make_conflict("rejected-by-api-server", (), (), message)
        return
    manifests = evaluation.pods_by_pe if evaluation.plan is not None else {}
    invalid = {pe for problem in definition.problems for pe in problem.pes}
    for pe in job.pes:
        if pe.id in invalid:
            continue
        pod = restrict_pod(manifests.get(pe.id) or build_manifest(job, pe, PodRules({})))
        objects = [(api_paths.PODS, pod)]
        if definition.regions_of(pe.id):
            owner = {"metadata": {**definition.resource["metadata"], "uid": "dry-run"}}
            objects.append((api_paths.SERVICES, processing_elements.build_service(owner, pe.id)))
        for resource, manifest in objects:
            if message := _objection(client, resource.path(job.namespace), manifest):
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
    first_attempt: tuple[JobEvaluation, HostState] | None = None,
) -> LaunchResult:
    """Place a job in the current cluster, and bring its nodes, pools, PEs and pods in line with that placement."""
    job = definition.job
    for attempt in range(1, _MAX_ATTEMPTS + 1):
        if attempt == 1 and first_attempt is not None:
            evaluation, state = first_attempt
        else:
            state = inputs.fetch_cluster_state(client, job.namespace)
            evaluation = evaluate_job(job, state, options.time_limit)
        problems = tuple(_placement_problems(evaluation, state, options))
        if problems or evaluation.plan is None:
            return LaunchResult(replace(evaluation, plan=None, conflicts=problems))
        nodes = evaluation.pending_actions(state)
        try:
            pool_nodes.change_nodes(client, nodes, state, job.name, job.namespace)
        except TemporaryError as error:
            if error.reason != "changed" or attempt == _MAX_ATTEMPTS:
                raise
            continue
        pool_nodes.publish_host_pools(client, evaluation.plan, resource)
        return LaunchResult(
            evaluation, _launch_pods(client, definition, resource, evaluation, state, options), len(nodes)
        )
    raise AssertionError("unreachable")


def _launch_pods(
    client: KubernetesClient,
    definition: JobDefinition,
    resource: Json,
    evaluation: JobEvaluation,
    state: HostState,
    options: Options,
) -> int:
    """Give each PE the planned manifest, launch those without a usable pod, and return their number."""
    job = definition.job
    manifests = evaluation.pods_by_pe
    assert evaluation.plan is not None
    order = [int(pe) for pe in evaluation.plan.creation_order]
    elements = processing_elements.list_elements(client, job.namespace, job.name)
    for pe in order:
        desired = processing_elements.build_element(resource, pe, definition.regions_of(pe), manifests[pe])
        if pe in elements:
            elements[pe] = processing_elements.store_manifest(client, elements[pe], desired)
        else:
            elements[pe] = Element(ensure_object(client, api_paths.PES, desired))
    pods: dict[PeId, Mapping[str, Any]] = {pe: pod for pe in order if (pod := elements[pe].pod) is not None}
    ready = {host.node.name for host in state.nodes if host.node.ready}
    for pe in order:
        for pod in elements[pe].pods:  # No kubelet would confirm their deletion, and they attract colocated pods.
            if pod["spec"].get("nodeName") and pod["spec"]["nodeName"] not in ready:
                delete_object(client, api_paths.PODS, pod, 0)
    for stranded in stranded_pes(evaluation, pods, state):
        delete_object(client, api_paths.PODS, pods[stranded])
        elements[int(stranded)] = Element(elements[int(stranded)].resource)
    return sum(processing_elements.maintain(client, elements[pe], options.now) for pe in order)


def _create_regions(client: KubernetesClient, definition: JobDefinition, resource: Json) -> None:
    for pe in definition.job.pes:
        if definition.regions_of(pe.id):
            ensure_object(client, api_paths.SERVICES, processing_elements.build_service(resource, pe.id))
    if definition.regions:
        apply_regions(client, resource, definition.regions, definition.operator)


def reconcile(
    client: KubernetesClient, namespaces: Collection[str], pool_namespaces: Collection[str], now: datetime
) -> Iterator[ReconcileResult]:
    """Place every submitted job again, and replace its missing and stranded pods.

    Namespaces take turns. A job that no longer fits the cluster is left unchanged.

    Args:
        client: Kubernetes client.
        namespaces: The namespaces whose jobs are reconciled.
        pool_namespaces: The namespaces whose jobs may label and taint nodes.
        now: The current time.
    """
    by_namespace = []
    for namespace in namespaces:
        options = Options(now, SEARCH_TIME_LIMIT, change_nodes=namespace in pool_namespaces)
        by_namespace.append(_reconcile_namespace(client, namespace, options))
    for results in zip_longest(*by_namespace):
        yield from filter(None, results)


def _reconcile_namespace(client: KubernetesClient, namespace: str, options: Options) -> Iterator[ReconcileResult]:
    selector = f"{MANAGED_BY_LABEL}={MANAGER_NAME}"
    try:
        resources = list_objects(client, api_paths.STREAM_JOBS, namespace, label_selector=selector)
    except PermanentError as error:  # A tenant can delete the advisor's Role in its namespace.
        yield ReconcileResult("", namespace, "failed", why=str(error))
        return
    for resource in resources:
        try:
            yield from _reconcile_job(client, resource, options)
        except Exception as error:  # Whatever a tenant writes into its objects must not stop the other jobs.
            why = str(error) if isinstance(error, ColocationError) else f"malformed objects: {error!r}"
            yield ReconcileResult(resource["metadata"]["name"], namespace, "failed", why=why)


def _reconcile_job(client: KubernetesClient, resource: Json, options: Options) -> Iterator[ReconcileResult]:
    """Yield the result of reconciling a job, or nothing if it has been cancelled."""
    definition = parse_resource(resource)
    name = definition.job.name
    namespace = definition.job.namespace
    if definition.problems:
        raise BadInput(definition.problems[0].message)
    if get_object(client, api_paths.STREAM_JOBS, namespace, name) is None:
        return
    evaluation, pods, nodes = _synchronize(client, definition, resource, options)
    if nodes and get_object(client, api_paths.STREAM_JOBS, namespace, name) is None:
        _release_nodes(client, name, namespace)
        return
    why = "; ".join(conflict.message for conflict in evaluation.conflicts)
    if why:
        yield ReconcileResult(name, namespace, "refused", pods, nodes, why)
    else:
        yield ReconcileResult(name, namespace, "changed" if pods or nodes else "ok", pods, nodes, why)


def cancel(client: KubernetesClient, name: str, namespace: str, grace_seconds: int) -> list[Removal]:
    """Delete the objects that were created for a job, and remove its node labels and taints. This can be repeated.

    Args:
        client: Kubernetes client.
        name: Name of the job.
        namespace: Namespace of the job.
        grace_seconds: How long its pods may take to stop before they are deleted by force.
    """
    job = get_object(client, api_paths.STREAM_JOBS, namespace, name)
    removed = [Removal("Job", name)] if job is not None and delete_object(client, api_paths.STREAM_JOBS, job) else []
    removed += [
        Removal(kind, item["metadata"]["name"])
        for kind, resource in _OWNED_RESOURCES.items()
        for item in list_owned(client, resource, namespace, name)
        if delete_object(client, resource, item, grace_seconds if kind == "Pod" else None)
    ]
    deadline = time.monotonic() + grace_seconds
    while (remaining := list_owned(client, api_paths.PODS, namespace, name)) and time.monotonic() < deadline:
        time.sleep(0.2)
    for pod in remaining:
        delete_object(client, api_paths.PODS, pod, 0)
    lease = get_object(client, api_paths.LEASES, namespace, kubernetes_resources.operator_name(name))
    if lease is not None and delete_object(client, api_paths.LEASES, lease):
        removed.append(Removal("Lease", lease["metadata"]["name"]))
    return [*removed, *(Removal("Node", node, "released") for node in _release_nodes(client, name, namespace))]


def _release_nodes(client: KubernetesClient, name: str, namespace: str) -> list[str]:
    """Remove a job's labels and taints from its nodes, and return their names."""
    released: set[str] = set()
    for attempt in range(1, _MAX_ATTEMPTS + 1):
        state = inputs.fetch_cluster_state(client, namespace)
        own = {node for node, owner in pool_nodes.node_owners(state, name).items() if owner == namespace}
        released |= own
        actions = release_actions(name, (host.node for host in state.nodes if host.node.name in own))
        try:
            pool_nodes.change_nodes(client, actions, state, name, namespace)
            break
        except TemporaryError as error:
            if error.reason != "changed" or attempt == _MAX_ATTEMPTS:
                raise
    return sorted(released)
