"""Drain a slow node or, if some of its pods must stay, evict only its victims."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from msgspec import structs

from featurestore.finding_records import ActionKind, Change
from featurestore.findings.records import SlowNode
from rules.remedies.cluster import kind_of
from rules.remedies.commands import kubectl
from rules.remedies.edits import evict_pods
from rules.remedies.state import Blocked, Draft, Option, PlanState, join_names
from rules.view.workloads import LabelSelector

REASON: Final = "No pod explains its slowness. Look for CPU steal or a process outside pods."
_COST: Final = "The node takes no new pods, so a node autoscaler may add 1 node."


def propose(state: PlanState, findings: Sequence[SlowNode]) -> Option:
    """Evict as much as the safety rules allow."""
    [finding] = findings
    node = finding.node
    if not state.cluster.is_known:
        raise Blocked("the Kubernetes API was not read, so disruption budgets and free room are unknown")
    draft = Draft(_cordon(state, node))
    try:
        draft = _drain(draft, node, LabelSelector())
    except Blocked as reason:
        return _evict_victims(draft, finding, str(reason))
    shares = {finding.subject: 1.0}
    return Option(ActionKind.DRAIN_NODE, f"Drain or replace {node}.", draft, shares, cost=_COST, reason=REASON)


def _evict_victims(draft: Draft, finding: SlowNode, obstacle: str) -> Option:
    """Evict each victim that may leave. `obstacle` says why the other pods stay."""
    cluster = draft.state.cluster
    present = [victim for victim in finding.victims if finding.node in cluster.nodes_of(victim)]
    moved = []
    rejected = []
    for victim in present:
        selector = LabelSelector.parse(cluster.state.selectors.get(victim))
        if selector is None or not selector.labels or kind_of(victim) == "DaemonSet":
            continue
        try:
            draft = _drain(draft, finding.node, LabelSelector(selector.labels))
        except Blocked as reason:
            rejected.append(str(reason))
        else:
            moved.append(victim)
    if not moved:
        raise Blocked(obstacle)
    return Option(
        ActionKind.DRAIN_NODE,
        f"Cordon {finding.node}, and move {join_names(moved)} off it.",
        replace(draft, notes=(f"The other pods stay, because {obstacle}.",)),
        {finding.subject: len(moved) / len(present)},
        is_predicted=moved == present,
        cost=_COST,
        reason=REASON,
        rejected=rejected,
    )


def _cordon(state: PlanState, name: str) -> PlanState:
    nodes = {node.name: node for node in state.cluster.state.nodes}
    nodes[name] = structs.replace(nodes[name], schedulable=False)
    return replace(state, cluster=state.cluster.with_nodes(list(nodes.values())))


def _drain(draft: Draft, node: str, selector: LabelSelector) -> Draft:
    """Evict the pods that ``kubectl drain`` would, whose selector matches in every namespace."""
    cluster = draft.state.cluster
    for workload, pods in cluster.state.pods.items():
        on_node = [pod.record for pod in pods if pod.record.node == node]
        evictable = [pod for pod in on_node if pod.owner_kind not in ("DaemonSet", "Node")]
        if any(selector.matches(pod.labels) for pod in evictable):
            draft = evict_pods(draft, workload, node)
    arguments = ["drain", node, "--ignore-daemonsets", "--timeout=10m"]
    summary = "drain"
    if labels := ",".join(map("=".join, selector.labels)):
        arguments.append(f"--pod-selector={labels}")
        summary = f"cordon, and evict the pods with {labels}"
    undo = kubectl(cluster, "uncordon", node)
    change = Change(node, summary, kubectl(cluster, *arguments), undo=undo)
    return replace(draft, changes=(*draft.changes, change))
