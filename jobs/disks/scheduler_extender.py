"""The scheduler extender: filter and score nodes by whether their disks can hold a pod's volumes.

The types follow `k8s.io/kube-scheduler/extender/v1`. With `nodeCacheCapable` the scheduler sends node names, and
otherwise whole nodes. The response uses the same form as the request.
"""

from collections.abc import Callable, Mapping
from typing import Any, Protocol

import msgspec
import structlog

from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.disk_records import DiskPod, Reservation
from pipeline.errors import BadInput, SourceError
from pipeline.objects import disks as disk_parsing
from rules.disks.annotations import parse_affinities
from rules.disks.inventory import DiskIndex
from rules.disks.plan import MAX_SCORE, DrivePlan, check_satisfiable, plan_volumes, score_nodes
from rules.disks.reservations import ExtenderStep, matches_claims, next_step, requested_spec, reservation_name
from rules.disks.volume_requests import volume_requests

_log = structlog.get_logger(__name__)


class NodeList(msgspec.Struct):
    """A list of Node objects. Only their names are read; they are returned unchanged."""

    items: list[dict[str, Any]] | None = None


class ExtenderArgs(msgspec.Struct):
    """The scheduler's request: a pod, and the nodes or node names that passed its own filters."""

    pod: dict[str, Any]
    nodes: NodeList | None = None
    nodenames: list[str] | None = None


class ExtenderFilterResult(msgspec.Struct, omit_defaults=True, rename="camel"):
    """The nodes that can hold the pod's volumes, and why the others cannot."""

    nodes: NodeList | None = None
    nodenames: list[str] | None = None
    failed_nodes: dict[str, str] = {}
    failed_and_unresolvable_nodes: dict[str, str] = {}
    error: str = ""


class HostPriority(msgspec.Struct):
    """The score of one node, from 0 to 10."""

    host: str
    score: int


class PlanFunction(Protocol):
    """A function that chooses drives for a pod's volumes on each of the named nodes."""

    def __call__(self, pod: dict[str, Any], nodes: list[str], /) -> DrivePlan:
        """Choose drives for the pod's volumes on each node. Raises `BadInput` for invalid annotations."""
        ...


#: Returns a pod's interference score by node, from 0 (worst) to 1. Empty if there is no estimate.
InterferenceScores = Callable[[dict[str, Any]], Mapping[str, float]]


def filter_nodes(args: ExtenderArgs, plan_function: PlanFunction) -> ExtenderFilterResult:
    """Answer the Kubernetes scheduler's filter request with the nodes whose drives can hold the pod's volumes.

    If that cannot be decided yet, the result is an error that says what the pod is waiting for. The scheduler retries
    an error after a few seconds. A pod without feasible nodes would wait for a cluster event, for up to five minutes.
    """
    names = _node_names(args)
    try:
        plan = plan_function(args.pod, names)
    except BadInput as error:
        return ExtenderFilterResult(error=str(error))
    if plan.status == "REQUEUE":
        return ExtenderFilterResult(error=f"waiting for {', '.join(plan.waits)}")
    feasible = set(plan.plan)
    result = ExtenderFilterResult(failed_nodes=dict(plan.failed))
    if args.nodenames is not None:
        result.nodenames = [name for name in names if name in feasible]
    else:
        items = args.nodes.items or [] if args.nodes else []
        result.nodes = NodeList([node for node in items if _node_name(node) in feasible])
    return result


def prioritize_nodes(
    args: ExtenderArgs, plan_function: PlanFunction, interference: InterferenceScores | None = None
) -> list[HostPriority]:
    """Score each node from 0 to 10 for the Kubernetes scheduler by how well its drives suit the pod's volumes.

    If `interference` is given, the score is averaged with one that favours nodes with less expected slowdown.
    """
    names = _node_names(args)
    try:
        scores = plan_function(args.pod, names).scores
        interference_scores = interference(args.pod) if interference is not None else {}
    except BadInput:
        scores = {}
        interference_scores = {}
    return [
        HostPriority(
            name, round((score + MAX_SCORE * interference_scores[name]) / 2) if name in interference_scores else score
        )
        for name, score in ((name, scores.get(name, 0)) for name in names)
    ]


def _node_names(args: ExtenderArgs) -> list[str]:
    if args.nodenames is not None:
        return args.nodenames
    return [_node_name(node) for node in (args.nodes.items or [] if args.nodes else [])]


def _node_name(node: dict[str, Any]) -> str:
    metadata = node.get("metadata")
    return str(metadata.get("name", "")) if isinstance(metadata, dict) else ""


class ReservingPlanner:
    """Reserves drive space for each pod, and lets the scheduler use only the nodes where that succeeded."""

    def __init__(
        self, api: KubernetesClient, inventory_for: Callable[[DiskPod], DiskIndex | None], *, symmetric: bool = False
    ) -> None:
        self._api = api
        self._inventory_for = inventory_for
        self._symmetric = symmetric

    def __call__(self, pod: Mapping[str, Any], nodes: list[str]) -> DrivePlan:
        """Return the drives reserved for a pod's volumes on each node, requesting a reservation if needed.

        The status is REQUEUE until the controller has reserved one of the nodes.

        Raises:
            BadInput: If the annotations are invalid or the reservation has an unsupported status.
        """
        disk_pod = disk_parsing.parse_disk_object({"kind": "Pod", **pod})
        if not isinstance(disk_pod, DiskPod):
            raise BadInput(f"kind {pod.get('kind')!r}: not a Pod")
        inventory = self._inventory_for(disk_pod)
        if inventory is None:
            return DrivePlan("REQUEUE", waits=("the disk cache to sync",))
        volumes = volume_requests(disk_pod, inventory)
        affinities = parse_affinities(disk_pod.annotations, disk_pod.namespace)
        check_satisfiable(affinities, volumes)
        if volumes.missing:
            return DrivePlan("REQUEUE", waits=volumes.missing)
        if not volumes.requests:
            return plan_volumes(disk_pod, inventory, nodes)
        name = reservation_name(disk_pod.namespace, disk_pod.name)
        reservation = next(
            (candidate for candidate in inventory.objects.reservations if candidate.name == name), None
        )
        # A rejected reservation holds nothing, so a pod of another namespace can take over its name.
        if reservation and reservation.status != "REJECTED" and reservation.namespace not in ("", disk_pod.namespace):
            return DrivePlan("REQUEUE", waits=(f"reservation {name}, which belongs to another namespace",))
        step = next_step(reservation, nodes, inventory.node_ids)
        if step.error:
            raise BadInput(step.error)
        if reservation and step.passed:
            is_complete = len(reservation.requests) == len(volumes.requests)
            if not is_complete or not matches_claims(reservation, disk_pod, inventory):
                step = ExtenderStep("resend")  # The pod or a claim has been replaced.
        if step.write:
            node_ids = [inventory.node_ids.get(node, node) for node in nodes]
            spec = requested_spec(disk_pod.namespace, volumes.requests, node_ids, affinities)
            self._write(reservation, name, spec)
        if not step.passed:
            return DrivePlan("REQUEUE", waits=(f"reservation {name}",))
        # The reservation fixes the capacities. A fresh plan supplies the violations and failure reasons.
        current = plan_volumes(disk_pod, inventory, nodes, symmetric=self._symmetric)
        violations = {node: len(current.violated.get(node, ())) for node in step.passed}
        return DrivePlan(
            "RESERVED",
            plan={node: _reserved_capacities(node, reservation, inventory) for node in step.passed},
            violated={node: current.violated[node] for node in step.passed if node in current.violated},
            scores=score_nodes(violations, inventory, len(affinities.relaxations()[-1])),
            failed={node: current.failed.get(node, reason) for node, reason in step.failed.items()},
        )

    def _write(self, reservation: Reservation | None, name: str, spec: Mapping[str, Any]) -> None:
        """Create or resubmit a reservation. After a concurrent change, the scheduler's next call retries."""
        manifest: dict[str, Any] = {
            "apiVersion": f"{disk_parsing.GROUP}/v1",
            "kind": "AvailableCapacityReservation",
            "metadata": {"name": name},
            "spec": spec,
        }
        try:
            if reservation is None:
                self._api.send("POST", api_paths.RESERVATIONS.path(), msgspec.json.encode(manifest))
            else:
                current = msgspec.json.decode(self._api.get(api_paths.RESERVATIONS.path(None, name)))
                if current["spec"].get("Status", "") != reservation.status:
                    return
                manifest["metadata"] = current["metadata"]
                self._api.send("PUT", api_paths.RESERVATIONS.path(None, name), msgspec.json.encode(manifest))
        except SourceError as error:
            if error.reason not in ("status_409", "status_404"):
                _log.warning("could not write a reservation", reservation=name, error=str(error))


def _reserved_capacities(node: str, reservation: Reservation | None, inventory: DiskIndex) -> Mapping[str, str]:
    """Map each volume request to the AvailableCapacity object (free drive space) reserved for it on a node."""
    on_node = {capacity.name for capacity in inventory.capacities_by_node.get(node, ())}
    return {
        reserved.request.name: capacity
        for reserved in (reservation.requests if reservation is not None else ())
        for capacity in reserved.capacities
        if capacity in on_node
    }
