"""Place a stream job in a cluster, and find the existing pods that stand in the way."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

from jobs.streams.hosts.cp_sat_solver import make_solver
from jobs.streams.hosts.inputs import HostState
from rules.framework.advice import Json
from rules.hosts.model import Conflict, Job, PeId
from rules.hosts.node_bitsets import JobNodes
from rules.hosts.plan import NodeAction, Plan, node_actions, plan_job
from rules.hosts.pod_manifests import build_manifest

#: The default time limit of the search for a placement.
SEARCH_TIME_LIMIT: Final = timedelta(seconds=5)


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

    def pending_actions(self, state: HostState) -> list[NodeAction]:
        """Return the label and taint updates that the job's pools need and that the nodes do not have yet."""
        if self.plan is None or not self.plan.pools:
            return []
        nodes = {host.node.name: host.node for host in state.nodes}
        return [action for action in self.actions if action.would_change(nodes[action.name])]


def evaluate_job(job: Job, state: HostState, limit: timedelta) -> JobEvaluation:
    """Choose nodes for a stream job and build its pod manifests, without changing the cluster.

    `limit` bounds the time spent searching for a placement.
    """
    result = plan_job(job, JobNodes(state.nodes, state.pods, job.name, job.namespace), make_solver(limit))
    if not isinstance(result, Plan):
        return JobEvaluation(job, None, conflicts=result.conflicts)
    pods = tuple(build_manifest(job, pe, result.rules[pe.id]) for pe in job.pes)
    return JobEvaluation(job, result, pods, tuple(node_actions(result, (host.node for host in state.nodes))))


def stranded_pes(evaluation: JobEvaluation, pods: Mapping[PeId, Mapping[str, Any]], state: HostState) -> set[PeId]:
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
