"""Drain a slow node or, if some of its pods must stay, move only its victims."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Final

from msgspec import structs

from featurestore.records.finding_parts import ActionKind, Change
from featurestore.records.findings import SlowNode
from pipeline.workload_names import WorkloadName
from rules.framework.advice import Json
from rules.framework.request import MIRROR_ANNOTATION
from rules.remedies.delivery.commands import kubectl
from rules.remedies.edits import replace_pods
from rules.remedies.model.cluster import Cluster, kind_of
from rules.remedies.model.patches import read_mapping
from rules.remedies.state import Blocked, Draft, Option, PlanState, join_names
from rules.view.workloads import LabelSelector

REASON: Final = "No pod explains its slowness. Look for CPU steal or a process outside pods."
_COST: Final = "The node takes no new pods, so a node autoscaler may add 1 node."
#: Incidents alone justify a drain if they add up to this.
_MIN_SHORTAGE: Final = timedelta(minutes=10)


def propose(state: PlanState, findings: Sequence[SlowNode]) -> Option:
    """Evict as much as the safety rules allow."""
    [finding] = findings
    node = finding.node
    short_for = sum((end - start for start, end in finding.periods), timedelta(0))
    if finding.slowdown is None and short_for < _MIN_SHORTAGE:
        raise Blocked("the node ran short only briefly")
    if not state.cluster.is_known:
        raise Blocked("the Kubernetes API was not read, so disruption budgets and free room are unknown")
    draft = Draft(_cordon(state, node))
    try:
        draft = _drain(draft, node, LabelSelector())
    except Blocked as reason:
        return _move_victims(draft, finding, str(reason))
    shares = {finding.subject: 1.0}
    return Option(ActionKind.DRAIN_NODE, f"Drain or replace {node}.", draft, shares, cost=_COST, reason=REASON)


def _move_victims(draft: Draft, finding: SlowNode, obstacle: str) -> Option:
    """Move each victim that may leave. `obstacle` says why the other pods stay."""
    cluster = draft.state.cluster
    present = [victim for victim in finding.victims if finding.node in cluster.nodes_of(victim)]
    moved = []
    rejected = []
    for victim in present:
        selector = LabelSelector.parse(cluster.state.selectors.get(victim))
        if selector is None or not selector.labels or kind_of(victim) == "DaemonSet":
            continue
        try:
            draft = _evict_or_restart(draft, finding.node, victim, LabelSelector(selector.labels))
        except Blocked as reason:
            rejected.append(str(reason))
        else:
            moved.append(victim)
    if not moved:
        raise Blocked(obstacle)
    return Option(
        ActionKind.DRAIN_NODE,
        f"Cordon {finding.node}, and move {join_names(moved)} off it.",
        replace(draft, notes=(f"The node is not drained, because {obstacle}.",)),
        {finding.subject: len(moved) / len(present)},
        is_predicted=moved == present,
        cost=_COST,
        reason=REASON,
        rejected=rejected,
    )


def _evict_or_restart(draft: Draft, node: str, workload: str, selector: LabelSelector) -> Draft:
    """A rollout can start the new pod first, so it may move a Deployment whose pods must not be evicted."""
    cluster = draft.state.cluster
    try:
        _check_selector(draft.state, workload, selector)
        return _drain(draft, node, selector)
    except Blocked:
        is_paused = read_mapping(cluster.controller(workload), "spec").get("paused")
        if kind_of(workload) != "Deployment" or not cluster.template(workload) or is_paused:
            raise
    draft = replace_pods(draft, workload)
    namespace, kind, name = WorkloadName.parse(workload)
    undo = kubectl(cluster, "uncordon", node)
    changes = list(draft.changes)
    if not changes:
        changes.append(Change(node, "cordon", kubectl(cluster, "cordon", node), undo=undo))
    command = kubectl(cluster, "-n", namespace, "rollout", "restart", f"{kind}/{name}")
    changes.append(Change(workload, "rolling restart", command, undo=undo))
    return replace(draft, changes=tuple(changes))


def _check_selector(state: PlanState, workload: str, selector: LabelSelector) -> None:
    """A tenant chooses the selector, so it must match no pod of another namespace, wherever that runs for now."""
    namespace = WorkloadName.parse(workload).namespace
    for name, pods in state.cluster.state.pods.items():
        matches = [selector.matches(pod.record.labels) for pod in pods]
        if name == workload and not all(matches):
            raise Blocked(f"the selector of {workload} does not match all of its pods")
        if any(matches) and WorkloadName.parse(name).namespace != namespace:
            raise Blocked(f"the selector of {workload} could also evict pods of another namespace")


def _cordon(state: PlanState, name: str) -> PlanState:
    nodes = {node.name: node for node in state.cluster.state.nodes}
    nodes[name] = structs.replace(nodes[name], schedulable=False)
    return replace(state, cluster=state.cluster.with_nodes(list(nodes.values())))


def _drain(draft: Draft, node: str, selector: LabelSelector) -> Draft:
    """Evict the pods that ``kubectl drain`` would, whose selector matches in every namespace."""
    cluster = draft.state.cluster
    for workload, pods in cluster.state.pods.items():
        selected = [pod for pod in pods if pod.record.node == node and selector.matches(pod.record.labels)]
        evicted = [pod for pod in selected if _is_evicted(cluster, workload, pod.manifest)]
        if evicted:
            draft = replace_pods(draft, workload, node)
    arguments = ["drain", node, "--ignore-daemonsets", "--timeout=10m"]
    summary = "drain"
    if labels := ",".join(map("=".join, selector.labels)):
        arguments.append(f"--pod-selector={labels}")
        summary = f"cordon, and evict the pods with {labels}"
    undo = kubectl(cluster, "uncordon", node)
    change = Change(node, summary, kubectl(cluster, *arguments), undo=undo)
    return replace(draft, changes=(*draft.changes, change))


def _is_evicted(cluster: Cluster, workload: str, pod: Json) -> bool:
    """Return whether ``kubectl drain`` evicts a pod, or raise `Blocked` if the command would refuse to."""
    if MIRROR_ANNOTATION in read_mapping(pod, "metadata", "annotations"):
        return False
    owners = pod["metadata"].get("ownerReferences")
    if not owners:  # An earlier action creates this pod, or else the safety rules refuse its eviction.
        return True
    controller = next((owner for owner in owners if owner.get("controller")), None)
    if controller is None:
        raise Blocked(f"a pod of {workload} has no controller that would replace it")
    if controller["kind"] != "DaemonSet":
        return True
    daemon_set = f"{WorkloadName.parse(workload).namespace}/daemonset/{controller['name']}"
    if controller.get("apiVersion", "apps/v1") != "apps/v1" or not cluster.controller(daemon_set):
        raise Blocked(f"the DaemonSet of {workload} was not found")
    return False
