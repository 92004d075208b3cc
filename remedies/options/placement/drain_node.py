"""Drain a slow node or, if some of its pods must stay, move only its victims."""

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Final

from msgspec import structs

from featurestore.records.actions import ActionKind, Change
from featurestore.records.findings import SlowNode
from pipeline.workload_names import WorkloadName
from remedies.delivery.commands import kubectl
from remedies.drafts import Draft, Option
from remedies.edits import replace_pods
from remedies.model.cluster import Cluster, kind_of
from remedies.model.patches import read_mapping
from remedies.state import Blocked, PlanState, count_nodes, join_names
from rules.framework.advice import Json
from rules.framework.request import MIRROR_ANNOTATION
from rules.view.workloads import LabelSelector

REASON: Final = "No pod explains its slowness. Look for CPU steal or a process outside pods."
_DRAIN_TITLE: Final = "Drain or replace {}."
_COST: Final = "The node takes no new pods, so a node autoscaler may add 1 node."
#: Incidents alone justify a drain if they add up to this.
_MIN_SHORTAGE: Final = timedelta(minutes=10)


def propose(state: PlanState, findings: Sequence[SlowNode]) -> Option:
    """Empty each slow node as far as the safety rules allow, the worst first."""
    by_node = defaultdict[str, list[SlowNode]](list)
    for finding in findings:
        by_node[finding.node].append(finding)
    draft = Draft(state)
    options = {}
    obstacles = []
    is_drain = True
    for node, own in by_node.items():
        try:
            options[node], is_drained = _empty_node(draft, own)
        except Blocked as reason:
            obstacles.append(reason)
        else:
            draft = options[node].draft
            is_drain &= is_drained
    if not options:
        raise obstacles[0]
    if len(options) == 1:
        [option] = options.values()
        return option
    parts = list(options.values())
    nodes = join_names(sorted(options))
    return replace(
        parts[-1],
        title=_DRAIN_TITLE.format(nodes) if is_drain else f"Cordon {nodes}, and move their slow pods off them.",
        shares={subject: share for part in parts for subject, share in part.shares.items()},
        is_predicted=all(part.is_predicted for part in parts),
        cost=f"The nodes take no new pods, so a node autoscaler may add {count_nodes(len(parts))}.",
        rejected=[reason for part in parts for reason in part.rejected],
    )


def _empty_node(earlier: Draft, findings: Sequence[SlowNode]) -> tuple[Option, bool]:
    """Add the changes for the findings of one node to the `earlier` ones. Also return whether they drain it."""
    state = earlier.state
    node = findings[0].node
    short_for = max(sum((end - start for start, end in each.periods), timedelta(0)) for each in findings)
    if all(finding.slowdown is None for finding in findings) and short_for < _MIN_SHORTAGE:
        raise Blocked("the node ran short only briefly")
    if any(finding.suspects for finding in findings):
        raise Blocked("its pods may exhaust the burst credits of the next node too")
    if not state.cluster.is_known:
        raise Blocked("the Kubernetes API was not read, so disruption budgets and free room are unknown")
    draft = replace(earlier, state=replace(state, cluster=cordon(state.cluster, [node])))
    _check_peak(draft.state)
    try:
        draft = _drain(draft, node, LabelSelector())
    except Blocked as reason:
        option = _move_victims(draft, findings, str(reason))
        is_drained = False
    else:
        is_drained = True
        shares = {finding.subject: 1.0 for finding in findings}
        option = Option(ActionKind.DRAIN_NODE, _DRAIN_TITLE.format(node), draft, shares, cost=_COST, reason=REASON)
    _check_destinations(state, option.draft.state.cluster, findings[0])
    return option, is_drained


def _check_peak(state: PlanState) -> None:
    """A drain is played with the present pods, but the node is also missing at the busiest time."""
    cores = sum(node.allocatable.get("cpu", 0.0) for node in state.cluster.state.nodes if node.schedulable)
    if state.load and cores < state.load.count_needed_cores():
        raise Blocked("the other nodes cannot hold the requests of the busiest time, so add its replacement first")


def _check_destinations(state: PlanState, after: Cluster, finding: SlowNode) -> None:
    """A drain helps only if most of the pods land on nodes that are clearly less slow."""

    def measure_slowdown(each: SlowNode) -> float:
        return each.slowdown or each.harm.slowdown or 0.0

    others = [each for each in state.findings.other_causes if isinstance(each, SlowNode) and each.needs_action]
    as_slow = {each.node for each in others if measure_slowdown(each) >= measure_slowdown(finding) / 2}
    arrivals = Counter[str]()
    for workload in state.cluster.state.pods:
        arrivals += Counter(after.nodes_of(workload)) - Counter(state.cluster.nodes_of(workload))
    if 2 * sum(arrivals[node] for node in as_slow) > arrivals.total():
        raise Blocked("the nodes that would take its pods are as slow")


def _move_victims(draft: Draft, findings: Sequence[SlowNode], obstacle: str) -> Option:
    """Move each victim that may leave. `obstacle` says why the other pods stay."""
    cluster = draft.state.cluster
    node = findings[0].node
    present = [finding.victim for finding in findings if node in cluster.nodes_of(finding.victim)]
    moved = []
    rejected = []
    for victim in present:
        selector = LabelSelector.parse(cluster.state.selectors.get(victim))
        if selector is None or not selector.labels or kind_of(victim) == "DaemonSet":
            continue
        try:
            draft = _evict_or_restart(draft, node, victim, LabelSelector(selector.labels))
        except Blocked as reason:
            rejected.append(str(reason))
        else:
            moved.append(victim)
    if not moved:
        raise Blocked(obstacle)
    return Option(
        ActionKind.DRAIN_NODE,
        f"Cordon {node}, and move {join_names(moved)} off it.",
        replace(draft, notes=(*draft.notes, f"{node} is not drained, because {obstacle}.")),
        {each.subject: 1.0 for each in findings if each.victim in moved or each.victim not in present},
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
        if not _can_restart(cluster, workload):
            raise
    undo = kubectl(cluster, "uncordon", node)
    if all(change.target != node for change in draft.changes):
        change = Change(node, "cordon", kubectl(cluster, "cordon", node), undo=undo)
        draft = replace(draft, changes=(*draft.changes, change))
    return restart_pods(draft, workload, undo)


def _can_restart(cluster: Cluster, workload: str) -> bool:
    is_paused = read_mapping(cluster.controller(workload), "spec").get("paused")
    return kind_of(workload) == "Deployment" and bool(cluster.template(workload)) and not is_paused


def restart_pods(
    draft: Draft, workload: str, undo: str = "", *, is_pooling: bool = False, avoid: Collection[str] = ()
) -> Draft:
    """Add a rolling restart of a Deployment. `avoid` is as in `replace_pods`."""
    cluster = draft.state.cluster
    if not _can_restart(cluster, workload):
        raise Blocked(f"{workload} cannot be restarted by a command")
    draft = replace_pods(draft, workload, is_pooling=is_pooling, avoid=avoid)
    namespace, kind, name = WorkloadName.parse(workload)
    command = kubectl(cluster, "-n", namespace, "rollout", "restart", f"{kind}/{name}")
    return replace(draft, changes=(*draft.changes, Change(workload, "rolling restart", command, undo=undo)))


def _check_selector(state: PlanState, workload: str, selector: LabelSelector) -> None:
    """A tenant chooses the selector, so it must match no pod of another namespace, wherever that runs for now."""
    namespace = WorkloadName.parse(workload).namespace
    for name, pods in state.cluster.state.pods.items():
        matches = [selector.matches(pod.record.labels) for pod in pods]
        if name == workload and not all(matches):
            raise Blocked(f"the selector of {workload} does not match all of its pods")
        if any(matches) and WorkloadName.parse(name).namespace != namespace:
            raise Blocked(f"the selector of {workload} could also evict pods of another namespace")


def cordon(cluster: Cluster, names: Collection[str]) -> Cluster:
    """Return the cluster in which some nodes take no new pods."""
    nodes = {node.name: node for node in cluster.state.nodes}
    for name in names:
        nodes[name] = structs.replace(nodes[name], schedulable=False)
    return cluster.with_nodes(list(nodes.values()))


def _drain(draft: Draft, node: str, selector: LabelSelector) -> Draft:
    """Evict the pods that ``kubectl drain`` would, whose selector matches in every namespace."""
    cluster = draft.state.cluster
    for workload, pods in cluster.state.pods.items():
        selected = [pod for pod in pods if pod.record.node == node and selector.matches(pod.record.labels)]
        evicted = [pod for pod in selected if _is_evicted(cluster, workload, pod.manifest)]
        if evicted:
            draft = replace_pods(draft, workload, node)
    labels = ",".join(map("=".join, selector.labels))
    summary = f"cordon, and evict the pods with {labels}" if labels else "drain"
    options = [f"--pod-selector={labels}"] if labels else []
    command = kubectl(cluster, "drain", node, "--ignore-daemonsets", "--timeout=10m", *options)
    change = Change(node, summary, command, undo=kubectl(cluster, "uncordon", node))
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
