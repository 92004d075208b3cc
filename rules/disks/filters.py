"""Filters that remove the drives on which a pod may not put its volumes.

All filters except `filter_pod_bound` look at single capacities and commute. `filter_pod_bound` runs on what they
leave, and `rules.disks.drive_assignment` checks sizes last. The scheduler shows the reasons to the pod's owner, so
they name nothing of another namespace.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

import numpy as np

from featurestore.array_types import Mask
from pipeline.disk_records import DiskPod
from rules.disks import taints
from rules.disks.annotations import Affinities
from rules.disks.capacity_columns import CandidateList
from rules.disks.drive_candidates import DriveRemoval, Explain, Offer, PlanRequest
from rules.disks.inventory import DiskIndex, reservation_holder
from rules.disks.sizes import allocated_size, format_size, is_volume_group

Filter = Callable[[Offer, PlanRequest], Offer]
#: The reason for each excluded capacity, by capacity name.
Exclusions = Mapping[str, str]


def filter_suspended(offer: Offer, plan_request: PlanRequest) -> Offer:
    """Remove drives on which the driver accepts no new volumes. No toleration overrides this."""
    capacities = offer.columns.capacities
    return _remove_capacities(
        offer, offer.columns.suspended, lambda i: f"no-schedule: {capacities[i].name} takes no new volumes"
    )


def filter_foreign_dedicated(offer: Offer, plan_request: PlanRequest) -> Offer:
    """Remove drives dedicated to other applications. This applies to pods without annotations too."""
    capacities = offer.columns.capacities
    pod = plan_request.pod
    tolerated = {taint for taint in plan_request.affinities.tolerations if not taints.is_foreign(taint, pod)}

    def foreign(taint: str) -> bool:
        return bool(taint) and not (taint in tolerated or taints.matches_pod(taint, pod))

    def explain(index: int) -> str:
        taint = taints.taint_of(capacities[index])
        owner = "another namespace" if taints.is_foreign(taint, pod) else taint
        return f"dedicated: {capacities[index].name} reserved for {owner}"

    return _remove_capacities(offer, offer.columns.taint.where(foreign), explain)


def filter_dedicated(offer: Offer, plan_request: PlanRequest) -> Offer:
    """If a pod asks for drives that are exclusive to its application, remove all other candidate drives.

    A drive remains if it is already dedicated to the application, or if no other application uses it and it may be
    dedicated on demand. Drives that are already dedicated are preferred.
    """
    affinities = plan_request.affinities
    if not affinities.dedicated:
        return offer
    columns = offer.columns
    own_holders = {plan_request.app_taint, reservation_holder(plan_request.reservation)}

    def is_dedicated(taint: str) -> bool:
        return bool(taint) and (
            taint in affinities.tolerations or (affinities.automatic and taints.matches_pod(taint, plan_request.pod))
        )

    def can_dedicate(holders: frozenset[str]) -> bool:
        return affinities.automatic and holders <= own_holders

    dedicated = columns.taint.where(is_dedicated)
    available = columns.holder.where(can_dedicate) & columns.taint.where(lambda taint: not taint)
    filtered = _remove_capacities(
        offer,
        ~(dedicated | available),
        lambda index: "dedicated-required: the drive is neither dedicated to this application nor available for that",
        affinities.dedicated,
        f"dedicated-{affinities.dedicated}: no dedicated or unused drive",
    )
    return replace(filtered, dedicated=dedicated) if dedicated.any() else filtered


def filter_anti_affinity(offer: Offer, plan_request: PlanRequest) -> Offer:
    """Remove drives excluded by the pod's anti-affinity or by that of pods already on them."""
    return _exclude(
        _exclude(offer, plan_request.barred_by_others, "required"),
        plan_request.avoided,
        plan_request.affinities.pod_label,
    )


def filter_heavily_used(offer: Offer, plan_request: PlanRequest) -> Offer:
    """Remove drives used by functions with high disk usage (an extension to the driver's proposal)."""
    return _exclude(offer, plan_request.heavily_used, plan_request.affinities.avoid_heavy_users)


def _exclude(offer: Offer, exclusions: Mapping[str, str], strength: str) -> Offer:
    if not strength or not exclusions:
        return offer
    columns = offer.columns
    excluded = np.zeros(len(columns.node), dtype=np.bool_)
    excluded[[columns.index[name] for name in exclusions]] = True
    return _remove_capacities(offer, excluded, lambda index: exclusions[columns.capacities[index].name], strength)


def filter_pod_bound(offer: Offer, plan_request: PlanRequest) -> Offer:
    """Choose, on each node, the first drive that can hold all of the pod's volumes, including bound ones."""
    strength = plan_request.affinities.pod_bound
    requests = plan_request.volumes.requests
    bound = plan_request.volumes.bound
    if not strength or not requests or len(requests) + len(bound) < 2:
        return offer
    name = f"pod-bound-{strength}"
    pinned = {plan_request.inventory.drive_of_volume(volume) for volume in bound}
    if len(pinned) > 1:
        return _reject_all(offer, f"{name}: its bound volumes are on {len(pinned)} different drives")
    storage_class = requests[0].storage_class
    if not is_volume_group(storage_class) or any(request.storage_class != storage_class for request in requests):
        return _reject_all(offer, f"{name}: volumes that take whole drives cannot share one")
    candidates = offer.candidates[0]
    needed = sum(allocated_size(request.size, storage_class) for request in requests)
    possible = offer.remaining(candidates)
    if any(other is not candidates for other in offer.candidates):
        possible = np.zeros_like(possible)  # No capacity is in two storage groups.
    if pinned:
        [drive] = pinned
        on_drive = np.zeros(len(offer.allowed), dtype=np.bool_)
        on_drive[_capacities_on_drive(offer, plan_request.inventory, drive)] = True
        possible &= on_drive[candidates.capacity]
    nodes, chosen = offer.first_by_node(candidates, possible & (offer.shared_bytes[candidates.capacity] >= needed))
    common = np.full(len(offer.node_names), -1, dtype=np.int64)
    common[nodes] = chosen
    missing = np.flatnonzero(offer.feasible & (common < 0)).tolist()
    if not missing:
        return replace(offer, common_capacity=common)
    largest = np.zeros(len(offer.node_names), dtype=np.int64)
    np.maximum.at(largest, candidates.node[possible], offer.shared_bytes[candidates.capacity[possible]])
    if pinned:
        reasons = {
            node: _pinned_drive_reason(offer, plan_request, name, needed, int(largest[node])) for node in missing
        }
    else:
        prefix = f"{name}: need {format_size(needed)} on one drive, largest usable "
        reasons = {
            node: prefix + format_size(size) for node, size in zip(missing, largest[missing].tolist(), strict=True)
        }
    return replace(offer.reject_nodes(reasons), common_capacity=common)


def _capacities_on_drive(offer: Offer, inventory: DiskIndex, drive: str) -> list[int]:
    return [offer.columns.index[capacity.name] for capacity in inventory.capacities_by_drive.get(drive, ())]


def _pinned_drive_reason(offer: Offer, plan_request: PlanRequest, name: str, needed: int, largest: int) -> str:
    [drive] = {plan_request.inventory.drive_of_volume(volume) for volume in plan_request.volumes.bound}
    removals = {
        index: removal for removal in offer.removed if removal.required for index in removal.capacities.tolist()
    }
    on_drive = _capacities_on_drive(offer, plan_request.inventory, drive)
    details = "".join(f"; {removals[index].explain(index)}" for index in on_drive if index in removals)
    return f"{name}: its bound volumes are on drive {drive}" + (
        details or f"; need {format_size(needed)} there, usable {format_size(largest)}"
    )


#: All filters in execution order. The first one that removes a capacity provides the reason.
FILTERS: Final[tuple[Filter, ...]] = (
    filter_suspended,
    filter_foreign_dedicated,
    filter_dedicated,
    filter_anti_affinity,
    filter_heavily_used,
    filter_pod_bound,
)


def _reject_all(offer: Offer, reason: str) -> Offer:
    return offer.reject_nodes(dict.fromkeys(np.flatnonzero(offer.feasible).tolist(), reason))


def _remove_capacities(
    offer: Offer, excluded: Mask, explain: Explain, strength: str = "required", node_reason: str = ""
) -> Offer:
    """Remove the `excluded` drives, and reject nodes on which a volume has no candidate drive left.

    A rejected node's reason is `node_reason` if that is set, and otherwise the reason for its first candidate.
    """
    removed = offer.allowed & excluded
    removed &= offer.feasible[offer.node_of]
    indices = np.flatnonzero(removed)
    if not len(indices):
        return offer
    filtered = replace(
        offer,
        allowed=offer.allowed & ~removed,
        removed=(*offer.removed, DriveRemoval(indices, explain, strength == "required")),
    )
    reasons: dict[int, str] = {}
    for candidates in dict.fromkeys(offer.candidates):
        for node in np.flatnonzero(offer.feasible & (filtered.count_by_node(candidates) == 0)).tolist():
            if node not in reasons:
                reasons[node] = node_reason or explain(int(_first_remaining(offer, candidates, node)))
    return filtered.reject_nodes(reasons)


def _first_remaining(offer: Offer, candidates: CandidateList, node: int) -> int:
    return int(candidates.capacity[np.flatnonzero(offer.remaining(candidates) & (candidates.node == node))[0]])


def exclusions_by_labels(pod: DiskPod, affinities: Affinities, inventory: DiskIndex) -> Exclusions:
    """Map each drive used by a pod that matches this pod's anti-affinity labels to a reason for avoiding it.

    The pod itself is ignored but its sibling replicas are not, so listing its own label spreads the replicas.
    """
    exclusions: dict[str, str] = {}
    for label in affinities.labels:
        values = inventory.pods_by_label.get((label.namespace, label.key), {})
        matching = values.values() if label.value is None else (values.get(label.value, ()),)
        for others in matching:
            for other in others:
                _exclude_drives_of(exclusions, pod, other, inventory, "anti-affinity")
    return exclusions


def exclusions_by_other_pods(pod: DiskPod, inventory: DiskIndex) -> Exclusions:
    """Map each drive whose pods have required anti-affinity to this pod to a reason for avoiding it.

    Only pods of its namespace count. Otherwise, a small volume on each drive could lock another tenant out.
    """
    exclusions: dict[str, str] = {}
    for other, labels in inventory.anti_affinity_pods:
        if other.namespace == pod.namespace and any(label.matches(pod.labels, pod.namespace) for label in labels):
            _exclude_drives_of(exclusions, pod, other, inventory, "anti-affinity of others")
    return exclusions


def exclusions_by_heavy_users(pod: DiskPod, inventory: DiskIndex) -> Exclusions:
    """Map each drive used by a function with high disk usage to a reason for avoiding it."""
    exclusions: dict[str, str] = {}
    for key in sorted(inventory.objects.heavy_pods):
        if other := inventory.pods.get(key):
            _exclude_drives_of(exclusions, pod, other, inventory, "disk profile high")
    return exclusions


def _exclude_drives_of(
    exclusions: dict[str, str], pod: DiskPod, other: DiskPod, inventory: DiskIndex, rule: str
) -> None:
    key = (other.namespace, other.name)
    user = "/".join(key) if other.namespace == pod.namespace else "a pod of another namespace"
    if key != (pod.namespace, pod.name):
        for drive in inventory.drives_by_pod.get(key, ()):
            for capacity in inventory.capacities_by_drive.get(drive, ()):
                exclusions.setdefault(capacity.name, f"{rule}: drive {drive} used by {user}")
