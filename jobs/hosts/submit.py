"""Evaluate a stream job and submit it to a cluster (`colocate hosts apply`).

A submission either changes the nodes and creates the HostPools and pods, or changes nothing and records an event that
explains the rejection.
"""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final

import msgspec

from featurestore.store.control_store import ControlStore
from jobs.hosts import cluster_transaction, inputs
from jobs.hosts.cluster_transaction import Change, Transaction
from jobs.hosts.cp_sat_solver import make_solver
from jobs.hosts.inputs import ClusterState
from jobs.hosts.job_store import find_job, get_job, save_job_change
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput, SourceError, TemporaryError
from rules.framework.advice import Json
from rules.hosts.label_keys import JOB_LABEL, LABEL_PREFIX
from rules.hosts.model import Conflict, Job, PeId
from rules.hosts.node_bitsets import Cluster
from rules.hosts.plan import NodeAction, Plan, node_actions, plan_job
from rules.hosts.pod_manifests import build_manifest
from rules.hosts.pools import PoolMembers

_MAX_ATTEMPTS: Final = 5
_MAX_EVENT_MESSAGE_LENGTH: Final = 1024


@dataclass(frozen=True, slots=True)
class JobEvaluation:
    """The result of placing a stream job: its pod manifests and node updates, or the conflicts that prevent it.

    The pods are in the order of the job's processing elements (PEs).
    """

    job: Job
    plan: Plan | None
    pods: tuple[Json, ...] = ()
    actions: tuple[NodeAction, ...] = ()
    conflicts: tuple[Conflict, ...] = ()

    @property
    def document(self) -> Mapping[str, Any]:
        """The job's pod manifests and node updates, or its conflicts, as printed by `-o json`."""
        if self.plan is None:
            return {"refused": list(self.conflicts)}
        pods = [{"pe": pe.id, "manifest": pod} for pe, pod in zip(self.job.pes, self.pods, strict=True)]
        return {"pods": pods, "nodes": [action.json for action in self.actions]}

    @property
    def pods_by_pe(self) -> dict[PeId, Json]:
        """The pod manifest of each PE."""
        return dict(zip((pe.id for pe in self.job.pes), self.pods, strict=True))

    def pending_actions(self, state: ClusterState) -> list[NodeAction]:
        """Return the label and taint updates that the job needs and that the nodes do not have yet."""
        nodes = {host.node.name: host.node for host in state.nodes}
        return [action for action in self.actions if action.would_change(nodes[action.name])]


def evaluate_job(
    job: Job, state: ClusterState, limit: timedelta, previous: PoolMembers | None = None
) -> JobEvaluation:
    """Choose nodes for a stream job and build its pod manifests, without changing the cluster.

    `limit` bounds the time spent searching for a placement.
    """
    result = plan_job(job, Cluster(state.nodes, state.pods, job.name, job.namespace), make_solver(limit), previous)
    if not isinstance(result, Plan):
        return JobEvaluation(job, None, conflicts=result.conflicts)
    pods = tuple(build_manifest(job, pe, result.rules[pe.id]) for pe in job.pes)
    return JobEvaluation(job, result, pods, tuple(node_actions(result, (host.node for host in state.nodes))))


@dataclass(frozen=True, slots=True)
class Submission:
    """A request to create a job in a cluster.

    `time_limit` bounds the search for a placement. `change_nodes` permits changes to node labels and taints.
    """

    job: Job
    document: Any
    cluster: str
    now: datetime
    time_limit: timedelta
    change_nodes: bool = False


@dataclass(frozen=True, slots=True)
class SubmissionResult:
    """The evaluation of a submitted job, how many pods and nodes were affected, and an optional warning."""

    evaluation: JobEvaluation
    created_pods: int = 0
    changed_nodes: int = 0
    warning: str = ""


def submit_job(
    client: KubernetesClient, store: ControlStore, submission: Submission, sleep: Callable[[float], None] = time.sleep
) -> SubmissionResult:
    """Create a stream job's pods and its groups of assigned nodes (host pools), retrying if nodes change meanwhile.

    If the job is rejected, only a `SubmissionFailed` event is created.

    Raises:
        BadInput: If the job cannot be created as specified.
        TemporaryError: If the nodes changed during every attempt.
    """
    _check_creatable(submission.job)
    for attempt in range(1, _MAX_ATTEMPTS + 1):
        state = inputs.fetch_cluster_state(client)
        previous = find_job(store, submission.cluster, submission.job)
        evaluation = evaluate_job(
            submission.job, state, submission.time_limit, None if previous is None else previous.pools
        )
        if evaluation.plan is None:
            _record_rejection_event(client, submission, evaluation)
            return SubmissionResult(evaluation)
        try:
            return _create_job(client, store, submission, evaluation, state)
        except TemporaryError as error:
            if error.reason != "changed" or attempt == _MAX_ATTEMPTS:
                raise
            sleep(0.1 * attempt)
    raise AssertionError("unreachable")


def _check_creatable(job: Job) -> None:
    for index, pe in enumerate(job.pes):
        if not (pe.template.get("spec") or {}).get("containers"):
            raise BadInput(f"job {job.name}: pes[{index}].template.spec.containers: missing; a pod needs a container")


def _create_job(
    client: KubernetesClient,
    store: ControlStore,
    submission: Submission,
    evaluation: JobEvaluation,
    state: ClusterState,
) -> SubmissionResult:
    assert evaluation.plan is not None
    actions = evaluation.pending_actions(state)
    if actions and not submission.change_nodes:
        names = ", ".join(action.name for action in actions[:5]) + (", ..." if len(actions) > 5 else "")
        raise BadInput(
            f"job {submission.job.name}: its pools need labels or taints on {names}; allow this with --change-nodes"
        )
    new_pods = _pod_changes(client, evaluation, state)
    pools = cluster_transaction.host_pool_changes(client, evaluation.plan)
    nodes = cluster_transaction.node_changes(client, actions, state)
    previous = get_job(store, submission.cluster, submission.job.name)
    save = save_job_change(store, submission.cluster, evaluation.plan, submission.document, submission.now, previous)
    Transaction().apply([*nodes, *(pools or ()), save, *new_pods])
    warning = f"the HostPool CRD is not installed, so the pools are recorded only in {store.path}"
    return SubmissionResult(
        evaluation, len(new_pods), len(actions), warning if pools is None and submission.job.pools else ""
    )


def _pod_changes(client: KubernetesClient, evaluation: JobEvaluation, state: ClusterState) -> list[Change]:
    """Return the changes that create a stream job's missing pods and replace stranded ones, most constrained first.

    Raises:
        BadInput: If a pod of the same name has other constraints or belongs to something else.
    """
    job, plan = evaluation.job, evaluation.plan
    assert plan is not None
    items = [msgspec.json.decode(raw) for raw in client.list(cluster_transaction.pods_path(job.namespace)).items]
    by_name: dict[str, Mapping[str, Any]] = {item["metadata"]["name"]: item for item in items}
    existing_pods: dict[PeId, Mapping[str, Any]] = {}
    for pe, pod in zip(job.pes, evaluation.pods, strict=True):
        existing = by_name.get(pod["metadata"]["name"])
        if existing is None:
            continue
        if (existing["metadata"].get("labels") or {}).get(JOB_LABEL) != job.name:
            raise BadInput(f"pod {pod['metadata']['name']} already exists and does not belong to job {job.name}")
        if not _has_constraints(existing, build_manifest(job, pe, plan.without_steering(pe.id))):
            raise BadInput(f"pod {pod['metadata']['name']} already exists with other constraints; delete it first")
        existing_pods[pe.id] = existing
    stranded = stranded_pes(evaluation, existing_pods, state)
    manifests = evaluation.pods_by_pe
    return [
        *(
            cluster_transaction.replace_pod_change(client, manifests[pe])
            for pe in plan.creation_order
            if pe in stranded
        ),
        *(
            cluster_transaction.create_pod_change(client, manifests[pe])
            for pe in plan.creation_order
            if pe not in existing_pods
        ),
    ]


def stranded_pes(evaluation: JobEvaluation, pods: Mapping[PeId, Mapping[str, Any]], state: ClusterState) -> set[PeId]:
    """Return the PEs whose existing pods must be replaced so that the whole job can run.

    A pod is stranded if its node is gone or not Ready. While a pod of the job waits for a node, so are the unbound
    pods with outdated node affinity, and the bound pods that stand in the way of the new placement.

    Args:
        evaluation: The job's placement in the current cluster.
        pods: The existing pod of each PE that has one.
        state: The current cluster.
    """
    assert evaluation.plan is not None
    ready = {host.node.name for host in state.nodes if host.node.ready}
    nodes = {pe: pod["spec"].get("nodeName") for pe, pod in pods.items()}
    lost = {pe for pe, node in nodes.items() if node and node not in ready}
    if not lost and len(pods) == len(evaluation.pods) and not any(map(unschedulable_message, pods.values())):
        return set()
    manifests = evaluation.pods_by_pe
    outdated = {
        pe for pe, node in nodes.items() if not node and _named_nodes(pods[pe]) != _named_nodes(manifests[pe])
    }
    return lost | outdated | (evaluation.plan.misplaced & pods.keys())


def unschedulable_message(pod: Mapping[str, Any]) -> str:
    """Return the scheduler's explanation of why it cannot bind a pod, or "" if there is none."""
    for condition in (pod.get("status") or {}).get("conditions") or ():
        if condition.get("type") == "PodScheduled" and condition.get("status") == "False":
            return str(condition.get("message") or condition.get("reason") or "unschedulable")
    return ""


def _named_nodes(pod: Mapping[str, Any]) -> set[tuple[str, str]]:
    """Return the (operator, node name) pairs in a pod's required node affinity."""
    affinity = (pod["spec"].get("affinity") or {}).get("nodeAffinity") or {}
    terms = (affinity.get("requiredDuringSchedulingIgnoredDuringExecution") or {}).get("nodeSelectorTerms") or ()
    return {
        (field["operator"], name)
        for term in terms
        for field in term.get("matchFields") or ()
        for name in field["values"]
    }


def _has_constraints(existing: Mapping[str, Any], desired: Json) -> bool:
    """Return whether an existing pod has the placement labels, node, tolerations and affinity of a desired one.

    It may have additional tolerations and affinity terms.
    """
    labels, spec = existing["metadata"].get("labels") or {}, existing["spec"]
    actual = {key: value for key, value in labels.items() if key.startswith(LABEL_PREFIX)}
    expected = {key: value for key, value in desired["metadata"]["labels"].items() if key.startswith(LABEL_PREFIX)}
    node = desired["spec"].get("nodeName")
    return (
        actual == expected
        and (node is None or node == spec.get("nodeName"))
        and all(
            toleration in (spec.get("tolerations") or []) for toleration in desired["spec"].get("tolerations") or []
        )
        and _contains_terms(spec.get("affinity") or {}, desired["spec"].get("affinity") or {})
    )


def _contains_terms(existing: Mapping[str, Any], desired: Mapping[str, Any]) -> bool:
    """Return whether an existing affinity includes all desired terms."""
    for kind, strengths in desired.items():
        for strength, terms in strengths.items():
            present = (existing.get(kind) or {}).get(strength)
            if isinstance(terms, list):
                if any(required not in (present or []) for required in terms):
                    return False
            elif present is None or any(
                not any(_term_includes(term, required) for required in terms["nodeSelectorTerms"])
                for term in present["nodeSelectorTerms"]
            ):
                return False
    return True


def _term_includes(term: Mapping[str, Any], desired: Mapping[str, Any]) -> bool:
    return all(
        expression in (term.get(part) or []) for part, expressions in desired.items() for expression in expressions
    )


def _record_rejection_event(client: KubernetesClient, submission: Submission, evaluation: JobEvaluation) -> None:
    """Create a Kubernetes warning Event that explains why a stream job could not be placed.

    The Event refers to the job's custom resource, which need not exist.
    """
    job, timestamp = submission.job, submission.now.strftime("%Y-%m-%dT%H:%M:%SZ")
    involved: Json = {
        "apiVersion": cluster_transaction.API_VERSION,
        "kind": "Job",
        "name": job.name,
        "namespace": job.namespace,
    }
    try:
        body = client.get(f"/apis/{cluster_transaction.API_VERSION}/namespaces/{job.namespace}/jobs/{job.name}")
        involved["uid"] = cluster_transaction.decode_json(body)["metadata"]["uid"]
    except SourceError:
        pass  # An event may refer to an object that does not exist.
    text = "; ".join(f"{conflict.conflict}: {conflict.message}" for conflict in evaluation.conflicts)
    event = {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"generateName": f"{job.name.lower().replace('_', '-')}.", "namespace": job.namespace},
        "involvedObject": involved,
        "reason": "SubmissionFailed",
        "type": "Warning",
        "message": text if len(text) <= _MAX_EVENT_MESSAGE_LENGTH else f"{text[: _MAX_EVENT_MESSAGE_LENGTH - 4]} ...",
        "source": {"component": "colocation-advisor"},
        "firstTimestamp": timestamp,
        "lastTimestamp": timestamp,
        "count": 1,
    }
    client.send("POST", f"/api/v1/namespaces/{job.namespace}/events", cluster_transaction.encode_json(event))
