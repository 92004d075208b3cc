"""Build the changes that give batch work one shared pool of nodes. `remedies.options.placement.rebalance` chooses it.

The pool is a node group with a label and a PreferNoSchedule taint. Its *members* tolerate the taint and prefer the
label. Both are only preferences, so no pod stays Pending because of them.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final

from msgspec import structs

from featurestore.records.findings import Finding, NoisyNeighbour, OvercommittedNode
from pipeline.errors import BadInput
from pipeline.objects.workloads import is_batch
from pipeline.records import Node, Taint
from remedies.drafts import Draft
from remedies.edits import join_pool
from remedies.model.cluster import NODE_FILTERS, POLICY
from remedies.model.errors import ErrorBoundary
from remedies.model.patches import read_mapping
from remedies.model.pod_cpu import list_containers, listens
from remedies.options.placement import drain_node
from remedies.options.placement.dedicate_nodes import POOL_KEY, build_placement, has_placement
from remedies.safety import check_safety, has_consent, is_annotated
from remedies.state import Blocked, PlanState, is_disruptive
from remedies.transition import Transition
from rules.framework.advice import Json

#: With the value "true" on a workload or its pod template, its owner accepts that it moves to the pool.
CONSENT_ANNOTATION: Final = f"{POLICY.label_prefix}/allow-batch-pool"
TAINT: Final = Taint(POOL_KEY, "PreferNoSchedule", "batch")
_LABEL: Final = f"{TAINT.key}={TAINT.value}"
MARKS: Final = f"the label {_LABEL} and the taint {_LABEL}:{TAINT.effect}"


class Unsuitable(Blocked):
    """A workload, the `subject`, cannot be a member of the pool."""

    def __init__(self, subject: str, reason: str) -> None:
        super().__init__(reason)
        self.subject = subject


def serves_requests(state: PlanState, workload: str) -> bool:
    """Return whether a workload reports requests or may answer some. Its owner can say that a port means neither."""
    if workload in state.findings.latency_metrics or workload in state.findings.latencies:
        return True
    if is_batch(workload) or is_annotated(state.cluster, workload, CONSENT_ANNOTATION):
        return False
    if not state.cluster.has_manifest(workload):
        return True
    return listens(state.next_pod(workload)["spec"])


def consents(state: PlanState, workload: str) -> bool:
    """Return whether a workload's owner has agreed to the pool."""
    return has_consent(state, workload, CONSENT_ANNOTATION)


def is_in_pool(node: Node) -> bool:
    """Return whether a node has the pool's label and taint."""
    return TAINT in node.taints and node.labels.get(TAINT.key) == TAINT.value


def is_member(state: PlanState, workload: str) -> bool:
    """Return whether a workload's next pod tolerates and prefers the pool."""
    return has_placement(state.next_pod(workload)["spec"], TAINT)


def mark(node: Node) -> Node:
    """Return a node with the pool's label and taint."""
    taints = tuple(dict.fromkeys((*node.taints, TAINT)))
    return structs.replace(node, labels={**node.labels, TAINT.key: TAINT.value}, taints=taints)


def find_obstacle(state: PlanState, workload: str, shared: Collection[str]) -> str:
    """Return why a workload cannot move to a pool among the `shared` nodes, as a clause, or ""."""
    try:
        if is_member(state, workload):
            return ""
        if state.cluster.has_manifest(workload):
            view = state.cluster.view
            is_allowed = state.cluster.find_next_nodes(workload, NODE_FILTERS)
            if not all(is_allowed[view.nodes.index[name]] for name in shared):
                return f"the node selector or the affinity of {workload} limits it to some nodes"
        if volume := find_host_volume(state.next_pod(workload)["spec"]):
            return f"{workload} may keep data on its node, in the hostPath volume {volume}"
        doubts = check_safety(
            Transition(state, workload, placement=_build_placement(state, workload), is_pooling=True)
        )
    except Blocked as reason:
        return str(reason)
    except BadInput:
        return f"the result for {workload} cannot be predicted from its manifest"
    return doubts[0] if doubts and state.cluster.has_manifest(workload) else ""


def move_members(state: PlanState, new_nodes: Sequence[Node], members: Sequence[str]) -> Draft:
    """Move the members to the pool, which has grown by some nodes. Raises `Unsuitable` if a member cannot move."""
    cluster = state.cluster.with_nodes([*state.cluster.state.nodes, *map(mark, new_nodes)])
    pool = [node.name for node in cluster.state.nodes if is_in_pool(node)]
    draft = Draft(replace(state, cluster=cluster))
    for workload in members:
        try:
            draft = _move(draft, pool, workload)
        except Blocked as reason:
            raise Unsuitable(workload, str(reason)) from None
    # The changes that need an edit elsewhere come last, so that the commands can be run in one go.
    return replace(draft, changes=tuple(sorted(draft.changes, key=lambda change: not change.command)))


def is_accepted_harm(state: PlanState, finding: Finding) -> bool:
    """Return whether a finding only slows down consenting members of the pool, and the pool is its cause."""
    pool = {node.name for node in state.cluster.state.nodes if is_in_pool(node)}
    if not pool or is_disruptive(finding) or finding.harm.is_disruptive:
        return False
    if isinstance(finding, NoisyNeighbour):
        involved = [finding.victim, finding.aggressor]
    elif isinstance(finding, OvercommittedNode) and finding.node in pool:
        involved = [finding.victim]
    else:
        return False
    with ErrorBoundary():
        return all(is_member(state, name) and consents(state, name) for name in involved)
    return False


def _move(draft: Draft, pool: Collection[str], workload: str) -> Draft:
    state = draft.state
    has_own_rules = not is_member(state, workload) and bool(state.next_pod(workload)["spec"].get("affinity"))
    if not is_member(state, workload):
        placement = _build_placement(state, workload)
        draft = join_pool(draft, workload, placement, f"toleration and preferred node affinity for {_LABEL}")
    elif is_batch(workload) or set(pool).issuperset(state.cluster.nodes_of(workload)):
        return draft
    else:
        draft = drain_node.restart_pods(draft, workload, is_pooling=True)
    cluster = draft.state.cluster
    positions = [cluster.view.nodes.index[name] for name in pool]
    is_allowed = cluster.find_next_nodes(workload, NODE_FILTERS)[positions].any()
    has_room = cluster.find_next_nodes(workload)[positions].any()
    stays_outside = cluster.pods_of(workload) and set(pool).isdisjoint(cluster.nodes_of(workload))
    if not is_allowed or (has_own_rules and has_room and stays_outside):
        raise Blocked(f"the node selector or the affinity of {workload} keeps it off the pool")
    return draft


def _build_placement(state: PlanState, workload: str) -> Json:
    return build_placement(state.next_pod(workload)["spec"], TAINT)


def find_host_volume(spec: Json) -> str:
    """Return the name of a directory of the node that a container can write to, or ""."""
    mounts = [mount for container in list_containers(spec) for mount in container.get("volumeMounts") or ()]
    read_only = {mount["name"] for mount in mounts if mount.get("readOnly")}
    read_only -= {mount["name"] for mount in mounts if not mount.get("readOnly")}
    for volume in spec.get("volumes") or ():
        is_directory = "hostPath" in volume and read_mapping(volume, "hostPath").get("type") != "Socket"
        if is_directory and volume["name"] not in read_only:
            return str(volume["name"])
    return ""
