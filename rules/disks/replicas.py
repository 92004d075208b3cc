"""Plan the volumes of a StatefulSet's replicas in order, so that each sees the drives that earlier ones took."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from msgspec import structs

from pipeline.disk_records import DiskPod, Reservation, ReservedRequest
from rules.disks.inventory import DiskIndex, build_inventory
from rules.disks.plan import DrivePlan, plan_volumes
from rules.disks.reservations import reservation_name
from rules.disks.taints import TAINT
from rules.disks.volume_requests import volume_requests


@dataclass(frozen=True, slots=True)
class ReplicaPlan:
    """The disk plan of one pod. Later replicas assume that it runs on `node`, which is "" if no node fits."""

    pod: str
    node: str
    plan: DrivePlan


def plan_replicas(
    pods: Sequence[DiskPod],
    inventory: DiskIndex,
    nodes: Iterable[str] | None = None,
    *,
    sequential: bool = False,
    symmetric: bool = False,
) -> list[ReplicaPlan]:
    """Plan each pod as if the earlier ones had reserved their volumes on their best nodes.

    The inventory must contain the claims of all pods. `plan_volumes` describes the other arguments and the errors.
    """
    nodes = None if nodes is None else tuple(nodes)
    plans: list[ReplicaPlan] = []
    for pod in pods:
        if plans and plans[-1].node:
            inventory = _assume_reserved(inventory, pods[len(plans) - 1], plans[-1])
            sequential = False  # The assumed reservation would make every later replica wait.
        plan = plan_volumes(pod, inventory, nodes, sequential=sequential, symmetric=symmetric)
        best = min(((-plan.scores.get(node, 0), node) for node in plan.plan), default=(0, ""))
        plans.append(ReplicaPlan(pod.name, best[1], plan))
    return plans


def _assume_reserved(inventory: DiskIndex, pod: DiskPod, replica: ReplicaPlan) -> DiskIndex:
    """Return the inventory with a pod, its reservation on one node, and the taints of its dedicated drives."""
    chosen = replica.plan.plan[replica.node]
    objects = inventory.objects
    requests = volume_requests(pod, inventory).requests
    if not requests:
        return inventory
    reserved = tuple(ReservedRequest(request, (chosen[request.name],)) for request in requests)
    reservation = Reservation(reservation_name(pod.namespace, pod.name), pod.namespace, "RESERVED", requests=reserved)
    taints = {name: taint for name, taint in replica.plan.taint.items() if name in chosen.values()}
    updated = replace(
        objects,
        claims=tuple(inventory.claims.values()),
        pods=objects.pods if (pod.namespace, pod.name) in inventory.pods else (*objects.pods, pod),
        reservations=(*(other for other in objects.reservations if other.name != reservation.name), reservation),
        capacities=tuple(
            structs.replace(capacity, annotations={**capacity.annotations, TAINT: taints[capacity.name]})
            if capacity.name in taints
            else capacity
            for capacity in objects.capacities
        ),
    )
    # Scores count volumes but not reservations. Counting these as volumes spreads the replicas over the nodes.
    size = sum(request.size for request in requests)
    used, free = inventory.consumed.get(replica.node, (0, 0))
    consumed = {**inventory.consumed, replica.node: (used + size, max(0, free - size))}
    return replace(build_inventory(updated), consumed=consumed)
