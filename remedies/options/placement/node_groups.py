"""Describe the new node group of a pool for batch work, and check how far the old group can then shrink.

Only the provider can resize a group, so neither step has a command.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from msgspec import structs

from featurestore.records.actions import Change
from pipeline.formats import format_number
from pipeline.objects.workloads import is_batch
from pipeline.records import Node
from remedies.model.cluster import NODE_FILTERS, Cluster, kind_of
from remedies.model.forecast import runs_on_every_node
from remedies.model.reservations import list_overfull_nodes
from remedies.model.rollout import evict, stalls_rollout
from remedies.options.placement.batch_pool import MARKS, TAINT, find_host_volume, is_in_pool, is_member
from remedies.options.placement.drain_node import cordon
from remedies.safety import Unchecked, disruption_budgets_hold, pods_can_move, policies_are_readable
from remedies.state import Blocked, PlanState, count_nodes, join_names
from remedies.transition import Transition
from rules.affinity.replica_spreading import ZONE
from rules.framework.advice import Json

#: The group and the kind of the node classes. Karpenter puts a node's class into the label ``group/kind``.
_NODE_CLASSES: Final = {
    "karpenter.k8s.aws": "EC2NodeClass",
    "karpenter.azure.com": "AKSNodeClass",
    "eks.amazonaws.com": "NodeClass",
}
_COPIED_LABELS: Final = ("node.kubernetes.io/instance-type", "kubernetes.io/arch", "karpenter.sh/capacity-type")


def describe_nodes(nodes: Sequence[Node]) -> str:
    """Return "2 nodes of 16 CPUs", for nodes of one size."""
    return f"{count_nodes(len(nodes))} of {format_number(nodes[0].capacity['cpu'])} CPUs"


def describe_group(added: Sequence[Node], size: int, *, has_karpenter: bool) -> Change:
    """Describe the step that adds nodes to the pool, which then has `size` nodes."""
    group = "as a node group of this fixed size" if size == len(added) else "to the node group"
    summary = f"add {describe_nodes(added)} {group} with {MARKS}"
    if zones := Counter(node.labels[ZONE] for node in added if ZONE in node.labels):
        summary += "; put " + ", ".join(f"{count} in {zone}" for zone, count in sorted(zones.items()))
    manifest = _build_node_pool(added, size) if has_karpenter else None
    return Change("nodes", summary, undo="Remove the new nodes of the pool.", manifest=manifest)


def _build_node_pool(nodes: Sequence[Node], size: int) -> Json:
    """Return a static NodePool. Karpenter fills other NodePools only for Pending pods, and members fit elsewhere."""
    node_class = dict.fromkeys(("group", "kind", "name"), "COPY FROM YOUR NODEPOOL")
    for group, kind in _NODE_CLASSES.items():
        if name := nodes[0].labels.get(f"{group}/{kind.lower()}"):
            node_class = {"group": group, "kind": kind, "name": name}
    requirements = [
        {"key": key, "operator": "In", "values": values}
        for key in (*_COPIED_LABELS, ZONE)
        if (values := sorted({node.labels[key] for node in nodes if key in node.labels}))
    ]
    template = {
        "metadata": {"labels": {TAINT.key: TAINT.value}},
        "spec": {"nodeClassRef": node_class, "requirements": requirements, "taints": [structs.asdict(TAINT)]},
    }
    return {
        "apiVersion": "karpenter.sh/v1",
        "kind": "NodePool",
        "metadata": {"name": "colocation-batch"},
        "spec": {"replicas": size, "template": template},
    }


def describe_shrinking(removed: Collection[str]) -> Change:
    """Describe the last step."""
    summary = (
        f"shrink the old node group by {count_nodes(len(removed))} once the batch work has moved: cordon"
        f" {', '.join(sorted(removed))}, let running Jobs finish, then drain and remove one node at a time;"
        " scan again before any later action, which was checked on the old nodes"
    )
    return Change("nodes", summary, undo="Restore the size of the old node group.")


def explain_pinning(state: PlanState, workload: str) -> str:
    """Return why the nodes of a running workload cannot be removed, as a clause, or ""."""
    if runs_on_every_node(workload):
        return ""
    if kind_of(workload) == "Pod":
        return f"{workload} has no controller that would replace it"
    if volume := find_host_volume(state.next_pod(workload)["spec"]):
        return f"{workload} may keep data in the hostPath volume {volume}"
    eviction = Transition(state, workload, evicted_from=state.cluster.nodes_of(workload)[0])
    try:
        for rule in (pods_can_move, policies_are_readable, disruption_budgets_hold):
            rule(eviction)
    except (Blocked, Unchecked) as reason:
        return str(reason)
    return ""


def count_evictions(cluster: Cluster, removed: Collection[str]) -> Counter[str]:
    """Count each workload's pods that restart when some nodes are removed."""
    lasting = [name for name in cluster.state.pods if not is_batch(name) and not runs_on_every_node(name)]
    return Counter(name for name in lasting for node in cluster.nodes_of(name) if node in removed)


def check_shrinking(state: PlanState, removed: Collection[str]) -> None:
    """Raise `Blocked` unless the other nodes hold the pods of the `removed` ones, their volumes and their rollouts.

    Room in the pool does not count, because a service that lands there runs next to all the batch work.
    """
    pool = [node.name for node in state.cluster.state.nodes if is_in_pool(node)]
    before = cordon(state.cluster, pool)
    after = cordon(before, removed)
    for workload in count_evictions(before, removed):
        results = evict(after, workload, state.next_pod(workload), *removed)
        if not results:
            raise Blocked(f"the pods of {workload} would not fit on the remaining nodes")
        overfull = list_overfull_nodes(results[0], workload, state.memory_peaks, state.usable_memory)
        if overfull - list_overfull_nodes(before, workload, state.memory_peaks, state.usable_memory):
            raise Blocked(f"the memory of the remaining nodes cannot hold the peaks of {workload}")
        after = results[0]
    for workload in sorted({*before.state.pods, *before.state.controllers}):
        if runs_on_every_node(workload) or not before.has_manifest(workload) or is_member(state, workload):
            continue
        had_nodes = before.find_next_nodes(workload, NODE_FILTERS).any()
        loses_its_nodes = had_nodes and not after.find_next_nodes(workload, NODE_FILTERS).any()
        if loses_its_nodes or stalls_rollout(before, after, workload):
            raise Blocked(f"the next rollout or run of {workload} would not fit on the remaining nodes")


def list_drain_risks(state: PlanState, removed: Collection[str]) -> Iterator[str]:
    """Yield what the workloads lose if some nodes are drained."""
    evicted = count_evictions(state.cluster, removed)
    if alone := [name for name in evicted if len(set(state.cluster.nodes_of(name))) == 1]:
        yield f"A drain stops all replicas of {', '.join(alone)}. Move them with a rolling restart after the cordon."
    volumes = {name: state.next_pod(name)["spec"].get("volumes") or () for name in evicted}
    if with_data := [name for name in evicted if any("emptyDir" in volume for volume in volumes[name])]:
        yield f"A drain deletes the data in the emptyDir volumes of {join_names(with_data)}."
    if evicted:
        yield "A service can become slower if it leaves a fast or quiet node. Check its latency after each drain."
