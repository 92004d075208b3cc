"""The scheduler's extender protocol: which of the nodes can hold a pod's volumes, and which of them are better.

Types are those of ``k8s.io/kube-scheduler/extender/v1``; Go reads field names in any case, and writes ``Pod`` or
``pod``. With ``nodeCacheCapable`` the scheduler sends names only, else whole nodes; the answer has the form of the
question.

The extender where reservations are our own to make: it asks for one, and passes the nodes that it names.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

import msgspec
import structlog

from jobs.regions.resources import KubernetesApi
from pipeline.disk_records import DiskPod, Reservation
from pipeline.errors import BadInput, SourceError
from pipeline.objects import disks as wire
from rules.disks import plan as planning
from rules.disks.annotations import parse_affinities
from rules.disks.inventory import Inventory
from rules.disks.plan import MAX_SCORE, Plan
from rules.disks.requests import volume_requests
from rules.disks.reservations import next_step, requested_spec, reservation_name


class NodeList(msgspec.Struct):
    """Nodes as the API server gives them; only their names are read, the rest is sent back as it came."""

    items: list[dict[str, Any]] | None = None


class ExtenderArgs(msgspec.Struct):
    """What the scheduler asks: a *pod*, and *nodes* or *nodenames* that passed its own filters."""

    pod: dict[str, Any]
    nodes: NodeList | None = None
    nodenames: list[str] | None = None


class ExtenderFilterResult(msgspec.Struct, omit_defaults=True, rename="camel"):
    """The nodes that can hold the pod, in the form of the question, and why others cannot."""

    nodes: NodeList | None = None
    nodenames: list[str] | None = None
    failed_nodes: dict[str, str] = {}
    failed_and_unresolvable_nodes: dict[str, str] = {}
    error: str = ""


class HostPriority(msgspec.Struct):
    """The *score* of one node, 0 to 10."""

    host: str
    score: int


class PlanFunction(Protocol):
    """Plan the volumes of a pod on the named nodes; raises `BadInput` for annotations that cannot be read."""

    def __call__(self, pod: dict[str, Any], nodes: list[str], /) -> Plan: ...


#: How good the company on each node is for a pod, 0 to 1; empty where nothing is known of it.
InterferenceScores = Callable[[dict[str, Any]], Mapping[str, float]]


def filter_nodes(asked: ExtenderArgs, plans: PlanFunction) -> ExtenderFilterResult:
    """Return the nodes that can hold the pod's volumes.

    A pod that has to wait gets no node, no failure and no error: the scheduler tries again.
    """
    names = _node_names(asked)
    try:
        found = plans(asked.pod, names)
    except BadInput as error:
        return ExtenderFilterResult(error=str(error))
    kept = set(found.plan)
    result = ExtenderFilterResult(failed_nodes=dict(found.failed))
    if asked.nodenames is not None:
        result.nodenames = [name for name in names if name in kept]
    else:
        items = asked.nodes.items or [] if asked.nodes else []
        result.nodes = NodeList([each for each in items if _node_name(each) in kept])
    return result


def prioritize_nodes(
    asked: ExtenderArgs, plans: PlanFunction, company: InterferenceScores | None = None
) -> list[HostPriority]:
    """Return a score for each node that is named: by its disks, and half by *company* where that is known of it."""
    names = _node_names(asked)
    try:
        scores = plans(asked.pod, names).scores
        beside = company(asked.pod) if company is not None else {}
    except BadInput:
        scores, beside = {}, {}
    return [
        HostPriority(name, round((score + MAX_SCORE * beside[name]) / 2) if name in beside else score)
        for name, score in ((name, scores.get(name, 0)) for name in names)
    ]


def _node_names(asked: ExtenderArgs) -> list[str]:
    if asked.nodenames is not None:
        return asked.nodenames
    return [_node_name(each) for each in (asked.nodes.items or [] if asked.nodes else [])]


def _node_name(node: dict[str, Any]) -> str:
    metadata = node.get("metadata")
    return str(metadata.get("name", "")) if isinstance(metadata, dict) else ""


_log = structlog.get_logger(__name__)

#: Where reservations lie.
RESERVATIONS_PATH: Final = f"/apis/{wire.GROUP}/v1/availablecapacityreservations"


class ReservingPlanner:
    """Answers the scheduler from reservations in a pod's live *layout*; *api* is asked to make and renew them."""

    def __init__(
        self, api: KubernetesApi, layout: Callable[[DiskPod], Inventory | None], *, symmetric: bool = False
    ) -> None:
        self._api = api
        self._inventory_for = layout
        self._symmetric = symmetric

    def __call__(self, pod: Mapping[str, Any], nodes: list[str]) -> Plan:
        """Return which of *nodes* the reservation of *pod* names; a plan that has to wait names none.

        Raises `BadInput` for annotations that cannot be read, and for a reservation in a state that nobody knows.
        """
        read = wire.parse_disk_object({"kind": "Pod", **pod})
        if not isinstance(read, DiskPod):
            raise BadInput(f"kind {pod.get('kind')!r}: not a Pod")
        disks = self._inventory_for(read)
        if disks is None:
            return Plan("REQUEUE", waits=("the disks are not known yet",))
        asked = volume_requests(read, disks)
        affinities = parse_affinities(read.annotations, read.namespace)
        planning.check_satisfiable(affinities, asked)
        if asked.missing:
            return Plan("REQUEUE", waits=asked.missing)
        if not asked.requests:
            return planning.plan_volumes(read, disks, nodes)
        name = reservation_name(read.namespace, read.name)
        held = next((each for each in disks.objects.reservations if each.name == name), None)
        if held is not None and held.namespace not in ("", read.namespace):
            return Plan("REQUEUE", waits=(f"reservation {name}, which a pod of namespace {held.namespace} has",))
        found = next_step(held, nodes, disks.node_ids)
        if found.error:
            raise BadInput(found.error)
        if found.write:
            identities = [disks.node_ids.get(node, node) for node in nodes]
            spec = requested_spec(read.namespace, asked.requests, identities, affinities)
            self._write(held, name, spec)
        if not found.passed:
            return Plan("REQUEUE", waits=(f"reservation {name}",))
        # What is reserved stands; what was given up for it, and why others cannot hold it, is as it would be now.
        now = planning.plan_volumes(read, disks, nodes, symmetric=self._symmetric)
        given_up = {node: len(now.violated.get(node, ())) for node in found.passed}
        return Plan(
            "RESERVED",
            plan={node: _reserved_capacities(node, held, disks) for node in found.passed},
            violated={node: now.violated[node] for node in found.passed if node in now.violated},
            scores=planning.score_nodes(given_up, disks, len(affinities.relaxations()[-1])),
            failed={node: now.failed.get(node, said) for node, said in found.failed.items()},
        )

    def _write(self, held: Reservation | None, name: str, spec: Mapping[str, Any]) -> None:
        """Make the reservation, or ask for the one that is *held* again.

        One that others changed since the live disks showed it is left to the next try.
        """
        thing: dict[str, Any] = {
            "apiVersion": f"{wire.GROUP}/v1",
            "kind": "AvailableCapacityReservation",
            "metadata": {"name": name},
            "spec": spec,
        }
        try:
            if held is None:
                self._api.send("POST", RESERVATIONS_PATH, msgspec.json.encode(thing))
            else:
                now = msgspec.json.decode(self._api.get(f"{RESERVATIONS_PATH}/{name}"))
                if now["spec"].get("Status", "") != held.status:
                    return
                thing["metadata"] = now["metadata"]
                self._api.send("PUT", f"{RESERVATIONS_PATH}/{name}", msgspec.json.encode(thing))
        except SourceError as error:
            if error.reason not in ("status_409", "status_404"):
                _log.warning("reservation not written", reservation=name, error=str(error))


def _reserved_capacities(node: str, held: Reservation | None, disks: Inventory) -> Mapping[str, str]:
    """Return the capacity of *node* that is held for each request."""
    here = {capacity.name for capacity in disks.capacities_by_node.get(node, ())}
    return {
        each.request.name: capacity
        for each in (held.requests if held is not None else ())
        for capacity in each.capacities
        if capacity in here
    }
