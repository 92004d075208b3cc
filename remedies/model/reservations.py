"""Requests for memory and ephemeral storage, and whether a node's memory covers its pods' peaks."""

import math
from collections.abc import Mapping
from typing import Final, NamedTuple

from remedies.model.cluster import Cluster
from rules.framework.advice import Json

MEMORY: Final = "memory"
STORAGE: Final = "ephemeral-storage"
_MIB: Final = 2**20


class ContainerRequest(NamedTuple):
    """A new request of one container for `MEMORY` or `STORAGE`.

    Attributes:
        container: Its name.
        resource: The resource.
        amount: The request in bytes.
        limit: The limit in bytes, or 0 to keep it. Only a proposal adds or lowers one, because a limit kills.
        group: The list of the pod's spec that has the container.
    """

    container: str
    resource: str
    amount: float
    limit: float = 0.0
    group: str = "containers"

    def to_patch(self) -> Json:
        """Return it as a strategic merge patch for a pod's spec."""
        resources = {"requests": {self.resource: format_quantity(self.amount)}}
        if self.limit:
            resources["limits"] = {self.resource: format_quantity(self.limit)}
        return {self.group: [{"name": self.container, "resources": resources}]}


def format_quantity(amount: float) -> str:
    """Format bytes as a Kubernetes quantity, rounded down to a mebibyte."""
    mebibytes = int(amount // _MIB)
    return f"{mebibytes // 1024}Gi" if mebibytes and not mebibytes % 1024 else f"{mebibytes}Mi"


def round_up_bytes(amount: float) -> int:
    """Round up by at most an eighth, or to a multiple of 16 MiB."""
    unit = _choose_unit(amount)
    return math.ceil(amount / unit) * unit


def round_down_bytes(amount: float) -> int:
    """Round down by at most an eighth, or to a multiple of 16 MiB."""
    unit = _choose_unit(amount)
    return math.floor(amount / unit) * unit


def _choose_unit(amount: float) -> int:
    return 1 << (int(max(amount, 128 * _MIB)).bit_length() - 4)


def list_overfull_nodes(
    cluster: Cluster, workload: str, peaks: Mapping[str, float], usable: Mapping[str, float]
) -> set[str]:
    """Return the workload's nodes that lack memory if all pods reach their `peaks`, or else their requests.

    `usable` has the nodes whose pods got less than the allocatable memory. Nodes of the same size count alike.
    """
    demand = dict.fromkeys(cluster.nodes_of(workload), 0.0)
    for name, pods in cluster.state.pods.items():
        for pod in pods:
            if pod.record.node in demand:
                demand[pod.record.node] += peaks.get(name, pod.record.requests.get(MEMORY, 0.0))
    sizes = {node.name: node.allocatable.get(MEMORY, math.inf) for node in cluster.state.nodes}
    real_sizes = {size: size for size in sizes.values()}
    for node in usable.keys() & sizes.keys():
        real_sizes[sizes[node]] = min(real_sizes[sizes[node]], usable[node])
    return {node for node, size in sizes.items() if demand.get(node, 0.0) > real_sizes[size]}
