"""The AvailableCapacityReservation protocol of csi-baremetal.

The extender creates a reservation as REQUESTED, and the controller sets it to RESERVED or REJECTED. The
`AffinityRules` field follows the driver's affinity proposal, with enum values as strings.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from pipeline.disk_records import CapacityRequest, DiskPod, Reservation
from rules.disks.annotations import Affinities, Strength
from rules.disks.inventory import DiskIndex
from rules.disks.plan import DrivePlan
from rules.disks.volume_requests import volume_requests

Json = dict[str, Any]

#: The write that the extender must make: create the reservation, request it again, or ("") none.
Write = Literal["", "create", "resend"]

#: `Affinities` field of each request type in `AffinityRules`.
_AFFINITY_FIELDS: Final[Mapping[str, str]] = {"POD_BOUND": "pod_bound", "DEDICATED": "dedicated"}
_ANTI_AFFINITY_FIELDS: Final[Mapping[str, str]] = {"POD_LABEL": "pod_label", "PROFILE_DISK_HIGH": "avoid_heavy_users"}


@dataclass(frozen=True, slots=True)
class ExtenderStep:
    """The scheduler extender's next change to a disk reservation, and its response to the scheduler.

    An empty response makes the scheduler retry later.
    """

    write: Write = ""
    passed: tuple[str, ...] = ()
    failed: Mapping[str, str] = field(default_factory=dict)
    error: str = ""


def reservation_name(namespace: str, pod: str) -> str:
    """Return the name of a pod's reservation."""
    return f"{namespace}-{pod}"


def matches_claims(reservation: Reservation, pod: DiskPod, inventory: DiskIndex) -> bool:
    """Return whether the pod has an unbound claim of the same name, class and size for each reserved volume.

    It may have further claims, because the driver removes a volume from the reservation before its claim is bound.
    """
    claims = {
        (request.name, request.storage_class, request.size)
        for request in volume_requests(pod, inventory).requests
        if (pod.namespace, request.name) in inventory.claims  # A template counts towards no quota.
    }
    requests = (reserved.request for reserved in reservation.requests)
    return all((request.name, request.storage_class, request.size) in claims for request in requests)


def next_step(reservation: Reservation | None, names: Sequence[str], node_ids: Mapping[str, str]) -> ExtenderStep:
    """Decide what the scheduler extender writes and which of the offered nodes (`names`) it passes.

    `reservation` is None if the pod has none. `node_ids` holds the driver's node id by node name.
    """
    if reservation is None:
        return ExtenderStep("create")
    if reservation.status == "REQUESTED":
        return ExtenderStep()
    if reservation.status == "REJECTED":
        return ExtenderStep("resend")
    if reservation.status != "RESERVED":
        return ExtenderStep(error=f"unsupported reservation status: {reservation.status}")
    reserved = set(reservation.reserved)
    passed = tuple(name for name in names if node_ids.get(name, name) in reserved)
    others = dict.fromkeys(names)
    for name in passed:
        others.pop(name, None)
    failed = {name: f"No available capacity found on the node {name}" for name in others}
    return ExtenderStep("" if passed else "resend", passed, failed if passed else {})


def requested_spec(
    namespace: str, requests: Sequence[CapacityRequest], nodes: Sequence[str], affinities: Affinities
) -> Json:
    """Build the spec of a new reservation for a pod's volumes. `nodes` holds the driver's node ids."""
    spec: Json = {
        "Namespace": namespace,
        "Status": "REQUESTED",
        "NodeRequests": {"Requested": list(nodes)},
        "ReservationRequests": [{"CapacityRequest": _encode_request(request)} for request in requests],
    }
    rules = encode_affinity_rules(affinities)
    if rules:
        spec["AffinityRules"] = rules
    return spec


def _encode_request(request: CapacityRequest) -> Json:
    encoded: Json = {"Name": request.name, "StorageClass": request.storage_class, "Size": request.size}
    if request.storage_group:
        encoded["StorageGroup"] = request.storage_group
    return encoded


def encode_affinity_rules(affinities: Affinities) -> Json:
    """Encode a pod's disk rules as the `AffinityRules` field of a reservation, or {} if it has none."""
    rules: Json = {}
    affinity = [
        _typed_request(kind, getattr(affinities, field))
        for kind, field in _AFFINITY_FIELDS.items()
        if getattr(affinities, field)
    ]
    for rule in affinity:
        if rule["Type"].startswith("DEDICATED"):
            body: Json = {"Tolerations": list(affinities.tolerations)} if affinities.tolerations else {}
            if affinities.automatic:
                body["Automatic"] = True
            rule["AffinityDedicatedRequest"] = body
    if affinity:
        rules["AffinityRequests"] = [{"AffinityRequest": affinity}]
    anti = [
        _typed_request(kind, getattr(affinities, field))
        for kind, field in _ANTI_AFFINITY_FIELDS.items()
        if getattr(affinities, field)
    ]
    for rule in anti:
        if rule["Type"].startswith("POD_LABEL"):
            rule["PodLabelRequest"] = {"Labels": [str(label) for label in affinities.labels]}
    if anti:
        rules["AntiaffinityRequests"] = [{"AntiaffinityRequest": anti}]
    return rules


def _typed_request(kind: str, strength: Strength) -> Json:
    return {"Type": f"{kind}_{strength.upper()}"}


def decided_spec(spec: Mapping[str, Any], plan: DrivePlan, node_ids: Mapping[str, str]) -> Json | None:
    """Return the spec of a pod's disk reservation, updated with the status and the drives that `plan` chose.

    The result is None if planning must wait, for example for a missing PersistentVolumeClaim. Nodes and drives keep
    the order in which the nodes were requested. A volume whose claim has been bound in the meantime reserves nothing.
    """
    if plan.status == "REQUEUE":
        return None
    requested_nodes = list((spec.get("NodeRequests") or {}).get("Requested") or ())
    names = {node_ids.get(name, name): name for name in plan.plan}
    order = [node_id for node_id in requested_nodes if node_id in names]
    requests = []
    for entry in spec.get("ReservationRequests") or ():
        request = entry.get("CapacityRequest") or {}
        chosen = (plan.plan[names[node_id]].get(str(request.get("Name"))) for node_id in order)
        capacities = [capacity for capacity in chosen if capacity is not None]
        requests.append({"CapacityRequest": request, **({"Reservations": capacities} if capacities else {})})
    nodes: Json = {"Requested": requested_nodes}
    if order:
        nodes["Reserved"] = order
    return {**spec, "Status": plan.status, "NodeRequests": nodes, "ReservationRequests": requests}
