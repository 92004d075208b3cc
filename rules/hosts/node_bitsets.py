"""A cluster's nodes as bit sets, with queries by name, address, tag, usability and the pods of other jobs."""

import ipaddress
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
import numpy as np
from msgspec import structs

from featurestore.array_types import Mask
from pipeline.records import Node, PodSelection
from rules.affinity.node_selector_matching import expressions_mask, required_mask, selector_mask
from rules.framework.advice import Expression
from rules.hosts import label_keys
from rules.plugins.schedulable import CORDONED, Tolerations, tolerated_nodes, untolerated_taints
from rules.view.node_arrays import Nodes, index_nodes
from rules.view.pod_groups import matches_pod

#: A set of nodes, in which bit n represents the node with index n.
NodeSet = int

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class HostNode:
    """A node with its creation time and all its addresses (a `Node` record has only one per type)."""

    node: Node
    addresses: tuple[str, ...] = ()
    created: datetime | None = None
    #: Whether the node may join a pool with a size.
    offered: bool = True


@dataclass(frozen=True, slots=True)
class StreamPod:
    """A bound, non-terminal pod of a stream job, with its required anti-affinity terms."""

    job: str
    namespace: str
    node: str
    labels: Mapping[str, str]
    anti_affinity: tuple[PodSelection, ...] = ()


def iter_nodes(nodes: NodeSet) -> Iterator[int]:
    """Yield, in ascending order, the node indices in a bit set (an integer in which bit n represents node n)."""
    while nodes:
        low = nodes & -nodes
        yield low.bit_length() - 1
        nodes ^= low


def to_node_set(mask: Mask) -> NodeSet:
    """Convert a boolean mask over nodes to an integer in which bit n represents node n."""
    return int.from_bytes(np.packbits(mask, bitorder="little").tobytes(), "little")


def parse_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IPv4 or IPv6 address. Return None for host names, networks and addresses with a zone."""
    try:
        return None if "%" in text else ipaddress.ip_address(text)
    except ValueError:
        return None


class JobNodes:
    """The nodes on which one job is placed, indexed by creation time and then by name.

    The job's own exclusive taint is ignored, because planning decides again which nodes are exclusive.
    """

    def __init__(self, nodes: Sequence[HostNode], pods: Iterable[StreamPod], job: str, namespace: str) -> None:
        ordered = sorted(nodes, key=lambda host: (host.created or _EPOCH, host.node.name))
        self.records = tuple(host.node for host in ordered)
        self.names = tuple(node.name for node in self.records)
        self.index = {name: position for position, name in enumerate(self.names)}
        self.all_nodes = (1 << len(self.names)) - 1
        self.offered = self._to_set(host.node.name for host in nodes if host.offered)
        bound = [pod for pod in pods if pod.node in self.index]
        self.other_pods = [pod for pod in bound if (pod.job, pod.namespace) != (job, namespace)]
        #: The node of each of the job's own bound pods, by the value of its PE label.
        self.current_nodes = {
            pod.labels.get(label_keys.PE_LABEL, ""): self.index[pod.node]
            for pod in bound
            if (pod.job, pod.namespace) == (job, namespace)
        }
        self._columns: Nodes = index_nodes([_without_job_taint(node, job) for node in self.records], {})
        self._addresses: dict[object, int] = {}
        for host in nodes:  # If nodes share an address, the first one listed wins.
            for text in host.addresses:
                self._addresses.setdefault(parse_address(text), self.index[host.node.name])
        self._usable: dict[bytes, NodeSet] = {}
        self._large_enough: dict[tuple[str, float], NodeSet] = {}
        # A pod can bypass a taint by naming the node. That must not take the node from the job that holds it.
        own_exclusive = self._to_set(node.name for node in self.records if _without_job_taint(node, job) is not node)
        busy = self._to_set(pod.node for pod in self.other_pods) & ~own_exclusive
        exclusive = [node.name for node in self.records if _is_exclusive_to_other(node, job)]
        in_other_pool = [node.name for node in self.records if _is_in_other_pool(node, job)]
        self.exclusive_to_others = self._to_set(exclusive)
        self._anti_affinity_nodes: dict[PodSelection, NodeSet] = {}
        for pod in self.other_pods:
            for term in pod.anti_affinity:
                if term.topology_key == label_keys.HOSTNAME_LABEL:
                    node = self._to_set([pod.node])
                    self._anti_affinity_nodes[term] = self._anti_affinity_nodes.get(term, 0) | node
        self._foreign = busy | self._to_set(in_other_pool)

    def find_node(self, text: str) -> int | None:
        """Return the index of the node with this name or IP address, or None."""
        address = parse_address(text)
        return self.index.get(text) if address is None else self._addresses.get(address)

    def tagged(self, tags: Sequence[str]) -> NodeSet:
        """Return the nodes whose labels carry all the given host tags, by which a stream job selects nodes."""
        return to_node_set(expressions_mask(self._columns, tag_expressions(tags)))

    def usable(self, template: Mapping[str, Any]) -> NodeSet:
        """Return the nodes that a pod template can run on, by node state, taints, selector and affinity."""
        spec = template.get("spec") or {}
        affinity = (spec.get("affinity") or {}).get("nodeAffinity") or {}
        key = msgspec.json.encode((spec.get("tolerations"), spec.get("nodeSelector"), affinity))
        if key not in self._usable:
            selected = selector_mask(self._columns, spec.get("nodeSelector") or {})
            fitting = to_node_set(selected & required_mask(self._columns, affinity))
            self._usable[key] = fitting & self.schedulable_with(tuple(spec.get("tolerations") or ()))
        return self._usable[key]

    def allocatable(self, index: int, resource: str) -> float:
        """Return how much of a resource a node offers to pods, with a margin for rounding errors in sums.

        A node that reports nothing at all, as in a hand-written file, has no limit. Nor has an unreported pod count.
        """
        amounts = self.records[index].allocatable
        return amounts.get(resource, 0.0 if amounts and resource != "pods" else math.inf) * (1 + 1e-12)

    def with_allocatable(self, resource: str, amount: float) -> NodeSet:
        """Return the nodes that offer at least this amount of a resource to pods."""
        if (resource, amount) not in self._large_enough:
            fitting = (index for index in range(len(self.names)) if self.allocatable(index, resource) >= amount)
            self._large_enough[resource, amount] = sum(1 << index for index in fitting)
        return self._large_enough[resource, amount]

    def schedulable_with(self, tolerations: Tolerations) -> NodeSet:
        """Return the Ready nodes whose cordon and taints, if any, are tolerated."""
        nodes = self._columns
        mask = nodes.ready & tolerated_nodes(nodes, tolerations)
        if untolerated_taints((CORDONED,), tolerations):
            mask = mask & nodes.schedulable
        return to_node_set(mask)

    def without_foreign(self, nodes: NodeSet) -> NodeSet:
        """Remove the nodes in another job's pool, and those with its pods unless they are exclusive to this job."""
        return nodes & ~self._foreign

    def why_unusable(self, index: int, template: Mapping[str, Any]) -> str:
        """Explain briefly why a pod template cannot run on a node."""
        node = self.records[index]
        spec = template.get("spec") or {}
        tolerations = tuple(spec.get("tolerations") or ())
        if not node.ready:
            return "it is not Ready"
        if not node.schedulable and untolerated_taints((CORDONED,), tolerations):
            return "it is cordoned"
        nodes = self._columns
        if blocking := untolerated_taints(nodes.taints[int(nodes.taint_of[index])], tolerations):
            taint = blocking[0]
            value = f"={taint.value}" if taint.value else ""
            return f"the pod does not tolerate its taint {taint.key}{value}:{taint.effect}"
        if not selector_mask(nodes, spec.get("nodeSelector") or {})[index]:
            return "the pod's nodeSelector excludes it"
        return "the pod's node affinity excludes it"

    def running_pods_with(self, namespace: str, key: str, value: str) -> NodeSet:
        """Return the nodes that run another job's pod with this label in this namespace."""
        return self._to_set(
            pod.node for pod in self.other_pods if pod.namespace == namespace and pod.labels.get(key) == value
        )

    def blocked_by_anti_affinity(self, namespace: str, labels: Mapping[str, str]) -> NodeSet:
        """Return the nodes on which another job's pod has anti-affinity to these labels."""
        blocked = 0
        for term, nodes in self._anti_affinity_nodes.items():
            if matches_pod(term, namespace, labels):
                blocked |= nodes
        return blocked

    def _to_set(self, names: Iterable[str]) -> NodeSet:
        nodes = 0
        for name in names:
            nodes |= 1 << self.index[name]
        return nodes


def tag_expressions(tags: Sequence[str]) -> tuple[Expression, ...]:
    """Return the node selector expressions that match nodes with all the given tags (user-defined node categories).

    A single tag is the value of one label. Several tags need one label key each, because a key has only one value.
    """
    if len(tags) == 1:
        return (Expression(label_keys.TAG_LABEL, "In", (tags[0],)),)
    return tuple(Expression(label_keys.tag_key(tag), "Exists") for tag in tags)


def _without_job_taint(node: Node, job: str) -> Node:
    job_taint = (label_keys.EXCLUSIVE_TAINT, job, "NoSchedule")  # With any other effect, the taint is not ours.
    taints = tuple(taint for taint in node.taints if (taint.key, taint.value, taint.effect) != job_taint)
    return node if len(taints) == len(node.taints) else structs.replace(node, taints=taints)


def _is_exclusive_to_other(node: Node, job: str) -> bool:
    return any(taint.key == label_keys.EXCLUSIVE_TAINT and taint.value != job for taint in node.taints)


def _is_in_other_pool(node: Node, job: str) -> bool:
    return any(key.startswith(label_keys.MEMBER_PREFIX) and value != job for key, value in node.labels.items())
