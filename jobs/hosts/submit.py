"""``hosts apply --create``: every check first, then nodes, pools and pods, or nothing and an event that says why.

The answer to a submitted job: what is to be created and changed, or why nothing is.
"""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final

import msgspec

from featurestore.store.control import ControlStore
from jobs.hosts import apply, inputs
from jobs.hosts import store as hosts_store
from jobs.hosts.apply import Transaction
from jobs.hosts.inputs import ClusterState
from jobs.hosts.solver import make_solver
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput, SourceError, TemporaryError
from rules.framework.advice import Json
from rules.hosts import labels as hosts_labels
from rules.hosts.model import Conflict, Job
from rules.hosts.nodes import Cluster
from rules.hosts.plan import NodeAction, Plan, node_actions, plan_job
from rules.hosts.pods import build_manifest
from rules.hosts.pools import PoolMembers


@dataclass(frozen=True, slots=True)
class JobEvaluation:
    """Either a *plan*, with its *pods* in the order of the PEs and the *actions* on nodes, or *conflicts*."""

    job: Job
    plan: Plan | None
    pods: tuple[Json, ...] = ()
    actions: tuple[NodeAction, ...] = ()
    conflicts: tuple[Conflict, ...] = ()

    @property
    def document(self) -> Mapping[str, Any]:
        """The answer as it is printed."""
        if self.plan is None:
            return {"refused": list(self.conflicts)}
        pods = [{"pe": pe.id, "manifest": pod} for pe, pod in zip(self.job.pes, self.pods, strict=True)]
        return {"pods": pods, "nodes": [each.json for each in self.actions]}

    def pending_actions(self, seen: ClusterState) -> list[NodeAction]:
        """Return the actions on nodes that are not yet as they are to be."""
        nodes = {each.node.name: each.node for each in seen.nodes}
        return [each for each in self.actions if each.would_change(nodes[each.name])]


def evaluate_job(
    job: Job, seen: ClusterState, limit: timedelta, previous: PoolMembers | None = None
) -> JobEvaluation:
    """Answer *job* on the nodes that were *seen*; *limit* bounds what the search for a placement takes."""
    found = plan_job(job, Cluster(seen.nodes, seen.pods, job.name, job.namespace), make_solver(limit), previous)
    if not isinstance(found, Plan):
        return JobEvaluation(job, None, conflicts=found.conflicts)
    pods = tuple(build_manifest(job, pe, found.rules[pe.id]) for pe in job.pes)
    return JobEvaluation(job, found, pods, tuple(node_actions(found, (each.node for each in seen.nodes))))


_MAX_ATTEMPTS: Final = 5
_MAX_EVENT_MESSAGE_LENGTH: Final = 1024


@dataclass(frozen=True, slots=True)
class Submission:
    """A job and its *document*, to be submitted to *cluster* at *at*.

    *limit* bounds the search for a placement; *change_nodes* allows labels and taints of nodes to be changed.
    """

    job: Job
    document: Any
    cluster: str
    now: datetime
    time_limit: timedelta
    change_nodes: bool = False


@dataclass(frozen=True, slots=True)
class SubmissionResult:
    """What was done: how many pods were *created* and how many nodes *changed*; *warning* where something lacks."""

    evaluation: JobEvaluation
    created_pods: int = 0
    changed_nodes: int = 0
    warning: str = ""


def submit_job(
    client: KubernetesClient, store: ControlStore, given: Submission, sleep: Callable[[float], None] = time.sleep
) -> SubmissionResult:
    """Create what *given* asks for; a refusal leaves an event of the reason SubmissionFailed and nothing else.

    Raises `BadInput` where the job cannot be created as it is, and `Temporary` where nodes do not stop changing.
    """
    _check_creatable(given.job)
    for tries in range(1, _MAX_ATTEMPTS + 1):
        seen = inputs.fetch_cluster_state(client)
        before = hosts_store.find_job(store, given.cluster, given.job)
        found = evaluate_job(given.job, seen, given.time_limit, None if before is None else before.pools)
        if found.plan is None:
            _record_rejection_event(client, given, found)
            return SubmissionResult(found)
        try:
            return _create_job(client, store, given, found, seen)
        except TemporaryError as error:
            if error.reason != "changed" or tries == _MAX_ATTEMPTS:
                raise
            sleep(0.1 * tries)
    raise AssertionError("unreachable")


def _check_creatable(job: Job) -> None:
    for number, pe in enumerate(job.pes):
        if not (pe.template.get("spec") or {}).get("containers"):
            raise BadInput(f"job {job.name}: pes[{number}].template.spec.containers: missing, no pod can be created")


def _create_job(
    client: KubernetesClient, store: ControlStore, given: Submission, found: JobEvaluation, seen: inputs.ClusterState
) -> SubmissionResult:
    assert found.plan is not None
    actions = found.pending_actions(seen)
    if actions and not given.change_nodes:
        names = ", ".join(each.name for each in actions[:5]) + (", ..." if len(actions) > 5 else "")
        raise BadInput(
            f"job {given.job.name}: its pools need labels or taints on {names}: allow it by --change-nodes"
        )
    new = _missing_pods(client, given.job, found)
    pools = apply.host_pool_changes(client, found.plan)
    nodes = apply.node_changes(client, actions, seen)
    before = hosts_store.get_job(store, given.cluster, given.job.name)
    storing = hosts_store.save_job_change(store, given.cluster, found.plan, given.document, given.now, before)
    Transaction().apply([*nodes, *(pools or ()), storing, *(apply.create_pod_change(client, each) for each in new)])
    warning = f"the cluster has no kind HostPool: its pools are stored in {store.path} alone"
    return SubmissionResult(found, len(new), len(actions), warning if pools is None and given.job.pools else "")


def _missing_pods(client: KubernetesClient, job: Job, found: JobEvaluation) -> list[Json]:
    """Return the pods that are not there yet, those with the fewest nodes to go to first.

    Raises `BadInput` where one is there with other constraints, or is of somebody else.
    """
    assert found.plan is not None
    items = [msgspec.json.decode(raw) for raw in client.list(apply.pods_path(job.namespace)).items]
    there: dict[str, Mapping[str, Any]] = {each["metadata"]["name"]: each for each in items}
    by_pe = dict(zip((pe.id for pe in job.pes), found.pods, strict=True))
    new = []
    for pe in found.plan.creation_order:
        pod = by_pe[pe]
        standing = there.get(pod["metadata"]["name"])
        if standing is None:
            new.append(pod)
        elif (standing["metadata"].get("labels") or {}).get(hosts_labels.JOB_LABEL) != job.name:
            raise BadInput(f"pod {pod['metadata']['name']} is there already, and is not of job {job.name}")
        elif not _has_constraints(standing, pod):
            raise BadInput(f"pod {pod['metadata']['name']} is there with other constraints: delete it first")
    return new


def _has_constraints(standing: Mapping[str, Any], wanted: Json) -> bool:
    """Whether the pod that is there obeys what is wanted; the server and others may have added to it."""
    labels, spec = standing["metadata"].get("labels") or {}, standing["spec"]
    mine = {key: value for key, value in labels.items() if key.startswith(hosts_labels.LABEL_PREFIX)}
    asked = {
        key: value for key, value in wanted["metadata"]["labels"].items() if key.startswith(hosts_labels.LABEL_PREFIX)
    }
    node = wanted["spec"].get("nodeName")
    return (
        mine == asked
        and (node is None or node == spec.get("nodeName"))
        and all(each in (spec.get("tolerations") or []) for each in wanted["spec"].get("tolerations") or [])
        and _contains_terms(spec.get("affinity") or {}, wanted["spec"].get("affinity") or {})
    )


def _contains_terms(standing: Mapping[str, Any], wanted: Mapping[str, Any]) -> bool:
    """Whether every list of terms in *standing* has those that are *wanted*."""
    for kind, strengths in wanted.items():
        for strength, terms in strengths.items():
            there = (standing.get(kind) or {}).get(strength)
            if isinstance(terms, list):
                if any(each not in (there or []) for each in terms):
                    return False
            elif there is None or any(
                not any(_term_includes(term, each) for each in terms["nodeSelectorTerms"])
                for term in there["nodeSelectorTerms"]
            ):
                return False
    return True


def _term_includes(term: Mapping[str, Any], wanted: Mapping[str, Any]) -> bool:
    return all(each in (term.get(part) or []) for part, asked in wanted.items() for each in asked)


def _record_rejection_event(client: KubernetesClient, given: Submission, found: JobEvaluation) -> None:
    """Leave an event on the job object, whether there is one or not."""
    job, moment = given.job, given.now.strftime("%Y-%m-%dT%H:%M:%SZ")
    about: Json = {"apiVersion": apply.API_VERSION, "kind": "Job", "name": job.name, "namespace": job.namespace}
    try:
        body = client.get(f"/apis/{apply.API_VERSION}/namespaces/{job.namespace}/jobs/{job.name}")
        about["uid"] = apply.decode_json(body)["metadata"]["uid"]
    except SourceError:
        pass  # an event about an object that is not there is one all the same
    text = "; ".join(f"{each.conflict}: {each.message}" for each in found.conflicts)
    event = {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"generateName": f"{job.name.lower().replace('_', '-')}.", "namespace": job.namespace},
        "involvedObject": about,
        "reason": "SubmissionFailed",
        "type": "Warning",
        "message": text if len(text) <= _MAX_EVENT_MESSAGE_LENGTH else f"{text[: _MAX_EVENT_MESSAGE_LENGTH - 4]} ...",
        "source": {"component": "colocation-advisor"},
        "firstTimestamp": moment,
        "lastTimestamp": moment,
        "count": 1,
    }
    client.send("POST", f"/api/v1/namespaces/{job.namespace}/events", apply.encode_json(event))
