"""The filters of a plan: each takes what the nodes offer for each volume and leaves what its rule allows.

Filters 1 to 4 look at single capacities and commute; `pod_bound` needs what they leave, and `capacity`
(`rules.disks.fitting`) comes last.

Which capacities a pod is kept off because of who uses their drives: by label, in turn, and by what they do.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

import numpy as np

from pipeline.disk_records import DiskPod
from rules.disks import taints
from rules.disks.annotations import Affinities
from rules.disks.columns import CandidateList, Mask
from rules.disks.inventory import Inventory, reservation_holder
from rules.disks.offers import Explain, Offer, PlanRequest, Removal
from rules.disks.sizes import allocated_size, format_size, is_volume_group

Filter = Callable[[Offer, PlanRequest], Offer]


def filter_suspended(given: Offer, question: PlanRequest) -> Offer:
    """Leave drives on which the driver takes new volumes; nothing tolerates a suspended one."""
    names = given.columns.capacities
    return _remove_capacities(
        given, given.columns.suspended, lambda i: f"no-schedule: {names[i].name} takes no new volumes"
    )


def filter_foreign_dedicated(given: Offer, question: PlanRequest) -> Offer:
    """Leave drives that are dedicated to nobody else; asked of every pod, annotated or not."""
    capacities, tolerated = given.columns.capacities, question.affinities.tolerations

    def foreign(text: str) -> bool:
        return bool(text) and not (text in tolerated or taints.matches_pod(text, question.pod))

    def why(number: int) -> str:
        return f"dedicated: {capacities[number].name} reserved for {taints.taint_of(capacities[number])}"

    return _remove_capacities(given, given.columns.taint.where(foreign), why)


def filter_dedicated(given: Offer, question: PlanRequest) -> Offer:
    """Leave drives that are dedicated to the pod, first, and those that can be: unused by other applications."""
    asked = question.affinities
    if not asked.dedicated:
        return given
    columns = given.columns
    ours = {question.app_taint, reservation_holder(question.reservation)}

    def mine(text: str) -> bool:
        return bool(text) and (
            text in asked.tolerations or (asked.automatic and taints.matches_pod(text, question.pod))
        )

    def free(held: frozenset[str]) -> bool:
        return asked.automatic and held <= ours

    own = columns.taint.where(mine)
    may_be = columns.holder.where(free) & columns.taint.where(lambda text: not text)
    left = _remove_capacities(
        given,
        ~(own | may_be),
        lambda number: "dedicated-required: neither dedicated to it nor free to be",
        asked.dedicated,
        f"dedicated-{asked.dedicated}: no own or empty drive",
    )
    return replace(left, dedicated=own) if own.any() else left


def filter_anti_affinity(given: Offer, question: PlanRequest) -> Offer:
    """Leave drives of none of the pods to keep apart from, and of none that requires to be apart from this one."""
    return _exclude(
        _exclude(given, question.barred_by_others, "required"), question.avoided, question.affinities.pod_label
    )


def filter_heavily_used(given: Offer, question: PlanRequest) -> Offer:
    """Leave drives without users whose functions are known to use disks much (our own addition to the proposal)."""
    return _exclude(given, question.heavily_used, question.affinities.quiet)


def _exclude(given: Offer, kept_off: Mapping[str, str], strength: str) -> Offer:
    if not strength or not kept_off:
        return given
    columns = given.columns
    out = np.zeros(len(columns.node), dtype=np.bool_)
    out[[columns.index[name] for name in kept_off]] = True
    return _remove_capacities(given, out, lambda number: kept_off[columns.capacities[number].name], strength)


def filter_pod_bound(given: Offer, question: PlanRequest) -> Offer:
    """Leave the first drive that holds all volumes of the pod together, those that are bound already included."""
    asked = question.affinities.pod_bound
    requests, bound = question.volumes.requests, question.volumes.bound
    if not asked or not requests or len(requests) + len(bound) < 2:
        return given
    name = f"pod-bound-{asked}"
    pinned = {question.inventory.drive_of_volume(volume) for volume in bound}
    if len(pinned) > 1:
        return _reject_all(given, f"{name}: its volumes lie on {len(pinned)} drives")
    storage_class = requests[0].storage_class
    if not is_volume_group(storage_class) or any(each.storage_class != storage_class for each in requests):
        return _reject_all(given, f"{name}: volumes that take whole drives cannot share one")
    kind = given.candidates[0]
    need = sum(allocated_size(request.size, storage_class) for request in requests)
    possible = given.remaining(kind)
    if any(other is not kind for other in given.candidates):
        possible = np.zeros_like(possible)  # of several storage groups: no capacity is in two
    if pinned:
        [drive] = pinned
        on_it = np.zeros(len(given.allowed), dtype=np.bool_)
        on_it[[given.columns.index[each.name] for each in question.inventory.capacities_by_drive.get(drive, ())]] = (
            True
        )
        possible &= on_it[kind.capacity]
    nodes, chosen = given.first_by_node(kind, possible & (given.shared_bytes[kind.capacity] >= need))
    together = np.full(len(given.node_names), -1, dtype=np.int64)
    together[nodes] = chosen
    missing = np.flatnonzero(given.feasible & (together < 0)).tolist()
    if not missing:
        return replace(given, common_capacity=together)
    largest = np.zeros(len(given.node_names), dtype=np.int64)
    np.maximum.at(largest, kind.node[possible], given.shared_bytes[kind.capacity[possible]])
    if pinned:
        reasons = {node: _pinned_drive_reason(given, question, name, need, int(largest[node])) for node in missing}
    else:
        head = f"{name}: need {format_size(need)} on one drive, largest usable "
        reasons = {
            node: head + format_size(size) for node, size in zip(missing, largest[missing].tolist(), strict=True)
        }
    return replace(given.reject_nodes(reasons), common_capacity=together)


def _pinned_drive_reason(given: Offer, question: PlanRequest, name: str, need: int, largest: int) -> str:
    [drive] = {question.inventory.drive_of_volume(volume) for volume in question.volumes.bound}
    gone = {number: each for each in given.removed if each.required for number in each.capacities.tolist()}
    on_it = [given.columns.index[each.name] for each in question.inventory.capacities_by_drive.get(drive, ())]
    also = "".join(f"; {gone[number].explain(number)}" for number in on_it if number in gone)
    return f"{name}: its volumes lie on drive {drive}" + (
        also or f"; need {format_size(need)} there, usable {format_size(largest)}"
    )


#: In the order of a plan. The first five commute; what removes a capacity first says why.
FILTERS: Final[tuple[Filter, ...]] = (
    filter_suspended,
    filter_foreign_dedicated,
    filter_dedicated,
    filter_anti_affinity,
    filter_heavily_used,
    filter_pod_bound,
)


def _reject_all(given: Offer, why: str) -> Offer:
    return given.reject_nodes(dict.fromkeys(np.flatnonzero(given.feasible).tolist(), why))


def _remove_capacities(given: Offer, out: Mask, why: Explain, strength: str = "required", empty: str = "") -> Offer:
    """Take the capacities *out* away; *empty* is why nothing is left on a node, else why its first one is away."""
    away = given.allowed & out
    away &= given.feasible[given.node_of]
    numbers = np.flatnonzero(away)
    if not len(numbers):
        return given
    left = replace(
        given,
        allowed=given.allowed & ~away,
        removed=(*given.removed, Removal(numbers, why, strength == "required")),
    )
    reasons: dict[int, str] = {}
    for kind in dict.fromkeys(given.candidates):
        for node in np.flatnonzero(given.feasible & (left.count_by_node(kind) == 0)).tolist():
            if node not in reasons:
                reasons[node] = empty or why(int(_first_remaining(given, kind, node)))
    return left.reject_nodes(reasons)


def _first_remaining(given: Offer, kind: CandidateList, node: int) -> int:
    return int(kind.capacity[np.flatnonzero(given.remaining(kind) & (kind.node == node))[0]])


#: Why a capacity is kept off, by its name.
Exclusions = Mapping[str, str]


def exclusions_by_labels(pod: DiskPod, asked: Affinities, disks: Inventory) -> Exclusions:
    """Return why *pod* must not use a capacity: pods of its anti-affinity labels use the drive.

    The pod itself is left out, its siblings are not: its own label spreads replicas.
    """
    found: dict[str, str] = {}
    for label in asked.labels:
        values = disks.pods_by_label.get((label.namespace, label.key), {})
        meant = values.values() if label.value is None else (values.get(label.value, ()),)
        for others in meant:
            for other in others:
                _exclude_drives_of(found, pod, other, disks, "anti-affinity")
    return found


def exclusions_by_other_pods(pod: DiskPod, disks: Inventory) -> Exclusions:
    """Return why others keep *pod* off a capacity: users of the drive require to be apart from pods like it."""
    found: dict[str, str] = {}
    for other, labels in disks.anti_affinity_pods:
        if any(label.matches(pod.labels, pod.namespace) for label in labels):
            _exclude_drives_of(found, pod, other, disks, "anti-affinity of others")
    return found


def exclusions_by_heavy_users(pod: DiskPod, disks: Inventory) -> Exclusions:
    """Return why *pod* wants to be off a capacity: a function that is known to use disks much uses the drive."""
    found: dict[str, str] = {}
    for key in sorted(disks.objects.heavy_pods):
        if other := disks.pods.get(key):
            _exclude_drives_of(found, pod, other, disks, "disk profile high")
    return found


def _exclude_drives_of(found: dict[str, str], pod: DiskPod, other: DiskPod, disks: Inventory, rule: str) -> None:
    key = (other.namespace, other.name)
    if key != (pod.namespace, pod.name):
        for drive in disks.drives_by_pod.get(key, ()):
            for capacity in disks.capacities_by_drive.get(drive, ()):
                found.setdefault(capacity.name, f"{rule}: drive {drive} used by {other.namespace}/{other.name}")
